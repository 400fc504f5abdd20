"""Where the fields of a sealed batch are, which bytes to fetch for some of them, and how to decode only those.

Fields are numbered in the order of `fields.walk_fields`. A struct's own bytes are its validity bitmap. A
`FieldNumbers` value lists them in ascending order, including those of each field's parent structs.
"""

import base64
import functools
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, count, pairwise

import pyarrow as pa

from jjq.format import codec, flatbuffers
from jjq.format.fields import statistics_name, walk_fields

KEY = b"jjq-layout"  # in the footer's custom metadata
SMALL_FILE_BYTES = 256 << 10  # a smaller file is fetched in one request, so its footer omits KEY

type FieldNumbers = tuple[int, ...]
type ByteRange = tuple[int, int]


def join_ranges(ranges: Iterable[ByteRange], gap_bytes: int, max_ranges: int) -> list[ByteRange]:
    """Merge ascending byte ranges into at most `max_ranges` ranges that cover them.

    The result is split only at the widest gaps, and never at a gap of up to `gap_bytes`.
    """
    nonempty_ranges = [(start, end) for start, end in ranges if start < end]
    gaps = [(before[1], after[0]) for before, after in pairwise(nonempty_ranges) if after[0] - before[1] > gap_bytes]
    gaps_widest_first = sorted(gaps, key=lambda hole: hole[0] - hole[1])
    widest_gaps = sorted(gaps_widest_first[: max_ranges - 1])
    edges = [nonempty_ranges[0][0], *(*hole for hole in widest_gaps), nonempty_ranges[-1][1]] if nonempty_ranges else []
    return list(zip(edges[::2], edges[1::2], strict=True))


def pack(entries: Iterable[bytes]) -> bytes:
    """The value of the footer key, from each batch's `FieldLayout.entry`."""
    return base64.b64encode(zlib.compress(b"".join(entries), 1))


class FieldLayout:
    """The fields of one schema. Get it from `layout_of`."""

    def __init__(self, head: bytes) -> None:
        """`head` is the serialised schema."""
        self._schema = pa.ipc.read_schema(pa.py_buffer(head))
        fields = list(walk_fields(self._schema))
        self.paths = [path for path, _ in fields]
        self.fields_by_name = {statistics_name(path): field.with_name(statistics_name(path)) for path, field in fields}
        # For each field, the index of the top-level column that contains it.
        self.column_of = list(accumulate((len(path) == 1 for path in self.paths[1:]), initial=0))
        # A struct's fields are listed separately, so the struct itself counts as an empty one.
        own_types = [pa.struct([]) if pa.types.is_struct(field.type) else field.type for _, field in fields]
        self._first_nodes = tuple(accumulate(map(_count_nodes, own_types), initial=0))
        self._first_buffers = tuple(accumulate(map(codec.count_buffers, own_types), initial=0))
        self.column_buffers = codec.first_buffers(self._schema)
        self.has_structs = len(fields) > len(self._schema)
        # The footer has a CRC for each field only if there are structs. Otherwise, each batch's column CRCs suffice.
        self._crcs = struct.Struct(f"<{len(fields) * self.has_structs}I")
        self._stream_head = functools.lru_cache(maxsize=8)(self._make_stream_head)

    def ranges(self, head: bytes, body_length: int) -> list[ByteRange]:
        """Each field's bytes in the body."""
        return codec.column_ranges(head, body_length, self._first_buffers)

    def entry(self, head: bytes, body: pa.Buffer) -> bytes:
        """Return a batch's entry for the footer: its head, and the checksums of its fields."""
        ranges = self.ranges(head, len(body)) if self.has_structs else ()
        return head + self._crcs.pack(*(codec.crc32c(body[start:end]) for start, end in ranges))

    def unpack(self, text: bytes, head_lengths: Iterable[int]) -> list[bytes]:
        """The inverse of `pack`. Gives no entries if the value is not recognised."""
        edges = list(accumulate((length + self._crcs.size for length in head_lengths), initial=0))
        try:
            data = zlib.decompressobj().decompress(base64.b64decode(text), edges[-1] + 1)
        except ValueError, zlib.error:
            return []
        return [data[start:end] for start, end in pairwise(edges)] if len(data) == edges[-1] else []

    def crcs(self, entry: bytes) -> tuple[int, ...]:
        return self._crcs.unpack_from(entry, len(entry) - self._crcs.size)

    def decode(self, head: bytes, columns: FieldNumbers, data: Sequence[pa.Buffer]) -> pa.RecordBatch:
        """Decode the fields numbered in `columns`, given the batch's `head` and each field's bytes in `data`.

        pyarrow cannot select nested fields, so this builds a message that contains only the selected ones.
        """
        nodes = [*range(*self._first_nodes[i : i + 2]) for i in columns]
        buffers = [range(*self._first_buffers[i : i + 2]) for i in columns]
        chunks = [
            self._stream_head(columns),
            flatbuffers.select_buffers(head, nodes, buffers, list(map(len, data))),
            *data,
        ]
        stream = pa.allocate_buffer(sum(map(len, chunks)))
        pa.FixedSizeBufferWriter(stream).writelines(chunks)
        return pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_next_batch()

    def _make_stream_head(self, columns: FieldNumbers) -> bytes:
        """Return the serialised schema that has only the fields numbered in `columns`."""
        selected_numbers = set(columns)
        numbers = count()

        def select_fields(fields: Iterable[pa.Field]) -> Iterator[pa.Field]:
            for field in fields:
                number = next(numbers)
                kind = pa.struct(list(select_fields(field.type))) if pa.types.is_struct(field.type) else field.type
                if number in selected_numbers:
                    yield field.with_type(kind)

        return codec.stream_head(pa.schema(list(select_fields(self._schema))))


_layouts = functools.lru_cache(maxsize=256)(FieldLayout)


def layout_of(schema: pa.Schema) -> FieldLayout:
    return _layouts(codec.stream_head(schema))


def _count_nodes(kind: pa.DataType) -> int:
    return 1 + sum(_count_nodes(kind.field(i).type) for i in range(kind.num_fields))
