"""A query's subscriber shows only what the query has committed, whatever a later run attempts."""

import pytest

import jjq
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.support.readers import ALL, drain, number, stream


@pytest.fixture
def checkpoint(store):
    """The offsets of a stopped query that has read 5 of 25 records."""
    topic = store.create_topic("t")
    topic.push_many(number(5))
    reader = stream(store, startingOffsets="earliest", subscriber="q")
    end, _ = drain(reader, reader.initialOffset())
    topic.push_many(number(20, 5))
    return end


@pytest.mark.parametrize("starting", ["latest", "earliest", '{"t":{"0":9}}'])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_new_query_moves_the_subscriber_only_after_its_first_commit(store, checkpoint, starting, is_repeated):
    reader = stream(store, startingOffsets=starting, subscriber="q")
    end = reader.latestOffset(reader.initialOffset(), ALL)
    if is_repeated:
        reader = stream(store, startingOffsets=starting, subscriber="q")
    reader.partitions(reader.initialOffset(), end)
    assert store.subscriber("q").positions() == {0: 5}
    reader.latestOffset(end, ALL)
    assert store.subscriber("q").positions() == {0: 25}


def test_new_query_without_admission_control_waits_for_its_first_commit(store, checkpoint):
    modern = stream(store, subscriber="q")
    reader = LegacyStreamReader(modern.options, modern.rows, [store.topic("t")])
    end = reader.latestOffset()
    reader.partitions(reader.initialOffset(), end)
    assert store.subscriber("q").positions() == {0: 5}
    reader.latestOffset()
    assert store.subscriber("q").positions() == {0: 25}


def test_new_asynchronous_query_waits_for_a_reported_commit(store, checkpoint):
    reader = stream(store, subscriber="q", asyncProgressTrackingEnabled=True)
    end = reader.latestOffset(reader.initialOffset(), ALL)
    reader.latestOffset(end, ALL)
    assert store.subscriber("q").positions() == {0: 5}
    reader.commit(end)
    assert store.subscriber("q").positions() == {0: 25}


def test_lost_records_are_counted_until_the_query_passes_them(store, checkpoint):
    store.topic("t").trim({0: 25})
    with pytest.raises(jjq.DataLoss):
        drain(stream(store, subscriber="q"), checkpoint)
    assert store.subscriber("q").lag()[0].lost == 20
    drain(stream(store, subscriber="q", failOnDataLoss=False), checkpoint)
    assert store.subscriber("q").lag()[0].lost == 0


def test_checkpoint_beyond_the_end_leaves_the_subscriber(store, checkpoint):
    checkpoint["topics"]["t"]["0"][0] = 30
    with pytest.raises(jjq.DataLoss):
        drain(stream(store, subscriber="q"), checkpoint)
    assert store.subscriber("q").positions() == {0: 5}


def test_newly_assigned_partition_is_unread_during_its_first_micro_batch(store):
    store.create_topic("t", partitions=2).push_many(number(3), partition=1)
    narrow = stream(store, assign='{"t":[0]}', subscriber="q")
    start, _ = drain(narrow, narrow.initialOffset())
    wide = stream(store, subscriber="q")
    wide.latestOffset(start, ALL)
    wide.commit(start)
    assert store.subscriber("q").positions() == {0: 0, 1: 0}


def test_changed_selection_names_the_subscribers_that_it_leaves_behind(store, checkpoint, caplog):
    store.create_topic("u")
    end, _ = drain(stream(store, subscribe="t,u", subscriber="q"), checkpoint)
    assert [record.args[0] for record in caplog.records] == ["q"]
    caplog.clear()
    drain(stream(store, subscriber="q"), end)
    assert [record.args[0] for record in caplog.records] == ["q:t", "q:u"]
