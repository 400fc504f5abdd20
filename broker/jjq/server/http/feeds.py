"""Reads a change feed between cursors, times or versions, and gives the cursor at which it ends.

A cursor stays in the topic that it was taken from. Translating it to a successor's offsets, as a read of records does,
would skip the rows of the corrections in between.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.read_point import last_emptied
from jjq.api.topic import Topic
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.model import LogPosition, TopicRow
from jjq.scans import history
from jjq.scans.feed_reading import plan_feed
from jjq.scans.feed_route import Authorize, FeedRoutes
from jjq.scans.scan import Scan
from jjq.server.http.cursors import (
    TopicCursor,
    foreign_cursor_error,
    format_feed_cursor,
    parse_cursor,
    resume_cursor,
    topic_key,
)
from jjq.server.http.records import parse_start_text


class FeedResponse(NamedTuple):
    rows: pa.RecordBatchReader
    next_cursor: str


def open_feed_response(
    topic: Topic, scan: Scan, first_version: int | None, last_version: int | None, authorize: Authorize
) -> FeedResponse:
    """Open the feed of `scan`, whose start and end are still the request's text."""
    topic.refresh()
    routes = FeedRoutes(topic, authorize)
    # Read this before planning, so that the next request notices an emptying that happens meanwhile.
    emptied_at = last_emptied(topic.row)
    start = _parse_position(topic, routes, scan.start, is_start=True)
    end = _parse_position(topic, routes, scan.end, is_start=False)
    feed = plan_feed(replace(scan, start=start, end=end), first_version, last_version, authorize=authorize)
    if feed.end.id != topic.id:
        last_topic = routes.open_topic(feed.end.id)
        emptied_at = 0 if last_topic is None else last_emptied(last_topic.row)
    end_positions = {p: LogPosition(end.offset, end.lineage) for p, end in feed.end.partitions.items()}
    return FeedResponse(feed.rows, format_feed_cursor(feed.end.id, end_positions, emptied_at))


def _parse_position(topic: Topic, routes: FeedRoutes, text: str, *, is_start: bool) -> Any:
    """Convert a start or end for the library. A cursor becomes `TopicPositions`."""
    cursors = parse_cursor(text)
    if not cursors:
        return parse_start_text(text)
    topic_id = _find_topic_id(topic, routes, cursors.keys())
    cursor = cursors.get(topic_key(topic_id)) or next(iter(cursors.values()))
    if topic_id == topic.id:
        positions = resume_cursor(topic, text) or {}
    else:  # the route checks the lineages
        positions = {p: LogPosition(offset, cursor.lineages[p]) for p, offset in cursor.offsets.items()}
    if is_start and (source := routes.open_topic(topic_id)) is not None and _was_emptied(source.row, cursor):
        raise history.feed_gap_error(topic, "was emptied since the cursor")
    return TopicPositions(topic_id, {p: StreamPosition(*position) for p, position in positions.items()})


def _find_topic_id(topic: Topic, routes: FeedRoutes, keys: Collection[str]) -> str:
    """Return the ID of the table's topic that has one of these keys. Raises TopicDeleted for another table's."""
    if topic_key(topic.id) in keys:
        return topic.id
    routes.list_back_to(lambda version: topic_key(version.topic_id) in keys)
    listed_ids = [topic.id, *(version.topic_id for version in routes.versions)]
    for topic_id in listed_ids:
        if topic_key(topic_id) in keys:
            return topic_id
    if topic.row.table_id in listed_ids:
        raise foreign_cursor_error(topic)
    # The cursor may be from a topic whose versions are gone. The feed then reports the loss as for the table's first.
    return topic.row.table_id


def _was_emptied(row: TopicRow, cursor: TopicCursor) -> bool:
    """Whether `Topic.empty` may have removed rows since a cursor was taken."""
    if cursor.emptied_at is not None:
        return cursor.emptied_at != last_emptied(row)
    # The cursor of a page of records is known to be later only if it has passed the emptying.
    emptied_offsets = {partition: history.emptied_at(row, partition) for partition in cursor.offsets}
    has_passed = any(offset > emptied_offsets[partition] for partition, offset in cursor.offsets.items())
    return bool(last_emptied(row)) and any(emptied_offsets.values()) and not has_passed
