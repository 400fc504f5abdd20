"""Admission control: when a micro-batch starts and how much of the backlog it takes."""

import functools
from collections.abc import Callable, Mapping, Sequence

from jjq.base.clock import monotonic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.values import LONG_MAX
from pyspark_jjq.read.planning import divide_bytes, divide_rows, equal_fractions

type TopicPartition = tuple[str, int]  # topic name and partition number
type RowCounts = Mapping[TopicPartition, int]
type SizeRuns = Mapping[TopicPartition, Sequence[tuple[int, int]]]  # the backlog as (rows, bytes), in order


class TriggerLimits:
    """A query's maximum rows, maximum bytes and minimum rows per micro-batch.

    The only state is the time of the last micro-batch and a round-robin counter. Neither needs to survive a restart.
    """

    def __init__(self, options: SourceOptions, clock: Callable[[], float] = monotonic) -> None:
        self._max_rows = options.max_offsets_per_trigger
        self._max_bytes = options.max_bytes_per_trigger
        self._min_rows = options.min_offsets_per_trigger
        self._delay_s = options.max_trigger_delay_s
        self._clock = clock
        self._last_batch_at: float | None = None
        self._rotation = 0

    @property
    def max_rows(self) -> int | None:
        """The row limit reported to Spark, which takes one limit per source. None if no limit is set."""
        if (self._max_rows, self._max_bytes, self._min_rows) == (None, None, None):
            return None
        return self._max_rows or LONG_MAX

    @property
    def has_maximum(self) -> bool:
        return self._max_rows is not None or self._max_bytes is not None

    def should_wait(self, rows: int) -> bool:
        """Return whether to wait for more rows.

        As in Kafka's source, the first micro-batch never waits, and later ones wait at most `maxTriggerDelay`.
        """
        if self._min_rows is None or rows >= self._min_rows or self._last_batch_at is None:
            return False
        return self._clock() - self._last_batch_at < self._delay_s

    def restart_delay(self) -> None:
        """Record that a micro-batch has started, so that the next one waits for the minimum."""
        self._last_batch_at = self._clock()

    def limit_test(self, backlog: RowCounts, runs: Callable[[RowCounts], SizeRuns]) -> Callable[[RowCounts], bool]:
        """Return a test of whether the first rows of a backlog are within the limits."""
        cached_runs = functools.cache(lambda: runs(backlog))

        def is_within_limits(rows: RowCounts) -> bool:
            if sum(rows.values()) > (self._max_rows or LONG_MAX):
                return False
            sizes = (_bytes_of(cached_runs()[key], count) for key, count in rows.items() if count)
            return self._max_bytes is None or sum(sizes) <= self._max_bytes

        return is_within_limits

    def admit(self, backlog: RowCounts, read_before: int, runs: Callable[[RowCounts], SizeRuns]) -> RowCounts:
        """Return each partition's row count for the next micro-batch.

        `read_before` counts the rows of earlier micro-batches. `runs` measures the backlog if there is a byte limit.
        """
        self.restart_delay()
        self._rotation += 1
        if self._max_bytes is None:
            return backlog if self._max_rows is None else divide_rows(self._max_rows, backlog, read_before)
        # The byte limit may admit fewer rows than the row limit, so rotate by calls instead of by rows read.
        rows = backlog if self._max_rows is None else divide_rows(self._max_rows, backlog, self._rotation)
        candidates = equal_fractions(self._max_bytes, rows, runs(rows))
        return divide_bytes(self._max_bytes, candidates, self._rotation)


def _bytes_of(runs: Sequence[tuple[int, int]], rows: int) -> float:
    """Estimate the bytes of the first `rows` rows, assuming equal sizes within a run."""
    total_bytes = 0.0
    for count, size in runs:
        total_bytes = total_bytes + size * min(rows, count) / max(1, count)
        rows = max(0, rows - count)
    return total_bytes
