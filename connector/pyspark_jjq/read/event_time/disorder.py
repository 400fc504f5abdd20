"""Warns when a limit leaves records unread that a watermark may drop as late."""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence

import pyarrow as pa

from jjq import JjqError, Slice, Topic
from jjq.integration import counted
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.event_time.blocks import Block, TopicTimes
from pyspark_jjq.read.event_time.column import NULL_TIME, RECORD_TIME, WITHOUT_LIMIT, why_unordered
from pyspark_jjq.read.offsets import Offsets

log = logging.getLogger("jjq.spark")

Planned = Iterable[tuple[Topic, Sequence[Sequence[Slice]]]]

_HOUR_US = 3600 * 10**6  # what counts as far older; a source does not know the watermark's delay
# The effort for one backlog: the files whose statistics are fetched, and the bytes that are read for finer blocks.
_FILES = 256
_BYTES = 16 << 20
_PARTS = 64
_SAMPLES = 32  # the most places to read in a backlog that exceeds those bytes
_PAUSE_S = 60  # between two surveys, for a stream that is always a little behind


class Disorder:
    """Compares the minimum and maximum times of a sample of the backlog, so it can miss a few old records."""

    def __init__(self, options: SourceOptions) -> None:
        self.has_watermark = False  # only the catalog can tell
        self._options = options
        self._refused: set[str] = set()  # the columns that eventTimeOrder does not accept
        self._blocks: dict[str, list[Block]] = {}  # by column
        self._next_survey = 0.0

    def check(self, end: Offsets, backlog: Callable[[], Planned]) -> None:
        """Check a micro-batch that leaves a part of the backlog unread."""
        if not self._blocks and time.monotonic() >= self._next_survey:
            self._next_survey = time.monotonic() + _PAUSE_S
            with contextlib.suppress(JjqError):  # the read reports damage and loss
                self._survey(backlog())
        ends = {(topic.id, p): at.offset for topic in end.topics.values() for p, at in topic.partitions.items()}
        for column, blocks in sorted(self._blocks.items(), key=lambda item: item[0] == RECORD_TIME):
            read = list[int]()
            unread = list[int]()
            for block in blocks:
                piece = block.piece
                at = ends.get((piece.topic_id, piece.partition), piece.end)
                if at > piece.start:  # of a block that is partly read, assume the harmless case
                    read.append(block.high if at >= piece.end else block.low)
                if at < piece.end:
                    unread.append(block.low if at <= piece.start else block.high)
            if not unread:
                del self._blocks[column]
            elif read and (gap := max(read) - min(unread)) > _HOUR_US:
                advice = "to read the backlog in order of time, set the option eventTimeOrder to %r"
                if column in self._refused:
                    advice = f"if it has a watermark on %r, use a new checkpoint and target, and {WITHOUT_LIMIT}"
                message = (
                    "this stream's limit leaves unread records whose %r is at least %s before that of records it has "
                    f"read, so a watermark on that time may drop them as late; {advice}"
                )
                log.warning(message, column, counted(gap // _HOUR_US, "hour"), column)
                self._blocks = {}
                self._next_survey = math.inf
                return
        if self.has_watermark and self._next_survey != math.inf:  # its time may be computed, or inside a raw value
            advice = (
                "set the option eventTimeOrder to the watermark's column. If that is not a column of the topic, first "
                "decode the records into a table with a pipe, or "
            )
            log.warning(
                "this query has a watermark, and a limit divides the backlog of %s by offsets, so Spark may drop rows "
                "as late; %s. To recover dropped rows, use a new checkpoint and target",
                self._options.selection,
                ("" if self._refused else advice) + WITHOUT_LIMIT,
            )
            self._blocks = {}
            self._next_survey = math.inf

    def _survey(self, backlog: Planned) -> None:
        topics = list(backlog)
        step = 1 + sum(len(own) for _, partitions in topics for own in partitions) // _FILES
        shared = set.intersection(*(_time_columns(topic) for topic, _ in topics)) if topics else set()
        for column in shared:
            if any(why_unordered(topic, column, self._options) for topic, _ in topics):
                self._refused.add(column)
            times = {topic.id: TopicTimes(topic, column) for topic, _ in topics}
            found = [
                block
                for topic, partitions in topics
                for block in times[topic.id].blocks([own[::step] for own in partitions])
            ]
            sample = _sample([block for block in found if block.high - block.low > _HOUR_US])
            for topic_id, blocks in itertools.groupby(sample, key=lambda block: block.piece.topic_id):
                for block, values in times[topic_id].read(list(blocks)):
                    found += () if values is None else block.split(values, -(-block.rows // _PARTS))
            self._blocks[column] = [block for block in found if block.low != NULL_TIME]


def _sample(blocks: Sequence[Block]) -> Sequence[Block]:
    """Sample the whole backlog within the byte budget, by taking the first records of evenly spaced blocks."""
    if sum(block.piece.bytes for block in blocks) <= _BYTES:
        return blocks
    pieces = [block.piece for block in blocks[:: 1 + len(blocks) // _SAMPLES]]
    share = _BYTES / max(_BYTES, sum(piece.bytes for piece in pieces))
    return [Block(each.part(each.start, each.start + math.ceil((each.end - each.start) * share))) for each in pieces]


def _time_columns(topic: Topic) -> set[str]:
    own = [each.name for each in topic.schema or () if pa.types.is_timestamp(each.type)]
    others = [name for name in own if name != topic.config.sequence_by]
    return {RECORD_TIME, *own} - set(others if len(others) > 1 else ())
