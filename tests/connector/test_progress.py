"""Progress subscribers that are also changed by others. The readers are called as Spark calls them, without a JVM."""

import logging

import pytest

import jjq
from tests.support.readers import ALL, advance, drain, json_round_trip, number, stream


def test_two_queries_with_one_subscriber_are_warned_once_each(
    store: jjq.Store, caplog: pytest.LogCaptureFixture
) -> None:
    topic = store.create_topic("t")
    queries = [stream(store, subscriber="q") for _ in range(2)]
    at = [json_round_trip(query.initialOffset()) for query in queries]
    at = [json_round_trip(query.latestOffset(start, ALL)) for query, start in zip(queries, at, strict=True)]
    for _ in range(3):
        topic.push_many(number(2))
        ahead, _ = advance(queries[0], at[0])
        at[0] = json_round_trip(queries[0].latestOffset(ahead, ALL))
        assert at[0] == ahead
        behind, _ = advance(queries[1], at[1])
        at[1] = behind
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2
    assert caplog.text.count("moved subscriber 'q'") == 2


def test_subscriber_moved_by_emptying_causes_no_warning_of_its_own(
    store: jjq.Store, caplog: pytest.LogCaptureFixture
) -> None:
    topic = store.create_topic("t", partitions=2)
    reader = stream(store, subscriber="q", failOnDataLoss="false")
    at = json_round_trip(reader.initialOffset())
    for turn in range(3):
        topic.push_many(number(2), partition=turn % 2)
        at, _ = advance(reader, at)
        topic.empty()
        topic.push(b"x", partition=1)
    reader.latestOffset(at, ALL)
    assert [each.module for each in caplog.records] == ["emptied"] * 2  # one for each emptying that the stream passed


@pytest.mark.parametrize(("declared", "position"), [(False, 1), (True, 0)])
def test_asynchronous_progress_moves_the_subscriber_on_commits(store: jjq.Store, declared: bool, position: int) -> None:
    store.create_topic("t").push_many(number(5))
    options = {"startingOffsets": "earliest", "maxOffsetsPerTrigger": 1, "asyncProgressTrackingEnabled": declared}
    reader = stream(store, subscriber="q", **options)
    ends = [reader.initialOffset()]
    for _ in range(5):
        ends.append(reader.latestOffset(ends[-1], reader.getDefaultReadLimit()))
    assert store.subscriber("q").positions() == {0: position}
    for committed in (2, 4):  # 4 is the start of the last micro-batch, as a synchronous query would report it
        reader.commit(ends[committed])
        reader.latestOffset(ends[5], ALL)
        assert store.subscriber("q").positions() == {0: committed}


def test_asynchronous_progress_protects_new_topics_and_replayed_batches(store: jjq.Store) -> None:
    options = {"subscribePattern": "t.*", "subscriber": "q", "asyncProgressTrackingEnabled": True}
    reader = stream(store, **options)
    start = reader.latestOffset(reader.initialOffset(), ALL)
    store.create_topic("t1").push_many(number(3))
    end = reader.latestOffset(start, ALL)
    reader.latestOffset(end, ALL)
    assert store.subscriber("q:t1").positions() == {0: 0}
    restarted = stream(store, **options)
    restarted.partitions(start, end)
    restarted.latestOffset(end, ALL)
    assert store.subscriber("q:t1").positions() == {0: 0}


@pytest.mark.parametrize("kept", ["a", "b"])
def test_subscriber_ignores_a_topic_that_the_query_no_longer_reads(store: jjq.Store, kept: str) -> None:
    for name in "ab":
        store.create_topic(name).push_many(number(2))
    both = stream(store, subscribe="a,b", subscriber="q", startingOffsets="earliest")
    at, _ = drain(both, both.initialOffset())
    store.topic(kept).push(b"new")
    drain(stream(store, subscribe=kept, subscriber="q"), at)
    assert store.subscriber("q").positions() == {0: 3}
