"""Decoded copies of tables: their answers, their cost, and when they are updated and dropped."""

import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pyarrow as pa
import pyarrow.compute
import pytest

import jjq
from jjq.directory.sqlite import SqliteDriver
from jjq.engine.change_feed import earlier_records
from jjq.engine.snapshots import caching
from jjq.engine.snapshots.copies import copy_set, demand, filling, keeper, runs
from jjq.engine.topic_log import context_of
from jjq.model import TablePart, TableRead
from jjq.scans import planning
from jjq.storage.disk_cache import DISK
from tests.support.copies import copies_of, create, earn_copy, keepers_of, only_copies, settle, store
from tests.support.old_settings import allowing_keyed_retention
from tests.support.shared import wait_until
from tests.support.tables import eager_snapshots, feed_of, pass_history

__all__ = ["eager_snapshots", "store"]
POSITION = ["_partition", "_offset"]


def copied_texts(topic):
    all_runs = [run for copy in copies_of(topic) for run in (*copy.disk_runs, *copy.memory_runs)]
    return {text for run in all_runs for chunk in run.chunks for text in chunk["text"].to_pylist()}


def random_changes(chance, step):
    return [
        {"id": chance.randrange(120), "n": chance.randrange(5), "text": str(step), "_deleted": chance.random() < 0.3}
        for _ in range(chance.choice([1, 3, 60]))
    ]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("sequence_by", [None, "n"])
@pytest.mark.parametrize("group_bytes", [1, keeper.GROUP_BYTES], ids=["groups", "one group"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 6))])
def test_copies_agree_with_a_scan(store, eager_snapshots, monkeypatch, sequence_by, group_bytes, seed):
    hash_keys = runs.hash_keys
    high_bits = pa.scalar(0xFFFFFFC0, pa.uint32())  # with these set, hashes collide but keep their partitions
    monkeypatch.setattr(runs, "hash_keys", lambda keys: pa.compute.bit_wise_or(hash_keys(keys), high_bits))
    monkeypatch.setattr(runs, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(copy_set, "MEMORY_BYTES", 1500)
    monkeypatch.setattr(keeper, "_MAX_DISK_RUNS", 3)
    monkeypatch.setattr(keeper, "GROUP_BYTES", group_bytes)
    chance = random.Random(seed)
    topic = create(store, partitions=2, sequence_by=sequence_by)
    earn_copy(topic, metadata=POSITION)
    for step in range(40 if seed else 14):
        topic.push_many(random_changes(chance, step))
        table = {row["id"]: row for row in topic.table(metadata=POSITION).to_pylist()}
        for key_count in (1, 5, 130):
            keys = chance.sample(range(130), key_count)
            with only_copies():
                rows = topic.get_many(keys, metadata=POSITION)
            assert rows.to_pylist() == [table[key] for key in keys if key in table]
        if step % 5 == 4:
            settle(topic)
            earn_copy(topic, metadata=POSITION)  # updates a rebuilt copy, so that the base does not pass it
            pass_history(store)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("sequence_by", [None, "n"])
def test_a_copy_of_some_keys_agrees_with_a_scan(store, eager_snapshots, monkeypatch, sequence_by):
    chance = random.Random(2)
    topic = create(store, 1000, partitions=2, sequence_by=sequence_by)
    topic.delete_many([{"id": key, "n": 3} for key in range(30)])
    store.maintain()
    monkeypatch.setattr(type(DISK), "limit_bytes", 42_000)
    earn_copy(topic, metadata=[*POSITION, "_timestamp"])
    keys = range(130)
    for step in range(6):
        start = jjq.ReadPoint.of(topic)
        topic.push_many(random_changes(chance, step))
        earlier_hits = store.hot.stats()["lookup_hits"]
        feed = topic.change_feed(start).read_all()
        with mock.patch.object(earlier_records, "_SMALL_STEP_BYTES", 0):
            assert feed == topic.change_feed(start).read_all()
        rows = topic.table(where="id < 130")
        assert topic.table(where=f"id IN {tuple(keys)}") == rows
        assert topic.get_many(keys) == rows.sort_by("id")
        assert store.hot.stats()["lookup_hits"] > earlier_hits + len(keys)
    [copy] = copies_of(topic)
    assert copy.key_share < 0.8


def test_a_late_change_loses_to_a_delete_whose_key_was_erased(store, eager_snapshots):
    topic = create(store, sequence_by="n")
    topic.delete_many([{"id": 1, "n": 5}, {"id": 2, "n": 5}])
    assert store.maintain().snapshots == 1
    earn_copy(topic)
    topic.push_many([{"id": 1, "n": 4}, {"id": 2, "n": 5}])
    with only_copies():
        assert topic.get_many([1, 2])["id"].to_pylist() == [2]


def test_a_lookup_makes_one_query_even_after_a_new_snapshot(store, eager_snapshots):
    topic = create(store, partitions=4)
    earn_copy(topic)
    assert store.maintain().snapshots == 4
    with mock.patch.object(SqliteDriver, "rows", autospec=True, side_effect=SqliteDriver.rows) as query:
        assert topic.get(1)["id"] == 1
        assert len(topic.get_many(range(100))) == 100
    assert query.call_count == 2


@pytest.mark.slow
def test_the_old_copy_answers_while_a_moved_base_is_copied(store, monkeypatch):
    topic = create(store)
    topic.push({"id": 1, "text": "secret"})
    earn_copy(topic)
    topic.delete(1)
    assert topic.get(1) is None
    may_build = threading.Event()
    read = filling.CopySource.read
    monkeypatch.setattr(filling.CopySource, "read", lambda source: may_build.wait(30) and read(source))
    pass_history(store)
    with only_copies():
        assert len(topic.get_many(range(100))) == 99
    assert "secret" in copied_texts(topic)
    may_build.set()
    settle(topic)
    assert copied_texts(topic) == {None}


def test_a_copy_that_a_base_has_passed_is_not_used(store):
    topic = create(store)
    earn_copy(topic)
    topic.delete(1)
    pass_history(store)
    assert topic.get(1) is None


def test_a_copy_does_not_hide_that_retention_dropped_rows(store):
    topic = create(store)
    earn_copy(topic)
    with allowing_keyed_retention():
        store.alter_topic("t", retention="1 ms")
    assert wait_until(lambda: store.maintain() and topic.offsets()[0].start)
    with pytest.raises(jjq.DataLoss):
        topic.get(1)
    earn_copy(topic, on_data_loss="skip")
    assert copies_of(topic) == []


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("end", ["history", "empty", "delete", "idle"])
def test_erased_rows_leave_the_disk_cache_without_another_lookup(store, monkeypatch, end):
    monkeypatch.setattr(caching, "CHECK_S", 0.02)
    topic = create(store)
    earn_copy(topic)
    assert DISK.bytes > 0
    endings = {
        "history": lambda: pass_history(store),
        "empty": topic.empty,
        "delete": lambda: store.delete_topic("t"),
        "idle": lambda: monkeypatch.setattr(caching, "IDLE_S", 0),
    }
    endings[end]()
    assert wait_until(lambda: DISK.bytes == 0)
    assert copies_of(topic) == []


def test_indexes_and_recent_changes_count_towards_the_memory_budget(store):
    topic = create(store)
    topic.get(1)
    assert store.hot.stats()["lookup_bytes"] > 16 * 100
    earn_copy(topic)
    assert store.hot.stats()["lookup_bytes"] == 0
    topic.push({"id": 1, "text": "x" * 50_000})
    topic.get(1)
    statistics = store.hot.stats()
    assert 50_000 < statistics["lookup_bytes"] < 60_000
    assert statistics["bytes"] >= statistics["lookup_bytes"]
    assert statistics["consumer_bytes"] == 0


def test_an_evicted_copy_is_released(store):
    topic = create(store)
    earn_copy(topic)
    DISK.drop(copies_of(topic)[0].files[0])
    assert copies_of(topic) == []
    assert topic.get(1)["id"] == 1


@pytest.mark.slow
def test_a_copy_that_is_far_behind_catches_up_in_steps_and_then_follows(store, monkeypatch):
    monkeypatch.setattr(filling, "STEP_BYTES", 1)
    monkeypatch.setattr(keeper, "_TAILING_S", 600)
    monkeypatch.setattr(keeper, "_TAILING_SHARE", 1000)
    monkeypatch.setattr("jjq.scans.source.SEALED_BATCH_BYTES", 1)
    topic = create(store, partitions=2)
    earn_copy(topic)
    for number in (1, 2, 3):
        topic.push_table(pa.table({"id": range(100), "n": [number] * 100}))
    assert topic.get_many(range(100))["n"].to_pylist() == [3] * 100
    topic.push({"id": 1, "n": 4})
    assert wait_until(lambda: list(copies_of(topic)[0].offsets.values()) == topic.offsets())
    with only_copies():
        assert topic.get_many([1, 2])["n"].to_pylist() == [4, 3]


def test_a_planned_lookup_gets_the_rows_at_its_end(store):
    topic = create(store)
    topic.delete(3)
    earn_copy(topic, metadata=POSITION)
    topic.push_many([{"id": 1, "n": 1}, {"id": 1, "n": 2}])

    def values_at(end, *keys):
        request = TableRead([TablePart(0, 0, end, 0, (), None, keys)], topic.select(["n"]), ())
        return [value for batch in topic.read_table(request) for value in batch["n"].to_pylist()]

    with only_copies():
        assert values_at(102, b"1", b"2", b"3") == [0, 1]
        assert topic.get(1)["n"] == 2
        assert values_at(102, b"2") == [0]
    assert values_at(102, b"1") == [1]
    assert values_at(100, b"3") == [0]
    earlier_misses = store.hot.stats()["lookup_misses"]
    assert values_at(102, b"1", b"2", b"3") == [0, 1]
    assert store.hot.stats()["lookup_misses"] == earlier_misses + 1  # only the key that has changed since


@pytest.mark.slow
def test_an_unfiltered_lookup_uses_a_copy_but_earns_none(store, eager_snapshots):
    topic = create(store, sequence_by="n")
    topic.delete({"id": 1, "n": 5})
    store.maintain()
    parts = planning.lookup_parts(topic, [b"%d" % key for key in range(100)])
    request = TableRead(parts, topic.select(["n", "_deleted"]), (), unfiltered=True)
    for _ in range(3):
        expected_rows = pa.Table.from_batches(topic.read_table(request)).to_pylist()
    settle(topic)
    assert copies_of(topic) == []
    assert expected_rows[-1] == {"n": 5, "_deleted": True}
    earn_copy(topic, metadata=POSITION)
    with only_copies():
        assert pa.Table.from_batches(topic.read_table(request)).to_pylist() == expected_rows


def test_simultaneous_gets_read_new_records_once(store):
    topic = create(store)
    earn_copy(topic)
    topic.push_table(pa.table({"id": range(100), "n": [1] * 100}))
    source = context_of(topic).reader(topic.id, topic.name).source
    read_state = source.state
    all_are_behind = threading.Barrier(8)

    def read_state_together(partitions):
        all_are_behind.wait(30)
        return read_state(partitions)

    with (
        mock.patch.object(source, "state", read_state_together),
        mock.patch.object(filling, "read_changes", wraps=filling.read_changes) as read_changes,
        ThreadPoolExecutor(8) as pool,
    ):
        lookups = pool.map(topic.get_many, [[key] for key in range(8)])  # unlike `get`, each has its own lookup
        assert [rows["n"].to_pylist() for rows in lookups] == [[1]] * 8
    assert read_changes.call_count == 1


def test_a_lookup_that_waited_sees_all_of_a_commit_that_another_added_in_part(store, monkeypatch):
    topic = create(store, partitions=2)
    earn_copy(topic)
    topic.push({"id": 1, "n": 1})
    [table_keeper] = keepers_of(topic)
    updating = table_keeper.copies.updating

    def update_after_another_lookup(partitions):
        monkeypatch.setattr(table_keeper.copies, "updating", updating)
        topic.push_table(pa.table({"id": range(100), "n": [2] * 100}), writer_id="w", batch_id=0)
        topic.get(1)
        return updating(partitions)

    monkeypatch.setattr(table_keeper.copies, "updating", update_after_another_lookup)
    with only_copies():
        assert topic.get_many(range(100))["n"].to_pylist() == [2] * 100


@pytest.mark.slow
def test_small_writes_to_many_partitions_are_added_ahead_of_lookups(store, monkeypatch):
    monkeypatch.setattr(keeper, "_TAILING_S", 600)
    topic = create(store, partitions=12)
    earn_copy(topic)
    topic.push_table(pa.table({"id": range(100), "n": [1] * 100}))
    topic.get_many(range(100))
    topic.push_table(pa.table({"id": range(100), "n": [2] * 100}))
    assert wait_until(lambda: list(copies_of(topic)[0].offsets.values()) == topic.offsets())
    with only_copies():
        assert topic.get_many(range(100))["n"].to_pylist() == [2] * 100


@pytest.mark.slow
def test_filters_on_the_key_earn_and_use_a_copy(store):
    topic = create(store, partitions=3)
    where = f"id IN ({', '.join(map(str, range(20, 120)))})"
    expected = topic.table(where=where)
    topic.table(where=where)
    settle(topic)
    assert len(copies_of(topic)) == 1
    with only_copies():
        assert topic.table(where=where) == expected


@pytest.mark.slow
@pytest.mark.parametrize("sequence_by", [None, "n"])
def test_a_feed_that_keeps_up_takes_earlier_rows_from_a_copy(store, eager_snapshots, monkeypatch, sequence_by):
    monkeypatch.setattr(demand, "MIN_KEYS", 1)
    monkeypatch.setattr(earlier_records, "_LOOKUP_ROWS", 1)
    chance = random.Random(1)
    topic = create(store, sequence_by=sequence_by)
    topic.delete_many([{"id": key, "n": 3} for key in range(30)])
    store.maintain()
    feed = topic.change_feed().read_all().to_pylist()
    for step in range(10):
        start = topic.offsets()[0].end
        topic.push_many(random_changes(chance, step) if step > 2 else [{"id": key, "n": 1} for key in range(40, 100)])
        feed += topic.change_feed(start).read_all().to_pylist()
        settle(topic)
        if step == 2:
            monkeypatch.setattr(earlier_records, "reading", None)  # from now on, only the copy can answer
    assert feed == feed_of(topic.read().read_all().to_pylist(), sequence_by)


@pytest.mark.exhaustive
def test_threads_see_whole_commits_and_every_acknowledged_one(store, monkeypatch):
    monkeypatch.setattr(keeper, "TAILING_RECORDS", 1)
    monkeypatch.setattr(keeper, "_MAX_DISK_RUNS", 2)
    monkeypatch.setattr(copy_set, "MEMORY_BYTES", 3000)
    topic = create(store, partitions=4)
    earn_copy(topic)
    acknowledged = [0]
    is_done = threading.Event()

    def look_up(key):
        while not is_done.is_set():
            oldest = acknowledged[-1]
            assert topic.get(key)["n"] >= oldest
            numbers = topic.get_many(range(100))["n"].to_pylist()
            assert numbers == [max(oldest, numbers[0])] * 100

    with ThreadPoolExecutor() as pool:
        readers = pool.map(look_up, range(3))
        try:
            for number in range(1, 30):
                topic.push_table(pa.table({"id": range(100), "n": [number] * 100}), writer_id="w", batch_id=number)
                acknowledged.append(number)
        finally:
            is_done.set()
        list(readers)


@pytest.mark.slow
def test_a_forked_child_builds_its_own_copy(store):
    topic = create(store)
    earn_copy(topic)
    child = os.fork()
    if child == 0:
        status = 1
        try:
            assert keepers_of(topic) == []
            earn_copy(topic)
            with only_copies():
                topic.push({"id": 1, "n": topic.get(7)["id"]})
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    with only_copies():
        assert topic.get(1)["n"] == 7


@pytest.mark.slow
def test_a_process_exits_cleanly_during_a_build(store):
    create(store, 300_000)
    program = "import jjq, sys; t = jjq.open(sys.argv[1], maintenance=False).topic('t'); t.get_many(range(0, 300_000, 500)); t.get(1)"
    finished = subprocess.run([sys.executable, "-c", program, store.path], capture_output=True, timeout=60, check=False)
    assert (finished.returncode, finished.stderr) == (0, b"")
