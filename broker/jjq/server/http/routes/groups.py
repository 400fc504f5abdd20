"""Routes for Kafka's consumer groups and transactions."""

from typing import Any

from jjq.api.consume.groups import GroupInfo
from jjq.server.http.bodies import Body, Start
from jjq.server.http.parameters import TOPIC_FILTER
from jjq.server.http.records import format_instant, parse_start_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import OBJECTS, shape
from jjq.server.http.routing import RouteTable, path, query
from jjq.server.http.seek_previews import SEEK_PREVIEW, move_json
from jjq.server.operations import groups

table = RouteTable("Kafka groups")

NAME = path("group", "Group ID.")
GROUP = shape(
    "Group",
    "A Kafka consumer group, limited to the topics that the token may read. A partition's `position` is null until the "
    "group commits there.",
    name=str,
    state=str,
    used_at=str | None,
    topics=list[str],
    records=int,
    lost=int,
    members=OBJECTS,
    partitions=OBJECTS,
    damaged=list[str],
    protocol=str | None,
)


class GroupResetPreview(Body):
    start: Start
    topic: str | None = None


class GroupReset(GroupResetPreview):
    create: bool = False


class GroupOffsets(Body):
    offsets: dict[str, dict[str, int]]


def _to_json(group: GroupInfo) -> dict[str, Any]:
    return group.to_dict() | {"used_at": format_instant(group.used_at)}


@table.operation(
    "GET",
    "/api/groups",
    "group.list",
    "List Kafka consumer groups with their members and lag.",
    parameters=[TOPIC_FILTER],
    returns=shape("Groups", "The groups of readable topics.", groups=[GROUP]),
    scope="list",
)
async def list_groups(request: Request) -> dict[str, Any]:
    topic = request.arguments["topic"]
    return {
        "groups": await request.run(lambda: [*map(_to_json, groups.list_groups(request.store, request.caller, topic))])
    }


@table.operation(
    "GET",
    "/api/groups/{group}",
    "group.list",
    "Get a group's members and its lag in each partition.",
    parameters=[NAME],
    returns=GROUP,
    scope="group",
)
async def describe_group(request: Request) -> dict[str, Any]:
    return _to_json(await request.run(groups.describe_group, request.store, request.caller, request.arguments["group"]))


@table.operation(
    "POST",
    "/api/groups/{group}/reset",
    "group.reset",
    "Move a group's offsets, in one topic or in all of its topics. A group with members gets `group_busy`.",
    parameters=[NAME],
    body=GroupReset,
    returns=GROUP,
    scope="group",
)
async def reset_group(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    name = request.arguments["group"]
    start = parse_start_json(body["start"])
    topic = body.get("topic")
    create = body.get("create", False)
    return _to_json(await request.run(groups.reset, request.store, request.caller, name, start, topic, create))


@table.operation(
    "POST",
    "/api/groups/{group}/reset/preview",
    "group.reset",
    "Show where a reset would move a group's offsets. It changes nothing.",
    parameters=[NAME],
    body=GroupResetPreview,
    returns=SEEK_PREVIEW,
    scope="group",
)
async def preview_reset(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    name = request.arguments["group"]
    start = parse_start_json(body["start"])
    new_offsets = await request.run(groups.plan_reset, request.store, request.caller, name, start, body.get("topic"))
    group = await request.run(request.store.group, name)
    old_offsets = {(lag.topic, lag.partition): lag.position for lag in group.partitions}
    moves = []
    for target in new_offsets:
        old_offset = old_offsets.get((target.topic, target.partition))
        moves.append(move_json(target.topic, target.partition, old_offset, target.offset))
    return {"moves": moves}


@table.operation(
    "POST",
    "/api/groups/{group}/offsets",
    "group.reset",
    "Set a group's offsets in several topics at once. `offsets` maps each topic to its offsets by partition.",
    parameters=[NAME],
    body=GroupOffsets,
    returns=GROUP,
    scope="group",
)
async def set_offsets(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    starts = {topic: parse_start_json(offsets) for topic, offsets in body["offsets"].items()}
    name = request.arguments["group"]
    return _to_json(await request.run(groups.set_offsets, request.store, request.caller, name, starts))


@table.operation(
    "DELETE",
    "/api/groups/{group}",
    "group.delete",
    "Delete a group. The topics keep their records. A group with members gets `group_busy`.",
    parameters=[NAME, query("topic", "Delete only the group's offsets in this topic.")],
    scope="group",
)
async def delete_group(request: Request) -> None:
    arguments = request.arguments
    await request.run(groups.delete, request.store, request.caller, arguments["group"], arguments["topic"])


@table.operation(
    "POST",
    "/api/transactions/{transaction}/abort",
    "transaction.abort",
    "Abort an open transaction. Its records and offsets are discarded, and its producer is fenced.",
    parameters=[path("transaction", "Transactional ID.")],
    returns=shape(
        "TransactionAbort", "`aborted` is false if the transaction had ended or was committing.", aborted=bool
    ),
    scope="transaction",
)
async def abort_transaction(request: Request) -> dict[str, Any]:
    name = request.arguments["transaction"]
    return {"aborted": await request.run(groups.abort_transaction, request.store, request.caller, name)}
