"""Reads the statistics of a shared store with a fixed number of statements, and without a request to its bucket."""

from collections import defaultdict
from collections.abc import Mapping

from jjq.catalog.leases import NEVER
from jjq.catalog.uploads import Tiers
from jjq.model import ChannelCounts, ConsumerInfo, PartitionLag
from jjq.postgres.driver import PostgresDriver, Row
from jjq.storage.statistics import RATE_S, ChannelFigures, StoreFigures, TopicFigures


def run_survey(driver: PostgresDriver, queries: Mapping[str, Mapping[str, object]]) -> dict[str, list[Row]]:
    """Runs statements that visit many partitions, in one snapshot.

    The JIT compiler is off, because compiling them would take longer than running them.
    """
    with driver.snapshot() as tx:
        tx.rows("disable_jit")
        return {name: tx.rows(name, **values) for name, values in queries.items()}


def figures(driver: PostgresDriver, topic_id: str | None) -> StoreFigures | None:
    """Returns the statistics of one topic, or of all topics, with their subscribers and channels.

    Returns None if the table of segment totals cannot be read. That happens if a reader has opened a store of release
    0.2.0, or lacks the privilege for that table.
    """
    if not driver.rows("has_segment_totals"):
        return None
    now = driver.now_us()
    values = {"topic_id": topic_id or "", "now": now, "since": now - RATE_S * 1_000_000, "never": NEVER}
    queries = dict.fromkeys(("topic_figures", "consumer_lags", "live_consumers", "channel_figures"), values)
    topics, lag_rows, members, channels = driver.retry(lambda: run_survey(driver, queries)).values()
    lags: dict[str, dict[str, list[PartitionLag]]] = {"subscriber": defaultdict(list), "channel": defaultdict(list)}
    for row in lag_rows:
        lags[row[0]][row[1]].append(_parse_lag(row[2:], now))
    consumers = defaultdict(list)
    for channel_id, *fields in members:
        consumers[channel_id].append(ConsumerInfo(*fields))
    return StoreFigures(
        {row[0]: _parse_topic_figures(row[1:]) for row in topics},
        dict(lags["subscriber"]),
        {
            channel_id: ChannelFigures(
                paused,
                ChannelCounts(*counts),
                _oldest_age(lags["channel"][str(channel_id)]),
                consumers[channel_id],
                any(lag.position < lag.start for lag in lags["channel"][str(channel_id)]),
            )
            for channel_id, paused, *counts in channels
        },
    )


def _parse_topic_figures(row: Row) -> TopicFigures:
    paused, start_offsets, end_offsets, active, active_bytes, rolled, rolled_bytes, sealed, sealed_bytes, *rest = row
    lost, lost_records, pushed_bytes, dropped, recent = rest
    closed_bytes = rolled_bytes + sealed_bytes
    return TopicFigures(
        paused=paused,
        start_offset_sum=start_offsets,
        end_offset_sum=end_offsets,
        segments={"active": active, "rolled": rolled, "sealed": sealed, "lost": lost},
        active_bytes=active_bytes,
        closed_bytes=closed_bytes,
        lost_records=lost_records,
        pushed_bytes=max(pushed_bytes, closed_bytes) + active_bytes,
        tiers=Tiers(rolled_bytes, sealed_bytes, rolled_bytes, rolled),
        dropped_records=dropped,
        recent_records=recent,
    )


def _parse_lag(row: Row, now: int) -> PartitionLag:
    partition, position, start, end, records, size, lost, min_ts, max_ts, timestamp, ts_bytes = row
    # These bytes come from a batch whose checksum was not verified, so an impossible time is treated as unknown.
    if ts_bytes:
        timestamp = int.from_bytes(ts_bytes, "little", signed=True)
        timestamp = timestamp if min_ts <= timestamp <= max_ts else None
    seconds = 0.0 if not records else None if timestamp is None else max(0, now - timestamp) / 1_000_000
    return PartitionLag(
        partition=partition,
        position=position,
        start=start,
        end=end,
        records=records,
        bytes=size,
        seconds=seconds,
        lost=lost,
    )


def _oldest_age(lags: list[PartitionLag]) -> float | None:
    ages = [lag.seconds for lag in lags if lag.position < lag.end]
    return None if None in ages else max(filter(None, ages), default=0.0)
