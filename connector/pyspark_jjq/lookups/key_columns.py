"""The Spark expressions that give a lookup its keys, so that they match as in a join.

Spark converts text and times, because it knows the session's time zone. Numbers keep their types until `matcher` fits
them to the key, which may have been widened by then. Types for which one value can equal several keys are refused.
"""

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, functions, types

from jjq import InvalidArgument, SchemaMismatch
from jjq.columns.declared_key import inexact_type
from pyspark_jjq.lookups.table import TableDefinition
from pyspark_jjq.options.values import suggest_name
from pyspark_jjq.schemas import spark_field

_EXACT_NUMBERS = (types.IntegralType, types.DecimalType)
_TIMES = (types.DateType, types.TimestampNTZType, types.TimestampType)
_PARSED_FROM_TEXT = (*_TIMES, types.BooleanType, types.BinaryType)


class KeyColumn(NamedTuple):
    """One value of a key. A struct has one for each of its innermost fields."""

    values: Column
    data_type: types.DataType


def select(frame: DataFrame, table: TableDefinition, sources: Mapping[str, str]) -> list[KeyColumn]:
    """Return the frame's expressions for the table's key, in key order. Raises InvalidArgument or SchemaMismatch.

    `sources` maps each key column to the frame's column that supplies it.
    """
    keys: list[KeyColumn] = []
    for key_field in table.key_fields:
        if (type_problem := inexact_type(key_field)) is not None:
            raise SchemaMismatch(
                f"key column {key_field.name!r} of topic {table.name!r} has {type_problem}, but lookup compares keys as "
                "bytes; use Spark's join"
            )
        source = sources[key_field.name]
        column = _column_reference(frame, source)
        try:
            [frame_field] = frame.select(column).schema
        except AnalysisException, ValueError:
            raise InvalidArgument(
                f"on: the frame has no column {source!r}, or has several; {suggest_name(source, frame.columns)}",
                option="on",
            ) from None
        keys += _flatten_key(column, frame_field, spark_field(key_field))
    return keys


def _column_reference(frame: DataFrame, name: str) -> Column:
    """Refer to the column with this name, or else to a path such as `order.customer`."""
    if name.lower() in map(str.lower, frame.columns):
        name = "`" + name.replace("`", "``") + "`"
    return functions.col(name)


def _flatten_key(column: Column, frame_field: types.StructField, key_field: types.StructField) -> Iterator[KeyColumn]:
    """Yield a frame's column converted for a key column. A struct gives one result for each innermost field."""
    frame_type = frame_field.dataType
    key_type = key_field.dataType
    if isinstance(frame_type, types.NullType):
        yield from _flatten_key(column.cast(key_type), key_field, key_field)
    elif not isinstance(key_type, types.StructType):
        yield _convert_key(column, frame_field, key_field)
    elif isinstance(frame_type, types.StructType) and len(frame_type) == len(key_type):
        for frame_child, key_child in zip(frame_type, key_type, strict=True):  # Spark compares fields by position
            yield from _flatten_key(column[frame_child.name], frame_child, key_child)
    else:
        raise _mismatch_error(frame_field, key_field)


def _convert_key(column: Column, frame_field: types.StructField, key_field: types.StructField) -> KeyColumn:
    """Convert a frame's column for comparison with a key column. A value that can equal no key becomes null.

    Raises SchemaMismatch if the two types cannot be compared exactly.
    """
    frame_type = frame_field.dataType
    key_type = key_field.dataType
    if isinstance(key_type, types.UserDefinedType):
        raise SchemaMismatch(f"key column {key_field.name!r} has a user-defined type; use Spark's join")
    key_length = _char_length(key_field)
    if key_length and _char_length(frame_field):  # Spark ignores the padding when it compares two CHAR columns
        text = functions.rtrim(column)
        column = functions.when(functions.length(text) <= key_length, functions.rpad(text, key_length, " "))
    if frame_type == key_type or (isinstance(frame_type, _EXACT_NUMBERS) and isinstance(key_type, _EXACT_NUMBERS)):
        return KeyColumn(column, frame_type)
    if isinstance(frame_type, _TIMES) and isinstance(key_type, _TIMES):
        key_time = column.try_cast(key_type)
        return KeyColumn(functions.when(key_time == column, key_time), key_type)
    if isinstance(frame_type, types.StringType) and isinstance(key_type, types.IntegralType):
        return KeyColumn(column.try_cast("bigint"), types.LongType())
    is_parsed = isinstance(frame_type, types.StringType) and isinstance(key_type, _PARSED_FROM_TEXT)
    if is_parsed:
        return KeyColumn(column.try_cast(key_type), key_type)
    if isinstance(frame_type, types.BinaryType) and isinstance(key_type, types.StringType):  # such as a Kafka key
        return KeyColumn(functions.try_validate_utf8(column.cast(key_type)), key_type)
    raise _mismatch_error(frame_field, key_field)


def _char_length(field: types.StructField) -> int | None:
    declaration = re.fullmatch(r"char\((\d+)\)", field.metadata.get("__CHAR_VARCHAR_TYPE_STRING", ""))
    return int(declaration[1]) if declaration else None


def _mismatch_error(frame_field: types.StructField, key_field: types.StructField) -> SchemaMismatch:
    key_type = key_field.dataType.simpleString()
    advice = f"cast it to {key_type} first"
    if isinstance(frame_field.dataType, types.StringType) and isinstance(key_field.dataType, types.StringType):
        advice = "give it the collation UTF8_BINARY first"
    return SchemaMismatch(
        f"the frame's column {frame_field.name!r} is {frame_field.dataType.simpleString()}, which lookup cannot compare "
        f"exactly with the {key_type} of key column {key_field.name!r}; {advice}"
    )
