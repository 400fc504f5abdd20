"""Pushes test data in the forms that `Topic.push_many` or Spark's `createDataFrame` accept."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql.types import DataType, StructType

from jjq import InvalidArgument, SchemaMismatch, Topic
from jjq.columns.declared_key import DELETED
from pyspark_jjq.schemas import spark_field, topic_schema


def prepare(spark: SparkSession, data: Any, schema: Any, *, is_new: bool) -> tuple[list[Any], pa.Schema | None]:
    """Convert test data to records. Also return the schema that the topic must have, or None if any will do.

    If the topic `is_new` and no schema is given, the schema is inferred, unless the records are bytes or text.
    """
    if isinstance(schema, str):
        schema = DataType.fromDDL(schema)
    if isinstance(data, Iterator | Sequence | set):
        data = list(data)
        if isinstance(schema, StructType):
            return [_with_names(record, schema) for record in data], topic_schema(schema)
        is_raw = all(record is None or isinstance(record, bytes | bytearray | memoryview | str) for record in data)
        if schema is None and (is_raw or not is_new):
            return [_row_to_dict(record) for record in data], None
    frame = _as_frame(spark, data, schema)
    if schema is None and not is_new:
        return _collect_records(frame), None
    return _collect_records(frame), topic_schema(frame.schema)


def push(spark: SparkSession, topic: Topic, records: list[Any], **push_options: Any) -> None:
    """Push records. If jjq refuses them, as it does tuples and naive times, let Spark convert them and retry."""
    try:
        topic.push_many(records, **push_options)
    except (SchemaMismatch, InvalidArgument) as refusal:
        if topic.schema is None:
            raise
        field_names = {*record for record in records if isinstance(record, Mapping)}
        if not field_names <= set(topic.schema.names):  # Spark would drop the other values
            raise
        has_flags = DELETED in field_names or any(_has_all_columns(record, topic.schema) for record in records)
        fields = [field for field in topic.schema if field.name != DELETED or has_flags]
        try:
            frame = spark.createDataFrame(records, StructType([spark_field(field) for field in fields]))
        except PySparkException as error:
            if field_names:
                raise refusal from None
            raise SchemaMismatch(f"the rows do not fit topic {topic.name!r}: {error}", topic=topic.name) from None
        topic.push_many(_collect_records(frame), **push_options)


def _has_all_columns(record: Any, schema: pa.Schema | StructType) -> bool:
    return isinstance(record, tuple | list) and len(record) == len(schema)


def _with_names(record: Any, schema: StructType) -> Any:
    """Name a tuple's values if they include `_deleted`, which the topic may keep in another position."""
    if DELETED in schema.names and _has_all_columns(record, schema):
        return dict(zip(schema.names, record, strict=True))
    return record


def _row_to_dict(record: Any) -> Any:
    """Turn a Row with names into a dictionary, since its order may differ from the topic's."""
    if isinstance(record, Row) and hasattr(record, "__fields__"):
        return record.asDict(recursive=True)
    return record


def _as_frame(spark: SparkSession, data: Any, schema: Any) -> DataFrame:
    if isinstance(data, DataFrame):
        if schema is None:
            return data
        data = data.collect()
    return spark.createDataFrame(data, schema)


def _collect_records(frame: DataFrame) -> list[Any]:
    return list(frame.toArrow().to_pylist())
