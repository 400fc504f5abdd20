"""Checks and appends records that a broker's client has already encoded and routed to a partition."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.api.append import append_one
from jjq.api.append import request as build_request
from jjq.api.partitioning import check_route, with_declared_keys
from jjq.api.topic import Topic
from jjq.base.checks import check_int
from jjq.columns.casting import cast, conform
from jjq.columns.headers import header_column, headers_size, longest_headers
from jjq.columns.schema import PLAIN, RAW, pushed
from jjq.columns.views import buffer_bytes
from jjq.errors import InvalidArgument, JjqError, RecordTooLarge
from jjq.format.codec import NO_PRODUCER, tight
from jjq.format.requests import OVERHEAD_BYTES, Append, MorePartitions

_SINGLES = 256  # up to this many rows, the message template is several times faster than pyarrow
_PAIRS = 16 * _SINGLES  # the most headers to convert to Python objects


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

    `partition_count` is as in `Topic.choose`, and `push_id` is the client's producer ID and sequence. Raises MorePartitions if the
    client must route again, and the errors of `Topic.push_many`.
    """
    return _append(
        topic, partition, partition_count, _checked(topic, partition, batch, stamps, max_record_bytes), push_id
    )


def append_parts(
    topic: Topic,
    parts: Sequence[tuple[int, int]],
    partition_count: int,
    batch: pa.RecordBatch,
    stamps: Sequence[int] | None,
    max_record_bytes: int,
    push_id: tuple[bytes, int] | None,
    written: Mapping[int, tuple[int, int]],
) -> tuple[list[tuple[int, Append]], JjqError | None]:
    """`append` for a batch that consists of (partition, rows) parts. Returns their requests, which have the results.

    `written` has the results of the parts that an earlier attempt wrote, by partition. Once any part is written, an
    error is returned instead of raised.
    """
    if sum(rows for _, rows in parts) != batch.num_rows or len(dict(parts)) != len(parts):
        raise InvalidArgument("parts must name each partition once, and their rows must add up to the batch")
    requests, at = [], 0
    for partition, rows in parts:
        own_stamps = None if stamps is None else stamps[at : at + rows]
        request = _checked(topic, partition, tight(batch.slice(at, rows)), own_stamps, max_record_bytes)
        request.producer, request.sequence = push_id or NO_PRODUCER
        request.offset, request.timestamp = written.get(partition, (-1, 0))
        requests.append((partition, request))
        at += rows
    try:
        topic._log.append_all([each for each in requests if each[0] not in written], 0 if written else partition_count)
    except MorePartitions:
        topic.refresh()
        raise
    except JjqError as error:
        if all(request.offset < 0 for _, request in requests):
            raise
        return requests, error
    return requests, None


def _checked(
    topic: Topic, partition: int, batch: pa.RecordBatch, stamps: Sequence[int] | None, max_record_bytes: int
) -> Append:
    topic.check_partition(partition)
    missing = [name for name in ("_key", "_headers") if name not in batch.schema.names]
    if missing:
        raise InvalidArgument(f"the batch has no column {missing[0]}; it may be null in every row")
    if not batch.num_rows:
        raise InvalidArgument("the batch has no rows")
    request = _request(topic, batch, max_record_bytes)
    if topic.key and request.batch is not None:
        check_route(topic, request.batch.column(0), partition)
    if stamps is not None:
        # Accept any int64: the client has checked Python values, and table columns are unrestricted.
        request.stamps = topic.stamps(stamps, batch.num_rows, _stamp)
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
    """`append` for one value without headers, in a topic without a schema."""
    topic.check_partition(partition)
    if topic.schema is not None:
        raise InvalidArgument(f"topic {topic.name!r} has a schema, so its records must be sent as a batch")
    if len(value) + len(key or b"") <= min(topic._plain_bytes, max_record_bytes):
        return topic._log.appender(partition).append_value(topic.schema_version, value, partition_count, key, push_id)
    request = _plain(topic, [key], [value], None, max_record_bytes)
    return _append(topic, partition, partition_count, request, push_id)


def _append(
    topic: Topic, partition: int, partition_count: int, request: Append, push_id: tuple[bytes, int] | None
) -> tuple[int, int]:
    if push_id is not None:
        request.producer, request.sequence = push_id
    appended = append_one(topic, topic._log, partition, partition_count, request)
    assert appended.timestamp is not None  # only a duplicate commit lacks one
    return appended.start, appended.timestamp


def _plain(
    topic: Topic, keys: list[bytes | None], values: list[bytes | None], headers: list[Any] | None, max_record_bytes: int
) -> Append:
    """The path for small batches, whose columnar checks would take longer than the append."""
    for key, value in zip(keys, values, strict=True):
        size = len(value or b"") + len(key or b"")
        if size > max_record_bytes:
            raise RecordTooLarge(
                f"the record has {size:,} bytes, but the broker's limit is {max_record_bytes:,} (max_record_bytes)"
            )
    if headers is not None:
        longest = max(headers_size(each or ()) for each in headers)
        topic.check_size(longest, max_record_bytes, "the headers of a record")
    return build_request(topic, values, keys, headers, None)


def _stamp(value: object) -> int:
    return check_int(value, "a timestamp", -(1 << 63), (1 << 63) - 1)


def _request(topic: Topic, batch: pa.RecordBatch, max_record_bytes: int) -> Append:
    few = topic.schema is None and batch.num_rows <= _SINGLES and batch.schema.equals(PLAIN)
    if few and len(batch.column(1).values) <= _PAIRS:
        keys, headers, values = batch.columns
        pairs: list[Any] | None = None
        if headers.null_count < len(headers):
            listed = header_column(headers).to_pylist()
            pairs = [each and [(pair["key"], pair["value"]) for pair in each] for each in listed]
        return _plain(topic, keys.to_pylist(), values.to_pylist(), pairs, max_record_bytes)
    limit = min(topic.config.max_record_bytes, max_record_bytes)
    topic.check_size(buffer_bytes(batch), topic.config.max_batch_bytes, "the batch")
    keys = cast(batch.column("_key"), pa.binary(), "_key")
    headers = header_column(batch.column("_headers"))
    own = pa.Table.from_batches([batch]).drop_columns(["_key", "_headers"])
    user: pa.Table = topic.retry_schema(lambda: conform(own, RAW if topic.schema is None else topic.schema))
    if topic.key:
        if keys.null_count:
            raise InvalidArgument(f"topic {topic.name!r} is keyed, but the client sent no key; upgrade the client")
        _, user = with_declared_keys(topic, user, keys)
    topic.check_records([keys, *user.columns], limit)
    if headers.null_count < len(headers):
        topic.check_size(longest_headers(headers), limit, "the headers of a record")
    body = pa.RecordBatch.from_arrays(
        [keys, headers, *(each.combine_chunks() for each in user.columns)], schema=pushed(user.schema)
    )
    return Append(
        topic.schema_version, batch=body, stamps=topic.stamps(None, body.num_rows), size=body.nbytes + OVERHEAD_BYTES
    )
