"""The `history` of a table without a key survives each way of copying or rebuilding a store."""

import pytest

import jjq
from jjq import migration, recovery
from jjq.config import DAY_US
from tests.crash.losing import lose_catalog
from tests.support.cold import maintain


@pytest.fixture
def path(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t", schema={"id": int}).push_many([{"id": 1}, {"id": 2}])
        store.delete_rows("t", "id = 1")
        store.alter_topic("t", history="30 days")
    return tmp_path / "store"


def state(location):
    with jjq.open(location, maintenance=False) as store:
        topic = store.topic("t")
        return topic.config.replaced_history_us, topic.row.has_bases, topic.read().read_all().to_pylist()


EXPECTED = (30 * DAY_US, False, [{"id": 2}])


def test_backup_keeps_the_history(path, tmp_path):
    recovery.backup(path, tmp_path / "backup")
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert state(tmp_path / "restored") == EXPECTED


def test_repair_of_a_lost_catalog_keeps_the_history(path):
    lose_catalog(path)
    recovery.repair(path)
    assert state(path) == EXPECTED


@pytest.mark.slow
def test_restore_from_the_cold_store_keeps_the_history(path, tmp_path):
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        maintain(store)
    recovery.restore((tmp_path / "cold").as_uri(), tmp_path / "restored")
    assert state(tmp_path / "restored") == EXPECTED


@pytest.mark.slow
def test_migration_keeps_the_history(path, database, bucket):
    migration.migrate(path, database.url, data=bucket.url)
    assert state(database.url) == EXPECTED


@pytest.mark.slow
def test_reinstated_topics_return_to_the_cold_store(path, tmp_path):
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        store.alter_topic("t", local_retention_bytes=0)
        store.overwrite_topic("t", [{"id": 3}])
        maintain(store)
        store.alter_topic("t", history="1 ms")
        store.maintain()
        assert store.stats()["retired"][0]["count"] == 2
        store.alter_topic("t", history="30 days")
        maintain(store)
        assert store.topic("t").read(version=1).read_all()["id"].to_pylist() == [1, 2]
        assert store.verify().problems == []
    recovery.restore((tmp_path / "cold").as_uri(), tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        assert [entry["kind"] for entry in store.stats()["hidden"]] == ["replaced", "replaced"]
        assert store.revert_topic("t").read().read_all().to_pylist() == [{"id": 2}]
