"""Converts a few rows to an Arrow IPC message and back, without calling pyarrow.

pyarrow has a fixed cost for each column, and releases the GIL in most calls. For a few rows in a busy process, that costs
far more than the conversion. The buffers follow the Arrow columnar format, so any reader can decode the messages.
"""

import functools
import struct
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, date, datetime, timedelta
from itertools import chain, pairwise
from typing import Any

import pyarrow as pa

from jjq.columns.buffers import integer_array
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.format import flatbuffers
from jjq.format.codec import EncodedMessage, encode
from jjq.format.row_template import DECIMAL_CONTEXT, value_encoder
from jjq.format.template import offsets_of, validity_of

FEW_ROWS = 16  # pyarrow is as fast for more
# These map bit widths to `struct` formats.
_INTEGER_FORMATS = {8: "b", 16: "h", 32: "i", 64: "q"}
_FLOAT_FORMATS = {32: "f", 64: "d"}
_DECIMAL_BYTES = 16
_OFFSET_PAIR = struct.Struct("<2i")
_MICROSECOND = timedelta(microseconds=1)


class RowCodec:
    """Encodes and decodes the messages of one physical schema.

    Columns are lists: timestamps in microseconds, keys, headers and the topic's own.
    """

    def __init__(self, schema: pa.Schema) -> None:
        self.types = {field.name: field.type for field in list(schema)[SYSTEM_COLUMNS:]}
        # A map has the same layout as the stored list of structs, but is decoded as (name, value) pairs.
        headers = pa.map_(pa.string(), pa.binary())
        self._columns = list(map(_Column, [pa.int64(), pa.binary(), headers, *self.types.values()]))
        sample = encode(pa.RecordBatch.from_arrays([pa.nulls(1, kind) for kind in schema.types], schema=schema), 0, 0)
        self._head = bytes(sample.head)
        self._field_at = sample.field_at
        self._layout = flatbuffers.batch_layout(self._head)

    def encode(self, columns: Sequence[Sequence[Any]]) -> EncodedMessage:
        """Encode columns as a message. The topic's values must come from `RowFormat.check`."""
        nodes = list[int]()
        buffers = list[Any]()
        buffer_table = list[int]()
        end = 0
        for column, values in zip(self._columns, columns, strict=True):
            column.write(values, nodes, buffers)
        for buffer in buffers:
            buffer_table += end, len(buffer)
            # Arrow pads each buffer to a multiple of 8 bytes.
            end += len(buffer) + 7 & -8
        head = bytearray(self._head)
        layout = self._layout
        stamps = columns[0]
        struct.pack_into("<q", head, layout.body_length, end)
        struct.pack_into("<q", head, layout.rows, len(stamps))
        struct.pack_into(f"<{2 * layout.node_count}q", head, layout.nodes, *nodes)
        struct.pack_into(f"<{2 * layout.buffer_count}q", head, layout.buffers, *buffer_table)
        # Buffer 0 is the timestamps' empty validity bitmap. Buffer 1 has the timestamps, which stay separate.
        other_buffers = b"".join([buffer + bytes(-len(buffer) & 7) for buffer in buffers[2:] if buffer])
        return EncodedMessage(
            head, (buffers[1], other_buffers), len(stamps), min(stamps), max(stamps), self._field_at, 0
        )

    def decode(self, message: bytes) -> list[Sequence[Any]]:
        """Decode an uncompressed message, which this process must have encoded, into columns of Python values.

        Raises OverflowError for a time outside the years 1 to 9999.
        """
        layout = flatbuffers.batch_layout(message)
        body = flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(message)
        nodes = iter(struct.unpack_from(f"<{2 * layout.node_count}q", message, layout.nodes))
        buffer_starts = map(body.__add__, flatbuffers.buffer_starts(message, layout))
        return [column.read(message, nodes, buffer_starts) for column in self._columns]


class _Column:
    """One array of a message. Each has a length and a null count in `nodes`, and its buffers precede its children's."""

    def __init__(self, kind: pa.DataType, *, as_pairs: bool = False) -> None:
        """With `as_pairs`, a struct is a map's entry, and is decoded as a tuple instead of a dict."""
        is_ = pa.types
        fields = [kind.field(number) for number in range(kind.num_fields)]
        self._children = [_Column(field.type, as_pairs=is_.is_map(kind)) for field in fields]
        self._names = None if as_pairs else [field.name for field in fields]
        self._to_bytes = value_encoder(kind)
        self._to_python = python_converter(kind)
        self._null_filler: Any  # takes the place of a null
        if is_.is_struct(kind):
            self._form = "struct"
            self._null_filler = (None,) * len(fields)
        elif fields:
            self._form = "list"
            self._null_filler = ()
        elif is_.is_decimal(kind) or is_.is_boolean(kind):
            self._form = "bits" if is_.is_boolean(kind) else "decimal"
            self._null_filler = 0
        elif self._to_bytes:
            self._form = "bytes"
            self._null_filler = "" if is_.is_string(kind) else b""
        else:
            self._form = (_FLOAT_FORMATS if is_.is_floating(kind) else _INTEGER_FORMATS)[kind.bit_width]
            self._null_filler = 0

    def write(self, values: Sequence[Any], nodes: list[int], buffers: list[Any]) -> None:
        """Append the array's length and null count to `nodes`, and its Arrow buffers to `buffers`."""
        nodes += len(values), (nulls := values.count(None))
        buffers.append(validity_of(values, nulls))
        if nulls:
            values = [self._null_filler if value is None else value for value in values]
        if self._to_bytes:
            values = list(map(self._to_bytes, values))
        match self._form:
            case "bytes":
                buffers += offsets_of(values), b"".join(values)
            case "list":
                buffers.append(offsets_of(values))
                self._children[0].write(list(chain.from_iterable(values)), nodes, buffers)
            case "struct":
                for number, child in enumerate(self._children):
                    child.write([value[number] for value in values], nodes, buffers)
            case "bits":
                # Booleans are packed like a validity bitmap. A null count of 1 forces the bitmap to be built.
                buffers.append(validity_of([value or None for value in values], 1))
            case "decimal":
                buffers.append(b"".join(values))
            case code:
                buffers.append(struct.pack(f"<{len(values)}{code}", *values))

    def read(self, data: bytes, nodes: Iterator[int], buffer_starts: Iterator[int]) -> Sequence[Any]:
        """Decode this array from the message `data`, consuming its entries of `nodes` and `buffer_starts`."""
        count = next(nodes)
        nulls = next(nodes)
        validity = next(buffer_starts)
        values: Sequence[Any]
        match self._form:
            case "bytes" if count == 1:
                (start, end) = _OFFSET_PAIR.unpack_from(data, next(buffer_starts))
                data_start = next(buffer_starts)
                values = [data[data_start + start : data_start + end]]
            case "bytes":
                ranges = _read_ranges(data, next(buffer_starts), count)
                data_start = next(buffer_starts)
                values = [data[data_start + start : data_start + end] for start, end in ranges]
            case "list":
                ranges = _read_ranges(data, next(buffer_starts), count)
                items = list(self._children[0].read(data, nodes, buffer_starts))
                values = [items[start:end] for start, end in ranges]
            case "struct":
                values = list(zip(*[child.read(data, nodes, buffer_starts) for child in self._children], strict=True))
                if self._names:
                    values = [dict(zip(self._names, row, strict=True)) for row in values]
            case "bits":
                values = _read_bits(data, next(buffer_starts), count)
            case "decimal":
                values = struct.unpack_from(f"{_DECIMAL_BYTES}s" * count, data, next(buffer_starts))
            case code:
                values = struct.unpack_from(f"<{count}{code}", data, next(buffer_starts))
        if nulls:
            valid_flags = _read_bits(data, validity, count)
            values = [value if is_valid else None for value, is_valid in zip(values, valid_flags, strict=True)]
        convert = self._to_python
        return [None if value is None else convert(value) for value in values] if convert else values


def _read_ranges(data: bytes, position: int, count: int) -> Iterator[tuple[int, int]]:
    return pairwise(struct.unpack_from(f"<{count + 1}i", data, position) if count else ())


def _read_bits(data: bytes, position: int, count: int) -> list[bool]:
    return [data[position + (index >> 3)] >> (index & 7) & 1 == 1 for index in range(count)]


def python_converter(kind: pa.DataType) -> Callable[[Any], Any] | None:
    """Return the function that converts a stored number or bytes to a Python value, or None if none is needed."""
    is_ = pa.types
    if is_.is_decimal(kind):
        return lambda data: DECIMAL_CONTEXT.scaleb(int.from_bytes(data, "little", signed=True), -kind.scale)
    if is_.is_date(kind):
        return lambda days: date(1970, 1, 1) + timedelta(days)
    if is_.is_time(kind):
        return lambda count: (datetime(1, 1, 1, tzinfo=UTC) + count * _MICROSECOND).time()
    if is_.is_temporal(kind):
        zero = functools.cache(
            lambda: integer_array([0], kind)[0].as_py()
        )  # pyarrow chooses the class of the time zone
        return lambda count: zero() + count * _MICROSECOND
    return bytes.decode if is_.is_string(kind) else None
