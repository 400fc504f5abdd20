"""A keyed table that has filled its disk recovers once it has a history, wherever its current rows are in the log."""

import contextlib
import itertools
import random
from functools import partial

import pyarrow as pa
import pytest

import jjq
from jjq.directory import layout
from jjq.engine.maintenance import thinning
from jjq.engine.maintenance.snapshots import SnapshotMaintenance
from tests.support.crashes import dies
from tests.support.small_disks import memory_disk
from tests.support.space import noise
from tests.support.stores import assert_intact

__all__ = ["memory_disk"]

pytestmark = pytest.mark.slow

DISK_BYTES = 16 << 20
ROW_BYTES = 10_000
ROWS_PER_PUSH = 30
# The key of a record, given its number and the number of rows that were loaded first.
UPDATES = {
    "in turn": lambda number, rows: number % rows,
    "hot keys": lambda number, rows: number % 3,
    "hot and new keys": lambda number, rows: number % 3 if number % 20 else number,
    "random": lambda number, rows: random.Random(number).randrange(rows),
}


def fill_table(store, share, updates, **settings):
    """Loads a table of `share` of the disk, and changes it until the disk is full. Returns its rows."""
    schema = {"id": int, "n": int, "data": bytes}
    topic = store.create_topic("t", schema=schema, key="id", sync="none", **{"segment_bytes": 600_000} | settings)
    rows = int(DISK_BYTES * share) // ROW_BYTES
    with contextlib.suppress(jjq.StoreError):
        for numbers in itertools.batched(itertools.count(), ROWS_PER_PUSH, strict=True):
            changes = {
                "id": [number if number < rows else UPDATES[updates](number, rows) for number in numbers],
                "n": numbers,
                "data": noise(ROWS_PER_PUSH, ROW_BYTES, numbers[0]),
                "_deleted": [number % 97 == 0 for number in numbers],
            }
            topic.push_table(pa.table(changes))
    return topic.table()


def assert_recovers(store, table):
    topic = store.topic("t")
    assert store.maintain().errors == []
    store.create_topic("new").push(bytes(2 << 20))
    assert [bounds.end - bounds.start for bounds in topic.offsets()] == [0] * topic.partitions
    assert topic.table() == table
    assert_intact(store)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("updates", UPDATES)
@pytest.mark.parametrize("share", [1 / 10, 1 / 3], ids=["tenth", "third"])
@pytest.mark.parametrize(
    "settings",
    [{}, {"partitions": 4}, {"compression": None}, {"sequence_by": "n"}],
    ids=["plain", "partitions", "uncompressed", "sequence"],
)
def test_history_frees_the_disk(memory_disk, updates, share, settings):
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        table = fill_table(store, share, updates, **settings)
        store.alter_topic("t", history="1 ms")
        assert_recovers(store, table)


@pytest.mark.core
def test_interrupted_recovery_gives_the_current_table_and_no_placeholder(memory_disk, monkeypatch):
    build_bases = SnapshotMaintenance.build_bases
    refusals = []

    def stop_after_thinning(*arguments):
        if not (store.path / layout.SPACE_HOLD).exists():
            return build_bases(*arguments)
        with jjq.open(store.path, maintenance=False) as other, pytest.raises(jjq.StoreError) as refused:
            other.topic("other").push(b"small")
        refusals.append(refused.value)
        raise KeyboardInterrupt

    monkeypatch.setattr("jjq.engine.maintenance.reclaiming._BUSY_WAIT_S", 0)
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        store.create_topic("other")
        table = fill_table(store, 1 / 3, "hot and new keys")
        topic = store.topic("t")
        channel = store.channel("t", "c", create=True)
        subscriber = store.create_subscriber("t", start={0: topic.offsets()[0].end - 300})
        earlier_end = topic.offsets()[0].end - 100
        store.alter_topic("t", history="1 ms")
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotMaintenance, "build_bases", stop_after_thinning)
            with pytest.raises(KeyboardInterrupt):
                store.maintain()
        assert len(refusals) == 1
        assert topic.table() == table
        assert topic.get(1) == next(row for row in table.to_pylist() if row["id"] == 1)
        assert [lag.records for lag in subscriber.lag()] == [300]
        for read in (lambda: topic.read().read_all(), partial(topic.table, end=earlier_end), subscriber.pop):
            with pytest.raises(jjq.StoreError):
                read()
        assert_intact(store)
        assert_recovers(store, table)
        numbers = []
        while deliveries := channel.receive(1000, 0):
            numbers += [delivery.record.value["n"] for delivery in deliveries if not delivery.record.value["_deleted"]]
            channel.ack_many(deliveries)
        assert numbers == table["n"].to_pylist()


def load_table(store, rows, updated_ids, **settings):
    """Loads `rows` rows, and updates some of them, until the disk is full."""
    topic = store.create_topic(
        "t", schema={"id": int, "data": bytes}, key="id", sync="none", segment_bytes=600_000, **settings
    )
    pushed = 0
    with contextlib.suppress(jjq.StoreError):
        for ids in itertools.batched(itertools.chain(range(rows), updated_ids), 10, strict=False):
            topic.push_table(pa.table({"id": ids, "data": noise(len(ids), ROW_BYTES, pushed)}))
            pushed += len(ids)
    return topic, pushed


@pytest.mark.parametrize("call", ["maintain", "vacuum"])
@pytest.mark.parametrize(
    ("rows", "updates"), [(550, 450), (950, 1000)], ids=["writes still work", "base cannot fit afterwards"]
)
def test_log_stays_readable_if_thinning_is_needless_or_futile(memory_disk, call, rows, updates):
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        topic, pushed = load_table(store, rows, (number % 60 for number in range(updates)))
        assert (pushed == rows + updates) == (rows == 550)
        if call == "vacuum":
            with pytest.raises(jjq.StoreError):
                store.vacuum("t", 0)
        else:
            store.alter_topic("t", history="1 ms")
            assert len(store.maintain().errors) == 1
        assert len(topic.read().read_all()) == pushed


@pytest.mark.parametrize("replaced_data", [b"", bytes(4000)], ids=["smaller", "compressible"])
def test_estimate_allows_for_replaced_rows_that_take_little_space(memory_disk, replaced_data):
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema={"id": int, "data": bytes}, key="id", sync="none", segment_bytes=600_000)
        with contextlib.suppress(jjq.StoreError):
            for first in itertools.count(1, 10):
                data = pa.table({"id": range(first, first + 10), "data": noise(10, ROW_BYTES, first)})
                topic.push_many([*data.to_pylist(), *[{"id": 0, "data": replaced_data}] * 90])
        store.alter_topic("t", history="1 ms")
        store.maintain()
        assert topic.offsets()[0].start == 0
        assert len(topic.read().read_all()) == topic.offsets()[0].end


@pytest.mark.parametrize(
    "settings", [{"history": None}, {"history": "30 days"}, {"retention_waits": True}], ids=["none", "longer", "waits"]
)
def test_maintenance_finishes_a_thinned_partition_whatever_the_settings(memory_disk, monkeypatch, settings):
    thin = thinning.thin

    def stop_after_thinning(*arguments):
        thin(*arguments)
        raise KeyboardInterrupt

    with jjq.open(memory_disk / "store", maintenance=False) as store:
        topic, _ = load_table(store, 500, itertools.cycle(range(60)))
        table = topic.table()
        store.create_subscriber("t", "s").close()
        store.alter_topic("t", history="1 ms")
        with monkeypatch.context() as patch:
            patch.setattr(thinning, "thin", stop_after_thinning)
            with pytest.raises(KeyboardInterrupt):
                store.maintain()
        store.alter_topic("t", **settings)
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        assert_recovers(store, table)
        ids = [record.value["id"] for record in iter(store.subscriber("s").pop, None)]
        assert ids == table["id"].to_pylist()


@pytest.mark.crash
@pytest.mark.parametrize(
    "step", [135, *(pytest.param(step, marks=pytest.mark.exhaustive) for step in range(20, 260, 17))]
)
def test_recovery_continues_after_a_kill(memory_disk, step):
    path = memory_disk / "store"
    with jjq.open(path, maintenance=False) as store:
        table = fill_table(store, 1 / 3, "random")
        store.alter_topic("t", history="1 ms")
    (memory_disk / "filler").write_bytes(bytes(700_000))  # closing the catalog has left room for writes

    def maintain():
        with jjq.open(path, maintenance=False) as store:
            store.maintain()

    assert dies(maintain, step, part=0.5)
    with jjq.open(path, maintenance=False) as store:
        assert store.topic("t").table() == table
        assert_recovers(store, table)
