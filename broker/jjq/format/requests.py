"""Append requests and their encoding. Adjacent small requests share one message."""

import contextlib
import operator
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any

import pyarrow as pa

from jjq.columns.buffers import integer_array
from jjq.columns.evolution import convert_to_version
from jjq.columns.headers import headers_array, null_headers
from jjq.columns.row_format import SMALL_BYTES, RowFormat
from jjq.columns.schema import HEADERS, RAW_PUSHED_SCHEMA, TIMESTAMP
from jjq.errors import JjqError
from jjq.format import codec as fmt
from jjq.format.contracts import TopicMetadataSource
from jjq.format.row_codec import FEW_ROWS
from jjq.format.sequences import OutOfSequence, ProducerSequence, to_producer_fields
from jjq.format.template import binary_buffers

TEMPLATE_ROWS = 256  # above this, the fixed costs of pyarrow and of a message are negligible
OVERHEAD_BYTES = 400  # per message


class MorePartitions(Exception):
    """The request must be routed again, because the topic has gained partitions or `forbids_hashing`.

    Nothing was appended.
    """


@dataclass(eq=False, slots=True)
class Append:
    """A request to append either keys and values, or a batch of physical columns without timestamps.

    Above TEMPLATE_ROWS rows, `keys` and `values` may be binary arrays and `keys` may be None. `stamps` holds producer
    timestamps in microseconds, or is None for broker time. `partition_count` is the partition count used for routing, or 0 if it
    does not matter. With a `row_format`, `values` are rows that it has checked, and `keys` may be None.

    A request with a `producer` (up to 6 non-zero bytes) and `sequence` gets its own message, so that a resend can be
    detected. On success, `offset` and `timestamp` describe the first row.

    A `sequenced` request is checked against its producer's last batches. If it repeats one, it gets that result. If it
    is out of order, it gets a `refusal`, which does not fail the other requests of a call.

    `topic_name` is the name by which the writer knows the topic. If that has changed, the request fails with TopicDeleted.
    """

    version: int
    keys: Sequence[bytes | None] | pa.Array | None = ()
    values: Sequence[Any] | pa.Array = ()
    headers: Sequence[list[tuple[str, bytes | None]] | None] | None = None
    batch: pa.RecordBatch | None = None
    stamps: Sequence[int] | None = None
    size: int = 0
    partition_count: int = 0
    producer: bytes = b""
    sequence: int = 0
    offset: int = -1
    timestamp: int = 0
    error: BaseException | None = None
    row_format: RowFormat | None = None
    sequenced: ProducerSequence | None = None
    refusal: OutOfSequence | None = None
    topic_name: str | None = None
    rows: int = field(init=False)

    def __post_init__(self) -> None:
        self.rows = len(self.values) if self.batch is None else int(self.batch.num_rows)

    def refuse(self, refusal: OutOfSequence) -> None:
        self.refusal = refusal
        self.offset = 0  # a request with an offset is settled

    @property
    def is_small(self) -> bool:
        """Whether it has a few Python values, which are faster to send and to encode without Arrow."""
        limit = SMALL_BYTES if self.row_format is None else self.row_format.max_small_bytes
        return self.batch is None and self.rows <= FEW_ROWS and self.size <= limit

    def select(self, rows: Sequence[int]) -> Append:
        """A request for some of the rows."""
        columns: list[Any] = [self.keys, self.values, self.headers, self.stamps]
        keys, values, headers, stamps = ([column[row] for row in rows] if column else None for column in columns)
        if self.batch is None:
            return replace(self, keys=keys, values=values, headers=headers, stamps=stamps)
        batch = self.batch.take(integer_array(rows, pa.int32()))
        return Append(self.version, batch=batch, stamps=stamps, size=batch.get_total_buffer_size() + OVERHEAD_BYTES)

    @property
    def group_key(self) -> object:
        """Adjacent requests with equal keys share a message."""
        needs_own_message = self.producer or self.sequenced or self.rows > TEMPLATE_ROWS
        return (
            self
            if needs_own_message
            else (self.batch is None and self.row_format is None, self.stamps is None, self.version)
        )


@dataclass(eq=False, slots=True)
class TopicAppend:
    """One topic's share of a write to several: the arguments of `Appender.append`, and what that would raise."""

    topic_id: str
    name: str
    requests: Sequence[tuple[int, Append]]
    partition_count: int
    error: JjqError | MorePartitions | None = None

    @property
    def has_started(self) -> bool:
        return any(request.offset >= 0 for _, request in self.requests)

    @contextlib.contextmanager
    def recording_error(self) -> Iterator[None]:
        """Stores an error in `self.error` instead of raising it.

        If no request has an error of its own, a JjqError is also assigned to every unwritten request.
        """
        try:
            yield
        except MorePartitions as error:
            self.error = error
        except JjqError as error:
            self.error = error
            if not any(request.error for _, request in self.requests):
                self.fail_unwritten()

    def fail_unwritten(self) -> None:
        for _, request in self.requests:
            request.error = self.error if request.offset < 0 else None


class OneValue:
    """A lightweight `Append` for the most common push: one value with an optional key, at broker time."""

    __slots__ = ("error", "key", "offset", "partition_count", "size", "timestamp", "topic_name", "value")
    rows = 1
    stamps = None
    sequenced = None
    group_key = "one value"

    def __init__(
        self, value: bytes, partition_count: int, key: bytes | None = None, topic_name: str | None = None
    ) -> None:
        self.topic_name = topic_name
        self.value = value
        self.key = key
        self.size = len(value) + len(key or b"") + OVERHEAD_BYTES
        self.partition_count = partition_count
        self.offset = -1
        self.timestamp = 0
        self.error: BaseException | None = None


def build_value_request(
    version: int,
    value: bytes,
    partition_count: int,
    key: bytes | None,
    push_id: tuple[bytes, int],
    topic_name: str | None,
) -> Request:
    """Build the request for one value. `push_id` is its producer ID and sequence number."""
    if push_id is fmt.NO_PRODUCER:
        return OneValue(value, partition_count, key, topic_name)
    producer, sequence = push_id
    size = len(value) + len(key or b"") + OVERHEAD_BYTES
    return Append(
        version,
        (key,),
        (value,),
        size=size,
        partition_count=partition_count,
        producer=producer,
        sequence=sequence,
        topic_name=topic_name,
    )


Request = Append | OneValue


def encode_all(
    requests: Sequence[Request], metadata: TopicMetadataSource, version: int
) -> tuple[list[list[Request]], list[fmt.EncodedMessage]]:
    """Group adjacent compatible requests and encode one message per group."""
    groups = [list(group) for _, group in groupby(requests, operator.attrgetter("group_key"))]
    return groups, [_encode(group, metadata, version) for group in groups]


def _encode(group: list[Request], metadata: TopicMetadataSource, version: int) -> fmt.EncodedMessage:
    """Encode a group of compatible requests as one message, in the schema with this `version`."""
    single_values = [request for request in group if isinstance(request, OneValue)]
    if single_values:
        template = metadata.template(version)
        assert template is not None
        return template.encode_values([push.key for push in single_values], [push.value for push in single_values])
    requests = [request for request in group if isinstance(request, Append)]
    first_request = requests[0]
    # If the request has a newer schema than `version`, the caller notices under its lock and encodes again.
    message = _encode_rows(requests, metadata, max(version, first_request.version))
    producer, sequence = (
        (first_request.producer, first_request.sequence)
        if first_request.sequenced is None
        else to_producer_fields(first_request.sequenced)
    )
    return message._replace(producer=producer, sequence=sequence) if producer else message


def _encode_rows(requests: list[Append], metadata: TopicMetadataSource, version: int) -> fmt.EncodedMessage:
    """Encodes the rows of the requests as one message, using a template or the row codec where possible."""
    first_request = requests[0]
    template = metadata.template(version)
    if isinstance(first_request.values, pa.Array):
        assert template is not None
        return template.encode_columns(first_request.stamps, first_request.keys, first_request.values)
    schema = metadata.physical_schema(version)
    rows = sum(request.rows for request in requests)
    # Broker timestamps are filled in later, so one placeholder is enough.
    broker_stamps = first_request.stamps is None
    stamps = [0] if broker_stamps else [*(request.stamps or ()) for request in requests]
    has_only_small_typed_rows = template is None and all(
        request.is_small and request.row_format and request.version == version for request in requests
    )
    if has_only_small_typed_rows:
        if rows == len(requests) == 1 and (row_template := metadata.row_template(version)):
            pairs = first_request.headers[0] if first_request.headers else None
            key = first_request.keys[0] if first_request.keys else None
            return row_template.encode(stamps[0], (pairs, first_request.values[0]), key)
        system_columns = (
            stamps * rows if broker_stamps else stamps,
            [*(request.keys or [None] * request.rows) for request in requests],
            [*(request.headers or [None] * request.rows) for request in requests],
        )
        user_columns = zip(*[*request.values for request in requests], strict=True)
        return metadata.row_codec(version).encode([*system_columns, *user_columns])
    if first_request.batch is not None or first_request.row_format is not None:
        batches = [batch_for(request, schema, version) for request in requests]
        batch = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
        if template is not None and broker_stamps:
            message = template.encode_batch(batch)
            if message is not None:
                return message
        stamped_batch = batch.add_column(0, schema.field(0), stamp_array(stamps, rows, broker_stamps))
    else:
        if len(requests) == 1:
            assert first_request.keys is not None  # None occurs only with array values
            keys = first_request.keys
            values = first_request.values
            headers = first_request.headers
        else:
            keys = [*(request.keys or ()) for request in requests]
            values = [*request.values for request in requests]
            headers = None
            if any(request.headers is not None for request in requests):
                headers = [
                    *([None] * request.rows if request.headers is None else request.headers) for request in requests
                ]
        if template is not None and rows <= TEMPLATE_ROWS:
            return template.encode(stamps * rows if broker_stamps else stamps, keys, values, headers)
        columns = [
            stamp_array(stamps, rows, broker_stamps),
            pa.nulls(rows, pa.binary()) if keys.count(None) == rows else pa.array(keys, pa.binary()),
            null_headers(rows) if headers is None else headers_array(headers),
            pa.array(values, pa.binary()),
        ]
        stamped_batch = pa.RecordBatch.from_arrays(columns, schema=schema)
    return fmt.encode(stamped_batch, min(stamps), max(stamps))


def stamp_array(stamps: Sequence[int], rows: int, is_broker_time: bool) -> pa.Array:
    if is_broker_time:
        return pa.Array.from_buffers(TIMESTAMP, rows, [None, pa.py_buffer(bytes(8 * rows))])
    return pa.array(stamps, pa.int64()).cast(TIMESTAMP)


def batch_for(request: Append, schema: pa.Schema, version: int) -> pa.RecordBatch:
    """Convert a request to the same or a newer version of its physical schema, without timestamps."""
    if request.row_format is not None and request.version != version:
        request = replace(request, row_format=request.row_format.for_schema(schema))
    batch = as_batch(request)
    if batch.schema.equals(target_schema := schema.remove(0)):
        return batch
    columns_by_name = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = [
        convert_to_version(columns_by_name.get(field.name, pa.nulls(batch.num_rows)), field) for field in target_schema
    ]
    return pa.RecordBatch.from_arrays(columns, schema=target_schema)


def as_batch(request: Append) -> pa.RecordBatch:
    """Convert a request to a batch of keys, headers and topic columns."""
    if request.batch is not None:
        return request.batch
    rows = request.rows
    headers = request.headers
    keys = pa.nulls(rows, pa.binary()) if request.keys is None else byte_strings(request.keys)
    header_column = null_headers(rows) if headers is None else headers_array(headers).cast(HEADERS)
    if (row_format := request.row_format) is not None:
        columns = row_format.to_columns(request.values)
        return pa.RecordBatch.from_arrays([keys, header_column, *columns], schema=row_format.pushed_schema)
    return pa.RecordBatch.from_arrays([keys, header_column, byte_strings(request.values)], schema=RAW_PUSHED_SCHEMA)


def keys_of(request: Append) -> Sequence[bytes | None]:
    """The key of each record."""
    return request.keys or list(as_batch(request).column(0).to_pylist())


def byte_strings(items: Sequence[bytes | None] | pa.Array) -> pa.Array:
    """Build a binary array. Short ones avoid pa.array; see `template.binary_buffers`."""
    if isinstance(items, pa.Array):
        return items
    if len(items) > TEMPLATE_ROWS:
        return pa.array(items, pa.binary())
    nulls, validity, offsets, data = binary_buffers(items)
    buffers = [pa.py_buffer(validity) if nulls else None, pa.py_buffer(offsets), pa.py_buffer(data)]
    return pa.Array.from_buffers(pa.binary(), len(items), buffers, nulls)
