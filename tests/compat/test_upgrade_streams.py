"""The upgrade steps for Spark streams, from a store and offsets that release 0.17.0 wrote. No JVM is needed."""

import json

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.readers import advance, batch, close_stores, rows, stream

PROGRAM = """
import json, sys, jjq
from pyspark_jjq import DefaultSource

with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", schema={"id": int})
    topic.push({"id": 0})
    source = DefaultSource({"path": sys.argv[1], "topic": "t"})
    reader = source.streamReader(source.schema())
    start = reader.initialOffset()
    idle_end = reader.latestOffset(start, reader.getDefaultReadLimit())
    topic.push({"id": 1})
    print(json.dumps([idle_end, reader.latestOffset(start, reader.getDefaultReadLimit())]))
"""


@pytest.fixture(scope="module")
def release_run(tmp_path_factory):
    """The store, and the ends of two first micro-batches with the default start: an empty one, and one with row 1."""
    path = tmp_path_factory.mktemp("upgrade") / "store"
    idle_end, end = json.loads(V0_17.python("-c", PROGRAM, path))
    with jjq.open(path, maintenance=False) as store:
        yield store, idle_end, end
        close_stores()


def ids(found):
    return [row["id"] for row in found]


def test_query_that_has_planned_a_micro_batch_keeps_its_start(release_run):
    store, idle_end, end = release_run
    reader = stream(store, endingOffsets='{"t": {"0": 2}}')
    reader.prepareForTriggerAvailableNow()
    assert ids(rows(reader, reader.partitions(reader.initialOffset(), end))) == [1]
    assert ids(rows(reader, reader.partitions(reader.initialOffset(), idle_end))) == []
    assert ids(advance(reader, idle_end)[1]) == [1]


def test_latest_restores_the_old_start_of_a_new_query(release_run):
    store, _, _ = release_run
    reader = stream(store)
    assert ids(advance(reader, reader.initialOffset())[1])[:2] == [0, 1]
    reader = stream(store, startingOffsets="latest")
    assert advance(reader, reader.initialOffset())[1] == []


def test_copy_stops_at_a_new_column_unless_it_declines_them(release_run):
    store, _, end = release_run
    copy = stream(store)
    declining_copy = stream(store, failOnNewColumns=False)
    store.alter_topic("t", add_columns={"coupon": str}).push({"id": 2, "coupon": "TEA"})
    with pytest.raises(jjq.SchemaMismatch):
        advance(copy, end)
    assert advance(declining_copy, end)[1] == [{"id": 2}]
    assert advance(stream(store), end)[1] == [{"id": 2, "coupon": "TEA"}]


def test_feed_keeps_its_exclusive_end_with_an_option(release_run):
    store, _, _ = release_run
    times = store.topic("t").change_feed(metadata=["_commit_timestamp"]).read_all()["_commit_timestamp"]
    options = {"readChangeFeed": True, "endingTimestamp": times[1].as_py().isoformat()}
    with pytest.raises(jjq.InvalidArgument):
        batch(store, **options).partitions()
    reader = batch(store, endingBoundInclusive=False, **options)
    assert ids(rows(reader, reader.partitions())) == [0]
