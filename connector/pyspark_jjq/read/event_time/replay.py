"""Divides a fixed backlog into ranges of time that each have about as many rows as the stream's limit.

A block is a run of consecutive records with a lowest and a highest time. Sizes are fractions of the stream's limit.
Estimates assume that all rows of a block have its highest time, until its times are read ("sampled"). That happens only
if the end of a range would cut through too many such rows. Estimates affect the sizes of micro-batches, never their rows.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from jjq import Slice, Topic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.event_time.blocks import TimeBlock, TopicTimes
from pyspark_jjq.read.event_time.column import LAST_TIME, NULL_TIME
from pyspark_jjq.read.offsets import Backlog, StreamOffsets
from pyspark_jjq.read.planning import ceil_div

type RangesByPartition = dict[
    tuple[str, int], list[tuple[int, int]]
]  # ordered offset ranges, by topic ID and partition

_FULL_SHARE = 1 + 1e-9  # the limit, with room for rounding
_MAX_UNCERTAIN_SHARE = 0.5  # how much of a range may be in blocks that it cuts without a sample
_SAMPLES_PER_RANGE = 256
_MAX_SAMPLES = 1 << 20
_MAX_SUBBLOCKS = 16  # a sampled block is split into at most this many, none smaller than the same share of a range


class _Estimate(NamedTuple):
    """Where the next range reaches the stream's limit."""

    overflow_time: int  # the first time whose rows no longer fit
    end: int  # exclusive; the range includes `overflow_time` only if it would otherwise be empty

    def cuts(self, block: TimeBlock) -> bool:
        """Return whether the block may have rows on both sides of the limit."""
        return block.min_time < min(self.end, block.max_time) and block.max_time >= self.overflow_time


class BacklogReplay:
    """The plan for one backlog. It is a cache: a restarted query builds it again from the offsets."""

    def __init__(
        self, options: SourceOptions, backlog: Backlog, topics: Iterable[tuple[Topic, Sequence[Sequence[Slice]]]]
    ) -> None:
        self._options = options
        self._backlog = backlog
        self._topics: dict[str, TopicTimes] = {}
        self._blocks: list[TimeBlock] = []
        for topic, slices in topics:
            self._topics[topic.id] = TopicTimes(topic, backlog.column)
            self._blocks += self._topics[topic.id].file_blocks(slices)
        self._share_per_sample = max(1 / _SAMPLES_PER_RANGE, self._size(self._blocks) / _MAX_SAMPLES)
        # The sampled times in ascending order, and the fraction of the limit that each stands for.
        self._times = np.empty(0, np.int64)
        self._sizes = np.empty(0)
        self._random = np.random.default_rng(0)

    def covers(self, backlog: Backlog) -> bool:
        """Return whether this plan is for the same backlog, and has not advanced beyond its time."""
        own_backlog = self._backlog
        return replace(own_backlog, time=backlog.time) == backlog and own_backlog.time <= backlog.time

    def advance(self, backlog: Backlog, before_time: int | None = None) -> StreamOffsets:
        """Return the end offsets of the next micro-batch, whose range of time starts at `backlog.time`.

        The range ends at `before_time` if that is given, and otherwise where it reaches the stream's limit.
        """
        self._backlog = backlog
        self._blocks = [block for block in self._blocks if block.max_time >= backlog.time]
        time = self._range_end(backlog.time) if before_time is None else before_time
        if time is None:
            return StreamOffsets(backlog.until)
        unread_ranges = self.offset_ranges(time, LAST_TIME)
        if not unread_ranges:
            return StreamOffsets(backlog.until)
        start_positions = {}
        for name, topic in backlog.until.items():
            partitions = dict(topic.partitions)
            for p, end in topic.partitions.items():
                if (topic.id, p) in unread_ranges:
                    first_unread, _ = unread_ranges[topic.id, p][0]
                    partitions[p] = replace(end, offset=first_unread)
            start_positions[name] = replace(topic, partitions=partitions)
        return StreamOffsets(start_positions, backlog=replace(backlog, time=time))

    def offset_ranges(self, first_time: int, last_time: int) -> RangesByPartition:
        """Return the offsets at which a record may have a time from `first_time` to `last_time`."""
        ranges_by_partition: RangesByPartition = {}
        for records in (block.records for block in self._blocks if block.overlaps(first_time, last_time)):
            offset_ranges = ranges_by_partition.setdefault((records.topic_id, records.partition), [])
            if offset_ranges:
                previous_start, previous_end = offset_ranges[-1]
                if previous_end == records.start:
                    offset_ranges[-1] = (previous_start, records.end)
                    continue
            offset_ranges.append((records.start, records.end))
        return ranges_by_partition

    def _range_end(self, first_time: int) -> int | None:
        """Return the exclusive end of the range that starts at `first_time`, or None if it has all remaining rows.

        The blocks that the estimated end cuts are refined until few of their rows are uncertain.
        """
        self._sample_times([block for block in self._blocks if block.is_unknown and not block.is_sampled], first_time)
        while (estimate := self._estimate_end(first_time)) is not None:
            cut_blocks = [block for block in self._blocks if not block.is_sampled and estimate.cuts(block)]
            files = [block for block in cut_blocks if block.is_file]
            if files:
                self._expand_files(files)
            elif self._size(cut_blocks) <= _MAX_UNCERTAIN_SHARE:
                return estimate.end if estimate.end <= LAST_TIME else None
            else:
                self._sample_times(cut_blocks, first_time)
        return None

    def _expand_files(self, files: Sequence[TimeBlock]) -> None:
        """Replace the blocks of whole files with those of their batches."""
        for topic_id, topic_files in _group_by_topic(files).items():
            subblocks = self._topics[topic_id].split_into_batches(topic_files)
            self._blocks = [*subblocks.get(block, [block]) for block in self._blocks]

    def _estimate_end(self, first_time: int) -> _Estimate | None:
        """Estimate the end of the range that starts at `first_time`. Returns None if all remaining rows fit."""
        unsampled_blocks = [block for block in self._blocks if not block.is_sampled]
        # Each point is a time, and the fraction of the stream's limit that its rows use. Until a block is sampled, its
        # rows are assumed to have its highest time.
        points = [
            (NULL_TIME, min(block.nulls, block.rows) * self._row_size(block))
            for block in unsampled_blocks
            if block.nulls
        ]
        points += [(block.max_time, self._size([block])) for block in unsampled_blocks if block.max_time != NULL_TIME]
        times = np.concatenate([self._times, np.array([time for time, _ in points], np.int64)])
        sizes = np.concatenate([self._sizes, [size for _, size in points]])
        read_count = np.count_nonzero(times < first_time)
        order = np.argsort(times, kind="stable")[read_count:]
        index = np.searchsorted(np.cumsum(sizes[order]), _FULL_SHARE, side="right")
        if index == len(order):
            return None
        overflow_time = int(times[order[index]])
        earliest_time = int(times[order[0]])
        return _Estimate(overflow_time, end=max(overflow_time, earliest_time + 1))

    def _sample_times(self, blocks: Sequence[TimeBlock], first_time: int) -> None:
        """Read the blocks' times, keep evenly spaced quantiles, and replace the blocks with smaller ones."""
        if not blocks:
            return
        times = [self._times]
        sizes = [self._sizes]
        subblocks = dict[TimeBlock, list[TimeBlock]]()
        for topic_id, topic_blocks in _group_by_topic(blocks).items():
            for block, block_times in self._topics[topic_id].read(topic_blocks):
                if block_times is None:
                    subblocks[block] = [replace(block, is_sampled=True)]
                    continue
                row_size = self._row_size(block)
                step = max(1, int(self._share_per_sample / row_size))
                first_index = self._random.integers(step)
                quantiles = np.sort(block_times)[first_index::step].copy()
                times.append(quantiles)
                sizes.append(np.full(len(quantiles), step * row_size))
                rows_per_range = int(1 / row_size)
                subblock_rows = ceil_div(max(block.rows, rows_per_range), _MAX_SUBBLOCKS)
                subblocks[block] = list(block.split(block_times, subblock_rows))
        self._blocks = [*subblocks.get(block, [block]) for block in self._blocks]
        all_times = np.concatenate(times)
        read_count = np.count_nonzero(all_times < first_time)
        order = np.argsort(all_times, kind="stable")[read_count:]
        self._sizes = np.concatenate(sizes)[order]
        self._times = all_times[order]

    def _row_size(self, block: TimeBlock) -> float:
        """Return the fraction of the stricter limit that one row of the block uses."""
        max_rows = self._options.max_offsets_per_trigger
        max_bytes = self._options.max_bytes_per_trigger
        share_of_rows = 1 / max_rows if max_rows else 0
        if not max_bytes:
            return share_of_rows
        row_bytes = max(1, block.records.bytes) / block.rows
        return max(share_of_rows, row_bytes / max_bytes)

    def _size(self, blocks: Iterable[TimeBlock]) -> float:
        return sum(block.rows * self._row_size(block) for block in blocks)


def _group_by_topic(blocks: Iterable[TimeBlock]) -> Mapping[str, list[TimeBlock]]:
    blocks_by_topic: dict[str, list[TimeBlock]] = {}
    for block in blocks:
        blocks_by_topic.setdefault(block.records.topic_id, []).append(block)
    return blocks_by_topic
