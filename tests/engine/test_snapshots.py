"""Snapshots of tables are caches: they make reads cheaper, and never change an answer."""

import contextlib
import random
import sqlite3
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

import jjq
from jjq.engine.maintenance import snapshot_rules
from jjq.engine.maintenance import snapshots as building
from jjq.engine.snapshots import tail_index
from jjq.format import key_hashes, key_index
from jjq.format import snapshots as snapshot_format
from jjq.storage.reader import LogReader
from tests.support.old_settings import allowing_keyed_retention
from tests.support.stores import assert_intact, paths
from tests.support.tables import eager_snapshots, scanned, snapshot_paths  # noqa: F401
from tests.support.tiers import sample

pytestmark = pytest.mark.usefixtures("eager_snapshots")
EVERYTHING = ["_partition", "_offset", "_timestamp", "_key", "_headers"]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


def create(store, **settings):
    settings = {"key": "id", "partitions": 2, "sync": "none"} | settings
    return store.create_topic("t", schema={"id": str, "n": pa.int32()}, **settings)


def change(topic, count, seed=0, keys=40):
    chance = random.Random(seed)
    rows = [
        {"id": f"k{chance.randrange(keys)}", "n": chance.randrange(50), "_deleted": chance.random() < 0.2}
        for _ in range(count)
    ]
    topic.push_many(rows, headers=[{"h": str(n)} for n in range(count)])


def table(topic, **options):
    return topic.table(metadata=EVERYTHING, **options).to_pylist()


@pytest.fixture
def log_rows(monkeypatch):
    """Counts the records that are read from the log."""
    counted, read = [], LogReader.read

    def counting(reader, slices, *args, **options):
        counted.extend(each.end - each.start for each in slices)
        return read(reader, slices, *args, **options)

    monkeypatch.setattr(LogReader, "read", counting)
    return counted


@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}, {"compression": "zstd", "partitions": 1}], ids=str)
@pytest.mark.slow
def test_a_read_is_a_snapshot_and_its_tail(store, log_rows, settings):
    topic = create(store, **settings)
    change(topic, 500)
    middle, earlier = topic.resolve("latest"), table(topic)
    change(topic, 500, seed=1)
    assert store.maintain().snapshots == topic.partitions
    change(topic, 10, seed=2)
    expected = scanned(topic, EVERYTHING)
    log_rows.clear()
    assert table(topic) == expected
    assert sum(log_rows) <= 20
    assert table(topic, end=middle) == earlier
    assert table(topic, start=middle) == [row for row in expected if row["_offset"] >= middle[row["_partition"]]]
    keys = [f"k{n}" for n in range(45)]
    assert topic.get_many(keys, metadata=EVERYTHING).to_pylist() == sorted(expected, key=lambda row: int(row["id"][1:]))


def test_lookups_read_each_record_of_the_tail_once(store, log_rows, monkeypatch):
    topic = create(store, partitions=1)
    change(topic, 500)
    store.maintain()
    topic.push_many([{"id": "hot", "n": n} for n in range(15)])
    assert topic.get("hot") == {"id": "hot", "n": 14}
    log_rows.clear()
    topic.push({"id": "new", "n": 1})
    assert (topic.get("hot"), topic.get("nothing"), log_rows) == ({"id": "hot", "n": 14}, None, [1, 1])
    monkeypatch.setattr(tail_index, "MAX_BYTES", 1)
    topic.push_many([{"id": "hot", "n": 15}, {"id": "new", "_deleted": True}])
    for _ in range(2):
        assert topic.get_many(["hot", "new"]).to_pylist() == [{"id": "hot", "n": 15}]


def test_keys_with_equal_hashes_are_told_apart(store, monkeypatch):
    monkeypatch.setattr(key_index, "_PAGE_BYTES", 16)
    checksum = key_index.crc32c
    monkeypatch.setattr(key_index, "crc32c", lambda data: checksum(data) % 3)
    monkeypatch.setattr(key_hashes, "crc32c", key_index.crc32c)
    topic = create(store, partitions=1)
    topic.push_many([{"id": str(n), "n": n} for n in range(30)])
    store.maintain()
    assert [topic.get(str(n)) for n in range(31)] == [*({"id": str(n), "n": n} for n in range(30)), None]


def test_a_snapshot_waits_for_the_minimum_tail_and_for_half_of_the_table(store):
    topic, built = create(store, partitions=1), []
    for step, rows in enumerate([1, 19, 9, 1]):
        topic.push_many([{"id": f"{step} {n}"} for n in range(rows)])
        built.append(store.maintain().snapshots)
    assert built == [0, 1, 0, 1]


@pytest.mark.exhaustive
def test_rebuilds_follow_the_size_of_the_table(store):
    topic, written = create(store, partitions=1), 0
    for n in range(100):
        topic.push_many([{"id": f"{n} {i}"} for i in range(10)])
        if store.maintain().snapshots:
            written += topic.table_snapshots()[0].rows
    assert 1000 < written <= 3000
    assert topic.table_snapshots()[0].end >= 1000 / (1 + snapshot_rules.TAIL_SHARE)
    store.maintain(grace_us=0)
    assert len(snapshot_paths(store)) == 1


@pytest.mark.slow
def test_a_feeds_cost_follows_its_lag_with_few_earlier_snapshots_kept(store, log_rows, monkeypatch):
    topic, usable = create(store, partitions=1), store.context.catalog.snapshots.list_usable
    for n in range(60):
        topic.push_many([{"id": str(key), "n": n} for key in range(10)])
        assert store.maintain().snapshots == 1
    assert 3 <= len(usable(topic.id)) <= 8
    assert [snapshot.end for snapshot in topic.table_snapshots()] == [600]
    for lag in (1, 11, 41):
        log_rows.clear()
        feed = topic.change_feed(600 - lag, 601 - lag).read_all()
        assert feed["n"].to_pylist() == [58 - lag // 10, 59 - lag // 10]
        assert sum(log_rows) <= 4 * lag + 12
    monkeypatch.setattr(building, "RETAINED_ON_DISK_US", 1)
    store.maintain()
    assert usable(topic.id) == topic.table_snapshots() != []


def damage(path, at):
    data = bytearray(path.read_bytes())
    data[at % len(data)] ^= 0xFF
    path.unlink()
    path.write_bytes(data)


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("noticed_by", ["read", "maintenance"])
@pytest.mark.parametrize("fault", ["missing", "row", "index", "footer"])
def test_a_missing_or_damaged_snapshot_is_rebuilt(tmp_path, log_rows, fault, noticed_by):
    with jjq.open(tmp_path, maintenance=False) as store:
        change(topic := create(store, partitions=1), 300)
        topic.push({"id": "the last key"})
        store.maintain()
        expected, (path,) = table(topic), snapshot_paths(store)
    marks = {
        "row": b"the last key",
        "index": key_index.crc32c(b"the last key").to_bytes(4, "little"),
        "footer": snapshot_format.KEY,
    }
    path.unlink() if fault == "missing" else damage(path, path.read_bytes().index(marks[fault]))
    with jjq.open(tmp_path, maintenance=False) as store:
        topic, keys = store.topic("t"), [row["id"] for row in expected]
        if noticed_by == "read":
            assert table(topic) == topic.get_many(keys, metadata=EVERYTHING).to_pylist() == expected
            assert topic.table_snapshots() == []
        assert store.verify().ok
        report = store.maintain(grace_us=0)
        assert (report.errors, report.snapshots, path.exists()) == ([], 1, False)
        log_rows.clear()
        assert table(topic) == topic.get_many(keys, metadata=EVERYTHING).to_pylist() == expected
        assert log_rows == []


@pytest.mark.slow
def test_damage_anywhere_in_a_snapshot_changes_no_answer(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        change(topic := create(store, partitions=1), 300)
        store.maintain()
        expected, size = table(topic), topic.table_snapshots()[0].length
    for at in sample(range(0, size, size // 25), 8):
        with jjq.open(tmp_path, maintenance=False) as store:
            damage(*snapshot_paths(store), at)
            topic, keys = store.topic("t"), [row["id"] for row in expected]
            assert table(topic) == topic.get_many(keys, metadata=EVERYTHING).to_pylist() == expected
            assert store.maintain(grace_us=0).errors == []


@pytest.mark.slow
def test_a_read_survives_the_removal_of_its_snapshots(store):
    topic = create(store, partitions=3)
    change(topic, 300)
    store.maintain()
    expected, reader = table(topic), topic.read(latest_by_key=True, metadata=EVERYTHING)
    change(topic, 300, seed=1)
    assert store.maintain(grace_us=0).snapshots == 3
    assert reader.read_all().to_pylist() == expected


@pytest.mark.slow
def test_schema_changes_apply_to_a_snapshot(store):
    topic = store.create_topic("t", schema={"id": pa.int8(), "n": pa.int8()}, key="id", sequence_by="n")
    topic.push_many([{"id": n, "n": 5, "_deleted": n == 0} for n in range(10)])
    store.maintain()
    topic.push_table(
        pa.table({"id": [0, 1, 2, 1 << 40], "n": [4, 1 << 40, 4, 0], "new": list("abcd")}), merge_schema=True
    )
    for _ in range(2):
        assert topic.get_many([0, 1, 2, 1 << 40]).to_pydict() == {
            "id": [1, 2, 1 << 40],
            "n": [1 << 40, 5, 0],
            "new": ["b", None, "d"],
        }
        assert table(topic) == scanned(topic, EVERYTHING)
        topic.push_many([{"id": 9, "n": 5}] * 10)
        assert store.maintain().snapshots == 1


@pytest.mark.slow
def test_empty_and_delete_remove_snapshots(store):
    topic = create(store)
    change(topic, 100)
    store.maintain()
    topic.empty()
    topic.push({"id": "new"})
    assert (topic.table()["id"].to_pylist(), topic.get("k1")) == (["new"], None)
    change(topic, 100)
    assert store.maintain(grace_us=0).snapshots == len(snapshot_paths(store)) == 2
    assert table(topic) == scanned(topic, EVERYTHING)
    store.delete_topic("t")
    store.maintain(grace_us=0)
    assert (snapshot_paths(store), store.context.catalog.snapshots.all()) == ([], [])


def test_a_snapshot_of_records_that_a_power_cut_lost_is_not_used(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = create(store, partitions=1)
        topic.push_many([{"id": "a", "n": 1}] * 3)
        (active,) = paths(tmp_path, "*.arrows")
        kept = {path: path.read_bytes() for path in (active, active.with_suffix(".index"))}
        topic.push_many([{"id": "lost"}] * 3)
        assert store.maintain().snapshots == 1
    for path, data in kept.items():
        path.write_bytes(data)
    with contextlib.closing(sqlite3.connect(tmp_path / "catalog.db")) as catalog, catalog:
        catalog.execute("UPDATE partitions SET boot_id = 'earlier'")
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("t")
        topic.push_many([{"id": "b"}] * 4)
        for _ in range(2):
            assert (topic.table()["id"].to_pylist(), topic.get("lost")) == (["a", "b"], None)
            store.maintain()


def test_retention_is_not_undone_by_a_snapshot(store):
    topic = create(store, partitions=1, segment_rows=10)
    for n in range(30):
        topic.push({"id": str(n)})
    store.maintain()
    with allowing_keyed_retention():
        store.alter_topic("t", retention_segments=1)
    topic.push({"id": "last"})
    store.maintain(grace_us=0)
    for read in (topic.table, lambda: topic.get("1")):
        with pytest.raises(jjq.DataLoss):
            read()
    assert topic.table(on_data_loss="skip")["id"].to_pylist() == topic.read().read_all()["id"].to_pylist()
    assert (topic.get("1", on_data_loss="skip"), snapshot_paths(store)) == (None, [])


def test_a_snapshot_with_later_producer_timestamps_is_not_used(store):
    topic, day = create(store, partitions=1, timestamps="producer"), datetime(2020, 1, 1, tzinfo=UTC)
    for n in (1, 9, 2, 3, 2, 1):
        topic.push({"id": "a" if n > 2 else "b", "n": n}, timestamp=day + timedelta(n))
    topic.push({"id": "b", "n": 8}, timestamp=day + timedelta(8))
    assert store.maintain().snapshots == 1
    topic.push({"id": "a", "n": 20}, timestamp=day + timedelta(20))
    assert [topic.table(day + timedelta(n))["n"].to_pylist() for n in (5, 10, 30)] == [[3, 1], [3, 8], [8, 20]]


def test_maintenance_does_not_plan_a_snapshot_with_the_offsets_of_a_replacement(store, monkeypatch):
    change(create(store), 10)
    draft, due_caches = store.draft_topic("t", mode="overwrite"), building.SnapshotMaintenance.due_caches
    change(draft, 100)
    drafts = [draft]

    def swap_first(self, topics):
        if drafts:
            store.swap_topic(drafts.pop())
        return due_caches(self, topics)

    monkeypatch.setattr(building.SnapshotMaintenance, "due_caches", swap_first)
    assert (store.maintain().errors, drafts) == ([], [])
