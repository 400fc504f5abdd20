"""The writer of UPDATE and MERGE in a table without a key, without a JVM."""

import pyarrow as pa
import pytest
from pyspark.sql.types import StructField, StructType

import jjq
from pyspark_jjq.read.rows import KAFKA_TYPES
from pyspark_jjq.schemas import topic_schema
from pyspark_jjq.write.edits import EDIT_COLUMNS
from tests.support.writers import save, sink

pytestmark = pytest.mark.embedded

SCHEMA = topic_schema(StructType([*(StructField(*column) for column in KAFKA_TYPES.items()), *EDIT_COLUMNS]))


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("change", [{"topic": "other"}, {"topic": None}, {"timestampType": 0}])
def test_an_update_of_the_topic_or_timestamp_type_is_refused(store, change):
    topic = store.create_topic("t")
    topic.push_many(["a", "b"])
    first = topic.read(metadata=["_topic", "_partition", "_offset", "_timestamp"]).read_all().to_pylist()[0]
    update = first | {name.lstrip("_"): value for name, value in first.items()}
    update |= {"value": b"A", "timestampType": 1, "_jjq_is_delete": False}
    delete = {"_partition": 0, "_offset": 1, "_jjq_is_delete": True}

    def edit(*rows):
        batch = pa.RecordBatch.from_pylist(rows, SCHEMA)
        save(sink(store), batch, read_at=jjq.ReadPoint.of(topic), has_edit_columns=True, operation="merge")

    with pytest.raises(jjq.InvalidArgument):
        edit(update | change, delete)
    edit(update, delete)
    assert store.topic("t").read().read_all()["value"].to_pylist() == [b"A"]
