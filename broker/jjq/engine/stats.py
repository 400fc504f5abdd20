"""The statistics behind `Store.stats`, `jjq stats` and `jjq top`."""

import contextlib
import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from jjq.api.consume.channel import Channel
from jjq.api.consume.subscriber import Subscriber
from jjq.api.damage import DamageReports, describe_existing
from jjq.api.topic import Topic
from jjq.catalog.meta_keys import Meta
from jjq.catalog.uploads import Tiers
from jjq.engine.channels.channel import all_channels
from jjq.engine.consume import groups, subscriber_admin
from jjq.engine.consume.cursors import add_base_rows
from jjq.engine.jobs.reader_list import ReaderList
from jjq.engine.jobs.readers import describe_missing, describe_readers
from jjq.engine.maintenance.scheduler import last_run
from jjq.engine.pipes.admin import EnginePipes
from jjq.engine.swaps import hidden_reports
from jjq.engine.topic_log import all_topics, log_reader
from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.errors import DamagedSegment, JjqError
from jjq.model import PartitionLag, PartitionOffsets
from jjq.scans.history import original_start_offsets
from jjq.storage.bucket.cold import ColdSettings
from jjq.storage.bucket.reader import estimate_offset
from jjq.storage.context import Context
from jjq.storage.space import StoreUsage, Usage
from jjq.storage.statistics import RATE_S, ChannelFigures, StoreFigures, TopicFigures

_NOTICE_US = 30_000_000  # a broker renews its notice every ten seconds


def stats(context: Context, topic: str | None = None, *, with_space: bool = True) -> dict[str, Any]:
    """See `Store.stats` and `Backend.stats`."""
    context.catalog.check_not_replaced()  # a replaced directory would mix the figures of two stores
    subscriptions = [
        {"names": sorted(subscription.names), "patterns": sorted(subscription.patterns)}
        for subscription in context.coordinator.subscriptions()
        if topic is None or subscription.matches(topic)
    ]
    damaged: DamageReports = []
    handles = all_topics(context, topic)
    figures = context.storage.figures(None if topic is None else next(iter(handles)))
    bulk_figures = figures or StoreFigures({}, {}, {})

    # Measure an item singly if the store has no bulk figures, or they omit it because a correction has just moved it.
    def measure_topic(handle: Topic) -> tuple[Topic, TopicFigures]:
        return handle, bulk_figures.topics.get(handle.id) or _topic_figures(context, handle)

    def describe_subscriber(subscriber: Subscriber) -> dict[str, Any]:
        lags = bulk_figures.subscribers.get(subscriber.id)
        if not lags:
            lags = subscriber.lag()
        elif subscriber.topic.row.has_bases:
            lags = add_base_rows(subscriber.topic, lags)
        return _subscriber_stats(subscriber, lags)

    def describe_channel(channel: Channel) -> dict[str, Any]:
        channel_figures = bulk_figures.channels.get(channel.id)
        if channel_figures is None or (channel_figures.is_before_start and channel.topic.row.has_bases):
            channel_figures = _channel_figures(channel)
        return _channel_stats(channel, channel_figures)

    listed_subscribers = subscriber_admin.find_all(context, topic)
    listed_channels = all_channels(context, topic)
    measured_topics = describe_existing(handles.values(), measure_topic, damaged)
    subscribers = describe_existing(listed_subscribers, describe_subscriber, damaged)
    channels = describe_existing(listed_channels, describe_channel, damaged)
    cold_settings = context.cold.settings()
    usage = context.storage.usage() if with_space else StoreUsage(None, None)
    notice = json.loads(context.catalog.meta(Meta.SMALL_BATCHES.key()) or "{}")
    small_batch_rates = notice["rates"] if notice and context.now_us() - notice["at"] < _NOTICE_US else {}
    topics = [
        _topic_stats(handle, totals, archives=cold_settings is not None)
        | {"small_batches_per_s": small_batch_rates.get(handle.name)}
        for handle, totals in measured_topics
    ]
    reader_list = ReaderList(context, topic)
    statistics = {
        "at": context.now_us(),
        "store": _store_stats(context, usage),
        "topics": topics,
        **(hidden_reports.statistics(context, topic) if with_space else {}),
        "cold": _cold_stats(context, cold_settings, usage.bucket, topics, large_objects=topic is None),
        "subscribers": subscribers,
        "channels": channels,
        "groups": _group_stats(context, {str(topic_stats["name"]) for topic_stats in topics}),
        "transactions": PendingTransactions(context).statistics(topic),
        "pipes": [pipe.to_dict() for pipe in EnginePipes(context).all() if topic in (None, pipe.source, pipe.target)],
        "jobs": [measurement.job for measurement in reader_list.jobs],
        "damaged": damaged,
        "subscriptions": subscriptions,
        "hot": context.hot.stats(),
        "maintenance": last_run(context),
    }
    readers = describe_readers(context, statistics, reader_list, [handle.row for handle in handles.values()])
    waits = {handle.id: handle.config.retention_waits for handle in handles.values()}
    return statistics | {"readers": readers + describe_missing(context, statistics, waits)}


def save_small_batches(context: Context, rates: Mapping[str, int]) -> None:
    """Shows in `stats` for a while that small batches keep a broker busy. `rates` has their number a second, by topic."""
    with contextlib.suppress(JjqError):
        notice = json.dumps({"at": context.now_us(), "rates": rates})
        context.catalog.set_meta(Meta.SMALL_BATCHES.key(), notice, durable=False)


def _store_stats(context: Context, usage: StoreUsage) -> dict[str, Any]:
    store_stats: dict[str, Any] = {
        "path": context.location,
        "id": context.id,
        "disk_free_bytes": context.storage.free_bytes(),
    }
    for medium, sizes in usage._asdict().items():
        store_stats[f"{medium}_bytes"] = None if sizes is None else sum(sizes)
        store_stats[medium] = None if sizes is None else sizes._asdict()
    return store_stats


def _cold_stats(
    context: Context,
    settings: ColdSettings | None,
    bucket: Usage | None,
    topics: list[dict[str, Any]],
    *,
    large_objects: bool,
) -> dict[str, Any]:
    uploads = context.catalog.uploads
    tier_stats = [*topics, _tier_stats(uploads.tiers(None), archives=settings is not None)] if large_objects else topics
    return {
        "url": None if settings is None else settings.url,
        **{name: sum(tiers[name] for tiers in tier_stats) for name in Tiers._fields},
        "dead_bytes": 0 if bucket is None else bucket.obsolete_bytes,
        "grace_us": context.cold.grace_us(),
        "warning": context.cold.warning(),
    }


def _tier_stats(tiers: Tiers, *, archives: bool, active_bytes: int = 0) -> dict[str, int]:
    if not archives:
        tiers = tiers._replace(backlog_bytes=0, backlog_files=0)
    return tiers._replace(local_bytes=tiers.local_bytes + active_bytes)._asdict()


def _topic_stats(topic: Topic, figures: TopicFigures, *, archives: bool) -> dict[str, Any]:
    config = topic.config
    (records_before, bytes_before) = topic.row.succession.pushed_before or (0, 0)
    expired_records = figures.start_offset_sum - sum(original_start_offsets(topic.row))
    return {
        "name": topic.name,
        "id": topic.id,
        "partitions": topic.partitions,
        "paused": figures.paused,
        "records": figures.end_offset_sum - figures.start_offset_sum - figures.lost_records,
        "bytes": figures.closed_bytes + figures.active_bytes,
        **_tier_stats(figures.tiers, archives=archives and not config.ephemeral, active_bytes=figures.active_bytes),
        "pushed_records": records_before + figures.end_offset_sum,  # offsets are consecutive
        "pushed_bytes": bytes_before + figures.pushed_bytes,
        # Producers' timestamps are not push times.
        "records_per_s": None
        if figures.recent_records is None or config.timestamps != "broker"
        else figures.recent_records / RATE_S,
        "segments": figures.segments,
        "key": list(config.key) if config.key else None,
        "ephemeral": config.ephemeral,
        "dropped": figures.dropped_records + expired_records if config.ephemeral else None,
    }


def _topic_figures(context: Context, topic: Topic) -> TopicFigures:
    bounds = topic.offsets()
    active_sizes = log_reader(topic).source.active_bytes(range(len(bounds)))
    kinds = context.catalog.segments_by_kind(topic.id)
    closed_bytes = sum(size for _, size in kinds.values())
    closed_end_offsets = {row.partition: row.end_offset for row in context.catalog.partitions(topic.id)}
    # An empty active file does not count as pushed bytes.
    unclosed_bytes = sum(
        size or 0
        for offsets, size in zip(bounds, active_sizes, strict=True)
        if offsets.end > closed_end_offsets[offsets.partition]
    )
    return TopicFigures(
        paused=topic._log.is_paused(),  # the handle is new, so it needs no lookup of a successor
        start_offset_sum=sum(offsets.start for offsets in bounds),
        end_offset_sum=sum(offsets.end for offsets in bounds),
        segments={
            "active": sum(size is not None for size in active_sizes),
            "rolled": kinds.get("arrows", (0, 0))[0],
            "sealed": kinds.get("arrow", (0, 0))[0],
            "lost": kinds.get("lost", (0, 0))[0],
        },
        active_bytes=sum(size or 0 for size in active_sizes),
        closed_bytes=closed_bytes,
        lost_records=sum(lost_rows for *_, lost_rows in context.catalog.segment_counts(topic.id).values()),
        pushed_bytes=max(context.catalog.pushed_bytes(topic.id), closed_bytes) + unclosed_bytes,
        tiers=context.catalog.uploads.tiers(topic.id),
        dropped_records=context.coordinator.count_dropped(topic.id) if topic.config.ephemeral else 0,
        recent_records=_count_recent_records(context, topic, bounds) if topic.config.timestamps == "broker" else None,
    )


def _count_recent_records(context: Context, topic: Topic, bounds: list[PartitionOffsets]) -> int | None:
    try:
        first_offsets = {
            offsets.partition: _first_recent_offset(context, topic, offsets.partition) for offsets in bounds
        }
    except DamagedSegment:
        return None
    start_offsets = {partition: offset for partition, offset in first_offsets.items() if offset is not None}
    return sum(max(0, offsets.end - start_offsets.get(offsets.partition, offsets.end)) for offsets in bounds)


def _first_recent_offset(context: Context, topic: Topic, partition: int) -> int | None:
    since = context.now_us() - RATE_S * 1_000_000
    segment = context.catalog.first_segment_reaching(topic.id, partition, since)
    return estimate_offset(segment, since) if segment and segment.key else topic.reader.seek_time(partition, since)


def _subscriber_stats(subscriber: Subscriber, lag: list[PartitionLag]) -> dict[str, Any]:
    return {
        "name": subscriber.name,
        "id": subscriber.id,
        "topic": subscriber.topic.name,
        "records": sum(partition.records for partition in lag),
        "bytes": sum(partition.bytes for partition in lag),
        "seconds": max((partition.seconds for partition in lag if partition.seconds is not None), default=None),
        "lost": sum(partition.lost for partition in lag),
        "positions": {str(partition.partition): partition.position for partition in lag},
    }


def _group_stats(context: Context, topics: set[str]) -> list[dict[str, Any]]:
    """The lag and members of each Kafka group in each topic. `positions` has the partitions with a commit."""
    rows: dict[tuple[str, str], dict[str, Any]] = {}
    for group in groups.find_all(context, topics):
        for lag in group.partitions:
            new_row = {"name": group.name, "topic": lag.topic, "records": 0, "lost": 0, "positions": {}}
            if (row := rows.setdefault((group.name, lag.topic), new_row)) is new_row:
                row["members"] = sum(lag.topic in member.topics for member in group.members)
            row["records"] += lag.records
            row["lost"] += lag.lost
            if lag.position is not None:
                row["positions"][str(lag.partition)] = lag.position
    return list(rows.values())


def _channel_figures(channel: Channel) -> ChannelFigures:
    paused = channel.paused
    counts = channel.counts()
    seconds = channel.oldest_seconds() if counts.depth or counts.in_flight or counts.deferred else 0.0
    return ChannelFigures(paused, counts, seconds, channel.consumers())


def _channel_stats(channel: Channel, figures: ChannelFigures) -> dict[str, Any]:
    return {
        "name": channel.name,
        "topic": channel.topic.name,
        "paused": figures.paused,
        **asdict(figures.counts),
        "seconds": figures.oldest_seconds,
        "consumers": [asdict(consumer) for consumer in figures.consumers],
    }
