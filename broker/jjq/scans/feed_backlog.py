"""Counts the rows that a change feed has yet to give, without reading any record or bitmap."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from jjq.history.stretches import StreamPosition, Stretch, SwapVersions
from jjq.scans.feed_route import FeedRoutes
from jjq.scans.image_parts import plan_images
from jjq.scans.source import LogAccess, TableSource


@dataclass
class FeedBacklog:
    rows: Counter[int] = field(default_factory=Counter)  # the appends and the rows of swaps, by partition
    lost: int = 0  # appends that were deleted before the feed gave them
    first_swap_at: int | None = None  # the time of the oldest swap that has rows
    first_topic_id: str = ""  # the oldest topic that has unread appends
    first_unread_offsets: dict[int, int] = field(default_factory=dict)  # in that topic


def count_backlog(
    routes: FeedRoutes, route: Sequence[Stretch], partitions: Collection[int] | None = None
) -> FeedBacklog:
    """Counts the rows of a route from `routes.plan`. Raises DataLoss if the rows of a swap are gone."""
    backlog = FeedBacklog()
    for stretch in route:
        if stretch.swap is not None:
            _add_swap(backlog, routes.topic, stretch.swap, partitions)
        source = routes.open_topic(stretch.start.id)
        if source is not None:  # a topic that never had a record need not be kept
            _add_appends(backlog, source, stretch, partitions)
    return backlog


def _add_swap(backlog: FeedBacklog, topic: TableSource, swap: SwapVersions, partitions: Collection[int] | None) -> None:
    removed_parts, added_parts = plan_images(LogAccess(topic, skip=False), swap, partitions)
    for part in (*removed_parts, *added_parts):
        backlog.rows[part.partition] += part.rows
    if backlog.first_swap_at is None and (removed_parts or added_parts):
        backlog.first_swap_at = swap.after.timestamp


def _add_appends(
    backlog: FeedBacklog, source: TableSource, stretch: Stretch, partitions: Collection[int] | None
) -> None:
    first_unread_offsets = {}
    for bounds in source.offsets():
        partition = bounds.partition
        if partitions is not None and partition not in partitions:
            continue
        start = stretch.start.partitions.get(partition, StreamPosition(0, 0)).offset
        end = bounds.end
        if stretch.end is not None:
            end = stretch.end.partitions.get(partition, StreamPosition(0, 0)).offset
        first_offset = max(start, min(bounds.start, end))
        backlog.lost += first_offset - start
        if first_offset < end:
            backlog.rows[partition] += end - first_offset
            first_unread_offsets[partition] = first_offset
    if first_unread_offsets and not backlog.first_unread_offsets:
        backlog.first_topic_id = source.id
        backlog.first_unread_offsets = first_unread_offsets
