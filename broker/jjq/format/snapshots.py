"""The files of full snapshots: sealed files whose rows carry their offsets, followed by an index of their keys.

The rows are in offset order, as reads return them. The index gives the row number of each key.
"""

import bisect
import hashlib
import json
from collections.abc import Iterable, Sequence

import pyarrow as pa

from jjq.format.key_index import KeyIndex, KeyIndexWriter
from jjq.format.sealed import SealedReader, SealedWriter
from jjq.format.statistics import Bounds

KEY = b"jjq-snapshot"  # in the footer's custom metadata
BATCH_ROWS = 4096  # a lookup verifies and decodes a whole batch


def snapshot_schema_of(physical_schema: pa.Schema) -> pa.Schema:
    """The columns of a snapshot. With `_offset` second, no version of repair takes the file for a segment."""
    return physical_schema.insert(1, pa.field("_offset", pa.int64()))


def digest_deleted_key(key: bytes) -> bytes:
    """Returns the digest that a snapshot stores for a deleted key. It is enough to recognise a late change of it."""
    return hashlib.blake2b(key, digest_size=16, person=b"jjq-deleted-key").digest()


class SnapshotWriter:
    """Writes batches to a sealed file. Their columns must be those of `snapshot_schema_of`."""

    def __init__(self, file: SealedWriter) -> None:
        self.file = file
        self._offsets: list[int] = []
        self._rows: list[int] = []
        self._index = KeyIndexWriter()

    def write(self, batch: pa.RecordBatch) -> None:
        first_row = self.file.rows
        self._offsets.append(batch.column("_offset")[0].as_py())
        self._rows.append(first_row)
        self._index.add(batch.column("_key"), pa.arange(first_row, first_row + len(batch)))
        # A copy, because Arrow pads a slice with the bytes that follow it, which may be those of a deleted row.
        self.file.write(batch.take(pa.arange(0, len(batch))))

    def finish(self, deletes_from: int | None = None) -> None:
        """Writes the key index after the batches, and then the footer, which locates the batches and index pages.

        `deletes_from` is the offset from which the file has every delete that no later record has replaced.
        """
        self.file.append(pa.py_buffer(b""))
        directory = {"offsets": self._offsets, "rows": self._rows} | self._index.append_to(self.file)
        if deletes_from is not None:
            directory["deletes_from"] = deletes_from
        self.file.finish({KEY: json.dumps(directory, separators=(",", ":")).encode()})


class SnapshotIndex:
    """Finds the rows of one snapshot file. Its methods take the open file, which a cache owns."""

    def __init__(self, file: SealedReader) -> None:
        directory = json.loads(file.footer_metadata()[KEY])
        self.offsets: list[int] = directory["offsets"]  # of each batch's first row
        self._rows: list[int] = directory["rows"]
        self.deletes_from: int | None = directory.get("deletes_from")
        self._keys = KeyIndex(directory)

    def batches_in(self, start: int, end: int) -> range:
        """The numbers of the batches that may have an offset in `[start, end)`."""
        return range(max(0, bisect.bisect_right(self.offsets, start) - 1), bisect.bisect_left(self.offsets, end))

    def row_range(self, file: SealedReader, batches: range) -> tuple[int, int]:
        end_row = self._rows[batches.stop] if batches.stop < len(self._rows) else file.segment.rows
        return self._rows[batches.start], end_row

    def candidate_rows(self, file: SealedReader, keys: Iterable[bytes]) -> dict[int, list[int]]:
        """Returns the rows that may have one of the keys, as ascending positions by batch number."""
        rows_by_batch: dict[int, list[int]] = {}
        for row in self._keys.find(file, keys):
            number = bisect.bisect_right(self._rows, row) - 1
            rows_by_batch.setdefault(number, []).append(row - self._rows[number])
        return rows_by_batch

    def outline(self, file: SealedReader, names: Sequence[str]) -> list[tuple[int, int, list[Bounds | None]]]:
        """The first offset and row count of each batch, with the statistics of the named columns."""
        bounds = [file.batch_bounds(name) for name in names]
        end_rows = [*self._rows[1:], file.segment.rows]
        return [
            (offset, end_rows[i] - self._rows[i], [column[i] for column in bounds])
            for i, offset in enumerate(self.offsets)
        ]

    def check(self, file: SealedReader) -> None:
        """Reads the whole file. Raises DamagedSegment."""
        for _ in file.scan(0, file.segment.rows):
            pass
        self._keys.check(file)
