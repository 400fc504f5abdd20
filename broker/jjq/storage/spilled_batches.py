"""Keeps decoded batches in the disk cache, so that a consumer can read them in pieces without holding them in memory."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import uuid
from collections.abc import Callable, Hashable
from dataclasses import dataclass

import pyarrow as pa

from jjq.format.layout import Columns
from jjq.storage.disk_cache import DISK

_PIECE_BYTES = 512 << 10
_IDLE_S = 60.0  # an unused batch is dropped within twice this time, since another process may have redacted it

BatchId = tuple[str, int, Columns | None]  # the segment, the batch's number in it, and the decoded columns


@dataclass(slots=True)
class _Spilled:
    key: str  # in the disk cache
    log: Hashable
    schema: pa.Schema
    first: int
    end: int
    piece_rows: int
    edges: list[int]  # the position of each piece, followed by the total size
    used_at: float
    is_passed: bool = False  # whether the last read was of the last piece


class SpilledBatches:
    """Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._batches: dict[BatchId, _Spilled] = {}
        self._timer: threading.Timer | None = None

    def __contains__(self, batch: BatchId) -> bool:
        return batch in self._batches

    def add(self, batch: BatchId, log: Hashable, first: int, rows: pa.RecordBatch) -> bool:
        """Stores the rows from the offset `first` on. Returns False if the disk cache has no room for them."""
        key = uuid.uuid4().hex
        size = rows.get_total_buffer_size()
        step = len(rows) * _PIECE_BYTES // max(size, 1) + 1
        # Copies, because older versions of pyarrow write some slices wrongly; see `shifted_arrays`.
        pieces = (pa.concat_batches([rows.slice(at, step), rows[:0]]).serialize() for at in range(0, len(rows), step))
        if (sizes := DISK.put(key, size, pieces)) is None:
            return False
        edges = [0, *itertools.accumulate(sizes)]
        new = _Spilled(key, log, rows.schema, first, first + len(rows), step, edges, time.monotonic())
        with self._mutex:
            if self._batches.setdefault(batch, new) is not new:
                DISK.drop(key)
        self._expire()
        return True

    def piece(self, batch: BatchId, offset: int) -> tuple[int, pa.RecordBatch] | None:
        """The piece that has an offset, with its first offset."""
        found = self._batches.get(batch)
        if found is None:
            return None
        index = (offset - found.first) // found.piece_rows
        is_last_piece = index + 2 == len(found.edges)  # a piece lies between two edges
        found.used_at = time.monotonic()
        found.is_passed = is_last_piece
        data = DISK.get(found.key, *found.edges[index : index + 2], is_last=found.is_passed)
        if data is None:
            self._drop(lambda _, other: other is found)
            return None
        is_past_middle = 2 * index >= len(found.edges)
        if is_past_middle:  # until then, a repeated fetch or a redelivery may need the previous batch
            self._drop(lambda _, other: other.is_passed and other.log == found.log and other.end <= found.first)
        return found.first + index * found.piece_rows, pa.ipc.read_record_batch(data, found.schema)

    def forget(self, files: set[str] | None) -> None:
        self._drop(lambda batch, _: files is None or batch[0] in files)

    def _expire(self) -> None:
        before = time.monotonic() - _IDLE_S
        self._drop(lambda _, spilled: spilled.used_at < before)
        with self._mutex, contextlib.suppress(RuntimeError):  # no thread starts at interpreter shutdown
            if self._batches and self._timer in (None, threading.current_thread()):
                self._timer = threading.Timer(_IDLE_S, self._expire)
                self._timer.daemon = True
                self._timer.start()

    def _drop(self, is_chosen: Callable[[BatchId, _Spilled], bool]) -> None:
        with self._mutex:
            for batch in [batch for batch, spilled in self._batches.items() if is_chosen(batch, spilled)]:
                DISK.drop(self._batches.pop(batch).key)
            if not self._batches and self._timer is not None:
                self._timer.cancel()
                self._timer = None
