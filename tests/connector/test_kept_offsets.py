"""A stream with skipChangeCommits needs no replaced topic once it is past the removed rows."""

import json
import random

import pytest

import jjq
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.support import readers
from tests.support.skipping_streams import drain, ids, push, skipping, topic  # noqa: F401

pytestmark = pytest.mark.usefixtures("topic")


def erase(store, *numbers):
    for n in numbers:
        assert store.delete_rows("t", f"id = {n}") == 1
    store.erase_replaced("t")


@pytest.mark.slow
def test_stream_gets_only_the_appends_between_erased_corrections(store):
    push(store, 3, 4)
    at, _ = drain(skipping(store))
    for n in range(1, 5):
        push(store, 10 + n)
        store.overwrite_topic("t", [{"id": -n}] * (n % 3), f"id IN ({n}, {-n})")
    store.erase_replaced("t")
    push(store, 15)
    reader = skipping(store)
    legacy = LegacyStreamReader(reader.options, reader.rows, [store.topic("t")])
    end = readers.json_round_trip(legacy.latestOffset())
    reader.prepareForTriggerAvailableNow()
    assert drain(reader, at)[1] == ids(readers.rows(legacy, legacy.partitions(at, end))) == [11, 12, 13, 14, 15]


def test_stream_goes_on_after_its_versions_were_dropped(store):
    at, _ = drain(skipping(store))
    push(store, 3)
    erase(store, 1, 2)
    store.context.catalog.driver.run("drop_versions", durable=False, origin=store.topic("t").row.table_id)
    assert drain(skipping(store), at)[1] == [3]


def test_stream_is_moved_exactly_past_erased_unread_rows(store):
    at, _ = drain(skipping(store))
    push(store, 3, 5, 7, 9)
    erase(store, 7, 5)
    assert drain(skipping(store), at)[1] == [3, 9]


def test_stream_between_erased_rows_stops_or_goes_on_without_skipping(store):
    push(store, 3)
    at, _ = drain(skipping(store))
    push(store, 5, 7)
    store.delete_rows("t", "id IN (1, 7)")
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), at)
    assert drain(skipping(store, failOnDataLoss=False), at)[1] == [3, 5]


def test_a_planned_batch_and_an_available_now_run_outlast_an_erasure(store):
    at, _ = drain(reader := skipping(store, maxOffsetsPerTrigger=1))
    push(store, 3, 5)
    reader.prepareForTriggerAvailableNow()
    end, first = readers.advance(reader, at)
    erase(store, 1)
    push(store, 7)
    assert readers.rows(reader, reader.partitions(at, end)) == first
    assert ids(first) + drain(reader, end)[1] == [3, 5]


def test_a_planned_batch_that_ends_between_erased_rows_skips_nothing(store):
    at, _ = drain(reader := skipping(store, failOnDataLoss=False))
    push(store, 4, 6)
    end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
    store.overwrite_topic("t", [{"id": -1}], "id IN (1, -1)")
    store.delete_rows("t", "id IN (2, -1)")
    store.erase_replaced("t")
    push(store, 8)
    assert {4, 6, 8} <= {*ids(readers.rows(reader, reader.partitions(at, end))), *drain(reader, end)[1]}


def test_a_position_that_moves_to_the_start_is_not_taken_for_an_emptying(store, caplog):
    at, _ = drain(reader := skipping(store))
    push(store, 3)
    end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
    erase(store, 1, 2)
    assert ids(readers.rows(reader, reader.partitions(at, end))) == [3]
    assert not [entry for entry in caplog.records if entry.name == "jjq.spark"]


def test_a_planned_batch_leaves_the_offsets_of_the_next_one_unused(store):
    at, _ = drain(reader := skipping(store, metadata="_offset"))
    push(store, 3)
    end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
    erase(store, 2)
    push(store, 5, 7)
    store.delete_rows("t", "id = 7")
    found = readers.rows(reader, reader.partitions(at, end)) + readers.advance(reader, end)[1]
    assert [(row["_offset"], row["id"]) for row in found] == [(1, 3), (2, 5), (3, 7)]


@pytest.mark.slow
def test_a_batch_with_recorded_tasks_is_planned_again_after_an_erasure(store):
    options = {"maxOffsetsPerTrigger": 1, "eventTimeOrder": "_timestamp", "failOnDataLoss": False}
    at, _ = drain(reader := skipping(store, **options))
    erase(store, 1)
    push(store, 3, 5)
    end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
    assert "tasks" in end
    erase(store, 2)
    assert ids(readers.rows(reader, reader.partitions(at, end))) + drain(reader, end)[1] == [3, 5]


def test_stream_reads_a_partition_that_was_added_between_erased_corrections(store):
    at, _ = drain(skipping(store))
    push(store, 3)
    store.overwrite_topic("t", [{"id": -1}], "id IN (1, -1)")
    store.alter_topic("t", partitions=3)
    store.topic("t").push_many([{"id": 4}, {"id": 5}], partition=2)
    erase(store, 5)
    assert drain(skipping(store), at)[1] == [3, 4]


def test_a_backlog_outlasts_the_correction_of_an_added_partition(store):
    push(store, 3)
    reader = skipping(store, maxOffsetsPerTrigger=1, eventTimeOrder="_timestamp")
    at, first = readers.advance(reader, reader.initialOffset())
    store.alter_topic("t", partitions=3)
    store.topic("t").push_many([{"id": 4}, {"id": 5}], partition=2)
    erase(store, 4)
    assert ids(first) + drain(reader, at)[1] == [1, 2, 3, 5]


def test_subscriber_and_latest_offsets_keep_showing_the_lag(store):
    at, _ = drain(reader := skipping(store, subscriber="s", maxOffsetsPerTrigger=1))
    push(store, 3, 5, 7)
    store.delete_rows("t", "id = 1")
    push(store, 9)

    def lag():
        return sum(partition.records for partition in store.subscriber("s").lag())

    assert lag() == 4
    at, _ = readers.advance(reader, readers.advance(reader, at)[0])
    latest, reached = reader.reportLatestOffset()["topics"]["t"], at["topics"]["t"]
    assert (lag(), latest["id"], latest["1"][0] - reached["1"][0]) == (3, reached["id"], 2)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3))])
@pytest.mark.parametrize(
    "options",
    [{"subscriber": "s"}, pytest.param({"eventTimeOrder": "_timestamp"}, marks=pytest.mark.slow)],
    ids=str,
)
def test_stream_that_has_passed_the_removed_rows_gets_each_append_once(store, options, seed):
    def start():
        return skipping(store, maxOffsetsPerTrigger=2, metadata="_partition,_offset", **options)

    rng, reader, appended, removed = random.Random(seed), start(), [1, 2], set()
    at, found = readers.advance(reader, reader.initialOffset())
    for n in range(10, 50, 4):
        push(store, *(new := range(n, n + rng.randrange(5))))
        appended += new
        end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
        # During a backlog, the stream's offsets stay at its beginning.
        passed = {row["id"] for row in found if row["_offset"] < at["topics"]["t"][str(row["_partition"])][0]}
        for gone in sorted(passed - removed)[: rng.randrange(3)]:
            removed.add(gone)
            store.overwrite_topic("t", [{"id": -gone}] * rng.randrange(2), f"id IN ({gone}, {-gone})")
        if rng.random() < 0.6:
            store.erase_replaced("t")
        if rng.random() < 0.3:
            reader = start()
        found, at = found + readers.rows(reader, reader.partitions(at, end)), end
    found += [row for batch in readers.drain(reader, at)[1] for row in batch]
    assert ids(found) == appended
    assert len({(row["_partition"], row["_offset"]) for row in found}) == len(found)


def test_starting_offsets_from_before_a_correction_skip_nothing(store):
    report, _ = drain(skipping(store))
    push(store, 3, 5, 7, 9)
    erase(store, 5, 7)
    for given, expected in ((report, [3, 9]), ({"t": {"0": 1, "1": 1}}, [1, 3, 9])):
        reader = readers.batch(store, startingOffsets=json.dumps(given))
        assert ids(readers.rows(reader, reader.partitions())) == expected
        assert drain(skipping(store, startingOffsets=json.dumps(given)))[1] == expected


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
def test_stream_gets_only_the_appends_around_rows_that_were_written_back(store, is_erased):
    push(store, 3, 4)
    at, _ = drain(skipping(store))
    push(store, 5, 6)
    rows = store.topic("t").read(where="id = 1", metadata=["_partition", "_timestamp"]).read_all()
    store.overwrite_topic("t", rows, "id IN (1, 3)")
    if is_erased:
        store.erase_replaced("t")
    push(store, 7)
    assert drain(skipping(store), at)[1] == [5, 6, 7]


def test_a_batch_refuses_a_saved_range_whose_records_were_replaced(store):
    old = store.topic("t")
    starts = json.dumps({"t": {bounds.partition: bounds.start for bounds in old.offsets()}})
    ends = json.dumps({"t": {bounds.partition: bounds.end for bounds in old.offsets()}})
    store.overwrite_topic("t", [{"id": 9}])
    with pytest.raises(jjq.OffsetOutOfRange):
        readers.batch(store, startingOffsets=starts, endingOffsets=ends).partitions()
    with pytest.raises(jjq.OffsetOutOfRange):
        readers.batch(store, endingOffsets=ends).partitions()


def redact(store, where):
    assert store.redact("t", where) == 1


def values(rows):
    return [row["id"] for row in rows]


@pytest.fixture
def lagging(store, monkeypatch):
    """The position of a stream that has read 1, 2 and 3, but not 5, 7 and 9."""
    monkeypatch.setattr("jjq.engine.redaction_state.RECHECK_S", 0)
    push(store, 3)
    at, _ = drain(skipping(store))
    push(store, 5, 7, 9)
    return at


def remaining(reader, at):
    return [value for batch in readers.drain(reader, at)[1] for value in values(batch)]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["delete", "revert", "overwrite", "backlog", "available now"])
def test_stream_that_finishes_a_replaced_topic_gets_no_redacted_value(store, lagging, change):
    reader = skipping(store, maxOffsetsPerTrigger=1, **{"eventTimeOrder": "_timestamp"} if change == "backlog" else {})
    if change == "available now":
        reader.prepareForTriggerAvailableNow()
    at, first = readers.advance(reader, lagging)
    if change == "overwrite":
        store.overwrite_topic("t", [{"id": 7}])
    else:
        store.delete_rows("t", "id = 1")
    if change == "revert":
        store.revert_topic("t")
    redact(store, "id = 7")
    assert values(first) + remaining(reader, at) == [5, None, 9]


def test_erasing_replaced_topics_keeps_redacted_values_from_a_lagging_stream(store, lagging):
    store.delete_rows("t", "id = 1")
    redact(store, "id = 7")
    store.erase_replaced("t")
    assert remaining(skipping(store), lagging) == [5, None, 9]


def test_redaction_hides_no_overwritten_row_from_a_lagging_stream(store, lagging):
    store.overwrite_topic("t", [{"id": 7}], "id = 7")
    redact(store, "id = 1")
    assert remaining(skipping(store), lagging) == [5, 7, 9]


@pytest.mark.slow
def test_lagging_stream_passes_a_redaction_between_two_corrections(store, lagging):
    store.overwrite_topic("t", [{"id": 1}, {"id": 2}], "id IN (1, 2)")
    redact(store, "id = 3")
    push(store, 11, 13)
    store.delete_rows("t", "id IN (2, 13)")
    assert remaining(skipping(store), lagging) == [5, 7, 9, 11, 13]


def test_backlog_goes_on_after_an_erasure_and_another_correction(store, lagging):
    reader = skipping(store, maxOffsetsPerTrigger=1, eventTimeOrder="_timestamp")
    at, first = readers.advance(reader, lagging)
    erase(store, 7)
    at, second = readers.advance(reader, at)
    store.delete_rows("t", "id = 1")
    push(store, 11)
    assert values(first + second) + remaining(reader, at) == [5, 9, 11]


def test_backlog_repeats_nothing_after_an_erasure_and_another_correction(store, lagging):
    reader = skipping(store, maxOffsetsPerTrigger=2, eventTimeOrder="_timestamp")
    at, first = readers.advance(reader, lagging)
    erase(store, 1)
    push(store, 11)
    store.delete_rows("t", "id = 2")
    assert values(first) + remaining(reader, at) == [5, 7, 9, 11]
