"""Across corrections, reading on from any position skips nothing."""

import json

import pyarrow as pa
import pytest

import jjq
from jjq.engine.swaps import continuation
from jjq.history.stored_config import StoredConfig
from jjq.plans import corrections
from tests.support.continued_topics import (  # noqa: F401
    after,
    before_swap,
    create,
    no_wait,
    numbers,
    rows,
    stored,
    taken,
)
from tests.support.kept_segments import start as start_edits

# ruff: noqa: F811


def read(topic, *arguments, **options):
    return topic.read(*arguments, **options).read_all()["n"].to_pylist()


@pytest.mark.slow
def test_offsets_start_again_only_after_the_topic_is_deleted(store):
    create(store)
    store.overwrite_topic("t", rows(0, 1, 2))
    store.rename_topic("t", "u")
    store.delete_rows("u", "n = 1")
    assert stored(store, "u") == [(5, 0), (6, 2)]
    store.delete_topic("u")
    create(store)
    store.delete_rows("t", "n = 0")
    assert stored(store)[0] == (1, 1)


CORRECTIONS = {
    "delete": lambda store: store.delete_rows("t", "n = 1"),
    "overwrite": lambda store: store.overwrite_topic("t", rows(1), "n = 1"),
    "merge": lambda store: start_edits(store, [(0, 1, None)], [1])(),
}


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("kind", CORRECTIONS)
def test_a_correction_keeps_the_offsets_for_a_consumer_that_begins_meanwhile(store, before_swap, kind):
    create(store)
    before_swap(lambda: store.create_subscriber("t", "s", start=2).close())
    CORRECTIONS[kind](store)
    assert stored(store) == [(1, 0), (2, 2), (3, 3)] + [(4, 1)] * (kind != "delete")
    assert taken(store.subscriber("s").poll(2)) == [(2, 2), (3, 3)]


@pytest.mark.slow
def test_a_read_goes_on_from_an_earlier_offset_and_warns(store, caplog):
    topic = create(store)
    stale = store.topic("t")
    store.delete_rows("t", "n = 1")
    store.delete_rows("t", "n = 2")
    assert [read(topic, offset) for offset in (0, 3, 4)] == [[0, 3], [3], []]
    assert not [entry for entry in caplog.records if entry.name == "jjq.topic"]
    assert read(store.topic("t"), 1) == read(store.topic("t"), {0: 1}, where="n >= 0") == [0, 3]
    assert [entry.levelname for entry in caplog.records if entry.name == "jjq.topic"] == ["WARNING"]
    with pytest.raises(jjq.TopicDeleted):  # the record has left that range
        stale.read(0, 1)


@pytest.mark.slow
def test_a_position_that_a_trim_has_passed_is_still_a_loss(store):
    topic = create(store)
    store.delete_rows("t", "n = 0")
    store.topic("t").trim(2)
    store.delete_rows("t", "n = 3")
    assert read(topic, 2) == [2]
    for offset in (0, 1):
        with pytest.raises(jjq.DataLoss):
            read(topic, offset)


@pytest.mark.slow
def test_a_position_below_the_start_outlasts_a_rename(store):
    (topic := create(store)).trim(1)
    topic.push_many(rows(4, 5))
    store.delete_rows("t", "n IN (2, 3)")
    topic = store.rename_topic("t", "u")
    assert [read(topic, offset) for offset in (1, 2, 4)] == [[1, 4, 5], [1, 4, 5], [4, 5]]
    store.delete_rows(topic.name, "n = 5")
    topic = store.topic(topic.name)
    assert read(topic, 1) == [1, 4]
    with pytest.raises(jjq.DataLoss):
        read(topic, 0)


def test_follow_goes_on_before_a_removed_row(store):
    topic = create(store)
    batches = store.follow(topic, {0: (0, 0)})
    assert len(next(batches)) == 4
    topic.push_many(rows(4, 5, 6))
    store.delete_rows("t", "n = 5")
    store.erase_replaced("t")
    assert taken(next(batches)) == [(5, 4), (6, 6)]


@pytest.mark.slow
@pytest.mark.parametrize("writer", [(), ("w", 1)])
def test_writes_from_before_any_number_of_corrections_go_on(store, monkeypatch, writer):
    monkeypatch.setattr(continuation, "_EARLIER_IDS", 1)
    topic, files = create(store), []
    for n in range(3):
        topic.push_table(pa.table({"n": [10 + n]}), writer_id=f"once{n}", batch_id=0)
        topic.push_table(pa.table({"n": [20 + n]}), writer_id=f"once{n}", batch_id=1)
        with store.stage() as stage:
            stage.write(store.topic("t"), pa.table({"n": [30 + n]}))
            files += stage.finish()
        store.delete_rows("t", f"n = {n}")
    store.erase_replaced("t")
    store.commit(files, *writer)
    assert all(topic.push_table(pa.table({"n": [10 + n]}), writer_id=f"once{n}", batch_id=0).duplicate for n in (0, 1))
    assert sorted(numbers(store)) == [3, 10, 11, 12, 20, 21, 22, 30, 31, 32]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_topic_continues_only_its_own_series(store, monkeypatch):
    monkeypatch.setattr(continuation, "_EARLIER_IDS", 1)
    ids = [create(store).id]
    for n in range(3):
        store.delete_rows("t", f"n = {n}")
        ids.append(store.topic("t").id)
    assert [store.topic("t").row.continues(old) for old in (*ids, "x" * 32, "")] == [True] * 3 + [False] * 3
    store.revert_topic("t").push_many(rows(4, 5))
    for n in range(2, 6):
        store.delete_rows("t", f"n = {n}")
    assert [store.topic("t").row.continues(old) for old in ids] == [False] * 4


def test_a_continuation_loads_without_later_fields_and_with_unknown_ones():
    released = {"since": 1, "earlier": ["a"], "numbered_by": "a", "kept": 1, "starts": [2], "floors": [5]}
    released |= {"shifts": [0], "highest_floors": [5], "first_removed": [2], "early_shifts": [-2], "later": 1}
    found = StoredConfig({"swap": {"continues": released}}).state.succession.continuation
    assert [found.translate("a", 0, offset)[:2] for offset in (0, 2, 3, 5)] == [(2, 1), (4, 1), (3, 0), (5, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before the copy", "during the copy"])
def test_a_losing_correction_raises_commit_conflict(store, monkeypatch, moment):
    create(store)
    name = "check_offsets_unmoved" if moment == "before the copy" else "copy_remaining"
    original = getattr(corrections, name)

    def lose(*arguments):
        monkeypatch.undo()
        store.delete_rows("t", "n = 0")
        store.erase_replaced("t")
        return original(*arguments)

    monkeypatch.setattr(corrections, name, lose)
    with pytest.raises(jjq.CommitConflict) as raised:
        store.delete_rows("t", "n = 1")
    assert (raised.value.details["topic"], numbers(store)) == ("t", [1, 2, 3])


@pytest.mark.slow
def test_a_load_that_repeats_its_copy_consumes_its_rows_once(store, before_swap):
    create(store)

    def win_twice():
        store.delete_rows("t", "n = 3")
        before_swap(lambda: store.overwrite_topic("t", rows(2, 2), "n = 2"))

    store.overwrite_topic("t", after(win_twice, -1), "n < 2")
    assert numbers(store) == [2, 2, -1]
    assert "drafts" not in store.topic("t").describe()


@pytest.fixture
def piped(store):
    store.create_topic("raw").push_many(map(json.dumps, rows(0, 1, 2, 3)), keys=list("abcd"))
    store.create_pipe("raw", "t", name="p")
    store.run_pipes()
    assert store.delete_rows("raw", "_offset = 2") == 1


@pytest.mark.embedded
@pytest.mark.usefixtures("piped")
@pytest.mark.parametrize(
    "where", ["_offset = 0", "_partition = 0 AND _offset IN (1, 3)", "_offset = 1 OR _key = 'd'", "_offset < 9"]
)
def test_a_moved_source_record_cannot_be_erased_by_its_offset_alone(store, where):
    for erase in (store.delete_rows, store.redact):
        with pytest.raises(jjq.InvalidArgument):
            erase("raw", where)
    assert store.topic("raw").read().read_all()["_key"].to_pylist() == [b"a", b"b", b"d"]


@pytest.mark.embedded
@pytest.mark.usefixtures("piped")
def test_a_source_record_can_be_erased_as_the_refusal_advises(store):
    (record,) = store.topic("raw").read(where="_key = 'b'").read_all().to_pylist()
    exactly = f"_offset = {record['_offset']} AND _timestamp = '{record['_timestamp'].isoformat()}'"
    assert [store.delete_rows("raw", where) for where in ("_partition = 1", exactly, "_offset = 3")] == [0, 1, 1]
    store.delete_pipe("p")
    assert store.delete_rows("raw", "_key = 'a'") == 1
    with pytest.raises(jjq.InvalidArgument):
        store.delete_rows("raw", "_offset = 0")


def test_revive_finds_a_moved_record_after_a_nested_field_was_added(store):
    def schema(*fields):
        return pa.schema({"n": pa.int64(), "to": pa.list_(pa.struct([(name, pa.string()) for name in fields]))})

    store.create_topic("t", schema=schema("name")).push_many([{"n": n, "to": [{"name": "a"}]} for n in range(2)])
    channel = store.channel("t", "c", create=True, start=0, max_attempts=1)
    first, second = channel.receive(2)
    first.requeue(delay=0)
    second.ack()
    store.topic("t").push_table(pa.table({"n": [2], "to": [[]]}, schema("name", "city")), merge_schema=True)
    store.delete_rows("t", "n = 1")
    assert channel.revive() == 1
    assert taken(delivery.record for delivery in channel.receive(9)) == [(1, 0), (2, 2)]


def test_topic_in_use_says_what_blocks(store):
    topic = store.create_topic("t", schema={"n": int})
    channel = store.channel("t", "c", create=True)

    def state():
        with pytest.raises(jjq.TopicInUse) as raised:
            store.delete_rows("t", "n = 1")
        return raised.value.details["states"]["channel 'c'"]

    topic.push_many(rows(0, 1))
    assert state() == "unread"
    first, second = channel.receive(2)
    assert state() == "in_flight"
    first.requeue(delay=600)
    second.ack()
    assert state() == "delayed"
    channel.empty()
    assert store.delete_rows("t", "n = 1") == 1


def test_pushed_counters_never_fall_and_count_no_copy(store):
    def pushed():
        (figures,) = store.stats()["topics"]
        return figures["pushed_records"], figures["pushed_bytes"]

    topic = store.create_topic("t", schema={"n": int})
    topic.push_table(pa.table({"n": range(4)}), writer_id="w", batch_id=0)
    counts = [pushed()]
    for change in (
        lambda: store.delete_rows("t", "n = 1"),
        lambda: store.overwrite_topic("t", rows(2, 2), "n = 2"),
        lambda: store.overwrite_topic("t", rows(7)),
        lambda: store.revert_topic("t"),
    ):
        change()
        counts.append(pushed())
    assert [records for records, _ in counts] == [4, 4, 6, 7, 7]
    assert counts[0][1] == counts[1][1] < counts[2][1] < counts[3][1] == counts[4][1]
