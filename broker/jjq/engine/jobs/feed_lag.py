"""Measures the lag of a query that reads a change feed, and is still in a topic that has been replaced."""

from typing import NamedTuple

from jjq.engine.jobs.sources import JobSource
from jjq.engine.jobs.topic_listing import JobLag, TopicListing
from jjq.engine.jobs.waiting import UNREADABLE, ReaderBacklog
from jjq.errors import DataLoss, SchemaMismatch
from jjq.scans.feed_backlog import count_backlog


class FeedLag(NamedTuple):
    lag: JobLag
    backlog: ReaderBacklog | None = None  # the oldest unread appends, which may be in a replaced topic
    corrected_at: int | None = None  # the time of the oldest correction with unread rows


def measure_feed(tables: TopicListing, source: JobSource) -> FeedLag | None:
    """Returns the lag of the source's slowest feed, or None if a feed cannot reach the current topic."""
    assert source.row is not None
    routes = tables.feed_routes(source.row)
    try:
        backlogs = [
            count_backlog(routes, routes.plan(start, partitions=partitions), partitions)
            for start, partitions in source.feed_starts
        ]
    except DataLoss, SchemaMismatch:
        return None
    except UNREADABLE:
        return FeedLag(JobLag(None))
    backlog = max(backlogs, key=lambda backlog: backlog.rows.total())
    first_topic = tables.find_by_id(backlog.first_topic_id)
    appends = None if first_topic is None else ReaderBacklog(first_topic, backlog.first_unread_offsets)
    return FeedLag(JobLag(backlog.rows.total(), backlog.lost), appends, backlog.first_swap_at)
