"""Checks and appends records that a broker's client has already encoded and routed to a partition."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.access.append import append_one, build_request, checked_request
from jjq.access.partitioning import check_route, with_declared_keys
from jjq.api.topic import Topic
from jjq.base.checks import check_int
from jjq.columns.buffers import key_to_bytes
from jjq.columns.casting import cast, conform
from jjq.columns.headers import check_headers, header_column, headers_size, largest_headers_size
from jjq.columns.row_format import RowFormat
from jjq.columns.schema import RAW_PUSHED_SCHEMA, RAW_SCHEMA, SYSTEM_COLUMNS, pushed_schema_of
from jjq.columns.views import buffer_bytes
from jjq.errors import InvalidArgument, JjqError, RecordTooLarge
from jjq.format.codec import NO_PRODUCER, compact_slice
from jjq.format.requests import OVERHEAD_BYTES, Append, MorePartitions, TopicAppend, as_batch, keys_of

_MAX_TEMPLATE_ROWS = 256  # up to this many rows, the message template is several times faster than pyarrow
_MAX_HEADER_PAIRS = 16 * _MAX_TEMPLATE_ROWS  # the most headers to convert to Python objects


def check_limit(subject: str, size: int, limit: int, setting: str, **details: Any) -> None:
    """Checks one of the broker's limits, which no setting of a topic can raise."""
    if size > limit:
        raise RecordTooLarge(
            f"{subject} has {size:,} bytes, but the broker's limit is {limit:,} ({setting}); restart the broker with a "
            f"larger --{setting.replace('_', '-')}",
            **details,
        )


def append(
    topic: Topic,
    partition: int,
    partition_count: int,
    batch: pa.RecordBatch,
    stamps: Sequence[int] | None,
    max_record_bytes: int,
    push_id: tuple[bytes, int] | None,
) -> tuple[int, int]:
    """Appends a batch of `_key`, `_headers` and the topic's columns. Returns the first offset and timestamp.

    `partition_count` is as in `Topic.choose`, and `push_id` is the client's producer ID and sequence. Raises
    MorePartitions if the client must route again, and the errors of `Topic.push_many`.
    """
    request = _check_and_build_request(topic, partition, batch, stamps, max_record_bytes)
    return _append(topic, partition, partition_count, request, push_id)


def append_to_partitions(
    topic: Topic,
    row_counts: Sequence[tuple[int, int]],
    partition_count: int,
    batch: pa.RecordBatch,
    stamps: Sequence[int] | None,
    max_record_bytes: int,
    push_id: tuple[bytes, int] | None,
    written_positions: Mapping[int, tuple[int, int]],
) -> tuple[list[tuple[int, Append]], JjqError | None]:
    """Splits a batch by (partition, row count) and appends it. Returns each partition's request, and any error.

    Writing a request sets its offset and timestamp; the offset is -1 until then.
    `written_positions` has the (offset, timestamp) of each partition that an earlier attempt wrote.
    Once any partition is written, an error is returned instead of raised.
    """
    if sum(rows for _, rows in row_counts) != batch.num_rows or len(dict(row_counts)) != len(row_counts):
        raise InvalidArgument("parts must name each partition once, and their rows must add up to the batch")
    requests = []
    first_row = 0
    for partition, rows in row_counts:
        partition_stamps = None if stamps is None else stamps[first_row : first_row + rows]
        partition_batch = compact_slice(batch.slice(first_row, rows))
        request = _check_and_build_request(topic, partition, partition_batch, partition_stamps, max_record_bytes)
        request.producer, request.sequence = push_id or NO_PRODUCER
        request.offset, request.timestamp = written_positions.get(partition, (-1, 0))
        requests.append((partition, request))
        first_row += rows
    unwritten_requests = [(partition, request) for partition, request in requests if partition not in written_positions]
    if written_positions:
        partition_count = 0  # a partly written batch cannot be routed again, so accept any count
    try:
        topic._log.append_all(unwritten_requests, partition_count)
    except MorePartitions:
        topic.refresh()
        raise
    except JjqError as error:
        if all(request.offset < 0 for _, request in requests):  # nothing is written
            raise
        return requests, error
    return requests, None


def _check_and_build_request(
    topic: Topic, partition: int, batch: pa.RecordBatch, stamps: Sequence[int] | None, max_record_bytes: int
) -> Append:
    """Checks a client's batch, with its partition and timestamps, and builds its request."""
    topic.check_partition(partition)
    missing_columns = [name for name in ("_key", "_headers") if name not in batch.schema.names]
    if missing_columns:
        raise InvalidArgument(f"the batch has no column {missing_columns[0]}; it may be null in every row")
    if not batch.num_rows:
        raise InvalidArgument("the batch has no rows")
    request = _build_batch_request(topic, batch, max_record_bytes)
    if topic.key and request.batch is not None:
        check_route(topic, request.batch.column(0), partition)
    if stamps is not None:
        request.stamps = _check_timestamps(topic, stamps, batch.num_rows)
    return request


def append_value(
    topic: Topic,
    partition: int,
    partition_count: int,
    value: bytes,
    key: bytes | None,
    max_record_bytes: int,
    push_id: tuple[bytes, int],
) -> tuple[int, int]:
    """Appends one value without headers to a topic without a schema. Returns its offset and timestamp."""
    if len(value) + len(key or b"") <= min(topic._plain_bytes, max_record_bytes):
        appender = topic._log.appender(topic.check_partition(partition))
        return appender.append_value(topic.schema_version, value, partition_count, key, push_id, topic.name)
    request = rows_request(
        topic, topic._row_format, partition, max_record_bytes, [value], [key], headers=None, stamps=None
    )
    return _append(topic, partition, partition_count, request, push_id)


def append_topics(writes: Mapping[Topic, TopicAppend]) -> None:
    """See `TopicLog.append_topics`."""
    if writes:
        any_topic = next(iter(writes))
        any_topic._log.append_topics({topic._log: write for topic, write in writes.items()})


def rows_request(
    topic: Topic,
    row_format: RowFormat | None,
    partition: int,
    max_record_bytes: int,
    values: list[Any],
    keys: list[Any] | None,
    headers: list[Any] | None,
    stamps: list[Any] | None,
) -> Append:
    """Checks records that a client sent as Python values, and builds their append request.

    If the topic has a schema, each value is a list with one entry for each column of `row_format`.
    """
    topic.check_partition(partition)
    given_keys = keys or [None] * len(values)
    keys = [None if key is None else key_to_bytes(key) for key in given_keys]
    if headers:
        headers = list(map(check_headers, headers))
    if row_format is None:
        values = [value if value is None or type(value) is bytes else topic.plain(value) for value in values]
        request = _build_plain_request(topic, keys, values, headers, max_record_bytes)
    else:
        names = row_format.types
        if any(type(row) is not list or len(row) != len(names) for row in values):
            raise InvalidArgument(f"topic {topic.name!r} has a schema, so a row must be a list of its columns' values")
        # Clients check JSON text. Refusing one row here would also fail the rows that it sent with it.
        checked_rows = [row_format.check_types(dict(zip(names, row, strict=True))) for row in values]
        request = checked_request(row_format, checked_rows, keys, headers, stamps=None)
        if request.size > min(topic._record_bytes, max_record_bytes):
            # The size is an upper bound; this check is exact.
            _build_batch_request(topic, as_batch(request), max_record_bytes)
        if topic.key:
            for key in keys_of(request):
                topic.choose(partition, key)  # raises if the key belongs to another partition
    request.stamps = _check_timestamps(topic, stamps, len(values))
    return request


def format_of(topic: Topic, version: int, physical: Callable[[Topic, int], pa.Schema]) -> RowFormat | None:
    """Returns the row format of a client's schema `version`, which may be older or newer than this handle's.

    `physical` returns the stored columns of a schema version. The result is None for a topic without a schema.
    """
    if version > topic.schema_version:
        topic.refresh()
    current_format = topic._row_format
    if current_format is None or current_format.version == version:
        return current_format
    physical_schema = physical(topic, check_int(version, "version", 1, current_format.version))
    fields = list(physical_schema)[SYSTEM_COLUMNS:]
    return RowFormat(pa.schema(fields), version, topic.config.key, topic.config.sequence_by)


def _append(
    topic: Topic, partition: int, partition_count: int, request: Append, push_id: tuple[bytes, int] | None
) -> tuple[int, int]:
    if push_id is not None:
        request.producer, request.sequence = push_id
    position_range = append_one(topic, topic._log, partition, partition_count, request)
    assert position_range.timestamp is not None  # only a duplicate commit lacks one
    return position_range.start, position_range.timestamp


def _build_plain_request(
    topic: Topic, keys: list[bytes | None], values: list[bytes | None], headers: list[Any] | None, max_record_bytes: int
) -> Append:
    """Builds the request for a few records without a schema. Columnar checks would take longer than their append."""
    for key, value in zip(keys, values, strict=True):
        check_limit("the record", len(value or b"") + len(key or b""), max_record_bytes, "max_record_bytes")
    if headers is not None:
        largest_size = max(headers_size(pairs or ()) for pairs in headers)
        check_limit("the headers of a record", largest_size, max_record_bytes, "max_record_bytes")
    return build_request(topic, values, keys, headers, timestamps=None)


def _check_timestamps(topic: Topic, timestamps: Sequence[int] | None, rows: int) -> list[int] | None:
    """Returns each row's checked timestamp, or None if the broker assigns them.

    Accepts any int64: the client has checked Python values, and table columns are unrestricted.
    """
    if timestamps is not None and topic.config.timestamps == "broker":
        topic.refresh()  # a new pipe gives its target producer timestamps
    return topic.stamps(timestamps, rows, lambda stamp: check_int(stamp, "a timestamp", -(1 << 63), (1 << 63) - 1))


def _header_pairs(column: pa.Array) -> list[Any]:
    """Returns each record's headers as a list of (key, value) pairs, or None where the column is null."""
    by_record: list[Any] = header_column(column).to_pylist()
    for index, headers in enumerate(by_record):
        if headers:
            by_record[index] = [(header["key"], header["value"]) for header in headers]
    return by_record


def _build_batch_request(topic: Topic, batch: pa.RecordBatch, max_record_bytes: int) -> Append:
    """Checks a batch against the topic's schema and the size limits, and builds its request."""
    is_small_and_plain = (
        topic.schema is None and batch.num_rows <= _MAX_TEMPLATE_ROWS and batch.schema.equals(RAW_PUSHED_SCHEMA)
    )
    if is_small_and_plain and len(batch.column("_headers").values) <= _MAX_HEADER_PAIRS:
        keys, headers, values = batch.columns
        pairs: list[Any] | None = None
        if headers.null_count < len(headers):
            pairs = _header_pairs(headers)
        return _build_plain_request(topic, keys.to_pylist(), values.to_pylist(), pairs, max_record_bytes)
    limit = min(topic.config.max_record_bytes, max_record_bytes)

    def check(size: int, limit: int, subject: str, **details: Any) -> None:
        check_limit(subject, size, max_record_bytes, "max_record_bytes", **details)
        topic.check_size(size, limit, subject, **details)

    topic.check_size(buffer_bytes(batch), topic.config.max_batch_bytes, "the batch")
    keys = cast(batch.column("_key"), pa.binary(), "_key")
    headers = header_column(batch.column("_headers"))
    sent_rows = pa.Table.from_batches([batch]).drop_columns(["_key", "_headers"])

    def conform_to_current_schema() -> pa.Table:
        schema = RAW_SCHEMA if topic.schema is None else topic.schema
        return conform(sent_rows, schema)

    rows: pa.Table = topic.retry_schema(conform_to_current_schema)
    if topic.key:
        if keys.null_count:
            raise InvalidArgument(
                f"topic {topic.name!r} is keyed, but the client sent no key; derive `_key` from the row, or push to the topic's path"
            )
        _, rows = with_declared_keys(topic, rows, keys)
    topic.check_records([keys, *rows.columns], limit, check)
    if headers.null_count < len(headers):
        check(largest_headers_size(headers), limit, "the headers of a record")
    columns = [column.combine_chunks() for column in rows.columns]
    body = pa.RecordBatch.from_arrays([keys, headers, *columns], schema=pushed_schema_of(rows.schema))
    stamps = topic.stamps(None, body.num_rows)
    return Append(topic.schema_version, batch=body, stamps=stamps, size=body.nbytes + OVERHEAD_BYTES)
