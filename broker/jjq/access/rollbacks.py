"""The periods between a backup and its restore. The restored store does not know what its tables held then."""

from collections.abc import Iterable
from typing import Any

from jjq.base.clock import format_iso
from jjq.errors import DataLoss
from jjq.history.failovers import Failover
from jjq.history.topic_state import Rollback
from jjq.model import TopicRow


def with_rollback(topic: TopicRow, new_period: Rollback) -> TopicRow:
    """Adds a period to a topic, and joins it with those that it touches."""
    periods = list(topic.state.rollbacks)
    while periods and periods[-1].restored_at >= new_period.backed_up_at:
        earlier_period = periods.pop()
        new_period = new_period._replace(backed_up_at=min(earlier_period.backed_up_at, new_period.backed_up_at))
    return topic.with_state(topic.state._replace(rollbacks=[*periods, new_period]))


def loss_at(topic: TopicRow, name: str, time_us: int, failovers: Iterable[Failover]) -> DataLoss | None:
    """Returns the error for a time between a backup and its restore or during a failover, or None for any other."""
    for period in topic.state.rollbacks:
        if period.backed_up_at < time_us < period.restored_at:
            return _data_loss_error(
                name,
                f"the state of topic {name!r} at {format_iso(time_us)} is lost, because a backup from "
                f"{format_iso(period.backed_up_at)} was restored at {format_iso(period.restored_at)}; use a time outside that "
                "period, and discard whatever was computed from the topic during it",
            )
    for failover in failovers:
        if failover.since < time_us < failover.until:
            since = format_iso(failover.since)
            return _data_loss_error(
                name,
                f"the state of topic {name!r} at {format_iso(time_us)} is unknown, because the database was restored or has "
                f"failed over, and has no writes from {since} to {format_iso(failover.until)}. If it lost none, as with "
                f"synchronous replication, use the time {since}, which gives the same rows. Otherwise also discard "
                "whatever was computed from the topic during that period",
                known_until=since,
            )
    return None


def _data_loss_error(name: str, message: str, **details: Any) -> DataLoss:
    return DataLoss(message, topic=name, partition=0, asked=0, earliest=0, lost=0, **details)
