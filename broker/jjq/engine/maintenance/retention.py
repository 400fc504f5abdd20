"""Drops the segments that a topic's retention settings no longer keep."""

from __future__ import annotations

import functools
import logging
from collections import Counter
from collections.abc import Mapping, Sequence

from jjq.base.checks import counted
from jjq.catalog.base import Catalog
from jjq.catalog.retention import Floor, awaited_groups
from jjq.catalog.rows import Statements, topic_row
from jjq.config import TopicConfig
from jjq.engine.swaps.inherited_retention import may_expire
from jjq.model import TopicRow, visible_name
from jjq.reports import MaintenanceReport
from jjq.storage.reader import LOST
from jjq.storage.upkeep import Expired

log = logging.getLogger("jjq.topics")


def has_limit(config: TopicConfig) -> bool:
    return (config.retention_us, config.retention_bytes, config.retention_segments) != (None, None, None)


def has_same_limits(planned: TopicRow, tx: Statements) -> bool:
    """Whether a topic still has the settings under which its expired records were chosen.

    If it has not, the next pass chooses again. A replaced topic also depends on the limits of the current one.
    """
    names = dict.fromkeys([planned.name, visible_name(planned.name)])
    rows = tx.row_each("topic_by_name", [{"name": name} for name in names])
    expiring = may_expire([topic_row(row) for row in rows if row is not None])
    settings = TopicConfig.from_dict(planned.config)
    return any(topic.id == planned.id and TopicConfig.from_dict(topic.config) == settings for topic in expiring)


def drop(
    catalog: Catalog,
    topic: TopicRow,
    expired: Sequence[Expired],
    floors: Mapping[tuple[str, int], Floor],
    due_at: int,
    report: MaintenanceReport,
) -> bool:
    """Drops expired segments, and reports those that an awaited consumer has not read. Returns whether any went."""
    slowest = {each.partition: floors[each[:2]] for each in expired if each[:2] in floors}
    ends = {
        each.partition: min(each.end, slowest[each.partition].offset) if each.partition in slowest else each.end
        for each in expired
        if each.partition not in slowest or each.first_end <= slowest[each.partition].offset
    }
    waits = TopicConfig.from_dict(topic.config).retention_waits
    is_due = functools.partial(has_same_limits, topic)
    dropped = catalog.history.expire(topic.id, ends, waits, due_at, is_due) if ends else []
    report.expired += len(dropped)
    report.expired_records += sum(each.rows for _, each in dropped if each.kind != LOST)
    report.expired_bytes += sum(each.length for _, each in dropped)
    gone = Counter(partition for partition, _ in dropped)
    for each in expired:
        floor = slowest.get(each.partition)
        kept = each.segments - gone[each.partition]
        if floor is not None and floor.offset < each.end and kept > 0:
            report.waiting.append(
                f"{topic.name} partition {each.partition}: keeping {counted(kept, 'expired segment')} for "
                f"{floor.consumer}, which is at offset {floor.offset}"
            )
    if dropped:
        warn_unknown_waits(catalog, topic)
    return bool(dropped)


def warn_unknown_waits(catalog: Catalog, topic: TopicRow) -> None:
    """Warns about unknown names in `retention_waits`. They are allowed, since the consumer may be created later."""
    waits = TopicConfig.from_dict(topic.config).retention_waits
    if isinstance(waits, bool):
        return
    known = {each.name for each in catalog.subscribers() + catalog.channels() if each.topic_id == topic.id}
    known |= {each.name for each in awaited_groups(catalog.driver, {topic.id: waits})}
    for name in waits:
        if name not in known:
            log.warning(
                "topic %r has no subscriber, channel or group %r; retention_waits ignores that name until it has one",
                topic.name,
                name,
            )
