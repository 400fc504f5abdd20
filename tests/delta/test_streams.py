"""A stream that skips change commits gets every appended row of a copy once, and the log stays long enough for it."""

import random

import pyarrow as pa
import pytest

import jjq
from jjq.store.delta.retention import FILES_PROPERTY, LOG_PROPERTY, choose_retention
from jjq.store.delta.table import ExportTable
from tests.support.delta import age, commits, copied, exported, files_with, opened, streamed
from tests.support.generated_rows import MOMENT

pytestmark = pytest.mark.slow

SCHEMA = {"id": int, "day": int, "device": {"os": str}}


def rows(*ids):
    return [{"id": number, "day": 1, "device": {"os": "a"}} for number in ids]


def push(store, *ids):
    store.topic("t").push_many(rows(*ids))


def add_nested_field(store):
    store.topic("t").push_table(pa.table({"id": [99], "device": [{"model": "x"}]}), merge_schema=True)
    store.delete_rows("t", "id = 99")


CHANGES = {
    "redaction": lambda store: store.redact("t", "id = 1", columns=["device"]),
    "nested field": add_nested_field,
    "delete": lambda store: store.delete_rows("t", "id = 1"),
    "overwrite": lambda store: store.overwrite_topic("t", rows(-1, -2), "id <= 1"),
    "replacement": lambda store: store.overwrite_topic("t", rows(-1)),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("partition_by", [None, "day"])
@pytest.mark.parametrize("change", CHANGES)
def test_rows_around_a_change_reach_a_stream(store, lake, change, partition_by):
    store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1, 2)
    exported(store, lake, partition_by=partition_by)
    push(store, 3)
    CHANGES[change](store)
    push(store, 4)
    exported(store, lake)
    assert streamed(lake) == [1, 2, 3, 4]
    assert exported(store, lake) == ("none", 0)


@pytest.mark.parametrize("timestamps", ["broker", "producer"])
def test_delete_on_both_sides_of_the_position_repeats_nothing(store, lake, timestamps, caplog):
    topic = store.create_topic("t", schema={"id": int, "at": "timestamp"}, timestamps=timestamps)
    records = pa.table({"id": range(10), "at": [MOMENT] * 10})
    column = "at" if timestamps == "producer" else None
    topic.push_table(records[:5], timestamp=column)
    exported(store, lake)
    topic.push_table(records[5:], timestamp=column)
    store.delete_rows("t", "id IN (1, 2, 7, 8)")
    exported(store, lake)
    assert streamed(lake) == [0, 1, 2, 3, 4, 5, 6, 9]
    assert not caplog.records


@pytest.mark.parametrize("repeated", [0, 4])
def test_new_row_that_equals_a_copied_one_reaches_a_stream(store, lake, repeated):
    topic = store.create_topic("t", schema={"id": int, "at": "timestamp"}, timestamps="producer")
    records = pa.table({"id": [0, 1, 2, 3, 4, repeated, 6, 7, 8, 9], "at": [MOMENT] * 10})
    topic.push_table(records[:5], timestamp="at")
    exported(store, lake)
    topic.push_table(records[5:], timestamp="at")
    store.delete_rows("t", "id IN (1, 2, 7, 8)")
    exported(store, lake)
    assert streamed(lake) == sorted([0, 1, 2, 3, 4, repeated, 6, 9])


@pytest.mark.parametrize("removal", ["trim", "delete"])
def test_new_row_that_equals_a_removed_one_is_warned_of(store, lake, removal, caplog):
    topic = store.create_topic("t", schema={"id": int, "at": "timestamp"}, timestamps="producer")
    records = pa.table({"id": [0, 1, 2, 3, 4, 0, 6, 7, 8, 9], "at": [MOMENT] * 10})
    topic.push_table(records[:5], timestamp="at")
    exported(store, lake)
    topic.push_table(records[5:], timestamp="at")
    if removal == "trim":
        topic.trim(1)
    store.delete_rows("t", "_offset IN (0, 2, 7, 8)")
    exported(store, lake)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.parametrize(("undo", "partition_by"), [("restore", "day"), ("revert", "day"), ("restore", None)])
def test_rows_that_return_do_not_reach_a_stream_again(store, lake, undo, partition_by):
    topic = store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1, 2)
    version = topic.versions()[0].version
    exported(store, lake, partition_by=partition_by)
    store.delete_rows("t", "day = 1")
    exported(store, lake)
    if undo == "restore":
        store.restore_topic("t", version=version)
    else:
        store.revert_topic("t")
    push(store, 3)
    exported(store, lake)
    assert streamed(lake) == [1, 2, 3]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("partition_by", [None, "day"])
@pytest.mark.parametrize("is_erased", [True, False])
@pytest.mark.parametrize("mistake", ["replacement", "delete"])
def test_rows_around_a_revert_reach_a_stream(store, lake, mistake, is_erased, partition_by):
    store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1, 2)
    exported(store, lake, partition_by=partition_by)
    for number in (3, 4):
        push(store, number)
        CHANGES[mistake](store)
        store.revert_topic("t")
    push(store, 5)
    if is_erased:
        store.erase_replaced("t")
    exported(store, lake)
    assert streamed(lake) == sorted(copied(lake)["id"].to_pylist()) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("deletes", [["id = 1"], ["id = 1", "id = 6"], ["id IN (1, 6)"]], ids=" then ".join)
def test_rows_before_a_revert_reach_a_stream_from_its_corrected_copy(store, lake, deletes):
    store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1, 2)
    exported(store, lake)
    push(store, 3, 4)
    CHANGES["replacement"](store)
    store.revert_topic("t")
    push(store, 5, 6)
    for condition in deletes:
        store.delete_rows("t", condition)
    store.erase_replaced("t")
    exported(store, lake)
    remaining_ids = sorted(store.topic("t").read().read_all()["id"].to_pylist())
    assert sorted(copied(lake)["id"].to_pylist()) == remaining_ids
    assert streamed(lake) == [1, *remaining_ids]


def test_rows_before_and_within_a_reverted_replacement_reach_a_stream(store, lake):
    store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1)
    exported(store, lake)
    push(store, 2)
    CHANGES["replacement"](store)
    push(store, 3)
    store.revert_topic("t", force=True)
    exported(store, lake)
    assert (streamed(lake), sorted(copied(lake)["id"].to_pylist())) == ([1, 2, 3], [1, 2])


@pytest.mark.core
def test_restored_row_that_no_export_saw_is_warned_of(store, topic, lake, caplog):
    exported(store, lake)
    topic.push({"id": 3})
    store.delete_rows("t", "id = 3")
    exported(store, lake)
    assert not caplog.records
    store.revert_topic("t")
    exported(store, lake)
    exported(store, lake)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.core
def test_position_before_the_history_is_warned_of(store, topic, lake, caplog, monkeypatch):
    exported(store, lake)
    store.overwrite_topic("t", [{"id": 3, "text": "new"}])
    monkeypatch.setattr("jjq.store.delta.appended._swaps_since", lambda *_: [])
    exported(store, lake)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_run_that_ends_before_rows_return_leaves_no_empty_file(store, topic, lake, monkeypatch):
    exported(store, lake, partition_by="text")
    store.delete_rows("t", "id = 1")
    exported(store, lake)
    store.revert_topic("t")
    with monkeypatch.context() as patch:
        patch.setattr(ExportTable, "replace", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.export_delta("t", lake)
    assert copied(lake)["id"].to_pylist() == [2]
    age(lake, 2)  # the files of a failed run stay for an hour
    store.delete_rows("t", "id = 1")
    exported(store, lake, grace_hours=0)
    assert files_with(lake, "secret") == []


def test_overwrite_of_a_new_day_reaches_a_stream(store, lake):
    store.create_topic("t", schema=SCHEMA, sync="none")
    push(store, 1)
    exported(store, lake, partition_by="day")
    store.overwrite_topic("t", [{"id": 2, "day": 2, "device": {"os": "a"}}], "day = 2")
    exported(store, lake)
    assert streamed(lake) == [1, 2]


def test_run_that_ends_between_its_commits_shows_the_whole_correction(store, lake, monkeypatch):
    store.create_topic("t", schema=SCHEMA)
    push(store, 1, 2)
    exported(store, lake)
    push(store, 3)
    CHANGES["overwrite"](store)
    with monkeypatch.context() as patch:
        patch.setattr(ExportTable, "append", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.export_delta("t", lake)
    assert sorted(copied(lake)["id"].to_pylist()) == [-2, -1, 2]
    store.revert_topic("t")
    exported(store, lake)
    assert streamed(lake) == [1, 2, 3]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(12))
def test_stream_gets_each_row_of_a_random_history_once(store, lake, seed):
    chance = random.Random(seed)
    store.create_topic("t", schema=SCHEMA, partitions=2, sync="none")
    seen = set()
    for step in range(24):
        store.topic("t").push_many(rows(*range(step * 4, step * 4 + 4)), partition=chance.randrange(2))
        some = f"id IN {tuple(chance.sample(range(step * 4 + 4), 3))}"
        change = chance.choice(["delete", "delete", "redact", "trim", "none"])
        if change == "delete":
            store.delete_rows("t", some)
        elif change == "redact":
            store.redact("t", some, columns=["device"])
        elif change == "trim":
            store.topic("t").trim(-9)
        if chance.random() < 0.4:
            exported(store, lake, partition_by="day" if seed % 2 else None)
            seen.update(copied(lake)["id"].to_pylist())
            assert streamed(lake) == sorted(seen)


def test_erasing_an_expired_value_keeps_the_later_commits(store, topic, lake):
    exported(store, lake, partition_by="text")
    topic.trim(1)
    expiry = store.export_delta("t", lake).version
    age(lake, 0.75)
    for number in (3, 4):
        topic.push({"id": number, "text": "public"})
        exported(store, lake)
    opened(lake).create_checkpoint()  # it lists the removed file
    age(lake, 0.5)
    exported(store, lake)
    assert min(commits(lake)) == expiry + 1
    assert streamed(lake) == [3, 4]
    assert len(copied(lake, expiry + 1)) == 2
    assert files_with(lake / "_delta_log", "secret") == []


def test_raised_log_retention_keeps_the_log_and_its_files(store, topic, lake, caplog):
    exported(store, lake)
    opened(lake).alter.set_table_properties({LOG_PROPERTY: "interval 30 days"})
    store.redact("t", "id = 1", columns=["text"])
    exported(store, lake)
    assert LOG_PROPERTY in caplog.text
    age(lake, 48)
    opened(lake).create_checkpoint()
    exported(store, lake)
    assert streamed(lake) == [1, 2]
    exported(store, lake, grace_hours=1)
    assert files_with(lake, "secret") == []
    assert min(commits(lake)) == 0
    assert opened(lake).metadata().configuration[LOG_PROPERTY] == "interval 30 days"


@pytest.mark.core
def test_retention_returns_to_the_grace_period_when_the_property_is_unset():
    usual = choose_retention({}, 2)
    raised = choose_retention(usual.properties | {LOG_PROPERTY: "1 week 1 day"}, None)
    assert (raised.file_hours, raised.log_hours) == (192, 192)
    assert choose_retention(raised.properties, None) == raised
    del raised.properties[LOG_PROPERTY]
    unset = choose_retention(raised.properties, None)
    assert (unset.file_hours, unset.log_hours, unset.warnings) == (2, 2, [])
    assert choose_retention(usual.properties | {FILES_PROPERTY: "interval 1 day"}, None).file_hours == 24
    assert choose_retention(usual.properties | {LOG_PROPERTY: "interval 5 minutes"}, None).warnings
    with pytest.raises(jjq.InvalidArgument):
        choose_retention({LOG_PROPERTY: "forever"}, None)
