"""Validation of a DataFrame's columns and types, without access to a store.

A topic without a schema takes Kafka's columns: value, and optionally key, headers, partition, topic and timestamp. A
topic with a schema takes columns by name.
"""

from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    BooleanType,
    ByteType,
    DataType,
    IntegerType,
    LongType,
    NullType,
    ShortType,
    StringType,
    StructType,
    TimestampType,
)

from jjq import InvalidArgument, SchemaMismatch
from jjq.columns.schema import is_reserved, match_names
from jjq.plans.key_advice import topic_key_statement
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.options.values import suggest_name

KAFKA_COLUMNS = ("value", "key", "headers", "partition", "topic", "timestamp")
# Columns that a read produces and a write ignores.
READ_ONLY_COLUMNS = ("offset", "timestampType")
_BYTES = (StringType, BinaryType)
_INTEGERS = (ByteType, ShortType, IntegerType, LongType)


def check_names(names: Sequence[str]) -> None:
    reserved_names = [name for name in names if is_reserved(name)]
    if reserved_names:
        raise InvalidArgument(
            f"the names of metadata columns are reserved: drop or rename {', '.join(reserved_names)} (the read option metadata adds "
            "such columns)"
        )


def looks_like_kafka(schema: StructType) -> bool:
    """Return whether the frame has a string or binary `value` and only Kafka's columns, so needs no topic schema."""
    types = {field.name: field.dataType for field in schema.fields}
    return isinstance(types.get("value"), _BYTES) and types.keys() <= {*KAFKA_COLUMNS, *READ_ONLY_COLUMNS}


def columns_beyond_kafka(schema: StructType) -> list[str]:
    """Return the other columns of a frame that has Kafka's `key` and `value`. They give a new topic a schema."""
    kafka_schema = StructType([field for field in schema if field.name in (*KAFKA_COLUMNS, *READ_ONLY_COLUMNS)])
    is_meant_for_kafka = "key" in kafka_schema.names and looks_like_kafka(kafka_schema)
    if not is_meant_for_kafka:
        return []
    return [name for name in schema.names if name not in kafka_schema.names]


def check_case(schema: StructType) -> None:
    """Reject Kafka's column names in the wrong case. Ignoring a column such as `Key` would lose data."""
    for name in schema.fieldNames():
        if name not in KAFKA_COLUMNS and name.lower() in KAFKA_COLUMNS:
            raise SchemaMismatch(
                f'column {name!r} must be spelled {name.lower()!r} for a topic without a schema; use .withColumnRenamed("{name}", "{name.lower()}") or drop it'
            )


def named_column(option: str, name: str, columns: Sequence[str]) -> str:
    """Return the column that an option names, in any case. Raises InvalidArgument."""
    [column] = match_names([name], columns)
    if column not in columns:
        raise InvalidArgument(f"{option} names {name!r}, which is not a column; {suggest_name(name, columns)}")
    return column


def timestamp_column(name: str, schema: StructType) -> str:
    return _typed_column("timestampColumn", name, schema, TimestampType)


def delete_column(name: str, schema: StructType) -> str:
    return _typed_column("deleteColumn", name, schema, BooleanType)


def _typed_column(option: str, name: str, schema: StructType, kind: type[DataType]) -> str:
    """Return the column that an option names, after checking its type."""
    field = schema[named_column(option, name, schema.names)]
    if not isinstance(field.dataType, kind):
        raise SchemaMismatch(
            f"{option} names {name!r}, which is {field.dataType.simpleString()}; convert it to {kind.typeName()}"
        )
    return field.name


def check_key(options: SinkOptions, frame_schema: pa.Schema) -> None:
    """Check that keyColumn, if it is set, names a column that can be a record key."""
    if options.key_column is None:
        return
    kind = frame_schema.field(named_column("keyColumn", options.key_column, frame_schema.names)).type
    if pa.types.is_nested(kind):
        raise SchemaMismatch(
            f"keyColumn names {options.key_column!r}, which is {kind}; use a column of text, bytes, numbers or "
            "times, or convert it with to_json"
        )


def check_declared_key(options: SinkOptions, key: Sequence[str], names: Sequence[str]) -> None:
    """Check the options and the written columns `names` against the topic's key, which is empty if it has none."""
    declaration = f"the key {', '.join(key)}" if key else "no declared key"
    subject = f"topic {options.topic!r} has {declaration}"
    if options.key is not None and match_names(options.key, key) != list(key):
        advice = "write to a new topic" if key else f"run {topic_key_statement(str(options.topic))}"
        raise InvalidArgument(f"key is {', '.join(options.key)}, but {subject}; remove the option or {advice}")
    if key and options.key_column is not None and match_names([options.key_column], key) != list(key):
        raise InvalidArgument(f"keyColumn is {options.key_column!r}, but {subject}; remove the option")
    if missing_names := [name for name in key if name not in match_names(names, key)]:
        raise SchemaMismatch(f"{subject}, but the DataFrame lacks {', '.join(missing_names)}; every row needs its key")
    if options.delete_column is not None and match_names([options.delete_column], key)[0] in key:
        raise InvalidArgument(f"deleteColumn names {options.delete_column!r}, but {subject}; use another column")


def check_sequence(options: SinkOptions, sequence: str | None, names: Sequence[str]) -> None:
    """Check a write of the columns `names` to an existing topic with this `sequence_by`."""
    declaration = f"the sequence column {sequence}" if sequence else "no sequence column"
    subject = f"topic {options.topic!r} has {declaration}"
    if options.sequence_by is not None:
        is_same_column = sequence is not None and match_names([options.sequence_by], [sequence]) == [sequence]
        if not is_same_column:
            raise InvalidArgument(
                f"sequenceBy is {options.sequence_by!r}, but {subject}, which cannot change; remove the option or "
                "write to a new topic"
            )
    if sequence is not None and sequence not in match_names(names, [sequence]):
        raise SchemaMismatch(f"{subject}, but the DataFrame lacks it; every row and delete needs a value in it")


def check_kafka_columns(schema: StructType) -> None:
    types: dict[str, DataType] = {field.name: field.dataType for field in schema.fields}
    if "value" not in types:
        raise InvalidArgument(
            "a topic without a schema requires a column value (string or binary), but the columns are: "
            f"{', '.join(types)}; to store the whole row, select to_json(struct('*')) as value"
        )
    allowed_types = {
        "value": _BYTES,
        "key": _BYTES,
        "topic": (StringType,),
        "partition": _INTEGERS,
        "timestamp": (TimestampType,),
    }
    for name, kinds in allowed_types.items():
        if name in types and not isinstance(types[name], (*kinds, NullType)):
            words = " or ".join(kind.typeName() for kind in kinds)
            raise SchemaMismatch(f"column {name} is {types[name].simpleString()} and must be {words}; cast it")
    if "headers" in types and not _is_headers(types["headers"]):
        raise SchemaMismatch(
            f"column headers is {types['headers'].simpleString()} and must be array<struct<key:string,value:binary>>"
        )
    extra_names = [name for name in types if name not in (*KAFKA_COLUMNS, *READ_ONLY_COLUMNS)]
    if extra_names:
        raise SchemaMismatch(
            f"a topic without a schema cannot store {', '.join(extra_names)}; drop them or include them in value with to_json(struct('*')). Its columns are {', '.join(KAFKA_COLUMNS)}"
        )


def _is_headers(kind: DataType) -> bool:
    if not (isinstance(kind, ArrayType) and isinstance(kind.elementType, StructType)):
        return False
    fields = [(field.name, type(field.dataType)) for field in kind.elementType.fields]
    return fields == [("key", StringType), ("value", BinaryType)]
