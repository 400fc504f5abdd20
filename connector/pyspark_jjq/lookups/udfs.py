"""Runs a lookup in Spark's Python workers. Only the keys go there, so the frame keeps its watermark.

Spark 4.0 has no Arrow UDFs. Its pandas UDFs would round integers beside nulls, and shift or overflow timestamps, so
such keys travel as text, and the results in forms that pandas leaves alone.
"""

import contextlib
import math
import pickle
import typing
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, SparkSession, functions, types
lazy import pandas as pd

from jjq import JjqError, SchemaMismatch
from jjq.base.imports import hide_lazy_imports
from pyspark_jjq import versions
from pyspark_jjq.errors import message_first
from pyspark_jjq.lookups.key_columns import KeyColumn
from pyspark_jjq.lookups.matcher import Matcher
from pyspark_jjq.lookups.table import TableAddress, TableDefinition
from pyspark_jjq.registration import is_remote, using_task_interpreter
from pyspark_jjq.stores import with_retries

__dir__ = hide_lazy_imports(globals())

_POOL_VARIABLE = "_JJQ_LOOKUP_POOL"
_MAX_POOLS = 16  # each has a daemon on every executor, which Spark never ends
_pool_by_topic: dict[str, int] = {}


@message_first()
def describe(spark: SparkSession, address: TableAddress) -> TableDefinition:
    """Read the table's definition. A Spark Connect client may not reach the store, so it asks a task."""
    if not is_remote(spark):
        return _read_definition(address)

    def jjq_describe(_: Any) -> Iterator[pa.RecordBatch]:
        answer: TableDefinition | JjqError
        try:
            answer = _read_definition(address)
        except JjqError as error:
            answer = error
        yield pa.record_batch({"answer": [pickle.dumps(answer)]})

    [row] = spark.range(0, 1, numPartitions=1).mapInArrow(jjq_describe, "answer binary").collect()
    answer: TableDefinition | JjqError = pickle.loads(row.answer)  # noqa: S301 - from the function above
    if isinstance(answer, JjqError):
        raise answer
    return answer


def _read_definition(address: TableAddress) -> TableDefinition:
    return TableDefinition.of(with_retries(address.open))


def call(spark: SparkSession, matcher: Matcher, keys: Sequence[KeyColumn]) -> Column:
    """Return a column with the match of each row."""
    # A Spark Connect client can be newer than its server.
    has_arrow_udfs = hasattr(functions, "arrow_udf") and not spark.version.startswith("4.0.")
    call_udf = _call_arrow_udf if has_arrow_udfs else _call_pandas_udf
    if is_remote(spark):
        return call_udf(matcher, keys)
    with using_task_interpreter(spark), _using_worker_pool(spark, matcher.address.topic):
        return call_udf(matcher, keys)


@contextlib.contextmanager
def _using_worker_pool(spark: SparkSession, topic: str) -> Iterator[None]:
    """Run the block's UDFs in workers that serve only this table. Otherwise, every worker would copy every table.

    Spark keeps a separate pool of workers for each set of environment variables.
    """
    pool_number = _pool_by_topic.setdefault(topic, len(_pool_by_topic) % _MAX_POOLS)
    context = spark.sparkContext
    environment = context.environment
    context.environment = environment | {_POOL_VARIABLE: str(pool_number)}
    try:
        yield
    finally:
        context.environment = environment


def _create_call(create_udf: Any, function: Any, matcher: Matcher, key_values: Sequence[Column]) -> Column:
    """Call an iterator UDF, whose batches are tuples of the keys' columns and one more, which it ignores.

    If all arguments are plain columns of a columnar source, Spark 4.2 needs exactly one result for each batch.
    """
    match: Column = create_udf(function, matcher.udf_type)(*key_values, functions.lit(True))
    return match


def _call_arrow_udf(matcher: Matcher, keys: Sequence[KeyColumn]) -> Column:
    key_types = [versions.arrow_type(key.data_type) for key in keys]

    def jjq_lookup(batches: Iterator[tuple[pa.Array, ...]]) -> Iterator[pa.Array]:
        for *arrays, _ in batches:
            # The session chooses the time zone of timestamps, and the width of the offsets of text.
            yield from matcher.match([array.cast(key_type) for array, key_type in zip(arrays, key_types, strict=True)])

    _declare_iterator(jjq_lookup, pa.Array, pa.Array)
    create_udf: Any = functions.arrow_udf  # type: ignore[attr-defined]
    return _create_call(create_udf, jjq_lookup, matcher, [key.values for key in keys])


def _declare_iterator(function: Any, column_class: Any, result_class: Any) -> None:
    """Set the type hints from which Spark infers the kind of a UDF. Spark 4.0 knows only the aliases in `typing`."""
    hints: Any = typing
    function.__annotations__ = {
        "batches": hints.Iterator[hints.Tuple[column_class, ...]],
        "return": hints.Iterator[result_class],
    }


def _call_pandas_udf(matcher: Matcher, keys: Sequence[KeyColumn]) -> Column:
    """Return a column with each row's match, computed by a pandas UDF because Spark 4.0 has no Arrow UDFs."""
    for column in matcher.spark_columns:
        if '"type":"udt"' in column.dataType.json():
            raise SchemaMismatch(
                f"column {column.name!r} has a user-defined type, which lookup cannot return on Spark 4.0; leave it "
                "out with columns, or upgrade Spark"
            )
    key_types = [key.data_type for key in keys]

    def jjq_lookup(batches: Iterator[Any]) -> Iterator[Any]:
        for *series, _ in batches:
            for matches in matcher.match(list(map(_decode_key, series, key_types, strict=False))):
                columns = {field.name: _to_series(matches.field(field.name), field) for field in matcher.udf_type}
                yield pd.DataFrame(columns)

    _declare_iterator(jjq_lookup, pd.Series, pd.DataFrame)
    create_udf: Any = functions.pandas_udf  # type: ignore[attr-defined]
    return _create_call(create_udf, jjq_lookup, matcher, list(map(_encode_key, keys)))


def _encode_key(key: KeyColumn) -> Column:
    if isinstance(key.data_type, types.TimestampType):
        return functions.unix_micros(key.values).cast("string")
    if isinstance(key.data_type, types.IntegralType | types.TimestampNTZType):
        return key.values.cast("string")
    return key.values


def _decode_key(series: Any, data_type: types.DataType) -> pa.Array:
    values = pa.Array.from_pandas(series)
    if isinstance(values, pa.ChunkedArray):
        values = values.combine_chunks()
    if isinstance(data_type, types.TimestampType):
        values = values.cast(pa.int64())
    return values.cast(versions.arrow_type(data_type))


def _to_series(values: pa.Array, field: types.StructField) -> Any:
    if not pa.types.is_nested(values.type):
        return pd.Series(pd.arrays.ArrowExtensionArray(values))
    return pd.Series([_to_object(value, field.dataType) for value in values.to_pylist()], dtype=object)


def _to_object(value: Any, data_type: types.DataType) -> Any:
    """Convert one of Arrow's Python values to the form that Spark 4.0 takes from a pandas UDF."""
    if value is None:
        return None
    if isinstance(value, float) and math.isnan(value):  # a plain NaN would become null
        return pa.scalar(value, versions.arrow_type(data_type))
    if isinstance(data_type, types.VariantType):
        return types.VariantVal(value["value"], value["metadata"])
    if isinstance(data_type, types.StructType):
        return {field.name: _to_object(value[field.name], field.dataType) for field in data_type}
    if isinstance(data_type, types.ArrayType):
        return [_to_object(element, data_type.elementType) for element in value]
    if isinstance(data_type, types.MapType):
        return _MapEntries(
            [(_to_object(key, data_type.keyType), _to_object(mapped, data_type.valueType)) for key, mapped in value]
        )
    return value


class _MapEntries:
    """Stands for a dict, which cannot have the structs or arrays that a map can have as keys."""

    def __init__(self, entries: list[tuple[Any, Any]]) -> None:
        self._entries = entries

    def items(self) -> list[tuple[Any, Any]]:
        return self._entries
