"""Sequence numbers and group offsets outlast crashes, disk errors, repair and other versions of jjq."""

import contextlib
import itertools

import pytest

import jjq
from jjq.directory import layout
from jjq.format.requests import Append
from jjq.format.sequences import ProducerSequence
from jjq.migration import migrate
from jjq.recovery import repair
from jjq.server.operations.internals import internals
from tests.compat.harness import V0_2
from tests.support.crashes import copy_store, dies
from tests.support.disk_faults import Failing
from tests.support.kafka import kafka_serving
from tests.support.kafka_requests import send
from tests.support.stores import assert_intact

VALUES = [b"%d" % i for i in range(5)]


def append(store, *sequences):
    requests = [Append(1, [None], [VALUES[each]], sequenced=ProducerSequence(1, 0, each)) for each in sequences]
    internals(store).append(store.topic("t"), [(0, each) for each in requests])
    return [each.refusal or each.offset for each in requests]


def produce(store):
    """Rolls segments, and resends a batch in the call that first appends it."""
    assert append(store, 0) + append(store, 1, 1, 2) == [0, 1, 1, 2]
    store.alter_topic("t", sync_interval_ms=5)
    assert append(store, 3) + append(store, 4) == [3, 4]


def assert_stored_once(store):
    store.maintain()  # compaction drops the messages' sequence numbers
    assert append(store, *range(5)) == list(range(5))
    assert store.topic("t").read().read_all()["value"].to_pylist() == VALUES
    assert_intact(store)


@pytest.fixture
def empty(tmp_path):
    with jjq.open(tmp_path / "empty", maintenance=False) as store:
        store.create_topic("t", segment_rows=2)
    return tmp_path / "empty"


@pytest.mark.crash
@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", range(1, 5))
def test_crash_at_any_step_leaves_each_batch_once(empty, tmp_path, monkeypatch, first):
    for number in itertools.count(first, 4):
        path = copy_store(empty, tmp_path / str(number))
        if not dies(lambda path=path: produce(jjq.open(path, maintenance=False)), number):
            break
        with monkeypatch.context() as patch:
            if number % 3 == 0:
                patch.setattr("jjq.directory.storage.boot_id", lambda: "the next boot")
            with jjq.open(path, maintenance=False) as store:
                assert_stored_once(store)
    assert number > 12


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", range(1, 5))
def test_disk_error_at_any_step_leaves_each_batch_once(empty, tmp_path, first):
    for number in itertools.count(first, 4):
        with jjq.open(copy_store(empty, tmp_path / str(number)), maintenance=False) as store:
            with Failing(number, part=0.5) as disk, contextlib.suppress(jjq.StoreError):
                produce(store)
            assert_stored_once(store)
        if disk.failed is None:
            break
    assert number > 12


@pytest.mark.slow
def test_shared_store_of_a_release_has_statistics_before_its_upgrade(database, bucket, serve):
    program = "import jjq, sys\nwith jjq.open(sys.argv[1], data=sys.argv[2]) as s: s.create_topic('t')"
    V0_2.python("-c", program, database.url, bucket.url)
    with jjq.open(database.url, read_only=True) as reader:
        assert reader.stats()["groups"] == []
        wire = serve(database.url).wire()
        assert (send(wire, 0, [b"a"]), wire.commit("g", "t", 0)) == (("at", 0), 0)
        assert [each["records"] for each in reader.stats()["groups"]] == [1]


@pytest.mark.slow
def test_migration_keeps_sequences_and_offsets(tmp_path, database, bucket, serve):
    with kafka_serving(tmp_path / "old") as old:
        old.store.create_topic("t")
        wire = old.wire()
        assert (send(wire, 0, [b"a"]), wire.commit("g", "t", 1)) == (("at", 0), 0)
    migrate(tmp_path / "old", database.url, data=bucket.url)
    wire = serve(database.url).wire()
    assert (send(wire, 0, [b"a"]), send(wire, 1, [b"b"]), wire.committed("g", "t")) == (("at", 0), ("at", 1), 1)


def test_repair_restores_offsets_from_the_backup(tmp_path, serve):
    old = serve()
    old.store.create_topic("t").push(b"a")
    assert old.wire().commit("g", "t", 1) == 0
    old.store.context.catalog.driver.backup(tmp_path / "backup")
    old.opened.close()
    for each in (tmp_path / "store").glob("catalog.db*"):
        each.unlink()
    (tmp_path / "backup").replace(tmp_path / "store" / layout.BACKUP)
    repair(tmp_path / "store")
    assert serve().wire().committed("g", "t") == 1
