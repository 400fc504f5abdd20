"""Views survive a backup, a repair and a migration."""

import pytest

import jjq
from jjq import migration, recovery
from jjq.integration import stored_views

VIEW = {"sql": "SELECT 1"}


@pytest.fixture
def path(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push(b"x")
        stored_views(store).put("v", VIEW, "create")
        store.maintain()
        recovery.backup(tmp_path / "store", tmp_path / "backup")
    return tmp_path / "store"


def view_in(location):
    with jjq.open(location, read_only=True) as store:
        with pytest.raises(jjq.StoreReadOnly):
            stored_views(store).delete("v")
        return stored_views(store).get("v")


def test_a_backup_and_a_rebuilt_catalog_have_the_views(path):
    for file in path.glob("catalog.db*"):
        file.unlink()
    recovery.repair(path)
    assert view_in(path) == view_in(path.with_name("backup")) == VIEW


@pytest.mark.slow
def test_a_migration_keeps_the_views(path, database):
    migration.migrate(path, database.url, data=path.with_name("data").as_uri())
    assert view_in(database.url) == VIEW
