"""Describes the times in a backlog: from the statistics of its batches, and more finely by reading some of them."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from jjq import DataLoss, Slice, Topic, TopicDeleted
from jjq.integration import Bounds, intersect, name_of
from pyspark_jjq.read.event_time.column import (
    LAST_TIME,
    NULL_TIME,
    RECORD_TIME,
    find_column,
    selection,
    time_of,
    times_of,
)

Times = NDArray[np.int64]

# The limits of a block without statistics. The driver holds the times of one block.
_BLOCK_ROWS = 1 << 18
_BLOCK_BYTES = 4 << 20
_BATCH_BYTES = 1 << 20
_READ_TOGETHER = 256  # blocks in one request


@dataclass(frozen=True, slots=True, eq=False)
class Block:
    """Consecutive records whose times are null, or from `low` to `high`. The defaults mean that nothing is known."""

    piece: Slice
    low: int = NULL_TIME
    high: int = LAST_TIME
    nulls: int = 0
    is_sampled: bool = False
    is_file: bool = False  # the statistics of its batches have not been read

    @property
    def rows(self) -> int:
        return self.piece.end - self.piece.start

    @property
    def is_unknown(self) -> bool:
        return (self.low, self.high) == (NULL_TIME, LAST_TIME)

    def overlaps(self, first: int, last: int) -> bool:
        return (self.low <= last and self.high >= first) or (first == NULL_TIME and self.nulls > 0)

    def split(self, times: Times, rows: int) -> Iterator[Block]:
        """Yield blocks of `rows` records, with the exact limits of their times."""
        for at in range(0, len(times), rows):
            part_times = times[at : at + rows]
            start = self.piece.start + at
            valid = part_times != NULL_TIME
            high = int(part_times.max())
            low = int(part_times.min(initial=high, where=valid))
            nulls = len(part_times) - int(np.count_nonzero(valid))
            yield Block(self.piece.part(start, start + len(part_times)), low, high, nulls, is_sampled=True)


class TopicTimes:
    """One topic's time column."""

    def __init__(self, topic: Topic, name: str) -> None:
        self._topic = topic
        self._column = find_column(topic, name)

    def blocks(self, partitions: Sequence[Sequence[Slice]]) -> list[Block]:
        """Cover each partition's slices with blocks, without reading a record."""
        return self._cover(partitions, batches=True)

    def files(self, partitions: Sequence[Sequence[Slice]]) -> list[Block]:
        """Like `blocks`, but with one block for each file that has only known times. The catalog has most of those."""
        found = self._cover(partitions, batches=False)
        finer = self.batches([block for block in found if block.is_unknown or block.nulls])
        return [part for block in found for part in finer.get(block, [block])]

    def batches(self, files: Sequence[Block]) -> dict[Block, list[Block]]:
        """Divide ordered blocks by the statistics in their files' footers."""
        partitions = itertools.groupby((file.piece for file in files), lambda piece: piece.partition)
        try:
            parts = iter(self.blocks([list(pieces) for _, pieces in partitions]))
        except TopicDeleted:  # the next micro-batch reports that
            return {file: [replace(file, is_file=False)] for file in files}
        found: dict[Block, list[Block]] = {}
        for file in files:
            blocks = [next(parts)]
            while blocks[-1].piece.end < file.piece.end:
                blocks.append(next(parts))
            found[file] = blocks
        return found

    def _cover(self, partitions: Sequence[Sequence[Slice]], *, batches: bool) -> list[Block]:
        """Return a block for each batch or file that has statistics, and blocks of unknown times for the gaps."""
        slices = [piece for pieces in partitions for piece in pieces]
        name = name_of(self._column.path)
        statistics = self._topic.reader.bounds(slices, [name], batches=batches) if slices else ()
        unknown_blocks = _unknown if batches else functools.partial(map, Block)
        known: dict[int, list[tuple[int, int, tuple[int, int, int]]]] = {}
        for partition, start, end, (bounds,) in statistics:
            limits = self._limits(bounds)
            if limits is not None:
                known.setdefault(partition, []).append((start, end, limits))
        found: list[Block] = []
        for pieces in filter(None, partitions):
            at = pieces[0].start
            for start, end, (low, high, nulls) in known.get(pieces[0].partition, ()):
                found += unknown_blocks(intersect(pieces, [(at, start)]))
                found += [
                    Block(piece, low, high, nulls, is_file=not batches) for piece in intersect(pieces, [(start, end)])
                ]
                at = end
            found += unknown_blocks(intersect(pieces, [(at, pieces[-1].end)]))
        return found

    def _limits(self, bounds: Bounds | None) -> tuple[int, int, int] | None:
        """Return the lowest time, the highest time and the number of nulls, or None if the statistics lack them."""
        # Brokers before 0.6 have no statistics for the record timestamp, which is never null.
        if bounds is None or (bounds.nulls and self._column.path == (RECORD_TIME,)):
            return None
        if bounds.nulls == bounds.rows:
            return NULL_TIME, NULL_TIME, bounds.nulls
        if bounds.low is None or bounds.high is None:
            return None
        return time_of(bounds.low), time_of(bounds.high), bounds.nulls

    def read(self, blocks: Sequence[Block]) -> Iterator[tuple[Block, Times | None]]:
        """Yield each block with its times, or with None if records are gone. Their micro-batch reports that."""
        done = 0
        while wanted := blocks[done : done + _READ_TOGETHER]:
            end = done + len(wanted)
            with contextlib.suppress(DataLoss, TopicDeleted):
                for found in self._read(wanted):
                    yield found
                    done += 1
            if done < end:
                yield blocks[done], None
                done += 1

    def _read(self, blocks: Sequence[Block]) -> Iterator[tuple[Block, Times]]:
        columns, metadata = selection(self._column)
        pieces = [block.piece for block in blocks]
        batches = iter(self._topic.reader.read(pieces, self._topic.select(columns), metadata, _BATCH_BYTES))
        held = np.empty(0, np.int64)
        for block in blocks:
            while len(held) < block.rows:
                held = np.concatenate([held, times_of(self._column, next(batches)).to_numpy()])
            yield block, held[: block.rows]
            held = held[block.rows :]


def _unknown(slices: Sequence[Slice]) -> Iterator[Block]:
    """Cut slices without statistics into blocks that are small enough for the driver to read."""
    for piece in slices:
        rows = min(_BLOCK_ROWS, 1 + (piece.end - piece.start) * _BLOCK_BYTES // max(1, piece.bytes))
        for start, end in itertools.pairwise([*range(piece.start, piece.end, rows), piece.end]):
            yield Block(piece.part(start, end))
