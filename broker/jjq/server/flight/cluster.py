"""Flight actions that list a cluster's brokers and direct reads to the owners of segments."""

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import asdict, astuple, replace
from typing import Any

from jjq import wire
from jjq.errors import DataLoss, InvalidArgument
from jjq.model import Slice
from jjq.server.flight.actions import MAX_RANGES, FlightCall, action, check_strings
from jjq.wire import Ticket


@action
def brokers(call: FlightCall) -> list[dict[str, Any]]:
    """List the live brokers of a shared store."""
    call.caller.authorize("stats", None)
    return [asdict(info) for info in call.store.brokers()]


@action
def retire_sessions(call: FlightCall, sessions: Any) -> None:
    """End up to eight sessions that a client has left on other brokers. Only that client knows their IDs."""
    for session_id in check_strings(sessions, "sessions")[-8:]:
        if call.state.cluster is not None and len(session_id) <= 64:
            call.state.cluster.retire_session(session_id)


@action
def locate(call: FlightCall, ticket: Any) -> list[Any]:
    """Split a ticket, in order, into `broker, ranges`. The broker is a URL, or null for this one."""
    if not isinstance(ticket, bytes):
        raise InvalidArgument("ticket must be the bytes of a ticket from GetFlightInfo")
    return [
        [url, [astuple(extent) for extent in shard.ranges]] for url, shard in split_ticket(call, Ticket.unpack(ticket))
    ]


def split_ticket(call: FlightCall, ticket: Ticket) -> list[tuple[str | None, Ticket]]:
    """Divide a ticket among the brokers that own its segments. None stands for this broker."""
    topic = call.topic("read", ticket.topic_id)
    cluster = call.state.cluster
    if cluster is None or not 0 < len(ticket.ranges) <= MAX_RANGES:
        return [(None, ticket)]

    def slices() -> Iterator[Slice]:
        count = 0
        for extent in ticket.ranges:
            range_slices = [Slice(topic.id, topic.name, extent.partition, extent.start, extent.end, extent.lineage, 0)]
            # A range that cannot be planned stays unsplit. Its read reports the error, after the earlier rows.
            with contextlib.suppress(DataLoss, InvalidArgument):
                plan = topic.plan(*astuple(extent)) if count < MAX_RANGES else []
                planned_rows = sum(log_slice.end - log_slice.start for log_slice in plan)
                if planned_rows == extent.end - extent.start:
                    range_slices = plan
            count += len(range_slices)
            yield from range_slices

    def owner(log_slice: Slice) -> str | None:
        url = cluster.owner(log_slice.segment.uuid) if log_slice.segment is not None and log_slice.segment.key else None
        return None if url == cluster.own_url else url

    return [(url, replace(ticket, ranges=wire.ranges_of(list(run)))) for url, run in itertools.groupby(slices(), owner)]
