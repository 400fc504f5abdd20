"""Views survive a backup, a repair and a migration, and have the permissions of their names."""

import pytest

import jjq
from jjq import migration, recovery
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.brokers import serving

VIEW = {"sql": "SELECT 1"}


@pytest.fixture
def path(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push(b"x")
        store.backend.views().put("v", VIEW, "create")
        store.maintain()
        recovery.backup(tmp_path / "store", tmp_path / "backup")
    return tmp_path / "store"


def view_in(location):
    with jjq.open(location, read_only=True) as store:
        with pytest.raises(jjq.StoreReadOnly):
            store.backend.views().delete("v")
        return store.backend.views().get("v")


def test_a_backup_and_a_rebuilt_catalog_have_the_views(path):
    for file in path.glob("catalog.db*"):
        file.unlink()
    assert any(" views " in note for note in recovery.repair(path).notes)  # they may be an hour old
    assert view_in(path) == view_in(path.with_name("backup")) == VIEW


@pytest.mark.slow
def test_a_migration_keeps_the_views(path, database):
    migration.migrate(path, database.url, data=path.with_name("data").as_uri())
    assert view_in(database.url) == VIEW


@pytest.mark.slow
def test_a_view_has_the_permissions_of_its_name(path):
    token = TokenFile(tokens_in(path)).create("own", admin=("own*",), write=("w",))[0]
    with serving(path, "--no-http") as broker, jjq.connect(broker.flight, token=token) as store:
        views = store.backend.views()
        views.put("own", VIEW, "create")
        for call, *names in (
            (views.get, "w"),
            (views.delete, "v"),
            (views.rename, "v", "own2"),
            (views.rename, "own", "w"),
        ):
            with pytest.raises(jjq.Forbidden):
                call(*names)
        assert views.names() == ["own"]
