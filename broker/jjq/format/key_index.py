"""The key index of a snapshot file: a sorted array of `CRC32C(key) << 32 | number`, where the number locates a row.

It lies before the footer, where only lookups fetch it, a page at a time.
"""

import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.columns import compute as pc
from jjq.format.codec import crc32c
from jjq.format.key_hashes import hash_keys
from jjq.format.sealed import SealedReader, SealedWriter
from jjq.format.spill import SortedNumbers

NUMBER_LIMIT = 1 << 32  # all numbers are below this
_NUMBER_MASK = NUMBER_LIMIT - 1
_PAGE_BYTES = 32 << 10
_GAP_PAGES = 4  # wanted pages that are further apart are read separately
_RANGE_PAGES = 128


class KeyIndexWriter:
    """Collects the entries of an index, on disk if they are many."""

    def __init__(self) -> None:
        self._entries = SortedNumbers(0, 1 << 64, pa.uint64())

    def add(self, keys: pa.Array, numbers: pa.Array) -> None:
        prefixes = pc.shift_left(hash_keys(keys).cast(pa.uint64()), pa.scalar(32, pa.uint64()))
        self._entries.add(pc.bit_wise_or(prefixes, numbers.cast(pa.uint64())))

    def append_to(self, file: SealedWriter) -> dict[str, Any]:
        """Writes the index after the bytes that were last appended to a file. Returns its entries for the footer."""
        position = file.length
        first_entries = []
        crcs = []
        for page in self._pages():
            file.append(page, is_first=False)
            first_entries.append(_entries(page)[0])
            crcs.append(crc32c(page))
        return {"index": position, "entries": first_entries, "crcs": crcs}

    def _pages(self) -> Iterator[pa.Buffer]:
        remainder = pa.py_buffer(b"")
        for entries in self._entries:
            remainder = pa.py_buffer(b"".join((remainder, entries.buffers()[1][: 8 * len(entries)])))
            full_bytes = len(remainder) - len(remainder) % _PAGE_BYTES
            yield from (remainder[start : start + _PAGE_BYTES] for start in range(0, full_bytes, _PAGE_BYTES))
            remainder = remainder[full_bytes:]
        if len(remainder):
            yield remainder


def _entries(page: pa.Buffer) -> Sequence[int]:
    return memoryview(page).cast("B").cast("Q")


class KeyIndex:
    """Searches the index of one file. Its methods take the open file, which a cache owns."""

    def __init__(self, directory: Mapping[str, Any]) -> None:
        self._position: int = directory["index"]
        self._first_entries: list[int] = directory["entries"]  # of each page
        self._crcs: list[int] = directory["crcs"]

    def find(self, file: SealedReader, keys: Iterable[bytes]) -> list[int]:
        """Returns the ascending numbers of the rows that may have one of the keys."""
        prefixes_by_page: dict[int, list[int]] = {}
        for key in keys:
            prefix = crc32c(key) << 32
            first_page = max(0, bisect.bisect_right(self._first_entries, prefix) - 1)
            for page in range(first_page, bisect.bisect_right(self._first_entries, prefix | _NUMBER_MASK)):
                prefixes_by_page.setdefault(page, []).append(prefix)
        numbers: set[int] = set()
        for page, entries in self._pages(file, sorted(prefixes_by_page)):
            for prefix in prefixes_by_page[page]:
                matches = entries[
                    bisect.bisect_left(entries, prefix) : bisect.bisect_right(entries, prefix | _NUMBER_MASK)
                ]
                numbers.update(entry & _NUMBER_MASK for entry in matches)
        return sorted(numbers)

    def _pages(self, file: SealedReader, numbers: Sequence[int]) -> Iterator[tuple[int, Sequence[int]]]:
        """Yields the number and verified entries of each requested page. Nearby pages share one read."""

        def read(group: list[int]) -> tuple[list[int], pa.Buffer]:
            start = group[0] * _PAGE_BYTES
            end = min((group[-1] + 1) * _PAGE_BYTES, 8 * file.segment.rows)
            return group, file.read_appended(self._position + start, end - start)

        groups: list[list[int]] = []
        for number in numbers:
            if not groups or number - groups[-1][-1] > _GAP_PAGES or number - groups[-1][0] >= _RANGE_PAGES:
                groups.append([])
            groups[-1].append(number)
        # A segment with a key is in object storage, where concurrent requests save time.
        for group, data in (
            map_concurrently(read, groups) if file.segment.key and len(groups) > 1 else map(read, groups)
        ):
            for number in group:
                page = data[(number - group[0]) * _PAGE_BYTES :][:_PAGE_BYTES]
                if crc32c(page) != self._crcs[number]:
                    raise file.damage_error("the key index does not match its checksum")
                yield number, _entries(page)

    def check(self, file: SealedReader) -> None:
        """Reads the whole index. Raises DamagedSegment."""
        for _ in self._pages(file, range(len(self._crcs))):
            pass
