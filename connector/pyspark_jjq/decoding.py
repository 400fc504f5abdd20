"""`decode`: the decoder of pipes, for any DataFrame with Kafka's columns."""

import dataclasses
import functools
import logging
import uuid
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, Unpack

import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession, functions, types
from pyspark.sql.types import StructType

from jjq import InvalidArgument, SchemaMismatch
from jjq.api.settings import DecodingOptions
from jjq.columns import compute
from jjq.columns.declared_key import DELETED, declare_key
from jjq.columns.schema import check_schema
from jjq.decoding.decoder import Decoder
from jjq.decoding.names import RESCUED, TableRules
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.protobuf_settings import with_compiled_proto, with_proto_content
from jjq.pipe_settings import Decoding
from pyspark_jjq.errors import message_first
from pyspark_jjq.minimum_spark import require_spark_4
from pyspark_jjq.schemas import spark_field, topic_schema

log = logging.getLogger("jjq.spark")

_KAFKA_COLUMNS = ("key", "topic", "partition", "offset", "timestamp", "headers")
_RETRY_S = 30.0  # for which a request to a busy or restarting registry is repeated


def _new_history() -> FieldHistory:
    return FieldHistory()


@dataclasses.dataclass(frozen=True)
class _Call:
    """One call of `decode`. Its tasks in a Python worker share a decoder, and so the schemas that it has fetched."""

    decoding: Decoding
    on_error: str
    has_schema: bool
    subject: str | None
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
    field_names: dict[str, str] = dataclasses.field(default_factory=dict, compare=False)  # as the driver found them
    history: FieldHistory = dataclasses.field(default_factory=_new_history, compare=False)


@functools.lru_cache(16)
def _cached_decoder(call: _Call, *, infers: bool) -> Any:
    """Return the decoder of a `decode` call. Unless `infers`, the decoder adds no columns."""
    settings = call.decoding if infers else dataclasses.replace(call.decoding, max_columns=0)
    rescue = call.on_error == "rescue"
    reader = Decoder(
        settings, rescue=rescue, ignore_new=call.has_schema and not rescue, subject=call.subject, retry_s=_RETRY_S
    )
    reader.field_names = call.field_names
    reader.history = call.history
    return reader


def decode(
    frame: DataFrame,
    *,
    format: str = "json",  # noqa: A002 - the field's term
    registry: str | None = None,
    schema: StructType | str | None = None,
    subject: str | None = None,
    key: str | Sequence[str] | None = None,
    on_error: str = "fail",
    **settings: Unpack[DecodingOptions],
) -> DataFrame:
    """Replace the column `value` with the columns that it encodes, as a pipe does. Kafka's other columns get a `_`.

    With `schema`, other fields are ignored. With `subject`, the columns are those of all its versions in the registry.
    Protobuf with a registry needs `subject` beside `schema`, to follow renamed fields.
    With neither, which a stream allows only with `proto`, a pass over the frame finds them. With `key`, a null value becomes a
    row with `_deleted` set. A record that does not fit fails the query, or with `on_error="keep"` becomes a row with
    `_error` and `_value`. With `on_error="rescue"`, unknown fields and values that do not fit an inferred column go
    to the column `_rescued`. `settings` are `epoch_unit`, `timezone`, `max_columns`, `proto`, `proto_path` and
    `message`; see `Store.create_pipe`.
    """
    require_spark_4()

    decoding = Decoding.of(with_proto_content(dict(settings)) | {"format": format, "registry": registry})
    if on_error not in ("fail", "keep", "rescue"):
        raise InvalidArgument(f"on_error must be 'fail', 'keep' or 'rescue', not {on_error!r}")
    if "value" not in frame.columns or (key and not {"key", "_key"} & set(frame.columns)):
        raise SchemaMismatch(f"decode needs the columns value{' and key' * bool(key)}, not {', '.join(frame.columns)}")
    frame = frame.drop("timestampType").withColumnsRenamed({name: f"_{name}" for name in _KAFKA_COLUMNS})
    binary_names = [name for name in ("value", "_key") if name in frame.columns]
    frame = frame.withColumns({name: functions.col(name).cast("binary") for name in binary_names})
    declared_columns = pa.schema([])
    if schema is not None:
        declared_columns = check_schema(topic_schema(frame.sparkSession.createDataFrame([], schema).schema))
    decoding = with_compiled_proto(decoding, declared_columns, ignore_new=schema is not None and on_error != "rescue")
    call = _Call(decoding, on_error, schema is not None, subject)
    key_names = (key,) if isinstance(key, str) else tuple(key or ())
    columns = _resolve_columns(frame, call, declared_columns, TableRules(key_names))
    if key:
        columns, key_names = declare_key(columns, key_names)
    rules = TableRules(key_names, declared_columns=columns) if call.has_schema else TableRules(key_names)
    if on_error == "rescue":
        columns = pa.schema([*(field for field in columns if field.name != RESCUED.name), RESCUED])
    passed_fields = [field for field in frame.schema if field.name != "value" and not (key and field.name == "_key")]
    error_columns = pa.schema({"_error": pa.string(), "_value": pa.binary()} if on_error == "keep" else {})
    time_type = pa.time64("ns") if _has_time_type(frame.sparkSession) else pa.string()
    sent_columns = pa.schema([_with_time_type(field, time_type) for field in columns])
    output_schema = types.StructType(
        [*map(spark_field, sent_columns), *passed_fields, *map(spark_field, error_columns)]
    )
    has_duplicate_names = len({name.lower() for name in output_schema.names}) < len(output_schema)
    if has_duplicate_names:
        raise SchemaMismatch(
            f"a column of the frame has the name of a decoded one; the result would be {output_schema.names}"
        )
    passed_names = [field.name for field in passed_fields]
    retyped = [field for field, column in zip(sent_columns, columns, strict=True) if field.type != column.type]
    return frame.mapInArrow(
        functools.partial(_decode_batches, call, columns, rules, passed_names, retyped=retyped), output_schema
    )


def _has_time_type(spark: SparkSession) -> bool:
    """Return whether the session has the type TIME, which Spark 4.0 lacks and later versions can turn off."""
    if not hasattr(types, "TimeType"):
        return False
    try:
        return str(spark.conf.get("spark.sql.timeType.enabled")).lower() == "true"
    except PySparkException:  # this Spark release lacks the setting
        return True


def _with_time_type(field: pa.Field, time_type: pa.DataType) -> pa.Field:
    """Return the field with `time_type` in place of every time-of-day type, at any depth."""
    kind = field.type
    if pa.types.is_time(kind):
        kind = time_type
    elif pa.types.is_struct(kind):
        kind = pa.struct([_with_time_type(child, time_type) for child in kind])
    elif pa.types.is_map(kind):
        kind = pa.map_(_with_time_type(kind.key_field, time_type), _with_time_type(kind.item_field, time_type))
    elif pa.types.is_list(kind):
        kind = pa.list_(_with_time_type(kind.value_field, time_type))
    return field.with_type(kind)


def _resolve_columns(frame: DataFrame, call: _Call, declared_columns: pa.Schema, rules: TableRules) -> pa.Schema:
    """Return the decoded columns: those declared, or those of the registry's subject, the proto file or the data.

    For Avro and Protobuf data, a Spark job collects the values' prefixes, which identify their schemas.
    """
    decoding = call.decoding
    subject = call.subject
    reader = _cached_decoder(call, infers=True)
    # Protobuf's versions show which fields were renamed, so they matter even if the columns are declared.
    has_versions = decoding.format == "protobuf" and decoding.registry is not None
    if subject is not None and not has_versions and (call.has_schema or decoding.format != "avro"):
        raise InvalidArgument("subject names schemas in a registry; use it with protobuf, or with avro and no schema")
    if subject is None and has_versions and call.has_schema:
        raise InvalidArgument(
            "a column of schema would be null in records whose Protobuf field has an earlier or later name; pass "
            "subject, usually 'TOPIC-value', so that decode follows renamed fields"
        )
    if subject is not None:
        inferred_columns = reader.subject_columns(subject, declared_columns)
    elif call.has_schema:
        return declared_columns
    elif decoding.proto is not None:
        inferred_columns = reader.prefix_columns([b""], pa.nulls(1, pa.string()))
    elif frame.isStreaming:
        raise InvalidArgument("a stream's columns are fixed when it starts; pass schema, or a subject in the registry")
    elif decoding.format != "json":
        topic = (functions.col("_topic") if "_topic" in frame.columns else functions.lit(None)).cast("string")
        headers = {"_headers"} & set(frame.columns)
        non_null_rows = frame.where("value is not null")
        if headers or has_versions:
            prefixes = non_null_rows.select("value", topic.alias("topic"), *headers)
            prefixes = prefixes.mapInArrow(functools.partial(_extract_prefixes, call), "prefix binary, topic string")
        else:
            # A prefix is a magic byte and a schema ID of four bytes.
            prefixes = non_null_rows.select(functions.substring("value", 1, 5), topic)
        rows = sorted(prefixes.distinct().limit(10_000).collect(), key=lambda row: (row[0], row[1] or ""))
        topics = pa.array([row[1] for row in rows], pa.string())
        inferred_columns = reader.prefix_columns([bytes(row[0]) for row in rows], topics)
    else:
        task_schemas = (
            frame.select("value").mapInArrow(functools.partial(_infer_schema, call, rules), "schema binary").collect()
        )
        inferred_columns = reader.common_columns(
            [pa.ipc.read_schema(pa.py_buffer(bytes(row[0]))) for row in task_schemas]
        )
    if not len(inferred_columns):
        raise InvalidArgument(f"the frame has no {decoding.format} values to infer columns from; pass schema")
    for change in reader.history.changes:
        warnings.warn(change, stacklevel=3)
    return declared_columns if call.has_schema else inferred_columns


def _kafka_headers(batch: pa.RecordBatch) -> pa.Array | None:
    """The column `_headers`, if it has Kafka's form."""
    if "_headers" not in batch.schema.names:
        return None
    header_type = getattr(batch["_headers"].type, "value_type", None)
    if not isinstance(header_type, pa.StructType) or header_type.names != ["key", "value"]:
        return None
    is_binary = header_type["value"].type in (pa.binary(), pa.large_binary())
    return batch["_headers"] if is_binary else None


def _extract_prefixes(call: _Call, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        prefixes = _cached_decoder(call, infers=True).prefixes(batch["value"].cast(pa.binary()), _kafka_headers(batch))
        yield pa.record_batch({"prefix": prefixes, "topic": batch["topic"]})


def _infer_schema(call: _Call, rules: TableRules, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    reader = _cached_decoder(call, infers=True)
    schema = pa.schema([])
    for batch in batches:
        schema = reader.infer(batch["value"].cast(pa.binary()), schema, rules)
    yield pa.record_batch({"schema": [schema.serialize().to_pybytes()]})


def _decode_batches(
    call: _Call,
    columns: pa.Schema,
    rules: TableRules,
    passed_names: list[str],
    batches: Iterator[pa.RecordBatch],
    retyped: Sequence[pa.Field] = (),
) -> Iterator[pa.RecordBatch]:
    """Decode each batch's `value` into `columns`, in a Spark task.

    The input columns in `passed_names` are copied to the result. The fields in `retyped` are cast for Spark.
    """
    reader = _cached_decoder(call, infers=False)
    key = rules.key
    keep_errors = call.on_error == "keep"
    for batch in batches:
        with message_first():
            values, keys = batch["value"].cast(pa.binary()), batch["_key"].cast(pa.binary()) if key else None
            topics = batch["_topic"].cast(pa.string()) if "_topic" in passed_names else None
            reported_count = len(reader.history.changes)
            decoded_batch = reader.decode(values, columns, rules, keys, topics=topics, headers=_kafka_headers(batch))
            reader.end_batch()
            for change in reader.history.changes[reported_count:]:
                log.warning("%s", change)
            if decoded_batch.rejected and not keep_errors:
                index = min(decoded_batch.rejected)
                location = [
                    f"{name[1:]} {batch[name][index]}"
                    for name in ("_topic", "_partition", "_offset")
                    if name in passed_names
                ]
                raise SchemaMismatch(
                    f"cannot decode a record{' of ' * bool(location)}{', '.join(location)}: {decoded_batch.rejected[index]}; "
                    "pass on_error='keep' to get such records as rows"
                )
        arrays_by_name = dict(zip(columns.names, decoded_batch.columns, strict=True))
        for field in retyped:
            arrays_by_name[field.name] = arrays_by_name[field.name].cast(field.type)
        if key:
            arrays_by_name[DELETED] = arrays_by_name[DELETED].fill_null(False)
        # For each input record, this is the index of its decoded row, or null if the record was rejected.
        rows = compute.index_in(pa.arange(0, len(batch)), decoded_batch.indices)
        if decoded_batch.rejected:
            arrays_by_name = {name: column.take(rows) for name, column in arrays_by_name.items()}
        arrays_by_name |= {name: batch[name] for name in passed_names}
        if keep_errors:
            arrays_by_name["_error"] = pa.array(map(decoded_batch.rejected.get, range(len(batch))), pa.string())
            arrays_by_name["_value"] = compute.if_else(rows.is_null(), values, None)
        yield pa.record_batch(arrays_by_name)
