"""What a Delta export writes, refuses and removes."""

import os
import random
import re
import sys
import uuid

import polars as pl
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

import jjq
from jjq.store.delta import export, file_writer
from jjq.store.delta.digests import differing_values
from tests.support.clouds import Relay
from tests.support.delta import Clock, assert_equal, copied, exported, files_with, opened, unordered
from tests.support.generated_rows import MOMENT, random_row, random_schema
from tests.support.old_settings import allowing_keyed_retention
from tests.support.tables import pass_history


def once(action):
    """A progress function that acts during the first write."""
    left = [action]
    return lambda *_: left and left.pop()()


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(20))
def test_random_columns_are_copied_and_compared(store, lake, seed):
    chance = random.Random(seed)
    schema = random_schema(chance, 10)
    rows = [random_row(chance, schema) | {"id": n, "part": n % 3} for n in range(30)]
    store.create_topic("t", schema=pa.schema([("part", pa.int8()), ("id", pa.int64()), *schema])).push_many(rows)
    exported(store, lake, partition_by="part")
    assert copied(lake).column_names == ["part", "id", *schema.names, "_partition", "_timestamp"]
    store.delete_rows("t", "id = 4")
    assert exported(store, lake) == ("rewrite", 9)


@pytest.mark.slow
def test_digests_agree_with_a_plain_comparison():
    for seed in range(30):
        chance = random.Random(seed)
        schema = random_schema(chance, 1 + seed % 2)
        sides = [[random_row(chance, schema) | {"part": n} for n in range(20)] for _ in range(2)]
        left, right = (pa.Table.from_pylist(rows, schema.append(pa.field("part", pa.int8()))) for rows in sides)
        expected = {n for n in range(20) if unordered(left[n : n + 1]) != unordered(right[n : n + 1])}
        assert differing_values("part", left.to_batches(), right.to_batches(7)) == expected
        assert not differing_values("part", left.to_batches(), reversed(left.to_batches(7)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Order Day", pytest.param('a.b`c"d', marks=pytest.mark.slow)])
def test_partition_values_stay_text(store, lake, name):
    values = ["a b/%41=é", "x'\\", "''", "\\'", " ", "null", "a\nb", "..", None]
    rows = [{"id": n, name: value} for n, value in enumerate([*values, *values, "kept", "'"])]
    store.create_topic("t", schema={"id": int, name: str}).push_many(rows)
    exported(store, lake, partition_by=name, grace_hours=0)
    store.delete_rows("t", f"id < {len(values)}")
    assert exported(store, lake) == ("rewrite", len(values))
    assert len(list(lake.glob("*/part-*"))) == len(values) + 2
    store.topic("t").push({name: ""})
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake)
    exported(store, lake, overwrite=True)


@pytest.mark.slow
@pytest.mark.parametrize("partition_by", [None, "id"])
def test_wider_types_and_new_fields_are_copied(store, lake, partition_by):
    topic = store.create_topic("t", schema={"id": "int32", "s": {"a": int}})
    topic.push({"id": 1, "s": {"a": 1}})
    exported(store, lake, partition_by=partition_by)
    topic.push_table(pa.table({"id": [1 << 40], "s": [{"a": 2, "b": MOMENT.replace(tzinfo=None)}]}), merge_schema=True)
    assert exported(store, lake) == ("rewrite", 2)
    assert "timestampNtz" in opened(lake).protocol().reader_features


@pytest.mark.slow
def test_large_write_is_one_commit_of_several_chunks(store, lake, monkeypatch):
    monkeypatch.setattr(file_writer, "CHUNK_BYTES", 1 << 23)
    topic = store.create_topic("t", schema={"id": int}, partitions=2)
    for partition in (0, 1):
        topic.push_table(pa.table({"id": [1, 2, None] * 200_000}), partition=partition)
    assert store.export_delta("t", lake, partition_by="id").records == 1_200_000
    assert len(opened(lake, 1).file_uris()) > 3
    assert copied(lake, 1)["id"].value_counts().field("counts").to_pylist() == [400_000] * 3


@pytest.mark.slow
def test_trim_in_many_partitions_reaches_the_copy(store, lake):
    topic = store.create_topic("t", schema={"id": int}, partitions=100, sync="none")
    topic.push_table(pa.table({"id": range(1000)}), key="id")
    exported(store, lake)
    topic.trim(-1)
    assert exported(store, lake) == ("rewrite", 0)


@pytest.mark.slow
@pytest.mark.parametrize("column", ["text", "_change_type"])
def test_late_change_does_not_reach_the_copy(store, lake, column):
    topic = store.create_topic("t", schema={"id": {"a": int}, "at": int, column: str}, key="id", sequence_by="at")
    for at in (2, 1):
        topic.push({"id": {"a": 1}, "at": at})
        exported(store, lake)
    assert copied(lake)["at"].to_pylist() == [2]
    assert exported(store, lake) == ("none", 0)


@pytest.mark.slow
def test_delete_that_left_the_history_reaches_the_copy(store, lake):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day")
    topic.push_many([{"id": 1}, {"id": 2}])
    exported(store, lake)
    topic.delete(1)
    pass_history(store, "t")
    assert exported(store, lake) == ("rewrite", 1)
    topic.push({"id": 3})
    assert exported(store, lake) == ("append", 1)
    pass_history(store, "t")
    assert exported(store, lake) == ("none", 0)


@pytest.mark.slow
def test_compacted_topic_has_its_base_and_later_records(store, lake):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day")
    topic.push_many(["old", "new", "other"], keys=["a", "a", "b"], headers=[{"h": "1"}] * 3)
    assert exported(store, lake) == ("rewrite", 3)
    pass_history(store, "t")
    store.export_delta("t", lake)
    topic.push("last", key="c")
    assert store.export_delta("t", lake).records == 1
    assert sorted(copied(lake)["value"].to_pylist()) == [b"last", b"new", b"other"]


@pytest.mark.slow
@pytest.mark.parametrize("partition_by", [None, "id"])
def test_trim_past_the_position_leaves_only_the_remaining_rows(store, topic, lake, partition_by):
    exported(store, lake, partition_by=partition_by)
    topic.push_many([{"id": n} for n in range(5)])
    topic.trim(4)
    assert exported(store, lake) == ("rewrite", 3)


@pytest.mark.slow
@pytest.mark.parametrize("partition_by", [None, "id"])
def test_competing_run_repeats_no_row(store, topic, lake, partition_by):
    exported(store, lake, partition_by=partition_by)
    topic.push({"id": 3})
    assert exported(store, lake, progress=once(lambda: store.export_delta("t", lake))) == ("none", 0)


def test_commit_while_a_run_opens_the_table_is_not_foreign(store, topic, lake, monkeypatch):
    exported(store, lake)
    topic.push({"id": 3})
    compete, history = once(lambda: store.export_delta("t", lake)), DeltaTable.history
    monkeypatch.setattr(DeltaTable, "history", lambda table: (compete(), history(table))[1])
    assert exported(store, lake) == ("none", 0)


def test_correction_during_a_run_is_not_blocked(store, topic, lake):
    result = store.export_delta("t", lake, progress=once(lambda: store.delete_rows("t", "id = 1")))
    assert (len(copied(lake)), result.lag_records) == (2, 1)
    assert exported(store, lake) == ("rewrite", 1)


def test_failed_run_raises_its_own_error_and_commits_nothing(store, topic, lake):
    with pytest.raises(ZeroDivisionError):
        store.export_delta("t", lake, progress=lambda *_: 1 / 0)
    assert len(copied(lake)) == 0
    assert exported(store, lake) == ("rewrite", 2)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "partition_by", ["text", pytest.param(None, marks=pytest.mark.slow), pytest.param("id", marks=pytest.mark.slow)]
)
def test_redacted_value_leaves_every_file(store, topic, lake, partition_by):
    exported(store, lake, partition_by=partition_by)
    opened(lake).create_checkpoint()
    store.redact("t", "id = 1", columns=["text"])
    exported(store, lake)
    assert "secret" in copied(lake, 1)["text"].to_pylist()
    assert bool(files_with(lake / "_delta_log", "secret")) == (partition_by == "text")
    exported(store, lake, grace_hours=0)
    assert files_with(lake, "secret") == []
    assert opened(lake).version() == store.export_delta("t", lake).version


@pytest.mark.slow
@pytest.mark.parametrize(("is_removal_forgotten", "appends"), [(False, False), (True, False), (True, True)])
def test_partition_value_is_erased_after_a_foreign_vacuum(store, topic, lake, is_removal_forgotten, appends):
    exported(store, lake, partition_by="text")
    store.delete_rows("t", "id = 1")
    exported(store, lake)
    opened(lake).vacuum(0, dry_run=False, enforce_retention_duration=False)
    version = opened(lake).version()
    assert store.export_delta("t", lake).version == version
    if is_removal_forgotten:  # a checkpoint omits the removals from before the grace period
        for path in lake.glob("_delta_log/*.json"):
            path.write_text(re.sub(r'(imestamp":|ended_at\\": \[)\d+', r"\g<1>1000", path.read_text()))
        opened(lake).create_checkpoint()
    if appends:
        topic.push({"id": 3, "text": "public"})
    exported(store, lake, grace_hours=1 if is_removal_forgotten else 0)
    assert files_with(lake, "secret") == []
    assert opened(lake).version() == store.export_delta("t", lake).version


@pytest.mark.slow
def test_long_partition_values_are_copied_compacted_and_erased(store, topic, lake):
    values = ["東" * 30, "東" * 30 + " /%41secret", None, "public"]
    for number in range(10):
        if number == 5:
            store.alter_topic("t", add_columns={"more": int})
        more = {"more": number} if number >= 5 else {}
        store.topic("t").push_many([{"id": number, "text": value} | more for value in values])
        store.export_delta("t", lake, partition_by="text")
    assert_equal(store, lake)
    assert len(opened(lake).file_uris()) == 5
    assert set(pl.read_delta(str(lake))["text"]) == {*values, "secret"}
    store.delete_rows("t", "contains(text, 'secret')")
    exported(store, lake, grace_hours=0)
    assert files_with(lake, "secret") == []
    assert len(list(lake.glob("text=*"))) == 3
    store.topic("t").push({"id": 99, "text": "東" * 84})
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake)
    store.delete_rows("t", "id = 99")
    exported(store, lake)


def test_partition_column_with_hidden_folders_is_refused(store, lake):
    store.create_topic("t", schema={"_day": int, ".day": int})
    for name in ("_day", ".day"):
        with pytest.raises(jjq.InvalidArgument):
            store.export_delta("t", lake, partition_by=name)
    assert not lake.exists()


@pytest.mark.slow
def test_redaction_during_a_run_reaches_the_copy(store, topic, lake):
    exported(store, lake, progress=once(lambda: store.redact("t", "id = 1")))


@pytest.mark.slow
def test_retention_in_a_keyed_topic_needs_skip(store, lake):
    with allowing_keyed_retention():
        topic = store.create_topic("t", schema={"id": int}, key="id", segment_rows=1, retention_segments=1)
    for number in range(4):
        topic.push({"id": number})
    exported(store, lake)
    store.maintain()
    with pytest.raises(jjq.DataLoss):
        store.export_delta("t", lake)
    store.export_delta("t", lake, on_data_loss="skip")
    assert unordered(copied(lake).select(["id"])) == unordered(topic.table(on_data_loss="skip"))


def test_vacuum_removes_only_old_files_of_failed_runs(store, topic, lake):
    exported(store, lake)
    orphan, unfinished, young = (lake / f"part-00000-{uuid.uuid4()}-c000.zstd.parquet{end}" for end in ("", "#1", ""))
    for path in (orphan, unfinished, lake / "notes.parquet", *lake.glob("part-*")):
        path.touch()
        os.utime(path, (1e9, 1e9))
    young.touch()
    exported(store, lake, grace_hours=0)
    assert [path.exists() for path in (orphan, unfinished, young, lake / "notes.parquet")] == [False, False, True, True]


@pytest.mark.slow
@pytest.mark.parametrize("partition_by", [None, pytest.param("text", marks=pytest.mark.slow)])
@pytest.mark.parametrize("commits", [12, pytest.param(1000, marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)])])
def test_small_commits_leave_few_files(store, topic, lake, commits, partition_by):
    for number in range(commits):
        topic.push({"id": number, "text": "public"})
        store.export_delta("t", lake, grace_hours=0, partition_by=partition_by)
    exported(store, lake)
    assert len(list(lake.rglob("part-*"))) <= 10
    assert len(list(lake.glob("_delta_log/*"))) <= 15


def test_foreign_location_is_refused_even_with_overwrite(store, topic, tmp_path):
    write_deltalake(tmp_path / "theirs", pa.table({"id": [7]}))
    for location in ("theirs", "store", "store/jjq.json", "a%41", "a#b"):
        with pytest.raises(jjq.InvalidArgument):
            store.export_delta("t", tmp_path / location, overwrite=True)
    assert copied(tmp_path / "theirs").to_pydict() == {"id": [7]}


@pytest.mark.slow
def test_foreign_optimize_is_accepted_and_delete_is_not(store, topic, lake):
    for _ in range(2):
        topic.push({"id": 3})
        exported(store, lake)
    opened(lake).optimize.compact()
    opened(lake).vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert exported(store, lake) == ("none", 0)
    opened(lake).delete("id = 1")
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake)
    assert exported(store, lake, overwrite=True) == ("rewrite", 4)
    assert exported(store, lake) == ("none", 0)


@pytest.mark.slow
def test_deleted_topic_does_not_empty_the_copy(store, topic, lake):
    runs = store.follow_delta("t", lake, interval_s=0, overwrite=True)
    next(runs)
    store.delete_topic("t")
    with pytest.raises(jjq.TopicNotFound):
        store.export_delta("t", lake, overwrite=True)
    store.create_topic("t", schema={"other": int})
    with pytest.raises(jjq.InvalidArgument):
        next(runs)
    assert len(copied(lake)) == 2
    assert exported(store, lake, overwrite=True) == ("rewrite", 0)


@pytest.mark.slow
def test_another_partition_column_needs_overwrite(store, topic, lake):
    exported(store, lake)
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake, partition_by="id")
    exported(store, lake, partition_by="id", overwrite=True)
    assert opened(lake).metadata().partition_columns == ["id"]
    assert copied(lake).column_names == ["id", "text", "_partition", "_timestamp"]


def test_invalid_arguments_write_nothing(store, topic, lake, monkeypatch):
    for options in ({"partition_by": "none"}, {"partition_by": ["id"]}, {"grace_hours": -1}, {"overwrite": "no"}):
        with pytest.raises(jjq.InvalidArgument):
            store.export_delta("t", lake, **options)
    monkeypatch.setitem(sys.modules, "deltalake", None)
    with pytest.raises(jjq.InvalidArgument, match="pip install"):
        store.export_delta("t", lake)
    assert not lake.exists()


@pytest.mark.slow
def test_follower_rests_after_a_rewrite_and_outlasts_an_outage(store, topic, lake, monkeypatch):
    def open_topic(name, real=store.topic):
        if 60 < clock.now < 200:
            raise jjq.BrokerUnavailable("down")
        return real(name)

    monkeypatch.setattr(export, "time", clock := Clock())
    monkeypatch.setattr(store, "topic", open_topic)
    runs = store.follow_delta("t", lake, progress=lambda *_: clock.sleep(10))
    next(runs)
    store.delete_rows("t", "id = 1")
    assert [(next(runs).action, clock.now) for _ in range(4)] == [
        ("rewrite", 20),
        ("none", 50),
        ("none", 55),
        ("none", 60),
    ]
    topic.push({"id": 3})
    assert (next(runs).records, clock.now > 200) == (1, True)
    assert_equal(store, lake)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["minio", pytest.param("azurite", marks=pytest.mark.exhaustive)])
def test_export_to_a_bucket(store, topic, request, monkeypatch, server):
    bucket = request.getfixturevalue(server).new_bucket()
    monkeypatch.setenv("AZURITE_BLOB_STORAGE_URL", f"http://127.0.0.1:{bucket.port}")
    exported(store, bucket.url, partition_by="text", grace_hours=0)
    topic.push({"id": 3, "text": "a b/%41"})
    exported(store, bucket.url)
    store.delete_rows("t", "id != 2")
    exported(store, bucket.url)
    assert {key.partition("/")[0] for key in bucket.sizes()} == {"_delta_log", "text=public"}
    topic.push({"id": 4})
    assert exported(store, bucket.url, progress=once(lambda: store.export_delta("t", bucket.url))) == ("none", 0)


@pytest.mark.slow
def test_follower_makes_few_requests_and_outlasts_a_refusal(store, topic, bucket):
    with Relay(bucket.port) as relay:
        runs = store.follow_delta("t", bucket.through(relay.port).url, interval_s=0)
        next(runs)
        relay.requests.clear()
        assert (next(runs).action, relay.requests) == ("none", [])
        topic.push({"id": 3})
        assert next(runs).records == 1
        assert [request.method for request in relay.requests if "part-" in request.path] == ["PUT"]
        assert len(relay.requests) <= 30

        refusals = [(403, {}, b"")]
        relay.intercept = lambda request: refusals.pop() if refusals and request.method == "PUT" else None
        topic.push({"id": 4})
        assert (next(runs).records, refusals) == (1, [])
    assert_equal(store, bucket.url)
