"""Kafka's record batch, format 2. The loops are written out, because they run for every record of a small batch.

Large batches go through `record_arrays.py`.
"""

import bisect
import itertools
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import pyarrow as pa
from crc32c import crc32c

from jjq.format.sequences import ID_BITS, ProducerSequence
from jjq.server.kafka import record_arrays
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.compression import check_size, decompress
from jjq.server.kafka.record_arrays import RecordColumns

Buffer = bytes | memoryview
type Headers = list[tuple[str, bytes | None]]

MAX_ITEMS = 1_000_000  # records and headers in one request
NO_TIMESTAMP = -1
ARRAY_ROWS = 200  # from this many records on, array operations are faster than a loop
_ITEMS_BYTES = 16 << 10  # the memory charged for each 256 records or headers, beyond their bytes
# Base offset, length of the rest, leader epoch, format and CRC.
_PREFIX = struct.Struct(">qiibI")
# Attributes, last offset delta, first and highest timestamp, producer ID, epoch, first sequence and record count.
_HEADER = struct.Struct(">hiqqqhii")
_LENGTH_END = 12
_FORMAT_AT = 16
_BATCH_OVERHEAD = _PREFIX.size + _HEADER.size
_CODEC = 0x07
_APPEND_TIME = 0x08
_TRANSACTIONAL = 0x10
_CONTROL = 0x20
# A record of 16 bytes. Its key has the version 0 and the type 1, and its value the version and coordinator epoch 0.
_COMMIT_MARKER = bytes.fromhex("20 000000 08 0000 0001 0c 0000 00000000 00")


@dataclass(slots=True)
class DecodeBudget:
    """The decompressed bytes, and the number of records and headers, that the rest of a request may have."""

    bytes: int
    items: int = MAX_ITEMS
    use_memory: Callable[[int], object] = int  # is given the size of what is about to be built, and may raise

    def take_items(self, count: int) -> None:
        self.items -= count
        if self.items < 0:
            raise KafkaError(Code.MESSAGE_TOO_LARGE, f"the request has more than {MAX_ITEMS:,} records and headers")
        if blocks := ((self.items + count) >> 8) - (self.items >> 8):
            self.use_memory(blocks * _ITEMS_BYTES)


class RecordLists(NamedTuple):
    """Records as Python values. Timestamps are in milliseconds."""

    keys: list[bytes | None]
    values: list[bytes | None]
    headers: list[Headers | None] | None
    timestamps: list[int]


class OpenedBatch(NamedTuple):
    """A batch whose header and checksum are valid, with its decompressed records."""

    body: bytes
    rows: int
    first_ts: int


class DecodedBatch(NamedTuple):
    """Decoded records."""

    records: RecordLists | RecordColumns
    size: int  # decompressed

    def to_lists(self) -> RecordLists:
        return _columns_to_lists(self.records) if isinstance(self.records, RecordColumns) else self.records


def _columns_to_lists(columns: RecordColumns) -> RecordLists:
    keys, values, timestamps = (column.to_pylist() for column in (columns.keys, columns.values, columns.timestamps))
    return RecordLists(keys, values, _headers_to_lists(columns.headers), timestamps)


def _headers_to_lists(column: pa.ListArray) -> list[Headers | None] | None:
    if column.null_count == len(column):
        return None
    bounds = column.offsets.to_pylist()
    entries = column.values[bounds[0] : bounds[-1]]
    pairs = list(zip(entries.field(0).to_pylist(), entries.field(1).to_pylist(), strict=True))
    ranges = zip(itertools.pairwise(bounds), column.is_valid().to_pylist(), strict=True)
    return [pairs[start - bounds[0] : end - bounds[0]] if valid else None for (start, end), valid in ranges]


def sequence_of(data: bytes | None) -> ProducerSequence | None:
    """The producer and sequence number of a batch that may be invalid, or None without idempotence."""
    if not data or len(data) < _BATCH_OVERHEAD:
        return None
    sequence = ProducerSequence(*_HEADER.unpack_from(data, _PREFIX.size)[4:7])
    return sequence if sequence.producer >= 0 else None


def open_batch(data: bytes, budget: DecodeBudget, in_transaction: bool = False) -> OpenedBatch:
    """Validate a produce request's batch for one partition, decompress it and charge `budget`. Raises KafkaError."""
    if len(data) > _FORMAT_AT and data[_FORMAT_AT] != 2:
        raise KafkaError(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "only record format 2, of Kafka 0.11, is supported")
    if len(data) < _BATCH_OVERHEAD:
        raise KafkaError(Code.INVALID_RECORD, "the record batch is missing or incomplete")
    _, length, _, _, crc = _PREFIX.unpack_from(data)
    if length != len(data) - _LENGTH_END:
        raise KafkaError(Code.INVALID_RECORD, "a partition must have exactly one complete record batch")
    if crc32c(memoryview(data)[_PREFIX.size :]) != crc:
        raise KafkaError(Code.CORRUPT_MESSAGE, "the checksum of the record batch does not match")
    attributes, last_delta, first_ts, _, producer_id, epoch, sequence, count = _HEADER.unpack_from(data, _PREFIX.size)
    if attributes & _CONTROL:
        raise KafkaError(Code.INVALID_RECORD, "clients cannot write control batches")
    if bool(attributes & _TRANSACTIONAL) != in_transaction:
        raise KafkaError(Code.INVALID_RECORD, "a batch must be transactional exactly if its request has a transaction")
    if count < 1 or last_delta != count - 1:
        raise KafkaError(Code.INVALID_RECORD, f"the batch has {count} records, but its last offset is {last_delta}")
    if producer_id >= 0 and min(epoch, sequence) < 0:
        raise KafkaError(Code.INVALID_RECORD, "a batch with a producer ID needs an epoch and a sequence number")
    if producer_id >= 1 << ID_BITS:
        raise KafkaError(Code.INVALID_RECORD, "the producer ID was not issued by this store")
    budget.take_items(count)
    body = data[_BATCH_OVERHEAD:]
    limit = budget.bytes
    if attributes & _CODEC:
        # If decompression fails, the budget stays at zero, so that a request cannot repeat that work for each
        # partition.
        budget.bytes = 0
        body = decompress(attributes & _CODEC, body, limit, budget.use_memory)
    check_size(len(body), limit)
    budget.bytes = limit - len(body)
    return OpenedBatch(body, count, first_ts)


def decode_batch(batch: OpenedBatch, budget: DecodeBudget) -> DecodedBatch:
    """Decode one batch. Raises KafkaError."""
    return decode_together([batch], budget) or DecodedBatch(_decode_records(*batch, budget), len(batch.body))


def decode_together(batches: Sequence[OpenedBatch], budget: DecodeBudget) -> DecodedBatch | None:
    """Decode batches as one. Returns None if they have too few records, or must be checked by `decode_batch`."""
    if sum(batch.rows for batch in batches) < ARRAY_ROWS:
        return None
    columns = record_arrays.decode(batches, budget.take_items)
    return columns and DecodedBatch(columns, sum(len(batch.body) for batch in batches))


def _decode_records(data: bytes, count: int, first_ts: int, budget: DecodeBudget) -> RecordLists:
    """Decode `count` records into Python lists. Raises KafkaError for a malformed record.

    A record has its size, attributes, timestamp delta, offset delta, key, value and headers. Numbers are zigzag
    varints, in which n >= 0 is stored as 2n, and bit 0x80 means that another byte follows. Short varints are decoded
    inline for speed.
    """
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    timestamps: list[int] = []
    headers: list[Headers | None] | None = None
    position = index = 0
    try:
        for index in range(count):
            # Lengths stay in zigzag form: 1 is null, and other odd numbers are invalid.
            if (size := data[position]) < 0x80:
                position += 1
            elif (byte := data[position + 1]) < 0x80:
                size = size & 0x7F | byte << 7
                position = position + 2
            else:
                size, position = _read_unsigned_varint(data, position)
            end = position + (size >> 1)
            if (delta := data[position + 1]) < 0x80:  # after the unused attributes
                position += 2
            else:
                delta, position = _read_unsigned_varint(data, position + 1)
            timestamps.append(first_ts + (delta >> 1 ^ -(delta & 1)))
            if (offset := data[position]) < 0x80:
                position += 1
            elif (byte := data[position + 1]) < 0x80:
                offset = offset & 0x7F | byte << 7
                position = position + 2
            else:
                offset, position = _read_unsigned_varint(data, position)
            if offset != index << 1 or size & 1:
                raise ValueError("its offset or length is wrong")
            if (length := data[position]) == 1:
                keys.append(None)
                position += 1
            elif length & 0x81:
                key, position = _read_bytes(data, position)
                keys.append(key)
            else:
                start = position + 1
                position = start + (length >> 1)
                keys.append(data[start:position])
            if (length := data[position]) & 1 or (length >= 0x80 and data[position + 1] >= 0x80):
                value, position = _read_bytes(data, position)
                values.append(value)
            else:
                start = position + 1
                if length >= 0x80:
                    length = length & 0x7F | data[start] << 7
                    start = start + 1
                position = start + (length >> 1)
                values.append(data[start:position])
            if data[position]:
                headers = headers or [None] * count
                headers[index], position = _decode_headers(data, position, budget)
            else:
                position += 1
            if position != end or end > len(data):
                raise ValueError("its fields do not match its length")
    except (IndexError, ValueError) as error:
        reason = "it is incomplete" if isinstance(error, IndexError) else error
        raise KafkaError(Code.INVALID_RECORD, f"record {index} is malformed: {reason}", index) from error
    if position != len(data):
        raise KafkaError(Code.INVALID_RECORD, f"the batch has data after its {count} records")
    return RecordLists(keys, values, headers, timestamps)


def _decode_headers(data: bytes, position: int, budget: DecodeBudget) -> tuple[Headers, int]:
    """Return a record's headers and the position after them. `count` stays in zigzag form, twice the real number."""
    count, position = _read_unsigned_varint(data, position)
    if count & 1 or count > len(data) - position:  # each header takes at least two bytes
        raise ValueError("its header count is wrong")
    budget.take_items(count >> 1)
    headers = []
    for _ in range(count >> 1):
        name, position = _read_bytes(data, position)
        value, position = _read_bytes(data, position)
        if name is None:
            raise ValueError("a header has no name")
        headers.append((name.decode(), value))
    return headers, position


def _read_bytes(data: bytes, position: int) -> tuple[bytes | None, int]:
    length, position = _read_unsigned_varint(data, position)
    if length == 1:
        return None, position
    if length & 1:
        raise ValueError("a length is negative")
    end = position + (length >> 1)
    return data[position:end], end


def _read_unsigned_varint(data: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    while (byte := data[position]) >= 0x80:
        value |= (byte & 0x7F) << shift
        position = position + 1
        shift = shift + 7
        if shift > 63:
            raise ValueError("a varint is too long")
    return value | byte << shift, position + 1


def _encode_varint(number: int) -> bytes:
    value = number << 1 ^ number >> 63
    varint = bytearray()
    while value >= 0x80:
        varint.append(value & 0x7F | 0x80)
        value >>= 7
    varint.append(value)
    return bytes(varint)


class _Varints(dict[int, bytes]):
    """Encodes numbers, and remembers the small ones."""

    def __missing__(self, number: int) -> bytes:
        varint = _encode_varint(number)
        if -1024 <= number < 1 << 15:
            self[number] = varint
        return varint


_VARINTS = _Varints()
_NULL = _VARINTS[-1]


class EncodedBatches(NamedTuple):
    data: bytes
    records: int


def encode_batches(
    offset: int,
    epoch: int,
    records: Iterable[tuple[int, bytes | None, bytes | None, Headers | None]],
    append_time: bool,
    max_bytes: int,
    offsets: Sequence[int] | None = None,
) -> EncodedBatches:
    """Encode as many records as fit `max_bytes`, but at least one. A record is (timestamp, key, value, headers).

    Records are numbered from `offset`, unless `offsets` gives the offset of each record. With `append_time`, a batch
    has only one timestamp, so each change of the timestamp starts another batch.
    """
    varints = _VARINTS
    batches = list[Buffer]()
    count = 0
    free_bytes = max_bytes
    for _, run in itertools.groupby(records, lambda record: record[0]) if append_time else [(0, records)]:
        chunks: list[bytes] = []
        first_ts = max_ts = index = last_delta = 0
        base_offset = offset + count if offsets is None else offsets[count]
        free_bytes -= _BATCH_OVERHEAD
        for timestamp, key, value, headers in run:
            if not index:
                first_ts = max_ts = timestamp
            delta = index if offsets is None else offsets[count + index] - base_offset
            body = b"\0%b%b%b%b%b%b%b" % (
                varints[timestamp - first_ts],
                varints[delta],
                _NULL if key is None else varints[len(key)],
                key or b"",
                _NULL if value is None else varints[len(value)],
                value or b"",
                _encode_headers(headers) if headers else b"\0",
            )
            length = varints[len(body)]
            free_bytes -= len(body) + len(length)
            if free_bytes < 0 and (index or count):
                break
            chunks += length, body
            index = index + 1
            last_delta = delta
            if timestamp > max_ts:
                max_ts = timestamp
        if index:
            batches += _frame_batch(
                base_offset, epoch, _APPEND_TIME * append_time, (index, first_ts, max_ts, b"".join(chunks)), last_delta
            )
            count += index
        if free_bytes < 0:
            break
    return EncodedBatches(b"".join(batches), count)


def encode_columns(
    offset: int, epoch: int, columns: RecordColumns, append_time: bool, max_bytes: int
) -> tuple[list[Buffer], int]:
    """Encode as many records as fit `max_bytes`, but at least one. Return the encoded chunks and the record count."""
    if len(columns.timestamps) < ARRAY_ROWS:
        keys, values, headers, timestamps = _columns_to_lists(columns)
        records = zip(timestamps, keys, values, headers or itertools.repeat(None), strict=False)
        data, count = encode_batches(offset, epoch, records, append_time, max_bytes)
        return [data], count
    chunks = list[Buffer]()
    count = 0
    for run in record_arrays.encode(columns, append_time, max_bytes, _BATCH_OVERHEAD):
        chunks += _frame_batch(offset + count, epoch, _APPEND_TIME * append_time, run)
        count += run.records
    return chunks, count


def encode_sparse(
    offsets: Sequence[int], epoch: int, columns: RecordColumns, append_time: bool, max_bytes: int
) -> EncodedBatches:
    """Encode the records that fit `max_bytes` at ascending `offsets` with gaps, as Kafka's compaction leaves them."""
    keys, values, headers, timestamps = _columns_to_lists(columns)
    records = zip(timestamps, keys, values, headers or itertools.repeat(None), strict=False)
    near_records = itertools.islice(records, bisect.bisect_left(offsets, offsets[0] + (1 << 31)))  # a delta has 32 bits
    return encode_batches(offsets[0], epoch, near_records, append_time, max_bytes, offsets)


def encode_gap(end: int, epoch: int, *, with_marker: bool) -> bytes:
    """Encode a batch without records for the application, which moves a consumer to `end`.

    librdkafka fetches past an empty batch, but its reported position stays behind. `with_marker` adds a commit marker,
    which clients hide and count.
    """
    run = (1, NO_TIMESTAMP, NO_TIMESTAMP, _COMMIT_MARKER) if with_marker else (0, NO_TIMESTAMP, NO_TIMESTAMP, b"")
    return b"".join(_frame_batch(end - 1, epoch, (_TRANSACTIONAL | _CONTROL) * with_marker, run, 0))


def _frame_batch(
    offset: int, epoch: int, attributes: int, run: tuple[int, int, int, Buffer], last_delta: int | None = None
) -> tuple[bytes, Buffer]:
    count, first_ts, max_ts, data = run
    last_delta = count - 1 if last_delta is None else last_delta
    header = _HEADER.pack(attributes, last_delta, first_ts, max_ts, -1, -1, -1, count)
    size = _BATCH_OVERHEAD - _LENGTH_END + len(data)
    return _PREFIX.pack(offset, size, epoch, 2, crc32c(data, crc32c(header))) + header, data


def _encode_headers(headers: Headers) -> bytes:
    chunks = [_VARINTS[len(headers)]]
    for name, value in headers:
        name_bytes = name.encode()
        chunks += _VARINTS[len(name_bytes)], name_bytes, _NULL if value is None else _VARINTS[len(value)], value or b""
    return b"".join(chunks)
