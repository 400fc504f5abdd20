"""A Spark table and a checkpoint of a keyed topic that release 0.17.0 wrote go on. No JVM is needed."""

import json

import pytest
from pyspark.sql.types import StructType

import jjq
from pyspark_jjq import DefaultSource
from tests.compat.harness import V0_17
from tests.support.readers import adapter_stream, advance, close_stores, rows, stream

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys, jjq
from pyspark_jjq import DefaultSource

def source(**options):
    return DefaultSource({"path": sys.argv[1]} | options)

def read(**options):
    reader = source(**options).reader(source(**options).schema())
    return [row for task in reader.partitions() for batch in reader.read(task) for row in batch.to_pylist()]

with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", schema={"id": int}, key="id")
    topic.push_many([{"id": 1}, {"id": 2}])
    streamed = source(topic="t", startingOffsets="earliest", checkpointLocation="unused")
    reader = streamed.streamReader(streamed.schema())
    offsets = reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit())
    topic.delete(2)
    table = source(topic="t", provider="jjq").schema().jsonValue()
    print(json.dumps({"offsets": offsets, "table": table, "t": read(subscribe="t")}))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The release's store, and what its program has printed."""
    path = tmp_path_factory.mktemp("keyed") / "store"
    results = json.loads(V0_17.python("-c", PROGRAM, path))
    with jjq.open(path, maintenance=False) as store:
        yield store, results
    close_stores()


def test_table_in_sparks_catalog_keeps_its_columns_and_records(released):
    _, results = released
    reader = DefaultSource({}).reader(StructType.fromJson(results["table"]))
    assert rows(reader, reader.partitions()) == results["t"]
    assert {"id": 2, "_deleted": True} in results["t"]


@pytest.mark.parametrize("create", [stream, adapter_stream])
@pytest.mark.parametrize(
    ("edit", "delete"),
    [({"latestByKey": False}, {"_deleted": True}), ({"readChangeFeed": True}, {"_change_type": "delete"})],
)
def test_checkpoint_continues_after_the_edit(released, create, edit, delete):
    store, results = released
    with pytest.raises(jjq.InvalidArgument, match="checkpointLocation"):
        create(store, startingOffsets="earliest", checkpointLocation="unused", **edit)
    with pytest.raises(jjq.InvalidArgument, match="latestByKey"):
        create(store, startingOffsets="earliest")
    _, found_rows = advance(create(store, startingOffsets="earliest", **edit), results["offsets"])
    assert found_rows == [{"id": 2} | delete]
