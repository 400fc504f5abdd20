"""Keeps the next rows of large compressed batches, so that small consecutive reads do not each decode a whole batch."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import NamedTuple

import pyarrow as pa

from jjq.format.layout import Columns
from jjq.format.sealed import SealedReader
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.spilled_batches import SpilledBatches

_SMALLEST_BYTES = 256 << 10
_DOWNLOADS = 4  # that consumers fetch and decode at once, outside the budget
_IDLE_S = 30.0  # after which a piece no longer takes a share of the budget


class _Piece(NamedTuple):
    log: Hashable
    file: str
    columns: Columns | None
    start: int
    end: int
    bytes: int


class LargeBatches:
    """Holds a piece of a batch for each reader. More readers get smaller pieces instead of evicting each other.

    A consumer's batch from a bucket goes to the disk cache if it does not fit, so that it is fetched once. Thread-safe.
    """

    def __init__(self, budget_bytes: int) -> None:
        self._budget = budget_bytes
        self._mutex = threading.Lock()
        self._pieces: OrderedDict[_Piece, tuple[pa.RecordBatch, float]] = OrderedDict()  # least recently used first
        self.bytes = 0
        self._spilled = SpilledBatches()
        self._downloads = threading.Semaphore(_DOWNLOADS)

    def has(self, file: SealedReader, number: int, columns: Columns | None) -> bool:
        """Whether a batch can be read up to its end without the file."""
        uuid = file.segment.uuid
        last = file.offsets_of(number)[1] - 1
        return (uuid, number, columns) in self._spilled or self._find(uuid, columns, last) is not None

    def rows(
        self, file: SealedReader, number: int, columns: Columns | None, start: int, log: Hashable = None, parts: int = 1
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield pieces that cover a batch from the offset `start` on, with their first offsets.

        A consumer names its partition as `log`, and can trade time for memory by keeping only one of several `parts`.
        All other readers share one piece.
        """
        first, end = file.offsets_of(number)
        uuid = file.segment.uuid
        whole = None
        may_spill = log is not None and isinstance(file, ColdReader)

        def cached() -> tuple[int, pa.RecordBatch] | None:
            return self._find(uuid, columns, start) or self._spilled.piece((uuid, number, columns), start)

        while start < end:
            if (found := cached()) is None:
                with self._downloads if may_spill else contextlib.nullcontext():
                    if may_spill and cached():  # another consumer was first
                        continue
                    whole = file.batch(number, columns) if whole is None else whole
                    size = whole.get_total_buffer_size()
                    found = (first, whole)
                    room = max(_SMALLEST_BYTES, min(size // parts, self._share()))
                    if may_spill and room < size and self._spilled.add((uuid, number, columns), log, first, whole):
                        whole = None
                        found = None
                        may_spill = False
                        continue
                if room < size and log is not None:  # a copy, because a slice would hold all of the batch
                    found = start, pa.concat_batches([whole.slice(start - first, len(whole) * room // size + 1)])
                at, rows = found
                self._keep(_Piece(log, uuid, columns, at, at + len(rows), rows.get_total_buffer_size()), rows)
            if log is not None and isinstance(file, ColdReader) and self.has(file, number, columns):
                file.release(number, columns)
            yield found
            start = found[0] + len(found[1])

    def _share(self) -> int:
        """Drops idle pieces, and returns the size for a new one. It leaves space for a reader that has no piece yet."""
        with self._mutex:
            for piece in [piece for piece, (_, used) in self._pieces.items() if time.monotonic() - used > _IDLE_S]:
                del self._pieces[piece]
                self.bytes -= piece.bytes
            return self._budget // (len(self._pieces) + 2)

    def _find(self, file: str, columns: Columns | None, offset: int) -> tuple[int, pa.RecordBatch] | None:
        with self._mutex:
            for piece in self._pieces:
                if piece.file == file and piece.columns == columns and piece.start <= offset < piece.end:
                    rows, _ = self._pieces.pop(piece)
                    self._pieces[piece] = rows, time.monotonic()
                    return piece.start, rows
        return None

    def _keep(self, new: _Piece, rows: pa.RecordBatch) -> None:
        with self._mutex:
            for piece in list(self._pieces):
                adjoins = piece.start <= new.end and new.start <= piece.end and piece.columns == new.columns
                if piece.log == new.log and (adjoins or new.log is None):
                    del self._pieces[piece]
            self._pieces[new] = rows, time.monotonic()
            self.bytes = sum(piece.bytes for piece in self._pieces)
            while self.bytes > self._budget:
                self.bytes -= self._pieces.popitem(last=False)[0].bytes

    def forget(self, files: set[str] | None = None) -> None:
        """Drop the pieces of some files, or of all."""
        self._spilled.forget(files)
        with self._mutex:
            for piece in [each for each in self._pieces if files is None or each.file in files]:
                del self._pieces[piece]
                self.bytes -= piece.bytes
