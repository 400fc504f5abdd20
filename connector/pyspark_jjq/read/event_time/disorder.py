"""Warns when a limit leaves records unread that a watermark may drop as late."""

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

import pyarrow as pa

from jjq import JjqError, Slice, Topic
from jjq.base.checks import counted
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.event_time.blocks import TimeBlock, TopicTimes
from pyspark_jjq.read.event_time.column import NULL_TIME, RECORD_TIME, WITHOUT_LIMIT, why_unordered
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.planning import ceil_div

log = logging.getLogger("jjq.spark")

type BacklogSlices = Iterable[tuple[Topic, Sequence[Sequence[Slice]]]]

_HOUR_US = 3600 * 10**6  # what counts as far older; a source does not know the watermark's delay
# Limits on the effort for one backlog.
_MAX_FILES = 256  # about how many files have their statistics fetched
_MAX_SAMPLE_BYTES = 16 << 20  # the bytes that are read to get finer blocks
_MAX_SUBBLOCKS = 64  # the most finer blocks that one sample is split into
_MAX_SAMPLES = 32  # the most blocks to read in a backlog that exceeds those bytes
_PAUSE_S = 60  # between two surveys, for a stream that is always a little behind


class DisorderWatch:
    """Compares the minimum and maximum times of a sample of the backlog, so it can miss a few old records."""

    def __init__(self, options: SourceOptions) -> None:
        self.has_watermark = False  # only the catalog can tell
        self._options = options
        self._unorderable_columns: set[str] = set()  # the columns that eventTimeOrder does not accept
        self._blocks: dict[str, list[TimeBlock]] = {}  # by column
        self._next_survey = 0.0
        self._has_warned = False

    def check(self, end: StreamOffsets, backlog: Callable[[], BacklogSlices]) -> None:
        """Warn, once per run, if a micro-batch leaves records unread that a watermark may drop."""
        if self._has_warned:
            return
        if not self._blocks and time.monotonic() >= self._next_survey:
            self._next_survey = time.monotonic() + _PAUSE_S
            with contextlib.suppress(JjqError):  # the read reports damage and loss
                self._survey_backlog(backlog())
        end_offsets = {
            (topic.id, p): position.offset for topic in end.topics.values() for p, position in topic.partitions.items()
        }
        record_time_last = sorted(self._blocks, key=lambda column: column == RECORD_TIME)
        for column in record_time_last:
            read_times, unread_times = _read_and_unread_times(self._blocks[column], end_offsets)
            if not unread_times:
                del self._blocks[column]
            elif read_times:
                gap_us = max(read_times) - min(unread_times)
                if gap_us > _HOUR_US:
                    self._warn_of_gap(column, gap_us)
                    return
        # The watermark's time may be computed or inside a raw value, where the survey cannot see it.
        if self.has_watermark:
            self._warn_of_watermark()

    def _warn_of_gap(self, column: str, gap_us: int) -> None:
        advice = "to read the backlog in order of time, set the option eventTimeOrder to %r"
        if column in self._unorderable_columns:
            advice = f"if it has a watermark on %r, use a new checkpoint and target, and {WITHOUT_LIMIT}"
        message = (
            "this stream's limit leaves unread records whose %r is at least %s before that of records it has "
            f"read, so a watermark on that time may drop them as late; {advice}"
        )
        log.warning(message, column, counted(gap_us // _HOUR_US, "hour"), column)
        self._stop_checking()

    def _warn_of_watermark(self) -> None:
        advice = WITHOUT_LIMIT
        if not self._unorderable_columns:
            advice = (
                "set the option eventTimeOrder to the watermark's column. If that is not a column of the topic, first "
                f"decode the records into a table with a pipe, or {WITHOUT_LIMIT}"
            )
        log.warning(
            "this query has a watermark, and a limit divides the backlog of %s by offsets, so Spark may drop rows "
            "as late; %s. To recover dropped rows, use a new checkpoint and target",
            self._options.selection,
            advice,
        )
        self._stop_checking()

    def _stop_checking(self) -> None:
        self._blocks = {}
        self._has_warned = True

    def _survey_backlog(self, backlog: BacklogSlices) -> None:
        """Collect a sample of the backlog's blocks for each time column that all of its topics have.

        A block is a range of records with their minimum and maximum time. Blocks come from stored statistics.
        Some of those that span more than an hour are also read, and split into finer blocks.
        """
        topics = list(backlog)
        if not topics:
            return
        file_count = sum(len(slices) for _, partitions in topics for slices in partitions)
        step = 1 + file_count // _MAX_FILES
        shared_columns = set.intersection(*(_time_columns(topic) for topic, _ in topics))
        for column in shared_columns:
            if any(why_unordered(topic, column, self._options) for topic, _ in topics):
                self._unorderable_columns.add(column)
            times = {topic.id: TopicTimes(topic, column) for topic, _ in topics}
            column_blocks = [
                block
                for topic, partitions in topics
                for block in times[topic.id].batch_blocks([slices[::step] for slices in partitions])
            ]
            sample = _sample_blocks([block for block in column_blocks if block.max_time - block.min_time > _HOUR_US])
            for topic_id, blocks in itertools.groupby(sample, key=lambda block: block.records.topic_id):
                for block, values in times[topic_id].read(list(blocks)):
                    if values is not None:
                        # The original block stays, because the sample may cover only its first records.
                        column_blocks += block.split(values, ceil_div(block.rows, _MAX_SUBBLOCKS))
            self._blocks[column] = [block for block in column_blocks if block.min_time != NULL_TIME]


def _read_and_unread_times(
    blocks: Sequence[TimeBlock], end_offsets: Mapping[tuple[str, int], int]
) -> tuple[list[int], list[int]]:
    """Return the highest read time and the lowest unread time of each block that has such records."""
    read_times = []
    unread_times = []
    for block in blocks:
        records = block.records
        end_offset = end_offsets.get((records.topic_id, records.partition), records.end)
        is_partly_read = records.start < end_offset < records.end
        if is_partly_read:  # assume that the block's oldest records were read, to avoid a false warning
            read_times.append(block.min_time)
            unread_times.append(block.max_time)
        elif end_offset > records.start:
            read_times.append(block.max_time)
        elif end_offset < records.end:
            unread_times.append(block.min_time)
    return read_times, unread_times


def _sample_blocks(blocks: Sequence[TimeBlock]) -> Sequence[TimeBlock]:
    """Sample the whole backlog within the byte budget, by taking the first records of evenly spaced blocks."""
    if sum(block.records.bytes for block in blocks) <= _MAX_SAMPLE_BYTES:
        return blocks
    slices = [block.records for block in blocks[:: 1 + len(blocks) // _MAX_SAMPLES]]
    share = _MAX_SAMPLE_BYTES / max(_MAX_SAMPLE_BYTES, sum(records.bytes for records in slices))
    sample = []
    for records in slices:
        rows = math.ceil((records.end - records.start) * share)
        sample.append(TimeBlock(records.part(records.start, records.start + rows)))
    return sample


def _time_columns(topic: Topic) -> set[str]:
    """Return the likely event times: the record timestamp, `sequence_by`, and the only other timestamp column."""
    timestamps = [field.name for field in topic.schema or () if pa.types.is_timestamp(field.type)]
    other_names = [name for name in timestamps if name != topic.config.sequence_by]
    ambiguous_names = other_names if len(other_names) > 1 else []
    return {RECORD_TIME, *timestamps} - set(ambiguous_names)
