"""The work and memory of a change feed's steps, and what can happen between them."""

import itertools
import random

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq.client import table_stream
from jjq.engine.change_feed import earlier_records, steps, windows
from jjq.engine.snapshots.bitmap_files import BitmapSnapshotFile
from jjq.engine.snapshots.files import FullSnapshotFile
from jjq.format import spill
from jjq.model import BitmapSnapshot
from jjq.scans import feed_reading
from jjq.scans.source import LogAccess
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.support.costs import WIDTHS, counting
from tests.support.tables import pass_history, small_snapshots


def rewritten(store, keys, times, name="t", **settings):
    topic = store.create_topic(name, schema={"id": int, "n": int}, key="id", sync="none", **settings)
    for n in range(times):
        topic.push_table(pa.table({"id": range(keys), "n": [n] * keys}))
    return topic


@pytest.fixture
def records_read(monkeypatch):
    counts, read = [], LogAccess.read

    def counted(log, slices, *columns):
        counts.extend(each.end - each.start for each in slices)
        return read(log, slices, *columns)

    monkeypatch.setattr(LogAccess, "read", counted)
    return counts


@pytest.mark.slow
def test_interleaved_replays_read_each_record_a_few_times(store, records_read):
    topic = rewritten(store, 100, 60)
    assert store.maintain().snapshots
    records_read.clear()
    for n in itertools.chain(*zip(range(30, 59), range(1, 30), strict=True)):
        assert topic.change_feed(100 * n, 100 * n + 100).read_all()["n"].to_pylist() == [n - 1, n] * 100
    assert sum(records_read) <= 4 * 6000


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(("key_type", "sequence_by"), [(int, None), (str, None), (int, "n")])
def test_windows_give_the_rows_of_single_steps(store, monkeypatch, key_type, sequence_by, seed):
    draw = random.Random(seed)
    schema = {"id": key_type, "n": int, "text": str}
    topic = store.create_topic("t", schema=schema, key="id", sequence_by=sequence_by, partitions=2, sync="none")

    def push_changes(count, lowest_sequence):
        rows = []
        for _ in range(count):
            key = draw.choice([0, draw.randrange(300), draw.randrange(300)])
            text = "x" * draw.choice([0] * 50 + [5000])
            row = {"id": key_type(key), "n": lowest_sequence + draw.randrange(4), "text": text}
            rows.append(row | {"_deleted": draw.random() < 0.2})
        topic.push_many(rows)

    push_changes(400, 0)
    if seed % 2:
        with small_snapshots():
            assert store.maintain().snapshots
    push_changes(50, 1)
    start = topic.resolve("latest")
    push_changes(900, 2)
    expected_feed = topic.change_feed(start, metadata=["_partition", "_offset"]).read_all()
    prepared_windows = []
    prepare = windows.Window.prepare
    monkeypatch.setattr(windows.Window, "prepare", lambda *arguments: prepared_windows.append(1) or prepare(*arguments))
    monkeypatch.setattr(windows, "GROUPS", 8)
    monkeypatch.setattr(steps, "STEP_BYTES", 2000)
    monkeypatch.setattr(steps, "EARLIER_BYTES", 9000)
    monkeypatch.setattr(steps, "_COSTLY_RATIO", -1)
    monkeypatch.setattr(spill, "BUFFER_BYTES", draw.choice([500, 1 << 20]))
    monkeypatch.setattr(spill, "ROUND_BYTES", 500)
    assert topic.change_feed(start, metadata=["_partition", "_offset"]).read_all().equals(expected_feed)
    assert len(prepared_windows) >= 2


@pytest.mark.slow
@pytest.mark.parametrize("keys", [16_000, 32_000])
def test_feed_of_a_full_update_reads_the_snapshot_three_times(store, monkeypatch, keys):
    topic = rewritten(store, keys, 1)
    assert store.maintain().snapshots
    topic.push_table(pa.table({"id": range(keys), "n": [1] * keys}))
    row_counts = []
    is_bitmap = isinstance(topic.table_snapshots()[0], BitmapSnapshot)
    file_class = BitmapSnapshotFile if is_bitmap else FullSnapshotFile
    read_rows = file_class.rows

    def counted_rows(*arguments):
        for rows in read_rows(*arguments):
            row_counts.append(len(rows))
            yield rows

    monkeypatch.setattr(file_class, "rows", counted_rows)
    monkeypatch.setattr(steps, "STEP_BYTES", 20_000)
    monkeypatch.setattr(earlier_records, "_SMALL_STEP_BYTES", 0)
    assert topic.change_feed(keys).read_all()["n"].to_pylist() == [0, 1] * keys
    assert keys < sum(row_counts) <= 3 * keys


def test_feed_continues_in_single_steps_if_a_window_cannot_spill(store, monkeypatch):
    def fail(*_):
        raise jjq.StoreError("the disk is full")

    topic = rewritten(store, 500, 2)
    monkeypatch.setattr(steps, "STEP_BYTES", 2000)
    monkeypatch.setattr(steps, "_COSTLY_RATIO", -1)
    monkeypatch.setattr(spill, "BUFFER_BYTES", 100)
    monkeypatch.setattr(spill, "_write", fail)
    assert topic.change_feed(500).read_all()["n"].to_pylist() == [0, 1] * 500


def test_live_change_reads_no_record_before_the_snapshot(store, records_read):
    topic = rewritten(store, 5000, 2)
    store.maintain()
    topic.delete(7)
    records_read.clear()
    assert topic.change_feed(-1).read_all().to_pylist() == [{"id": 7, "n": 1, "_change_type": "delete"}]
    assert records_read == [1]


@pytest.mark.slow
def test_small_deletes_of_large_rows_take_bounded_memory(store, monkeypatch):
    monkeypatch.setattr(steps, "EARLIER_BYTES", 2 << 20)
    topic = store.create_topic("t", schema={"id": int, "body": bytes}, key="id", sync="none")
    for key in range(128):
        topic.push({"id": key, "body": bytes(256 << 10)})
    topic.delete_many(range(128))
    before, keys = pa.total_allocated_bytes(), []
    for batch in topic.change_feed(128):
        keys += batch["id"].to_pylist()
        assert pa.total_allocated_bytes() - before < 8 << 20
    assert keys == list(range(128))


def test_base_that_overtakes_a_read_is_a_loss(store, monkeypatch):
    monkeypatch.setattr(steps, "STEP_BYTES", 3000)
    topic = rewritten(store, 100, 4, history="1d")
    strict, skipping = topic.change_feed(), topic.change_feed(on_data_loss="skip")
    assert strict.read_next_batch() == skipping.read_next_batch()
    pass_history(store)
    with pytest.raises(jjq.DataLoss):
        strict.read_all()
    assert len(skipping.read_all()) == 0


@pytest.mark.slow
def test_read_resumes_after_lost_connections(store, monkeypatch):
    expected, calls, receive = (
        rewritten(store, 3, 3, partitions=2).change_feed().read_all(),
        [],
        table_stream.next_batch,
    )

    def unreliable(stream):
        calls.append(None)
        if len(calls) % 3 == 0:
            stream.cancel()
            raise flight.FlightUnavailableError("connection lost")
        return receive(stream)

    monkeypatch.setattr(feed_reading, "BATCH_BYTES", 1)
    monkeypatch.setattr(table_stream, "next_batch", unreliable)
    broker = Broker(ServerSettings(store=store.location, flight_port=0, http_port=0))
    try:
        with jjq.connect(broker.start().flight) as remote:
            assert remote.topic("t").change_feed().read_all() == expected
    finally:
        broker.stop()
    assert len(calls) >= 27


@pytest.mark.exhaustive
def test_round_trips_do_not_grow_with_partitions(shared):
    store, trips = shared.open(), []
    for width in WIDTHS:
        topic = rewritten(store, 1000, 1, f"t{width}", partitions=width)
        with small_snapshots():
            assert store.maintain().snapshots
        topic.push_table(pa.table({"id": range(500), "n": [1] * 500}))
        start = topic.resolve("latest")
        topic.delete_many(range(1000))
        with counting() as costs:
            assert sorted(topic.change_feed(start).read_all()["n"].to_pylist()) == [0] * 500 + [1] * 500
        trips.append(costs.round_trips)
    assert trips[0] == trips[1] <= 15
