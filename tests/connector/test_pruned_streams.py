"""The tasks of a stream that reads only some columns, compared with those that read all."""

import pickle

import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

from pyspark_jjq.adapter import requests
from tests.support.readers import adapter_stream, rows

STRUCT = pa.struct({"x": pa.int64(), "y": pa.string()})


def read(stream, used=None):
    start = stream.initialOffset()
    tasks = stream.partitions(start, stream.next_end(start, limited=False))
    answer = requests.stream_reader(stream, {} if used is None else {"used": used.json()})
    return rows(pickle.loads(pickle.dumps(answer.attachment)), tasks)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"where": "s.y = 'b' OR id = 0"},
        {"where": "n > 1", "columns": "id,s"},
        {"readChangeFeed": True},
        {"readChangeFeed": True, "metadata": "_commit_version,_commit_timestamp"},
        {"latestByKey": True, "includeDeletes": True},
    ],
)
def test_each_column_and_field_has_the_values_of_a_whole_read(store, options):
    topic = store.create_topic("t", schema={"id": int, "n": int, "s": STRUCT}, key="id")
    topic.push_many([{"id": n % 3, "n": n, "s": {"x": n, "y": "ab"[n % 2]} if n % 4 else None} for n in range(7)])
    topic.delete({"id": 1})
    stream = adapter_stream(store, startingOffsets="earliest", **{"latestByKey": False} | options)
    whole = read(stream)
    for field in stream.rows.schema:
        assert read(stream, StructType([field])) == [{field.name: row[field.name]} for row in whole]
    nested = read(stream, StructType().add("s", StructType().add("x", "long")))
    assert [row["s"] and row["s"]["x"] for row in nested] == [row["s"] and row["s"]["x"] for row in whole]
    assert len(read(stream, StructType())) == len(whole) > 0


def test_a_topic_without_a_schema_and_a_pattern_can_be_pruned(store):
    store.create_topic("raw").push(b"a", key=b"k")
    store.create_topic("t1", schema={"id": int}).push({"id": 1})
    store.create_topic("t2", schema={"id": int, "n": int}).push({"id": 2, "n": 3})
    raw = adapter_stream(store, subscribe="raw", startingOffsets="earliest")
    assert (read(raw, StructType().add("key", "binary")), len(read(raw, StructType()))) == ([{"key": b"k"}], 1)
    both = adapter_stream(store, subscribe="t1,t2", startingOffsets="earliest")
    assert read(both, StructType().add("n", "long")) == [{"n": None}, {"n": 3}]
