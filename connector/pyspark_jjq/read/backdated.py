"""Starting and ending times in a topic whose overwrites have written old rows after newer records."""

import contextlib
import logging

from jjq import TopicDeleted
from jjq.history.stretches import TopicPositions
from jjq.scans.backdated import OffsetInterval, count_older_rows, offset_ranges_by_time
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary, Instant, TimesByTopic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.scans import to_read_position
from pyspark_jjq.stores import TopicView, pinned_topic

_log = logging.getLogger("jjq.spark")


def batch_offset_ranges(
    options: SourceOptions, view: TopicView, start: TopicPositions, end: TopicPositions, policy: ranges.LossPolicy
) -> dict[int, list[OffsetInterval]]:
    """Return the offset ranges of a batch read by time, for the partitions where backdated rows affect the range.

    A backdated row is an old row that an overwrite has written after newer records.
    """
    starting = options.starting or EARLIEST
    ending = options.ending or LATEST
    if not any(isinstance(boundary, Instant | TimesByTopic) for boundary in (starting, ending)):
        return {}
    topic = pinned_topic(options.path, view.id)
    if not topic.row.succession.backdated:
        return {}
    offsets = {p: OffsetInterval(begin.offset, end.partitions[p].offset) for p, begin in start.partitions.items()}
    limits = {p: bounds.end for p, bounds in view.offsets.items()}
    start_position = to_read_position(options, starting, view)
    end_position = to_read_position(options, ending, view)
    return offset_ranges_by_time(topic, start_position, end_position, offsets, limits, skip=not policy.fail)


def check_stream_start(options: SourceOptions, view: TopicView, boundary: Boundary, start: TopicPositions) -> None:
    """Warn if a stream will also get rows from before its starting time."""
    count = _count_older(options, view, boundary, start)
    if count:
        _log.warning(
            "the stream of topic %r may also get rows from before its starting time (%d), because an overwrite wrote them "
            "after newer records; filter on the record timestamp to leave them out",
            view.name,
            count,
        )


def check_stream_end(
    options: SourceOptions, view: TopicView, boundary: Boundary, end: TopicPositions, policy: ranges.LossPolicy
) -> None:
    """Report a loss if rows from the stream's time range are stored after its ending offsets.

    A checkpoint has one offset for each partition, so a stream cannot skip newer records to reach those rows.
    """
    count = _count_older(options, view, boundary, end)
    if count and options.starting is not None:
        count -= _count_older(options, view, options.starting, end)
    if count > 0:
        policy.report_loss(
            f"the stream of topic {view.name!r} would miss rows from before its ending time ({count}), because an "
            "overwrite wrote them after newer records; use a batch read, or remove the ending option and filter the "
            "record timestamp by both ends of the period",
            topic=view.name,
        )


def _count_older(options: SourceOptions, view: TopicView, boundary: Boundary, positions: TopicPositions) -> int:
    """Count the backdated rows at or after `positions` whose timestamp is before `boundary`.

    Return 0 for a change feed, which selects rows by their commit time.
    """
    if options.change_feed or not isinstance(boundary, Instant | TimesByTopic):
        return 0
    if isinstance(boundary, TimesByTopic) and view.name not in boundary.topics:
        return 0
    offsets = {p: start.offset for p, start in positions.partitions.items()}
    with contextlib.suppress(TopicDeleted):  # reported when its records are planned
        topic = pinned_topic(options.path, view.id)
        if topic.row.succession.backdated:
            return count_older_rows(topic, to_read_position(options, boundary, view), offsets)
    return 0
