"""When a snapshot only marks the current records of the log, and what its readers then cost."""

import threading
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.directory import sink
from jjq.engine.maintenance import snapshot_rules
from jjq.engine.maintenance.run import Maintenance, maintain
from jjq.engine.snapshots import bitmap_files
from jjq.engine.snapshots.files import FullSnapshotFile
from jjq.format import key_hashes, key_index
from jjq.format.sealed import SealedReader
from jjq.model import BitmapSnapshot, TableSnapshot
from jjq.scans import dividing
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess
from jjq.storage import snapshot_writer
from jjq.storage.reader import LogReader
from tests.support.cold import evict_everything
from tests.support.stores import assert_intact, roll
from tests.support.tables import pass_history, scanned, small_bitmaps, snapshot_paths

METADATA = ["_partition", "_offset", "_timestamp", "_key", "_headers"]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


@pytest.fixture
def small():
    with small_bitmaps():
        yield


@pytest.fixture
def log_ranges(monkeypatch):
    """Collects the offset ranges that are read from the log."""
    ranges = []
    read = LogReader.read

    def recording(reader, slices, *arguments, **options):
        ranges.extend((log_slice.start, log_slice.end) for log_slice in slices)
        return read(reader, slices, *arguments, **options)

    monkeypatch.setattr(LogReader, "read", recording)
    return ranges


def create(store, **settings):
    return store.create_topic("t", schema={"id": int, "n": int}, key="id", sync="none", **settings)


def write(topic, keys, n=0):
    topic.push_table(pa.table({"id": keys, "n": [n] * len(keys)}))


def kinds(topic):
    return [type(snapshot) for snapshot in topic.table_snapshots()]


def assert_right(topic):
    expected = scanned(topic, METADATA)
    assert topic.table(metadata=METADATA).to_pylist() == expected
    assert topic.get_many([row["id"] for row in expected], metadata=METADATA).to_pylist() == expected


@pytest.mark.slow
def test_large_table_is_sealed_and_takes_eight_bytes_and_a_bit_for_each_key(store):
    topic = create(store, partitions=2)
    write(topic, range(100_000))
    write(topic, range(0, 100_000, 5), 1)
    report = store.maintain(grace_us=0)
    assert (report.rolled, report.snapshots, kinds(topic)) == (2, 2, [BitmapSnapshot] * 2)
    assert [snapshot.end for snapshot in topic.table_snapshots()] == [offsets.end for offsets in topic.offsets()]
    assert 800_000 < topic.describe()["snapshot_bytes"] < 825_000
    rows = topic.table().sort_by("id")
    assert rows.to_pydict() == {"id": list(range(100_000)), "n": [1, 0, 0, 0, 0] * 20_000}
    report = store.maintain()
    assert (report.rolled, report.compacted, report.snapshots) == (0, 0, 0)


def test_short_unsealed_tail_gets_a_full_snapshot_and_stays_active(store):
    topic = create(store)
    write(topic, range(5000))
    roll(store, "t")
    topic.push({"id": 0, "n": 1})
    assert store.maintain().rolled == 0
    assert [(type(snapshot), snapshot.end) for snapshot in topic.table_snapshots()] == [(TableSnapshot, 5001)]


def test_only_the_due_partition_is_sealed(store, small):
    topic = create(store, partitions=2)
    write(topic, range(100))
    store.maintain()
    write(topic, topic.table(partitions=[0])["id"][:40], 1)
    write(topic, topic.table(partitions=[1])["id"][:1], 1)
    assert store.maintain().rolled == 1
    assert [segment.partition for segment in topic.segments() if segment.state == "active" and segment.rows] == [1]


def test_records_that_arrive_during_the_sealing_are_the_tail(store, small, monkeypatch):
    topic = create(store)
    write(topic, range(20))
    roll_early = store.context.storage.appender.roll_early

    def roll_between_writes(*arguments):
        write(topic, [1], 1)
        count = roll_early(*arguments)
        write(topic, [2], 2)
        return count

    monkeypatch.setattr(store.context.storage.appender, "roll_early", roll_between_writes)
    store.maintain()
    assert [(type(snapshot), snapshot.end) for snapshot in topic.table_snapshots()] == [(BitmapSnapshot, 21)]
    assert_right(topic)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"compression": None}, {"local_retention_bytes": 0}, {"local_retention": "1 day"}])
def test_setting_that_rules_out_a_bitmap_brings_a_full_snapshot(store, small, tmp_path, setting):
    store.set_cold_store((tmp_path / "cold").as_uri())
    write(topic := create(store), range(20))
    store.maintain()
    assert kinds(topic) == [BitmapSnapshot]
    store.alter_topic("t", **setting)
    store.maintain(grace_us=0)
    assert (kinds(topic), len(snapshot_paths(store))) == ([TableSnapshot], 1)
    assert_right(topic)


def test_evicted_segments_get_a_full_snapshot(store, small, tmp_path):
    store.set_cold_store((tmp_path / "cold").as_uri())
    write(topic := create(store), range(20))
    evict_everything(store)
    store.alter_topic("t", local_retention_bytes=None, local_retention=None)
    write(topic, range(20, 40))
    assert (store.maintain().snapshots, kinds(topic)) == (1, [TableSnapshot])


def test_segments_with_large_batches_get_a_full_snapshot(store):
    topic = store.create_topic("t", schema={"n": int}, cleanup_policy="compact")
    topic.push_many([{"n": 0}] * 20_000, keys=[str(number) for number in range(20_000)])
    roll(store, "t")
    store.maintain()
    topic = store.alter_topic("t", history="1 day")
    assert (store.maintain().snapshots, kinds(topic)) == (1, [TableSnapshot])


@pytest.mark.parametrize(("records", "kind"), [(20, BitmapSnapshot), (21, TableSnapshot)])
def test_half_of_the_records_must_be_current(store, small, records, kind):
    write(topic := create(store), [number % 10 for number in range(records)])
    assert (store.maintain(grace_us=0).snapshots, kinds(topic), len(snapshot_paths(store))) == (1, [kind], 1)
    assert_right(topic)


@pytest.mark.parametrize(("records", "kind"), [(19, BitmapSnapshot), (20, TableSnapshot)])
def test_offsets_must_fit_the_index_counting_from_the_start(store, small, monkeypatch, records, kind):
    monkeypatch.setattr(key_index, "NUMBER_LIMIT", 20)
    write(topic := create(store), range(100))
    topic.empty()
    write(topic, range(records))
    store.maintain()
    assert kinds(topic) == [kind]
    assert_right(topic)


@pytest.mark.parametrize("keys", [range(10), range(20), [*range(20)] * 3], ids=["half", "all", "three times"])
def test_often_updated_table_is_neither_sealed_nor_merged_twice(store, small, monkeypatch, keys):
    write(topic := create(store), [number % 20 for number in range(100)])
    store.maintain()
    monkeypatch.setattr(snapshot_writer, "write_bitmap", None)
    write(topic, keys, 1)
    report = store.maintain()
    assert (report.snapshots, report.rolled, kinds(topic)) == (1, 0, [TableSnapshot])


def test_rewritten_table_returns_to_a_bitmap_after_one_full_snapshot(store, small):
    write(topic := create(store), [number % 20 for number in range(100)])
    seen_kinds = []
    for n in range(3):
        store.maintain()
        seen_kinds += kinds(topic)
        write(topic, range(20), n)
    assert seen_kinds == [TableSnapshot, TableSnapshot, BitmapSnapshot]


def test_lookups_ask_the_catalog_for_a_segment_once_and_survive_its_compaction(store, small, monkeypatch):
    topic = create(store)
    for start in range(0, 30, 10):
        write(topic, range(start, start + 10), start)
        store.maintain()
    assert topic.get_many([0, 29])["n"].to_pylist() == [0, 20]
    with monkeypatch.context() as patch:
        patch.setattr(LogReader, "plan", None)
        assert topic.get(15) == {"id": 15, "n": 10}
    assert maintain(store.context, grace_us=0, optimized_id=topic.id).compacted == 3
    store.context.release_removed_files()
    for _ in range(2):
        assert topic.get_many([0, 15, 29, 30])["n"].to_pylist() == [0, 10, 20]


def test_lookups_stop_using_compacted_files_that_are_still_open(store, small, monkeypatch):
    monkeypatch.setattr(bitmap_files, "_KNOWN_S", 0)
    topic = create(store)
    for start in range(0, 30, 10):
        write(topic, range(start, start + 10), start)
        store.maintain()
    assert topic.get_many([0, 29])["n"].to_pylist() == [0, 20]
    with jjq.open(store.path, maintenance=False) as other:
        assert maintain(other.context, grace_us=0, optimized_id=topic.id).compacted == 3
    assert topic.get(15) == {"id": 15, "n": 10}
    used_ids = {segment.uuid for known in bitmap_files._known_segments.values() for segment in known.segments}
    assert Path(topic.segments()[0].path).stem in used_ids


def test_segments_without_a_current_record_are_neither_counted_nor_read(store, small, log_ranges):
    topic = create(store)
    for n, keys in enumerate([range(100, 110), range(10), range(10), range(10)]):
        write(topic, keys, n)
        assert (store.maintain().snapshots, kinds(topic)) == (1, [BitmapSnapshot])
    log_ranges.clear()
    assert topic.table()["n"].to_pylist() == [0] * 10 + [3] * 10
    assert log_ranges == [(0, 10), (30, 40)]


def test_filter_and_lookup_read_only_their_batches(store, log_ranges, monkeypatch):
    topic = create(store)
    topic.push_table(pa.table({"id": range(40_000), "n": range(40_000)}))
    write(topic, [20_001], -1)
    assert (store.maintain().snapshots, kinds(topic)) == (1, [BitmapSnapshot])
    log_ranges.clear()
    assert topic.table(where="n BETWEEN 20000 AND 20002")["id"].to_pylist() == [20_000, 20_002]
    assert sum(end - start for start, end in log_ranges) <= 2 * 4096
    decoded_numbers = []
    decode = SealedReader.batch

    def recording(file, number, columns):
        decoded_numbers.append(number)
        return decode(file, number, columns)

    monkeypatch.setattr(SealedReader, "batch", recording)
    assert (topic.get(7), topic.get(20_001), topic.get(-5)) == ({"id": 7, "n": 7}, {"id": 20_001, "n": -1}, None)
    assert len(decoded_numbers) == 2


@pytest.mark.slow
def test_read_is_divided_like_that_of_a_full_snapshot(store, monkeypatch):
    def divide(name):
        topic = store.create_topic(name, schema={"id": int, "n": int}, key="id")
        write(topic, range(40_000))
        write(topic, range(10_000), 1)
        store.maintain()
        (divided,) = dividing.plan_pieces(Scan(topic, current=True), LogAccess(topic, False), None, 100_000)
        assert sum(map(divided.rows_in, divided.pieces)) == 40_000
        assert max(map(divided.rows_in, divided.pieces)) <= 4096
        return kinds(topic), sum(piece.bytes for piece in divided.pieces)

    bitmap_kinds, bitmap_bytes = divide("bitmap")
    monkeypatch.setattr(snapshot_rules, "allows_bitmaps", lambda topic: False)
    full_kinds, full_bytes = divide("full")
    assert (bitmap_kinds, full_kinds) == ([BitmapSnapshot], [TableSnapshot])
    assert 0.6 * full_bytes < bitmap_bytes <= full_bytes  # it has no column of offsets


def test_keys_with_equal_hashes_are_told_apart(store, small, monkeypatch):
    checksum = key_index.crc32c
    monkeypatch.setattr(key_index, "crc32c", lambda data: checksum(data) % 3)
    monkeypatch.setattr(key_hashes, "crc32c", key_index.crc32c)
    (topic := create(store)).push_many([{"id": n, "n": n} for n in range(30)])
    store.maintain()
    assert kinds(topic) == [BitmapSnapshot]
    assert [topic.get(n) for n in range(31)] == [*({"id": n, "n": n} for n in range(30)), None]


def test_base_that_follows_a_bitmap_erases_deleted_keys(store, small):
    topic = store.create_topic("t", schema={"id": str, "n": int}, key="id", sequence_by="n")
    topic.push_many([{"id": "kept", "n": 1}, {"id": "secret", "n": 5, "_deleted": True}])
    store.maintain()
    assert kinds(topic) == [BitmapSnapshot]
    for n in range(2):  # the second base must not erase the digest again
        topic.push({"id": "other", "n": n})
        pass_history(store)
        (base,) = topic.table_snapshots()
        (rows,) = FullSnapshotFile(store.context, "t", base).rows([(0, 2)], topic.select(None), ["_offset", "_key"])
        assert (rows["id"].to_pylist(), len(rows["_key"][1].as_py())) == (["kept", None], 16)
    topic.push({"id": "secret", "n": 4})
    assert topic.table()["id"].to_pylist() == ["kept", "other"]


def test_first_base_ends_a_later_bitmap_without_a_warning(store, small, caplog):
    write(topic := create(store), range(10))
    roll(store, "t")
    write(topic, range(10, 20))
    store.maintain()
    assert kinds(topic) == [BitmapSnapshot]
    store.alter_topic("t", history="1 day")
    with Maintenance(store.context, stop=threading.Event()) as maintenance:
        maintenance.move_bases(store.topic("t").row, {0: 10}, waits=True)
    topic = store.topic("t")
    assert [(snapshot.is_base, snapshot.end) for snapshot in topic.table_snapshots()] == [(True, 10)]
    assert topic.table()["id"].to_pylist() == list(range(20))
    assert caplog.records == []


@pytest.mark.slow
@pytest.mark.parametrize("event", ["empty", "base", "compaction"])
def test_started_read_survives(store, small, event):
    topic = create(store, partitions=3)
    for start in range(0, 90, 30):
        write(topic, range(start, start + 30))
        store.maintain()
    assert kinds(topic) == [BitmapSnapshot] * 3
    expected = scanned(topic, METADATA)
    reader = topic.read(latest_by_key=True, metadata=METADATA)
    write(topic, range(90), 1)
    if event == "empty":
        topic.empty()
    elif event == "base":
        pass_history(store, grace_us=None)
    else:
        report = maintain(store.context, grace_us=0, optimized_id=topic.id)
        assert report.compacted > report.compacted_into
    assert reader.read_all().to_pylist() == expected


@pytest.mark.slow
def test_damaged_segment_is_reported_and_its_gap_ends_the_bitmap(tmp_path, small):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = create(store)
        for start in range(0, 30, 10):
            write(topic, range(start, start + 10))
            store.maintain(grace_us=0)
        assert [(type(snapshot), snapshot.end) for snapshot in topic.table_snapshots()] == [(BitmapSnapshot, 30)]
        Path(topic.segments()[1].path).write_bytes(b"damage")
    intact_keys = [*range(10), *range(20, 30)]
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("t")
        for read in (topic.table, lambda: topic.get(15)):
            with pytest.raises(jjq.DamagedSegment):
                read()
        assert topic.table(on_data_loss="skip")["id"].to_pylist() == intact_keys
        assert topic.get_many([5, 15, 25], on_data_loss="skip")["id"].to_pylist() == [5, 25]
        assert (topic.get(5), kinds(topic)) == ({"id": 5, "n": 0}, [BitmapSnapshot])
    recovery.repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("t")
        assert kinds(topic) == []
        for _ in range(2):
            with pytest.raises(jjq.DataLoss):
                topic.table()
            assert topic.table(on_data_loss="skip")["id"].to_pylist() == intact_keys
            store.maintain()
            assert kinds(topic) == [TableSnapshot]


@pytest.mark.sampled(5, fast=2)
@pytest.mark.parametrize("noticed_by", ["read", "maintenance"])
@pytest.mark.parametrize("position", [None, 0, 1, 5, 20, -30], ids=lambda at: f"byte {at}")
def test_missing_or_damaged_bitmap_is_rebuilt(tmp_path, small, position, noticed_by):
    """Positions count from the bitmap's start. Its three bytes are followed by the index, and the footer is last."""
    with jjq.open(tmp_path, maintenance=False) as store:
        write(create(store), [*range(20), 3, 9])
        store.maintain()
        (path,) = snapshot_paths(store)
    data = bytearray(path.read_bytes())
    path.unlink()
    if position is not None:
        bitmap_start = data.index(b"\xff\xff\xff\xff\0\0\0\0") + 8
        data[position if position < 0 else bitmap_start + position] ^= 0x08
        path.write_bytes(data)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("t")
        if noticed_by == "read":
            assert_right(topic)
            assert kinds(topic) == []
        report = store.maintain(grace_us=0)
        assert (report.errors, report.snapshots, path.exists(), kinds(topic)) == ([], 1, False, [BitmapSnapshot])
        assert_right(topic)
        with store.context.catalog.driver.write(durable=False) as tx:
            assert tx.connection.execute("SELECT count(*) FROM snapshot_bitmaps").fetchall() == [(1,)]


def test_bitmap_leaves_the_reserve_of_the_disk_alone(store, small, monkeypatch):
    write(topic := create(store), range(20))
    roll(store, "t")
    with monkeypatch.context() as patch:
        patch.setattr(snapshot_rules, "MIN_TAIL_ROWS", 100)
        store.maintain()

    def refuse(directory, size):
        raise jjq.StoreError("no room")

    monkeypatch.setattr(sink, "admit_rewrite", refuse)
    assert (len(store.maintain().errors), kinds(topic), snapshot_paths(store)) == (1, [], [])
