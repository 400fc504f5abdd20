"""The figures from which `Store.stats` is made."""

from typing import NamedTuple

from jjq.catalog.uploads import Tiers
from jjq.model import ChannelCounts, ConsumerInfo, PartitionLag

RATE_S = 60


class TopicFigures(NamedTuple):
    """Sums over a topic's partitions. Sizes are in bytes."""

    paused: bool
    start_offset_sum: int
    end_offset_sum: int
    segments: dict[str, int]  # the number that are active, rolled, sealed and lost
    active_bytes: int
    closed_bytes: int
    lost_records: int
    pushed_bytes: int
    tiers: Tiers  # of the closed segments
    dropped_records: int  # the records that a full ephemeral topic discarded
    recent_records: int | None  # the records of the last RATE_S seconds, or None if they cannot be counted


class ChannelFigures(NamedTuple):
    paused: bool
    counts: ChannelCounts
    oldest_seconds: float | None  # see `Channel.oldest_seconds`
    consumers: list[ConsumerInfo]
    is_before_start: bool = False  # of a partition's log, so that the figures lack any unread rows of its base


class StoreFigures(NamedTuple):
    """Topics, subscribers and channels by ID."""

    topics: dict[str, TopicFigures]
    subscribers: dict[str, list[PartitionLag]]
    channels: dict[int, ChannelFigures]
