"""Describes the times in a backlog: from the statistics of its batches, and more finely by reading some of them."""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from jjq import DataLoss, Slice, Topic, TopicDeleted
from jjq.filters.pruning import intersect
from jjq.format.fields import statistics_name
from jjq.format.statistics import Bounds
from pyspark_jjq.read.event_time.column import (
    LAST_TIME,
    NULL_TIME,
    columns_to_read,
    find_column,
    time_of,
    times_of,
)

type Times = NDArray[np.int64]

# The limits of a block without statistics. The driver holds the times of one block.
_BLOCK_ROWS = 1 << 18
_BLOCK_BYTES = 4 << 20
_BATCH_BYTES = 1 << 20
_READ_TOGETHER = 256  # blocks in one request


@dataclass(frozen=True, slots=True, eq=False)
class TimeBlock:
    """Consecutive records whose times are null, or from `min_time` to `max_time`. By default, nothing is known."""

    records: Slice
    min_time: int = NULL_TIME
    max_time: int = LAST_TIME
    nulls: int = 0
    is_sampled: bool = False
    is_file: bool = False  # the statistics of its batches have not been read

    @property
    def rows(self) -> int:
        return self.records.end - self.records.start

    @property
    def is_unknown(self) -> bool:
        return (self.min_time, self.max_time) == (NULL_TIME, LAST_TIME)

    def overlaps(self, first_time: int, last_time: int) -> bool:
        return (self.min_time <= last_time and self.max_time >= first_time) or (
            first_time == NULL_TIME and self.nulls > 0
        )

    def split(self, times: Times, rows: int) -> Iterator[TimeBlock]:
        """Split this block, whose records have `times`, into blocks of `rows` records with exact time limits."""
        for index in range(0, len(times), rows):
            block_times = times[index : index + rows]
            start = self.records.start + index
            has_time = block_times != NULL_TIME
            high = int(block_times.max())
            low = int(block_times.min(initial=high, where=has_time))
            nulls = len(block_times) - int(np.count_nonzero(has_time))
            yield TimeBlock(self.records.part(start, start + len(block_times)), low, high, nulls, is_sampled=True)


class TopicTimes:
    """One topic's time column."""

    def __init__(self, topic: Topic, name: str) -> None:
        self._topic = topic
        self._column = find_column(topic, name)

    def batch_blocks(self, partitions: Sequence[Sequence[Slice]]) -> list[TimeBlock]:
        """Cover each partition's slices with blocks, without reading a record."""
        return self._cover_slices(partitions, batches=True)

    def file_blocks(self, partitions: Sequence[Sequence[Slice]]) -> list[TimeBlock]:
        """Cover each partition's slices with one block for each file, mostly from the catalog's statistics.

        A file with null or unknown times gets one block for each batch instead.
        """
        file_blocks = self._cover_slices(partitions, batches=False)
        batch_blocks = self.split_into_batches([block for block in file_blocks if block.is_unknown or block.nulls])
        return [*batch_blocks.get(block, [block]) for block in file_blocks]

    def split_into_batches(self, files: Sequence[TimeBlock]) -> dict[TimeBlock, list[TimeBlock]]:
        """Map each file's block to the blocks of its batches, from its footer. `files` must be in offset order."""
        partitions = itertools.groupby((file.records for file in files), lambda chunk: chunk.partition)
        try:
            batch_blocks = iter(self.batch_blocks([list(slices) for _, slices in partitions]))
        except TopicDeleted:  # the next micro-batch reports the deletion
            return {file: [replace(file, is_file=False)] for file in files}
        blocks_by_file: dict[TimeBlock, list[TimeBlock]] = {}
        for file in files:
            blocks = [next(batch_blocks)]
            while blocks[-1].records.end < file.records.end:
                blocks.append(next(batch_blocks))
            blocks_by_file[file] = blocks
        return blocks_by_file

    def _cover_slices(self, partitions: Sequence[Sequence[Slice]], *, batches: bool) -> list[TimeBlock]:
        """Return a block for each batch or file that has statistics, and blocks of unknown times for the gaps."""
        slices = [*group for group in partitions]
        name = statistics_name(self._column.path)
        statistics = self._topic.reader.bounds(slices, [name], batches=batches) if slices else ()
        unknown_blocks = _split_unknown_slices if batches else functools.partial(map, TimeBlock)
        ranges_by_partition: dict[int, list[tuple[int, int, tuple[int, int, int]]]] = {}
        for partition, start, end, (bounds,) in statistics:
            limits = self._time_limits(bounds)
            if limits is not None:
                ranges_by_partition.setdefault(partition, []).append((start, end, limits))
        blocks: list[TimeBlock] = []
        for group in filter(None, partitions):
            offset = group[0].start
            for start, end, (low, high, nulls) in ranges_by_partition.get(group[0].partition, ()):
                blocks += unknown_blocks(intersect(group, [(offset, start)]))
                blocks += [
                    TimeBlock(chunk, low, high, nulls, is_file=not batches)
                    for chunk in intersect(group, [(start, end)])
                ]
                offset = end
            blocks += unknown_blocks(intersect(group, [(offset, group[-1].end)]))
        return blocks

    def _time_limits(self, bounds: Bounds | None) -> tuple[int, int, int] | None:
        """Return the lowest time, the highest time and the number of nulls, or None if the statistics lack them."""
        if bounds is None:
            return None
        if bounds.nulls == bounds.rows:
            return NULL_TIME, NULL_TIME, bounds.nulls
        if bounds.low is None or bounds.high is None:
            return None
        return time_of(bounds.low), time_of(bounds.high), bounds.nulls

    def read(self, blocks: Sequence[TimeBlock]) -> Iterator[tuple[TimeBlock, Times | None]]:
        """Read the blocks, and yield each with its records' times.

        A block with lost records is yielded with None. The micro-batch that reads the block reports the loss.
        """
        done_count = 0
        while next_blocks := blocks[done_count : done_count + _READ_TOGETHER]:
            end = done_count + len(next_blocks)
            with contextlib.suppress(DataLoss, TopicDeleted):
                for block_with_times in self._read_times(next_blocks):
                    yield block_with_times
                    done_count += 1
            if done_count < end:
                yield blocks[done_count], None
                done_count += 1

    def _read_times(self, blocks: Sequence[TimeBlock]) -> Iterator[tuple[TimeBlock, Times]]:
        columns, metadata = columns_to_read(self._column)
        slices = [block.records for block in blocks]
        batches = iter(self._topic.reader.read(slices, self._topic.select(columns), metadata, _BATCH_BYTES))
        buffered_times = np.empty(0, np.int64)
        for block in blocks:
            while len(buffered_times) < block.rows:
                buffered_times = np.concatenate([buffered_times, times_of(self._column, next(batches)).to_numpy()])
            yield block, buffered_times[: block.rows]
            buffered_times = buffered_times[block.rows :]


def _split_unknown_slices(slices: Sequence[Slice]) -> Iterator[TimeBlock]:
    """Cut slices without statistics into blocks that are small enough for the driver to read."""
    for chunk in slices:
        rows = min(_BLOCK_ROWS, 1 + (chunk.end - chunk.start) * _BLOCK_BYTES // max(1, chunk.bytes))
        for start, end in itertools.pairwise([*range(chunk.start, chunk.end, rows), chunk.end]):
            yield TimeBlock(chunk.part(start, end))
