"""The start offsets of a micro-batch, including replays after a restart. Calls the readers as Spark does, without a
JVM.

Spark stores the end of each micro-batch. For the first one, it asks a new process for the start again.
"""

from typing import Any

import pytest

import jjq
from jjq.errors import DataLoss, InvalidArgument
from pyspark_jjq.read.admission_stream import StreamReader
from tests.support.readers import ALL, json_round_trip, number, rows, stream, values


def begun(reader: StreamReader) -> tuple[dict[str, Any], dict[str, Any], list[dict[str, Any]]]:
    """Return the start, end and rows of the first micro-batch."""
    start = json_round_trip(reader.initialOffset())
    end = json_round_trip(reader.latestOffset(start, ALL))
    return start, end, rows(reader, reader.partitions(start, end))


def again(reader: StreamReader, end: dict[str, Any]) -> list[dict[str, Any]]:
    """The rows of the first micro-batch when a new process replays it."""
    return rows(reader, reader.partitions(json_round_trip(reader.initialOffset()), end))


@pytest.mark.parametrize("pushed_since", [0, 2])
def test_first_micro_batch_from_latest_replays_the_same_rows(store: jjq.Store, pushed_since: int) -> None:
    topic = store.create_topic("t", partitions=2)
    topic.push_many(number(4), partition=0)
    reader = stream(store)
    reader.initialOffset()
    for p in (0, 1):
        topic.push_many(number(3, 10 * p), partition=p)
    start, end, found = begun(reader)
    assert len(found) == 6
    topic.push_many(number(pushed_since, 100), partition=1)
    later = stream(store)
    assert json_round_trip(later.initialOffset()) != start
    assert again(later, end) == found
    further = json_round_trip(later.latestOffset(end, ALL))
    assert values(later, later.partitions(end, further)) == number(pushed_since, 100)


def test_start_time_after_the_last_record_fails_only_new_queries(store: jjq.Store) -> None:
    """This happens with a relative start time when the query restarts after a longer pause."""
    topic = store.create_topic("t", timestamps="producer")
    topic.push_many(number(3), timestamps=[1_357_034_400_000_000 + i for i in range(3)])
    _, end, found = begun(stream(store, startingTimestamp="2013-01-01T00:00:00Z"))
    assert len(found) == 3
    later = {"startingTimestamp": "2013-01-02T00:00:00Z"}
    reader = stream(store, **later)
    assert again(reader, end) == found
    topic.push(b"new", timestamp=1_357_034_500_000_000)
    assert values(reader, reader.partitions(end, reader.latestOffset(end, ALL))) == [b"new"]
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r"'t'.*startingOffsetsByTimestampStrategy"):
            begun(stream(store, **later))


def test_partitions_missing_from_starting_offsets_fail_only_new_queries(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push_many(number(3))
    options = {"startingOffsets": '{"t":{"0":1}}'}
    _, end, found = begun(stream(store, **options))
    store.alter_topic("t", partitions=2).push(b"added", partition=1)
    reader = stream(store, **options)
    assert again(reader, end) == found
    assert values(reader, reader.partitions(end, reader.latestOffset(end, ALL))) == [b"added"]
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r"starting.*'t'"):
            begun(stream(store, **options))


def test_missing_partitions_fail_only_new_queries_when_the_first_micro_batch_is_empty(store: jjq.Store) -> None:
    """Spark plans an empty micro-batch for each source of a join, or when there is no new data."""
    store.create_topic("t").push_many(number(3))
    options = {"startingOffsets": '{"t":{"0":3}}'}
    start, end, found = begun(stream(store, **options))
    assert (end, found) == (start, [])
    store.alter_topic("t", partitions=2).push(b"added", partition=1)
    reader = stream(store, **options)
    assert again(reader, end) == []
    assert values(reader, reader.partitions(end, reader.latestOffset(end, ALL))) == [b"added"]


def test_records_removed_before_the_first_micro_batch_completes_are_data_loss(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push_many(number(3))
    options = {"startingOffsets": "earliest"}
    _, end, _ = begun(stream(store, **options))
    topic.empty()
    topic.push(b"left")
    with pytest.raises(DataLoss, match=r"\b0\b.*\b3\b"):
        again(stream(store, **options), end)
    assert again(stream(store, **options, failOnDataLoss="false"), end) == []


def test_records_removed_from_a_new_topic_before_it_is_read_are_data_loss(store: jjq.Store) -> None:
    options = {"subscribePattern": "t.*", "startingOffsets": "earliest"}
    store.create_topic("t1").push(b"x")
    reader = stream(store, **options)
    _, end, _ = begun(reader)
    appeared = store.create_topic("t2")
    appeared.push_many(number(3))
    further = json_round_trip(reader.latestOffset(end, ALL))
    appeared.empty()
    with pytest.raises(DataLoss, match=r"\b0\b.*\b3\b"):
        stream(store, **options).partitions(end, further)


def test_only_a_micro_batch_with_something_new_records_its_start(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    reader = stream(store, startingOffsets="earliest")
    start = json_round_trip(reader.initialOffset())
    assert reader.latestOffset(start, ALL) == start
    topic.push(b"x")
    end = json_round_trip(reader.latestOffset(start, ALL))
    assert end == {
        "v": 1,
        "topics": {"t": {"id": topic.id, "0": [1, 0]}},
        "since": {"t": {"id": topic.id, "0": [0, 0]}},
    }
    topic.push(b"x")
    assert json_round_trip(reader.latestOffset(end, ALL)) == {"v": 1, "topics": {"t": {"id": topic.id, "0": [2, 0]}}}


def test_partition_assigned_later_starts_at_its_earliest(store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=2, segment_rows=2, retention_segments=1)
    for p in (0, 1):
        topic.push_many(number(2), partition=p)
    _, end, _ = begun(stream(store, assign='{"t":[0]}', startingOffsets="earliest"))
    for i in (2, 4):
        topic.push_many(number(2, i), partition=1)
    store.maintain()
    assert topic.offsets()[1].start == 4
    both = stream(store, assign='{"t":[0,1]}')
    further = json_round_trip(both.latestOffset(end, ALL))
    assert values(both, both.partitions(end, further)) == number(2, 4)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("what", [{"subscribe": "u"}, {"subscribePattern": "u.*"}, {"assign": '{"u":[0]}'}])
def test_a_checkpoint_of_other_topics_is_refused(
    store: jjq.Store, what: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    """This happens when the sources of a join are swapped."""
    for name in ("t", "u"):
        store.create_topic(name).push(name.encode())
    start, end, found = begun(stream(store, startingOffsets="earliest"))
    strict, lenient = stream(store, **what), stream(store, **what, failOnDataLoss="false")
    for call in (lambda: strict.partitions(start, end), lambda: strict.latestOffset(end, ALL)):
        with pytest.raises(DataLoss, match=r"checkpoint.*\bt\b.*\bu"):
            call()
    assert rows(lenient, lenient.partitions(start, end)) == found
    further = json_round_trip(lenient.latestOffset(end, ALL))
    assert values(lenient, lenient.partitions(end, further)) == [b"u"]
    assert len(caplog.records) == 1
