"""Drops the segments that a topic's retention settings no longer keep."""

import functools
from collections import Counter
from collections.abc import Mapping, Sequence

from jjq.base.checks import counted
from jjq.catalog.base import Catalog
from jjq.catalog.retention import RetentionFloor
from jjq.catalog.rows import Statements, topic_row
from jjq.config import TopicConfig
from jjq.engine.swaps.inherited_retention import select_expiring_topics
from jjq.model import TopicRow, visible_name
from jjq.reports import MaintenanceReport
from jjq.storage.reader import LOST
from jjq.storage.upkeep import ExpiredSegments


def has_limit(config: TopicConfig) -> bool:
    return (config.retention_us, config.retention_bytes, config.retention_segments) != (None, None, None)


def has_same_limits(planned_topic: TopicRow, tx: Statements) -> bool:
    """Returns whether a topic still has the settings under which its expired records were chosen.

    After a change, the next pass chooses the records again. A replaced topic is looked up together with its
    replacement, because it also depends on the replacement's retention limits.
    """
    names = dict.fromkeys([planned_topic.name, visible_name(planned_topic.name)])
    rows = tx.row_each("topic_by_name", [{"name": name} for name in names])
    expiring_topics = select_expiring_topics([topic_row(row) for row in rows if row is not None])
    settings = planned_topic.settings
    return any(topic.id == planned_topic.id and topic.settings == settings for topic in expiring_topics)


def drop(
    catalog: Catalog,
    topic: TopicRow,
    expiries: Sequence[ExpiredSegments],
    floors: Mapping[tuple[str, int], RetentionFloor],
    due_at: int,
    report: MaintenanceReport,
) -> bool:
    """Drops a topic's expired segments, and returns whether any were dropped.

    `floors` has the slowest awaited consumer by topic ID and partition. Segments that it has not read are kept, and are
    listed in `report.waiting`.
    """
    slowest_consumers = {expiry.partition: floors[expiry[:2]] for expiry in expiries if expiry[:2] in floors}
    end_offsets = {
        expiry.partition: min(expiry.end, slowest_consumers[expiry.partition].offset)
        if expiry.partition in slowest_consumers
        else expiry.end
        for expiry in expiries
        if expiry.partition not in slowest_consumers or expiry.first_end <= slowest_consumers[expiry.partition].offset
    }
    waits = topic.settings.retention_waits
    is_due = functools.partial(has_same_limits, topic)
    dropped_segments = catalog.history.expire(topic.id, end_offsets, waits, due_at, is_due) if end_offsets else []
    report.expired += len(dropped_segments)
    report.expired_records += sum(segment.rows for _, segment in dropped_segments if segment.kind != LOST)
    report.expired_bytes += sum(segment.length for _, segment in dropped_segments)
    dropped_counts = Counter(partition for partition, _ in dropped_segments)
    for expiry in expiries:
        floor = slowest_consumers.get(expiry.partition)
        retained_count = expiry.segments - dropped_counts[expiry.partition]
        if floor is not None and floor.offset < expiry.end and retained_count > 0:
            report.waiting.append(
                f"{topic.name} partition {expiry.partition}: keeping {counted(retained_count, 'expired segment')} for "
                f"{floor.consumer}, which is at offset {floor.offset}"
            )
    return bool(dropped_segments)
