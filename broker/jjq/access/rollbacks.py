"""The periods between a backup and its restore. The restored store does not know what its tables held then."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from jjq.base.clock import format_iso
from jjq.errors import DataLoss
from jjq.history.failovers import Failover
from jjq.model import TopicRow

ROLLBACKS = "rollbacks"  # an entry beside a topic's stored settings


class Rollback(NamedTuple):
    backed_up_at: int
    restored_at: int


def rollbacks_of(topic: TopicRow) -> list[Rollback]:
    return [Rollback(*times) for times in topic.config.get(ROLLBACKS, ())]


def with_rollback(topic: TopicRow, new_period: Rollback) -> TopicRow:
    """Adds a period to a topic, and joins it with those that it touches."""
    periods = rollbacks_of(topic)
    while periods and periods[-1].restored_at >= new_period.backed_up_at:
        earlier_period = periods.pop()
        new_period = new_period._replace(backed_up_at=min(earlier_period.backed_up_at, new_period.backed_up_at))
    stored_periods = [list(period) for period in (*periods, new_period)]
    return replace(topic, config=topic.config | {ROLLBACKS: stored_periods})


def loss_at(topic: TopicRow, name: str, time_us: int, failovers: Iterable[Failover]) -> DataLoss | None:
    """Returns the error for a time between a backup and its restore or during a failover, or None for any other."""
    for period in rollbacks_of(topic):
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
