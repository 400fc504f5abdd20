"""What it costs to keep a copy: the files that an update reads and rewrites, the replaced files, and memory."""

import random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jjq.store.delta import changed_keys, export, file_writer, pacing
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.update import TableUpdate
from tests.support.delta import Clock, assert_equal, exported, files_with, opened


@pytest.fixture
def accounts(store, lake, monkeypatch):
    """A keyed topic whose copy has many files."""
    monkeypatch.setattr(file_writer, "KEYED_FILE_BYTES", 1500)
    topic = store.create_topic("t", schema={"id": str, "cents": int}, key="id", sync="none")
    topic.push_table(pa.table({"id": [f"key{number:04}" for number in range(1000)], "cents": range(1000)}))
    exported(store, lake)
    return topic


def test_update_reads_and_rewrites_only_the_file_with_its_key(store, lake, accounts, monkeypatch):
    before = set(opened(lake).file_uris())
    assert len(before) >= 8
    read = set()
    real_open = DeltaLocation.open
    monkeypatch.setattr(DeltaLocation, "open", lambda location, path: read.add(path) or real_open(location, path))
    accounts.push({"id": "key0999", "cents": 1})
    exported(store, lake)
    assert len(before - set(opened(lake).file_uris())) == 1
    assert len(read) <= 3  # the newest files may have the same time
    accounts.push({"id": "key0999", "cents": 2})
    assert exported(store, lake) == ("rewrite", 1)


@pytest.mark.slow
def test_changed_keys_are_not_hashed_again_for_each_file(store, lake, monkeypatch):
    monkeypatch.delattr(TableUpdate, "_reconcile")  # which would hide a wrong count
    monkeypatch.setattr("jjq.store.delta.table._BATCH_BYTES", 100)
    topic = store.create_topic("t", schema={"id": int, "day": int, "n": int}, key="id", sync="none")
    topic.push_many([{"id": number, "day": number % 21, "n": 0} for number in range(420)])
    exported(store, lake, partition_by="day")
    topic.push_many([{"id": number, "day": number % 21, "n": 1} for number in range(0, 420, 2)])
    tested_rows = []
    real_is_stale = changed_keys.ChangedKeys.is_stale

    def is_stale(changes, rows):
        tested_rows.append(len(rows))
        return real_is_stale(changes, rows)

    monkeypatch.setattr(changed_keys.ChangedKeys, "is_stale", is_stale)
    exported(store, lake)
    assert sorted(tested_rows) == [200, 220]


@pytest.mark.slow
def test_deleted_key_never_enters_the_log_and_leaves_the_files(store, lake, accounts):
    accounts.delete("key0000")
    exported(store, lake)
    assert files_with(lake / "_delta_log", "key0000") == []
    exported(store, lake, grace_hours=0)
    assert files_with(lake, "key0000") == []


@pytest.mark.slow
def test_too_many_changed_keys_rewrite_the_table(store, lake, accounts, monkeypatch):
    monkeypatch.setattr(changed_keys, "MAX_REMOVAL_BYTES", 1)
    accounts.delete("key0000")
    assert exported(store, lake) == ("rewrite", 999)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(6))
def test_merged_changes_equal_the_table(store, lake, monkeypatch, seed):
    monkeypatch.delattr(TableUpdate, "_reconcile")  # which would hide a wrong count
    chance = random.Random(seed)
    schema = {"a": int, "b.c": {"x": str}, "day": int, "n": int}
    sequence_by = "n" if seed % 2 else None
    topic = store.create_topic("t", schema=schema, key=["a", "b.c"], sequence_by=sequence_by, partitions=2, sync="none")

    def change():
        key = {"a": chance.randrange(6), "b.c": {"x": chance.choice("xy")}}
        return key | {"day": chance.choice([1, 2, None]), "n": chance.randrange(9), "_deleted": chance.random() < 0.3}

    for _ in range(5):
        topic.push_many([change() for _ in range(chance.randrange(1, 20))])
        exported(store, lake, partition_by=[None, "day", "a"][seed % 3])


@pytest.mark.slow
@pytest.mark.parametrize("table_bytes", [10**6, 10**8, 10**11])
def test_paced_rewrites_stay_within_the_budget_and_use_most_of_it(table_bytes):
    chance = random.Random(1)
    pacer = pacing.Pacer()
    kept = {}
    peak = 0
    now = 0
    while now < 9000:
        kept = {at: size for at, size in kept.items() if at >= now - 3900}
        kept[now] = chance.choice([table_bytes, table_bytes // 3])
        pacer.record(now, kept[now], table_bytes, 3900)
        peak = max(peak, sum(kept.values()))
        now = max(now + 4, pacer.resume_at)
    budget = max(10 * table_bytes, 1 << 30)
    assert budget / 2 < peak <= budget


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "rewrites", "notes"), [({}, 2, 1), ({"paced": False}, 4, 0), ({"interval_s": 1}, 4, 0)]
)
def test_follower_waits_for_space_unless_it_has_an_interval(store, lake, monkeypatch, caplog, options, rewrites, notes):
    clock = Clock()
    monkeypatch.setattr(export, "time", clock)
    monkeypatch.setattr(pacing, "MIN_BUDGET_BYTES", 1)
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id")
    topic.push({"id": 1})
    runs = store.follow_delta("t", lake, **options)
    next(runs)
    results = []
    for number in range(4):
        topic.push({"id": 1, "n": number})
        results.append(next(runs))
    assert sum(result.action == "rewrite" for result in results) == rewrites
    assert results[-1].lag_records == 4 - rewrites
    assert caplog.text.count("--interval") == notes
    clock.sleep(600)
    assert next(runs).lag_seconds == 0
    assert_equal(store, lake)


def test_row_groups_and_files_of_large_records_are_bounded_by_bytes(store, lake, monkeypatch):
    monkeypatch.setattr(file_writer, "FILE_BYTES", 250_000)
    chance = random.Random(1)
    store.create_topic("t").push_many([chance.randbytes(100_000) for _ in range(9)])
    store.export_delta("t", lake)
    assert [pq.read_metadata(path).num_rows for path in lake.glob("part-*")] == [3, 3, 3]
