"""Flight actions that list a cluster's brokers and direct reads to the owners of segments."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import asdict, astuple, replace
from typing import Any

from jjq import wire
from jjq.base.checks import flag
from jjq.errors import DataLoss, InvalidArgument
from jjq.model import Slice
from jjq.server.flight.actions import MAX_RANGES, Call, action, texts
from jjq.wire import Ticket


@action
def brokers(call: Call, other_urls: Any = False) -> list[dict[str, Any]]:
    """List the live brokers of a shared store. `other_urls` adds that key, which clients of 0.2.0 reject."""
    call.caller.authorize("stats", None)
    omitted = () if flag(other_urls, "other_urls") else ("other_urls",)
    return [{key: value for key, value in asdict(each).items() if key not in omitted} for each in call.store.brokers()]


@action
def retire_sessions(call: Call, sessions: Any) -> None:
    """End up to eight sessions that a client has left on other brokers. Only that client knows their IDs."""
    for each in texts(sessions, "sessions")[-8:]:
        if call.state.cluster is not None and len(each) <= 64:
            call.state.cluster.retire(each)


@action
def locate(call: Call, ticket: Any) -> list[Any]:
    """Split a ticket, in order, into `broker, ranges`. The broker is a URL, or null for this one."""
    if not isinstance(ticket, bytes):
        raise InvalidArgument("ticket must be the bytes of a ticket from GetFlightInfo")
    return [[url, [astuple(each) for each in part.ranges]] for url, part in split(call, Ticket.unpack(ticket))]


def split(call: Call, ticket: Ticket) -> list[tuple[str | None, Ticket]]:
    """Divide a ticket among the brokers that own its segments. None stands for this broker."""
    topic = call.topic("read", ticket.topic_id)
    cluster = call.state.cluster
    if cluster is None or not 0 < len(ticket.ranges) <= MAX_RANGES:
        return [(None, ticket)]

    def slices() -> Iterator[Slice]:
        count = 0
        for each in ticket.ranges:
            planned = [Slice(topic.id, topic.name, each.partition, each.start, each.end, each.lineage, 0)]
            # Any error is left to the read, which first delivers the earlier rows.
            with contextlib.suppress(DataLoss, InvalidArgument):
                found = topic.plan(*astuple(each)) if count < MAX_RANGES else []
                if sum(one.end - one.start for one in found) == each.end - each.start:
                    planned = found
            count += len(planned)
            yield from planned

    def owner(each: Slice) -> str | None:
        url = cluster.owner(each.segment.uuid) if each.segment is not None and each.segment.key else None
        return None if url == cluster.own_url else url

    return [(url, replace(ticket, ranges=wire.ranges_of(list(run)))) for url, run in itertools.groupby(slices(), owner)]
