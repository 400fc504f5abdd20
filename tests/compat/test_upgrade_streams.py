"""A stream that release 0.17.0 started at the latest record keeps that start. No JVM is needed."""

import json

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.readers import advance, close_stores, rows, stream

pytestmark = pytest.mark.slow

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
