"""Warns when a stream passes the point at which its topic was emptied. It continues, because queues rely on that.

A change feed lacks the deletes of the removed rows, so that is a loss.
"""

import contextlib
import logging
from collections.abc import Mapping

from jjq import TopicDeleted
from jjq.history.stretches import StreamPosition
from jjq.scans.history import emptied_at, initial_start_offsets
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.stores import TopicView, open_store

log = logging.getLogger("jjq.spark")


class EmptiedFeeds:
    """Checks a change feed's topics at each poll, or its result would stay stale until their next record."""

    def __init__(self, options: SourceOptions, policy: LossPolicy) -> None:
        self._options = options
        self._policy = policy
        self._start_offset_sums: dict[str, int] = {}  # by topic ID, the sum of the start offsets at the last poll

    def check(self, start: StreamOffsets, views: Mapping[str, TopicView]) -> None:
        """Check whether a topic was emptied, for each topic whose start offsets have moved since the last poll."""
        for name, view in views.items():
            start_sum = sum(bounds.start for bounds in view.offsets.values())
            saved_topic = start.topics.get(name)
            previous_sum = self._start_offset_sums.get(view.id)
            # A stream that has read nothing may have begun after the emptying, unless it saw the start move.
            is_affected = previous_sum is not None or start.since.get(name) != saved_topic
            if saved_topic is not None and saved_topic.id == view.id and start_sum != previous_sum and is_affected:
                report_if_emptied(self._options, view, saved_topic.partitions, self._policy)
            self._start_offset_sums[view.id] = start_sum


def report_if_emptied(
    options: SourceOptions, view: TopicView, read_positions: Mapping[int, StreamPosition], policy: LossPolicy
) -> None:
    """Warn, or report a loss for a change feed, if the topic was emptied of the records that the stream has read.

    `read_positions` is where the previous micro-batch ended. The topic is looked up only if all records before it are gone.
    """
    offsets = {
        p: position.offset for p, position in read_positions.items() if position.offset > 0 and p in view.offsets
    }
    if not offsets or any(offset > view.offsets[p].start for p, offset in offsets.items()):
        return
    with contextlib.suppress(TopicDeleted):  # planning reports it
        row = open_store(options.path).topic_by_id(view.id).row
        if any(offset > emptied_at(row, p) for p, offset in offsets.items()):
            return
        # A corrected or replaced topic can begin above offset 0, although it was never emptied.
        initial_offsets = dict(enumerate(initial_start_offsets(row)))
        if all(emptied_at(row, p) == initial_offsets.get(p) for p in offsets):
            return
        if options.change_feed:
            policy.report_loss(
                f"topic {view.name!r} was emptied, and its change feed has no deletes for the removed rows; to start "
                "over, run the query with a new checkpoint into a new topic",
                topic=view.name,
            )
        else:
            log.warning(
                "topic %r was emptied, and this query continues with the later records. Any removed rows that it has "
                "read stay in its state and output, so rows that were loaded again count twice; to start over, run the "
                "query with a new checkpoint and startingOffsets=earliest into a new topic",
                view.name,
            )
