"""`decode`: the decoder of pipes, for any DataFrame with Kafka's columns."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from pyspark_jjq.errors import message_first

if TYPE_CHECKING:
    import pyarrow as pa
    from pyspark.sql import DataFrame
    from pyspark.sql.types import StructType

    from jjq.integration import Decoding

_KAFKA = ("key", "topic", "partition", "offset", "timestamp", "headers")


def decode(
    frame: DataFrame,
    *,
    format: str = "json",  # noqa: A002 - the field's term
    registry: str | None = None,
    schema: StructType | str | None = None,
    subject: str | None = None,
    key: str | Sequence[str] | None = None,
    on_error: str = "fail",
    **settings: Any,
) -> DataFrame:
    """Replace the column `value` with the columns that it encodes, as a pipe does. Kafka's other columns get a `_`.

    With `schema`, other fields are ignored. With `subject`, the columns are those of all its versions in the registry.
    With neither, which a stream does not allow, a pass over the frame finds them. With `key`, a null value becomes a
    row with `_deleted` set. A record that does not fit fails the query, or with `on_error="keep"` becomes a row with
    `_error` and `_value`. `settings` are `epoch_unit`, `timezone` and `max_columns`; see `Store.create_pipe`.
    """
    import pyarrow as pa
    from pyspark.sql import functions, types

    from jjq import InvalidArgument, SchemaMismatch
    from jjq.integration import Decoding, declare
    from pyspark_jjq.schemas import spark_field

    decoding = Decoding.of(settings | {"format": format, "registry": registry})
    if on_error not in ("fail", "keep"):
        raise InvalidArgument(f"on_error must be 'fail' or 'keep', not {on_error!r}")
    if "value" not in frame.columns or (key and not {"key", "_key"} & set(frame.columns)):
        raise SchemaMismatch(f"decode needs the columns value{' and key' * bool(key)}, not {', '.join(frame.columns)}")
    frame = frame.drop("timestampType").withColumnsRenamed({name: f"_{name}" for name in _KAFKA})
    binary = [name for name in ("value", "_key") if name in frame.columns]
    frame = frame.withColumns({name: functions.col(name).cast("binary") for name in binary})
    columns, names = _columns(frame, decoding, schema, subject), tuple[str, ...]()
    if key:
        columns, names = declare(columns, [key] if isinstance(key, str) else key)
    kept = [each for each in frame.schema if each.name != "value" and not (key and each.name == "_key")]
    errors = pa.schema({"_error": pa.string(), "_value": pa.binary()} if on_error == "keep" else {})
    result = types.StructType([*map(spark_field, columns), *kept, *map(spark_field, errors)])
    if len({name.lower() for name in result.names}) < len(result):
        raise SchemaMismatch(f"a column of the frame has the name of a decoded one; the result would be {result.names}")
    work = functools.partial(
        _decode_batches, decoding, columns, names, schema is not None, [each.name for each in kept]
    )
    return frame.mapInArrow(functools.partial(work, on_error == "keep"), result)


def _columns(frame: DataFrame, decoding: Decoding, schema: StructType | str | None, subject: str | None) -> pa.Schema:
    import pyarrow as pa
    from pyspark.sql import functions

    from jjq import InvalidArgument
    from jjq.integration import check_schema, common_schema, decoder
    from pyspark_jjq.schemas import topic_schema

    if subject is not None and (schema is not None or decoding.format != "avro"):
        raise InvalidArgument("subject names Avro schemas in the registry; use it with the format avro and no schema")
    if schema is not None:
        return check_schema(topic_schema(frame.sparkSession.createDataFrame([], schema).schema))
    if subject is not None:
        found = decoder(decoding).subject_columns(subject)
    elif frame.isStreaming:
        raise InvalidArgument("a stream's columns are fixed when it starts; pass schema, or for Avro a subject")
    elif decoding.format == "avro":
        prefixes = frame.select(functions.substring("value", 1, 5)).where("value is not null").distinct().limit(10_000)
        found = decoder(decoding).prefix_columns(sorted(bytes(row[0]) for row in prefixes.collect()))
    else:
        parts = frame.select("value").mapInArrow(functools.partial(_infer, decoding), "schema binary").collect()
        found = common_schema([pa.ipc.read_schema(pa.py_buffer(bytes(row[0]))) for row in parts])
    if not len(found):
        raise InvalidArgument(f"the frame has no {decoding.format} values to infer columns from; pass schema")
    return found


def _infer(decoding: Decoding, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    import pyarrow as pa

    from jjq.integration import decoder

    reader, schema = decoder(decoding), pa.schema([])
    for batch in batches:
        schema = reader.decode(batch["value"].cast(pa.binary()), schema).schema
    yield pa.record_batch({"schema": [schema.serialize().to_pybytes()]})


def _decode_batches(
    decoding: Decoding,
    columns: pa.Schema,
    key: tuple[str, ...],
    ignore_new: bool,
    kept: list[str],
    keep_errors: bool,
    batches: Iterator[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    import dataclasses

    import pyarrow as pa

    from jjq import SchemaMismatch
    from jjq.integration import DELETED, compute, decoder

    reader = decoder(dataclasses.replace(decoding, max_columns=0), ignore_new=ignore_new)
    for batch in batches:
        with message_first():
            values = batch["value"].cast(pa.binary())
            found = reader.decode(values, columns, key, batch["_key"].cast(pa.binary()) if key else None)
            if found.rejected and not keep_errors:
                index = min(found.rejected)
                where = [
                    f"{name[1:]} {batch[name][index]}" for name in ("_topic", "_partition", "_offset") if name in kept
                ]
                raise SchemaMismatch(
                    f"cannot decode a record{' of ' * bool(where)}{', '.join(where)}: {found.rejected[index]}; "
                    "pass on_error='keep' to get such records as rows"
                )
        result = dict(zip(columns.names, found.columns, strict=True))
        if key:
            result[DELETED] = result[DELETED].fill_null(False)
        rows = compute.index_in(compute.arange(0, len(batch)), found.indices)
        if found.rejected:
            result = {name: each.take(rows) for name, each in result.items()}
        result |= {name: batch[name] for name in kept}
        if keep_errors:
            result["_error"] = pa.array(map(found.rejected.get, range(len(batch))), pa.string())
            result["_value"] = compute.if_else(rows.is_null(), values, None)
        yield pa.record_batch(result)
