"""Flight actions on the positions of streaming writers."""

from collections.abc import Sequence
from typing import Any

from jjq.base.checks import check_list
from jjq.history.queries import ReadTopic
from jjq.model import check_name
from jjq.server.flight.actions import FlightCall, action
from jjq.server.operations import rights
from jjq.server.operations.internals import writer_positions


@action
def accept_writer(call: FlightCall, writer_id: Any) -> None:
    """Let a writer's next commit leave a gap or repeat rows."""
    call.caller.authorize("writer.reset", None)
    writer_positions(call.store).accept(writer_id)


@action
def rewind_writer(call: FlightCall, writer_id: Any, version: Any) -> None:
    """Return a writer to the offsets that it had at a version of its target."""
    call.caller.authorize("writer.reset", None)
    writer_positions(call.store).rewind(writer_id, version)


@action
def writer_removals(call: FlightCall, writer_id: Any) -> list[Any]:
    """List what has removed all rows since a writer's last commit, in the targets that the caller may read or write."""
    removals = writer_positions(call.store).removals(writer_id)
    return [list(removal) for removal in removals if call.can("read", removal.topic) or call.can("push", removal.topic)]


@action
def subscriber_owners(call: FlightCall, subscribers: Any, query_id: Any = None) -> list[Any]:
    """List the writers of some subscribers, with their offsets in the topics that the caller may read."""
    names = [
        check_name(name, "subscriber") for name in check_list(subscribers, str, "subscribers must be a list of names")
    ]
    owners = []
    for owner in writer_positions(call.store).owners(names, query_id):
        sources = _encode_readable(call, owner.sources)
        if sources:
            owners.append([owner.writer, owner.subscribers, sources])
    return owners


@action
def table_queries(call: FlightCall, topic_id: Any) -> list[dict[str, Any]]:
    """List the streaming queries of a table. A caller that may not read a query's sources learns nothing of them.

    As in `versions`, a writer from before a rename has no name for a caller that may not read every topic.
    """
    topic = call.refreshed_topic("commit", topic_id)
    queries = writer_positions(call.store).table_queries(topic.id)
    shown_from = rights.writers_shown_from(call.caller, topic) if queries else 0
    descriptions = []
    for query in queries:
        fields = query._asdict()
        if query.committed_at < shown_from:
            fields |= {"writer": "", "can_resume": False, "subscribers": [], "application_id": None}
        if query.sources is not None:
            fields["sources"] = _encode_readable(call, query.sources)
        if not query.sources or len(fields["sources"]) < len(query.sources):
            fields |= {"subscribers": [], "application_id": None}
        descriptions.append(fields)
    return descriptions


def _encode_readable(call: FlightCall, sources: Sequence[ReadTopic]) -> list[Any]:
    return [[topic.name, topic.id, list(topic.offsets.items())] for topic in sources if call.can("read", topic.name)]
