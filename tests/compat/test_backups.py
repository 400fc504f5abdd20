"""Backups that a release made, and the stores that it restored, keep working."""

import queue

import pytest

import jjq
from jjq import migration, recovery
from jjq.engine.maintenance import scheduler
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.compat.cases import releases_since
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_5
from tests.support.cold import values
from tests.support.shared import wait_until
from tests.support.stores import assert_intact


@pytest.fixture(params=releases_since(V0_5))
def directory(request, tmp_path):
    return request.param.unpack("backups", tmp_path)


def records(path):
    with jjq.open(path, read_only=True) as store:
        assert assert_intact(store).unknown == []
        return values(store.topic("log"))


@pytest.mark.parametrize(
    ("source", "added"), [("store", [b"after the backup"]), ("restored", [b"after the restore"]), ("unused", [])]
)
@pytest.mark.slow
def test_released_backup_is_updated_from_its_store_or_a_restored_one(directory, source, added):
    with jjq.open(directory / source, maintenance=False) as store:
        store.topic("log").push(b"new")
        recovery.backup(store, directory / "backup")
    assert records(directory / "backup") == [b"first", b"second", *added, b"new"]


def test_released_backup_is_restored_by_backing_it_up(directory):
    recovery.backup(directory / "backup", directory / "new")
    assert records(directory / "new") == [b"first", b"second"]
    with jjq.open(directory / "new", maintenance=False) as store:
        with store.open_object(store.subscriber("reader").pop()) as stream:
            assert stream.read() == b"content"
        assert store.topic("log").push(b"new").offset == 2


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("topic", ["log", "later"])
def test_restore_of_a_released_backup_does_not_cost_a_newer_backup_its_records(directory, topic):
    with jjq.open(directory / "unused", maintenance=False) as store:
        store.create_topic(topic, exist_ok=True).push(b"new")
    with with_earlier_format(directory / "unused"):
        V0_5.python("-m", "jjq", "backup", directory / "newer", "--store", directory / "unused")
    recovery.restore_backup(directory / "backup", directory / "new")
    with pytest.raises(jjq.DataLoss) as raised:
        recovery.backup(directory / "new", directory / "newer")
    assert (raised.value.topic, raised.value.lost) == (topic, 1)


@pytest.fixture
def turns(monkeypatch):
    """Speeds up background maintenance, and queues whether it ran each time."""
    results, turn = queue.SimpleQueue(), scheduler.MaintenanceScheduler.run_if_due
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.02)
    monkeypatch.setattr(scheduler.MaintenanceScheduler, "run_if_due", lambda *arguments: results.put(turn(*arguments)))
    return results


def has_expired(store):
    return store.topic("expiring").offsets()[0].start == 1


@pytest.mark.parametrize("name", ["backup", "unused", "current"])
def test_copy_is_maintained_only_after_a_write(directory, turns, name):
    recovery.backup(directory / "store", directory / "current")
    with jjq.open(directory / name) as store:
        assert store.subscriber("reader").pop().value == b"second"
        assert [turns.get(timeout=60) for _ in range(3)] == [False] * 3
        assert values(store.topic("expiring")) == [b"expired"]
        with jjq.open(directory / name, maintenance=False) as writer:
            writer.topic("log").push(b"new")
        wait_until(lambda: has_expired(store))


def test_restored_store_that_a_release_wrote_to_is_maintained(directory, turns):
    with jjq.open(directory / "restored") as store:
        migration.upgrade(directory / "restored")
        wait_until(lambda: has_expired(store))


def test_served_copy_is_maintained(directory, turns):
    migration.upgrade(directory / "unused")
    broker = Broker(ServerSettings(store=directory / "unused", flight_port=0, http=False))
    addresses = broker.start()
    try:
        with jjq.connect(addresses.flight) as store:
            wait_until(lambda: has_expired(store))
    finally:
        broker.stop()
