"""The files of bitmap snapshots, which mark the current records of a log instead of copying them.

Such a file is a sealed file without batches. It has one bit for each offset, in pages, and then a key index. Both count
offsets from the snapshot's start. A page without a set bit is left out, so replaced history takes no space.
"""

import bisect
import json
from collections.abc import Iterable, Iterator

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.format.codec import crc32c
from jjq.format.key_index import KeyIndex, KeyIndexWriter
from jjq.format.sealed import SealedReader, SealedWriter

KEY = b"jjq-bitmap"  # in the footer's custom metadata
PAGE_BITS = 1 << 15


class BitmapWriter:
    """Writes the file of a snapshot that begins at the offset `start`."""

    def __init__(self, file: SealedWriter, start: int) -> None:
        self.rows = 0
        self._file = file
        self._start = start
        self._index = KeyIndexWriter()
        self._position = file.append(pa.py_buffer(b""))
        self._page_numbers: list[int] = []
        self._page_crcs: list[int] = []
        self._pending_bits: list[pa.Array] = []  # the positions to set in the last page

    def write(self, batch: pa.RecordBatch) -> None:
        """Marks records, given their `_offset` and `_key`. They must come in offset order."""
        positions = pc.subtract(batch.column("_offset"), self._start)
        self._index.add(batch.column("_key"), positions)
        self.rows += len(batch)
        while len(positions):
            number = positions[0].as_py() // PAGE_BITS
            if self._page_numbers[-1:] != [number]:
                self._write_page()
                self._page_numbers.append(number)
            count = bisect.bisect_left(numbers_of(positions), (number + 1) * PAGE_BITS)
            self._pending_bits.append(pc.subtract(positions[:count], number * PAGE_BITS))
            positions = positions[count:]

    def _write_page(self) -> None:
        if not self._pending_bits:
            return
        positions = pa.concat_arrays(self._pending_bits)
        self._pending_bits = []
        bits = pc.inverse_permutation(positions, max_index=PAGE_BITS - 1, output_type=pa.int32()).is_valid()
        page = bits.buffers()[1][: PAGE_BITS // 8]
        self._file.append(page, is_first=False)
        self._page_crcs.append(crc32c(page))

    def finish(self) -> None:
        self._write_page()
        directory = {
            "bitmap": self._position,
            "page_bits": PAGE_BITS,
            "pages": self._page_numbers,
            "page_crcs": self._page_crcs,
        }
        directory |= self._index.append_to(self._file)
        self._file.finish({KEY: json.dumps(directory, separators=(",", ":")).encode()})


class RecordBitmap:
    """Finds the marked offsets of a snapshot that begins at `start`. Its methods take the open file, which a cache owns.

    They raise DamagedSegment.
    """

    def __init__(self, file: SealedReader, start: int) -> None:
        directory = json.loads(file.footer_metadata()[KEY])
        self._start = start
        self._index = KeyIndex(directory)
        self._position: int = directory["bitmap"]
        self._page_bits: int = directory["page_bits"]
        self._page_starts: list[int] = [start + number * self._page_bits for number in directory["pages"]]
        self._page_crcs: list[int] = directory["page_crcs"]

    def candidate_offsets(self, file: SealedReader, keys: Iterable[bytes]) -> list[int]:
        """Returns the ascending offsets of the marked records that may have one of the keys."""
        return [self._start + number for number in self._index.find(file, keys)]

    def pages(self, file: SealedReader, start: int, end: int) -> Iterator[tuple[int, pa.Array]]:
        """Yields the stored pages, cut to the offsets `[start, end)`, as a first offset and a boolean for each record."""
        page_bytes = self._page_bits // 8
        first_index = bisect.bisect_right(self._page_starts, start - self._page_bits)
        for index in range(first_index, bisect.bisect_left(self._page_starts, end)):
            page = file.read_appended(self._position + index * page_bytes, page_bytes)
            if crc32c(page) != self._page_crcs[index]:
                raise file.damage_error("the bitmap does not match its checksum")
            page_start = self._page_starts[index]
            first_offset = max(start, page_start)
            bits = pa.Array.from_buffers(pa.bool_(), self._page_bits, [None, page])
            yield first_offset, bits[first_offset - page_start : end - page_start]

    def bits(self, file: SealedReader, start: int, end: int) -> pa.Array:
        """Returns whether each record of `[start, end)` is marked."""
        chunks = []
        next_offset = start
        for first_offset, bits in self.pages(file, start, end):
            if next_offset < first_offset:
                chunks.append(pa.repeat(False, first_offset - next_offset))
            chunks.append(bits)
            next_offset = first_offset + len(bits)
        if next_offset < end:
            chunks.append(pa.repeat(False, end - next_offset))
        return chunks[0] if len(chunks) == 1 else pa.concat_arrays(chunks)

    def count(self, file: SealedReader, start: int, end: int) -> int:
        return sum(bits.true_count for _, bits in self.pages(file, start, end))

    def marked_ranges(self, file: SealedReader, start: int, end: int) -> list[tuple[int, int]]:
        """Returns ranges that have all marked records of `[start, end)`. They leave out each page without one."""
        ranges: list[tuple[int, int]] = []
        for first_offset, bits in self.pages(file, start, end):
            if not bits.true_count:
                continue
            range_start = first_offset
            if ranges and ranges[-1][1] == first_offset:
                range_start, _ = ranges.pop()
            ranges.append((range_start, first_offset + len(bits)))
        return ranges

    def check(self, file: SealedReader) -> None:
        """Reads the whole file."""
        for page_start in self._page_starts:
            self.count(file, page_start, page_start + 1)
        self._index.check(file)
