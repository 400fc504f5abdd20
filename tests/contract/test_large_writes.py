"""Writes whose keys exceed the limits of memory give the rows and errors of small ones."""

import random
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.access import large_partitions
from jjq.client import staging as client_staging
from jjq.engine import conditions
from jjq.format import spill
from jjq.plans import inserts, restoring, summaries, written_keys
from jjq.plans.plan import ChangeRows
from jjq.plans.summaries import SummaryCollector

SCHEMA = pa.schema({"id": pa.string(), "day": pa.int64(), "total": pa.int64()})


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(summaries, "LISTED_KEY_BYTES", 100)
    monkeypatch.setattr(written_keys, "ROUND_ROWS", 30)
    monkeypatch.setattr(spill, "BUFFER_BYTES", 200)
    monkeypatch.setattr(conditions, "_CACHED_ROWS", 10)
    monkeypatch.setattr(conditions, "_LOOKUP_KEYS", 10)
    monkeypatch.setattr(inserts, "_LOOKUP_KEYS", 3)
    monkeypatch.setattr(restoring, "_LOOKUP_KEYS", 3)
    monkeypatch.setattr(client_staging, "_TICKET_FILES", 2)


def to_table(rows):
    return pa.Table.from_pylist([{"id": key, "day": day, "total": total} for key, (day, total) in rows.items()], SCHEMA)


def rows_of(topic):
    return {row["id"]: (row["day"], row["total"]) for row in topic.table().to_pylist()}


def numbered_rows(numbers, total=0):
    return {f"key{number}": (number % 3, total) for number in numbers}


def stage(store, table):
    with store.stage() as staging:
        staging.write("t", table)
        return staging.finish()


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(9))
@pytest.mark.always_on("broker")
def test_generated_overwrites_and_restores_agree_with_a_dict(store, seed):
    draw = random.Random(seed)
    topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=[3, 1, 8][seed % 3], sync="none")
    rows = numbered_rows(range(120))
    topic.push_table(to_table(rows))
    states = [(jjq.ReadPoint.of(topic), rows)]
    for step, operation in enumerate(draw.sample(["all", "day", "restore", "restore", "collision", "maintain"], 6), 1):
        new_rows = numbered_rows(draw.sample(range(200), draw.choice([5, 150])), step)
        rows_of_day = {key: row for key, row in new_rows.items() if row[0] == 1}
        if operation == "all":
            store.overwrite_topic("t", to_table(new_rows))
            rows = new_rows
        elif operation == "day":
            store.overwrite_topic("t", to_table(rows_of_day), where="day = 1")
            rows = {key: row for key, row in rows.items() if row[0] != 1} | rows_of_day
        elif operation == "restore":
            topic.push_table(to_table(new_rows))
            point, rows = draw.choice(states)
            store.restore_topic("t", point)
        elif operation == "collision":
            topic.push_table(to_table({"other": (2, 0)}))
            rows = rows | {"other": (2, 0)}
            with pytest.raises(jjq.InvalidArgument, match="'other'"):
                store.overwrite_topic("t", to_table(rows_of_day | {"other": (1, 0)}), where="day = 1")
        else:
            store.maintain()
        assert rows_of(topic) == rows, operation
        states.append((jjq.ReadPoint.of(topic), rows))


def test_restore_keeps_the_order_of_the_rows_and_counts_its_deletes(store):
    topic = store.create_topic("t", schema=SCHEMA, key="id")
    rows = numbered_rows(range(100))
    topic.push_table(to_table(rows))
    point = jjq.ReadPoint.of(topic)
    topic.push_table(to_table(numbered_rows(range(130), 1)))
    store.restore_topic("t", point)
    assert list(rows_of(topic).items()) == list(rows.items())
    assert topic.versions(1)[0].rows_removed == 30


def test_summary_of_many_rows_has_their_files_instead_of_their_keys(store):
    topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=3)
    topic.push_table(to_table(numbered_rows([0])))
    plan = ChangeRows(jjq.ReadPoint.of(topic), checks_inserts=True)
    table = to_table(numbered_rows(range(100), 1))
    collector = SummaryCollector.for_store(store)
    for batch in table.append_column("_deleted", pa.repeat(False, 100)).to_batches(5):
        collector.append(plan.admit(pa.table(batch), ["id"]))
    files = stage(store, table)
    summary = collector.finish(files)
    assert (summary.key_bytes, list(summary.unlisted_files)) == (0, files)
    with pytest.raises(jjq.InvalidArgument, match="'key0'"):
        plan.commit(store, files, None, [summary])


@pytest.mark.parametrize("changed_number", [77, 1000])
def test_large_commit_conflicts_only_with_a_change_of_its_keys(store, changed_number):
    topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=2)
    point = jjq.ReadPoint.of(topic)
    files = stage(store, to_table(numbered_rows(range(100), 1)))
    other_rows = numbered_rows([*range(500, 600), changed_number])
    topic.push_table(to_table(other_rows))
    if changed_number < 100:
        with pytest.raises(jjq.CommitConflict, match="key77"):
            store.commit(files, read_at=[point])
        assert rows_of(topic) == other_rows
    else:
        store.commit(files, read_at=[point])
        assert rows_of(topic) == other_rows | numbered_rows(range(100), 1)


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_large_commit_finds_the_change_that_would_lose(store, is_deleted):
    topic = store.create_topic("t", schema=SCHEMA, key="id", sequence_by="total", partitions=2)
    topic.push_table(to_table(numbered_rows(range(100), 1) | numbered_rows([77], 9)))
    if is_deleted:
        topic.delete({"id": "key77", "total": 9})
    store.maintain()
    with pytest.raises(jjq.StaleChange, match="key77"):
        store.commit(stage(store, to_table(numbered_rows(range(100), 5))), read_at=[jjq.ReadPoint.of(topic)])
    store.commit(stage(store, to_table(numbered_rows(range(100), 9))), read_at=[jjq.ReadPoint.of(topic)])
    assert rows_of(topic) == numbered_rows(range(100), 9)


@pytest.mark.embedded
def test_producer_is_not_blocked_while_a_large_commit_reads_its_keys(store, monkeypatch):
    topic = store.create_topic("t", schema=SCHEMA, key="id")
    point = jjq.ReadPoint.of(topic)
    files = stage(store, to_table(numbered_rows(range(100), 1)))
    topic.push_table(to_table(numbered_rows([500])))
    read_each_staged = conditions.read_each_staged

    def push_and_read(*arguments):
        topic.push_table(to_table(numbered_rows([501])))  # it would wait for ever under the partition's lock
        return read_each_staged(*arguments)

    monkeypatch.setattr(conditions, "read_each_staged", push_and_read)
    store.commit(files, read_at=[point])
    assert len(topic.read().read_all()) == 102  # the keys were read once


def test_keys_are_read_only_from_a_file_that_matches_its_description(store):
    store.create_topic("t", schema=SCHEMA, key="id")
    [file] = stage(store, to_table(numbered_rows(range(3))))
    keys = pa.Table.from_batches(store.backend.read_staged_keys([file]))
    assert keys.to_pydict() == {"_key": [b"key0", b"key1", b"key2"], "_deleted": [False] * 3}
    with pytest.raises(jjq.StagedFileMissing):
        list(store.backend.read_staged_keys([replace(file, meta_crc=file.meta_crc ^ 1)]))


@pytest.mark.slow
@pytest.mark.parametrize("write", ["commit", "push", "overwrite", "added key"])
def test_too_many_keys_in_a_partition_warn_once(store, monkeypatch, caplog, write):
    def load(name, partitions):
        store.create_topic(name, schema=SCHEMA, partitions=partitions, key=None if write == "added key" else "id")
        for _ in range(1 if write == "added key" else 2):
            if write == "overwrite":
                store.overwrite_topic(name, rows)
            elif write == "push":
                store.topic(name).push_table(rows, merge_schema=True)  # staged, like a large push
            else:
                with store.stage() as staging:
                    staging.write(name, rows)
                    store.commit(staging.finish())
        store.alter_topic(name, key="id")
        return [record.args for record in caplog.records if record.levelname == "WARNING"]

    monkeypatch.setattr(large_partitions, "_PARTITION_KEYS", 100)
    monkeypatch.setattr(large_partitions, "_warned_names", set())
    rows = to_table(numbered_rows(range(120)))
    assert load("t", 1) == [("120", "t", "id", 3)]
    assert len(load("advised", 3)) == 1


def test_removing_many_keys_does_not_warn(store, monkeypatch, caplog):
    for name in ("deleted", "overwritten"):
        store.create_topic(name, schema=SCHEMA, key="id").push_table(to_table(numbered_rows(range(120))))
    monkeypatch.setattr(large_partitions, "_PARTITION_KEYS", 100)
    assert store.delete_rows("deleted", "total = 0") == 120
    store.overwrite_topic("overwritten", to_table(numbered_rows([1])))
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


def test_first_load_does_not_read_its_keys_back(store, monkeypatch):
    def record_and_read(backend, files):
        read_files.extend(files)
        return read(backend, files)

    read_files, read = [], type(store.backend).read_staged_keys
    monkeypatch.setattr(type(store.backend), "read_staged_keys", record_and_read)
    store.create_topic("t", schema=SCHEMA, key="id", partitions=2)
    store.overwrite_topic("t", to_table(numbered_rows(range(100))))
    assert (rows_of(store.topic("t")), read_files) == (numbered_rows(range(100)), [])
    store.overwrite_topic("t", to_table(numbered_rows(range(50, 150))))
    assert (rows_of(store.topic("t")), len(read_files)) == (numbered_rows(range(50, 150)), 2)
