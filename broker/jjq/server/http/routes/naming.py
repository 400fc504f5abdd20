"""Routes that replace and rename topics, and declare namespaces."""

from typing import Any

from starlette.responses import Response

from jjq.base.clock import format_iso
from jjq.model import check_name
from jjq.scans.listing import list_versions as versions_of
from jjq.server.auth.guard import ANY, PERMISSION_FOR
from jjq.server.http.bodies import TOPIC_NAME, NewDraft, Rename
from jjq.server.http.parameters import TOPIC
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import TOPIC_INFO, shape
from jjq.server.http.routes.topics import parse_columns, topic_json
from jjq.server.http.routing import RouteTable, path, query
from jjq.server.operations import rights

table = RouteTable("Replacing topics")
_NAMESPACE = path("name", "A prefix of topic names.", pattern=TOPIC_NAME)


@table.operation(
    "POST",
    "/api/topics/{topic}/drafts",
    "topic.create",
    "Create a hidden topic to replace this one. Fill it under the returned `name`, URL-encoded.",
    parameters=[TOPIC],
    body=NewDraft,
    returns=TOPIC_INFO,
    statuses=[201],
)
async def draft_topic(request: Request) -> Response:
    body = await request.json_body()
    if "schema" in body:
        body["schema"] = parse_columns(body["schema"])
    draft = await request.run(request.store.draft_topic, request.arguments["topic"], **body)
    return Json(await request.run(topic_json, draft), 201)


@table.operation(
    "POST",
    "/api/topics/{topic}/swap",
    "topic.replace",
    "Swap a draft in.",
    parameters=[path("topic", "The draft's name.")],
    returns=TOPIC_INFO,
)
async def swap_topic(request: Request) -> dict[str, Any]:
    return await request.run(lambda: topic_json(request.store.swap_topic(request.arguments["topic"])))


@table.operation(
    "POST",
    "/api/topics/{topic}/revert",
    "topic.revert",
    "Replace a topic with a copy of the one that it replaced, or undo an overwrite that only appended.",
    parameters=[TOPIC, query("force", "Revert even if the topic has gained records since.", bool)],
    returns=TOPIC_INFO,
)
async def revert_topic(request: Request) -> dict[str, Any]:
    arguments = request.arguments
    topic = await request.run(
        rights.revert_topic, request.store, request.caller, arguments["topic"], bool(arguments["force"])
    )
    return await request.run(topic_json, topic)


_VERSION = shape(
    "Version",
    "A state of a table. `rows_removed` is null if it is unknown.",
    version=int,
    timestamp=str,
    operation=str,
    rows_added=int,
    rows_removed=int | None,
    writer=str | None,
    readable=bool,
    topic_id=str,
)


@table.operation(
    "GET",
    "/api/topics/{topic}/versions",
    "read",
    "List a table's versions, newest first.",
    parameters=[
        TOPIC,
        query("limit", "The most versions to return.", int),
        query("record", "First record a version for the latest pushes, if the caller may write.", bool, default=True),
    ],
    returns=shape(
        "Versions", "`newer_records` counts those after the newest version.", versions=[_VERSION], newer_records=int
    ),
)
async def list_versions(request: Request) -> dict[str, Any]:
    return await request.run(_describe_versions, request)


def _describe_versions(request: Request) -> dict[str, Any]:
    topic = request.topic()
    limit = request.arguments["limit"]
    record = request.arguments["record"] is not False and request.caller.can(PERMISSION_FOR["push"], topic.name)
    versions, newer_records = versions_of(topic, limit, record=record)
    versions = rights.visible_versions(request.store, request.caller, topic, versions)
    documents = [version.to_dict() | {"timestamp": format_iso(version.timestamp)} for version in versions]
    return {"versions": documents, "newer_records": newer_records}


@table.operation(
    "DELETE",
    "/api/topics/{topic}/replaced",
    "topic.erase",
    "Delete all topics that this one replaced, and all its drafts.",
    parameters=[TOPIC],
)
async def erase_replaced(request: Request) -> None:
    await request.run(request.store.erase_replaced, request.arguments["topic"])


@table.operation(
    "POST",
    "/api/topics/{topic}/rename",
    "topic.rename",
    "Rename a topic.",
    parameters=[TOPIC],
    body=Rename,
    scope="body",
    returns=TOPIC_INFO,
)
async def rename_topic(request: Request) -> dict[str, Any]:
    request.caller.require(PERMISSION_FOR["topic.rename"], request.arguments["topic"])
    name = (await request.json_body())["name"]
    topic = await request.run(rights.rename_topic, request.store, request.caller, request.arguments["topic"], name)
    return await request.run(topic_json, topic)


@table.operation(
    "GET",
    "/api/namespaces",
    "topic.list",
    "List the declared namespaces.",
    returns=shape("Namespaces", "Those on which the caller has any permission.", namespaces=list),
    scope="list",
)
async def list_namespaces(request: Request) -> dict[str, Any]:
    names = await request.run(request.store.namespaces)
    return {"namespaces": [name for name in names if request.caller.can(ANY, f"{name}.*")]}


@table.operation(
    "PUT",
    "/api/namespaces/{name}",
    "namespace.alter",
    "Declare a namespace for SQL.",
    parameters=[_NAMESPACE],
    scope="body",
)
async def create_namespace(request: Request) -> None:
    await request.run(request.store.create_namespace, _authorize_namespace(request))


@table.operation(
    "DELETE",
    "/api/namespaces/{name}",
    "namespace.alter",
    "Remove a namespace's declaration, but no topic.",
    parameters=[_NAMESPACE],
    scope="body",
)
async def delete_namespace(request: Request) -> None:
    await request.run(request.store.delete_namespace, _authorize_namespace(request))


def _authorize_namespace(request: Request) -> str:
    name = check_name(request.arguments["name"], "topic")
    request.authorize("namespace.alter", f"{name}.*")
    return name
