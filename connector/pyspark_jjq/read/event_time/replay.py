"""Divides a fixed backlog into ranges of time that each have about as many rows as the stream's limit.

Sizes are shares of the limit. A block counts at its highest time until it is sampled, which happens only if the end of
a range would cut through too many rows of such blocks. Estimates affect the sizes of micro-batches, never their rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from jjq import Slice, Topic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.event_time.blocks import Block, TopicTimes
from pyspark_jjq.read.event_time.column import LAST_TIME, NULL_TIME
from pyspark_jjq.read.offsets import Backlog, Offsets

Spans = dict[tuple[str, int], list[tuple[int, int]]]  # ordered offset ranges, by topic ID and partition

_FULL = 1 + 1e-9  # the limit, with room for rounding
_UNCERTAIN = 0.5  # how much of a range may be in blocks that it cuts without a sample
_SAMPLES_PER_RANGE = 256
_MAX_SAMPLES = 1 << 20
_PARTS = 16  # a sampled block is split into at most this many, none smaller than the same part of a range


class Replay:
    """The plan for one backlog. It is a cache: a restarted query builds it again from the offsets."""

    def __init__(
        self, options: SourceOptions, backlog: Backlog, topics: Iterable[tuple[Topic, Sequence[Sequence[Slice]]]]
    ) -> None:
        self._options = options
        self._backlog = backlog
        self._topics: dict[str, TopicTimes] = {}
        self._blocks: list[Block] = []
        for topic, slices in topics:
            self._topics[topic.id] = TopicTimes(topic, backlog.column)
            self._blocks += self._topics[topic.id].files(slices)
        self._sample_size = max(1 / _SAMPLES_PER_RANGE, self._size(self._blocks) / _MAX_SAMPLES)
        # of the samples
        self._times = np.empty(0, np.int64)
        self._sizes = np.empty(0)
        self._random = np.random.default_rng(0)

    def covers(self, backlog: Backlog) -> bool:
        own = self._backlog
        return replace(own, time=backlog.time) == backlog and own.time <= backlog.time

    def advance(self, backlog: Backlog, before: int | None = None) -> Offsets:
        """Return the offsets after the range that starts at the backlog's time. `before` sets its end."""
        self._backlog = backlog
        self._blocks = [block for block in self._blocks if block.high >= backlog.time]
        time = self._range_end(backlog.time) if before is None else before
        if time is None or not (unread := self.spans(time, LAST_TIME)):
            return Offsets(backlog.until)
        starts = {}
        for name, topic in backlog.until.items():
            partitions = {
                p: replace(end, offset=unread[topic.id, p][0][0]) if (topic.id, p) in unread else end
                for p, end in topic.partitions.items()
            }
            starts[name] = replace(topic, partitions=partitions)
        return Offsets(starts, backlog=replace(backlog, time=time))

    def spans(self, first: int, last: int) -> Spans:
        """The offsets at which a record may have a time from `first` to `last`."""
        found: Spans = {}
        for piece in (block.piece for block in self._blocks if block.overlaps(first, last)):
            own = found.setdefault((piece.topic_id, piece.partition), [])
            own.append((own.pop()[0] if own and own[-1][1] == piece.start else piece.start, piece.end))
        return found

    def _range_end(self, first: int) -> int | None:
        """The exclusive end of the next range, or None if it has all remaining rows."""
        self._sample([block for block in self._blocks if block.is_unknown and not block.is_sampled], first)
        while (estimate := self._estimate(first)) is not None:
            full, end = estimate
            cut = [b for b in self._blocks if not b.is_sampled and b.low < min(end, b.high) and b.high >= full]
            if files := [block for block in cut if block.is_file]:
                self._open(files)
            elif self._size(cut) <= _UNCERTAIN:
                return end if end <= LAST_TIME else None
            else:
                self._sample(cut, first)
        return None

    def _open(self, files: Sequence[Block]) -> None:
        """Replace the blocks of whole files with those of their batches."""
        for topic_id, own in _by_topic(files).items():
            parts = self._topics[topic_id].batches(own)
            self._blocks = [part for block in self._blocks for part in parts.get(block, [block])]

    def _estimate(self, first: int) -> tuple[int, int] | None:
        """The time whose rows exceed the limit, and the range's end. It includes that time only if it has no other."""
        whole = [block for block in self._blocks if not block.is_sampled]
        points = [(NULL_TIME, min(b.nulls, b.rows) * self._row_size(b)) for b in whole if b.nulls]
        points += [(block.high, self._size([block])) for block in whole if block.high != NULL_TIME]
        times = np.concatenate([self._times, np.array([time for time, _ in points], np.int64)])
        sizes = np.concatenate([self._sizes, [size for _, size in points]])
        order = np.argsort(times, kind="stable")[np.count_nonzero(times < first) :]
        index = np.searchsorted(np.cumsum(sizes[order]), _FULL, side="right")
        if index == len(order):
            return None
        full = int(times[order[index]])
        return full, max(full, int(times[order[0]]) + 1)

    def _sample(self, blocks: Sequence[Block], first: int) -> None:
        """Read the blocks' times, keep evenly spaced quantiles, and replace the blocks with smaller ones."""
        if not blocks:
            return
        times = [self._times]
        sizes = [self._sizes]
        parts = dict[Block, list[Block]]()
        for topic_id, own in _by_topic(blocks).items():
            for block, found in self._topics[topic_id].read(own):
                if found is None:
                    parts[block] = [replace(block, is_sampled=True)]
                    continue
                row_size = self._row_size(block)
                step = max(1, int(self._sample_size / row_size))
                times.append(np.sort(found)[self._random.integers(step) :: step].copy())
                sizes.append(np.full(len(times[-1]), step * row_size))
                parts[block] = list(block.split(found, -(-max(block.rows, int(1 / row_size)) // _PARTS)))
        self._blocks = [part for block in self._blocks for part in parts.get(block, [block])]
        joined = np.concatenate(times)
        order = np.argsort(joined, kind="stable")[np.count_nonzero(joined < first) :]
        self._times, self._sizes = joined[order], np.concatenate(sizes)[order]

    def _row_size(self, block: Block) -> float:
        rows = self._options.max_offsets_per_trigger
        size = self._options.max_bytes_per_trigger
        return max(1 / rows if rows else 0, max(1, block.piece.bytes) / block.rows / size if size else 0)

    def _size(self, blocks: Iterable[Block]) -> float:
        return sum(block.rows * self._row_size(block) for block in blocks)


def _by_topic(blocks: Iterable[Block]) -> Mapping[str, list[Block]]:
    found: dict[str, list[Block]] = {}
    for block in blocks:
        found.setdefault(block.piece.topic_id, []).append(block)
    return found
