"""Routes for topics."""

import contextlib
from dataclasses import asdict
from typing import Any

import pyarrow as pa
from starlette.responses import Response

from jjq.access.by_name import by_name
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns.type_names import parse_data_type
from jjq.errors import DamagedSegment, InvalidArgument, StoreError
from jjq.model import SegmentInfo, TopicOffsets
from jjq.server.auth.guard import ANY
from jjq.server.http.bodies import NewTopic, TopicChanges, Trim
from jjq.server.http.cursors import convert_start
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import TOPIC
from jjq.server.http.records import format_instant
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import DAMAGE, OBJECTS, TOPIC_INFO, shape
from jjq.server.http.routing import RouteTable, query
from jjq.store import Store

table = RouteTable("Topics")


def parse_columns(columns: dict[str, str]) -> pa.Schema:
    try:
        return pa.schema([pa.field(name, _type_of(name, text)) for name, text in columns.items()])
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"a column name contains an unpaired surrogate: {short_repr(error.object)}") from error


def _type_of(name: str, text: str) -> pa.DataType:
    try:
        return parse_data_type(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"column {short_repr(name)}: {error.message}") from error


@table.operation(
    "GET",
    "/api/topics",
    "topic.list",
    "List topics.",
    returns=shape("Topics", "Topics on which the caller has any permission.", topics=OBJECTS, damaged=[DAMAGE]),
    scope="list",
)
async def list_topics(request: Request) -> dict[str, Any]:
    return await request.run(_list_visible_topics, request)


def _list_visible_topics(request: Request) -> dict[str, Any]:
    topics = [topic for topic in request.store.topics() if request.caller.can(ANY, topic.name)]
    offsets: dict[str, TopicOffsets] = {}
    with contextlib.suppress(DamagedSegment, StoreError):  # falls back to reading each topic separately
        offsets = request.store.offsets(matching={topic.name for topic in topics}.__contains__)

    def summarize(topic: Topic) -> dict[str, Any]:
        partitions = offsets[topic.name].partitions if topic.name in offsets else topic.offsets()
        return {
            "name": topic.name,
            "id": topic.id,
            "partitions": len(partitions),
            "records": sum(bounds.end - bounds.start for bounds in partitions),
        }

    return request.listing("topics", topics, summarize)


@table.operation(
    "POST",
    "/api/topics",
    "topic.create",
    "Create a topic.",
    body=NewTopic,
    returns=TOPIC_INFO,
    statuses=[201],
    scope="body",
)
async def create_topic(request: Request) -> Response:
    body = await request.json_body()
    name = body.pop("name")
    request.authorize("topic.create", name)
    columns = body.pop("schema", None)
    schema = None if columns is None else parse_columns(columns)
    topic = await request.run(request.store.create_topic, name, schema=schema, **body)
    return Json(await request.run(topic_json, topic), 201)


def topic_json(topic: Topic) -> dict[str, Any]:
    info = topic.describe()
    for old_topic in filter(
        None, (info.get("replaced"), info.get("replaced_older"), *info.get("replaced_earlier", ()))
    ):
        old_topic.update({name: format_instant(old_topic[name]) for name in ("at", "kept_until")})
    for draft in info.get("drafts", ()):
        draft["at"] = format_instant(draft["at"])
    if "redacted_at" in info:
        info["redacted_at"] = format_instant(info["redacted_at"])
    columns = columns_json(topic)
    return {**info, "created_at": format_instant(info["created_at"]), "paused": topic.paused, "columns": columns}


def columns_json(topic: Topic) -> list[dict[str, Any]] | None:
    """Describe the columns as a list, because JavaScript reorders the keys of an object that look like numbers."""
    fields = topic.schema or ()
    return [{"name": field.name, "type": str(field.type), "nullable": field.nullable} for field in fields] or None


@table.operation(
    "GET", "/api/topics/{topic}", "topic.describe", "Describe a topic.", parameters=[TOPIC], returns=TOPIC_INFO
)
async def describe_topic(request: Request) -> dict[str, Any]:
    return await request.run(lambda: topic_json(request.topic()))


@table.operation(
    "GET",
    "/api/topics/{topic}/offsets",
    "topic.describe",
    "Get offsets, or resolve a position.",
    parameters=[
        TOPIC,
        query("at", "A position to resolve: an offset, -100, `earliest`, `latest`, a time, or `-10 minutes`."),
        query("as_end", "Resolve `at` as the end of a range.", bool),
    ],
    returns=shape("Offsets", "Offsets [start, end) by partition.", partitions=OBJECTS, at=dict, optional=["at"]),
)
async def read_offsets(request: Request) -> dict[str, Any]:
    arguments = request.arguments

    def offsets(topic: Topic) -> dict[str, Any]:
        response: dict[str, Any] = {"partitions": [asdict(bounds) for bounds in topic.offsets()]}
        if arguments["at"] is not None:
            offsets_at = topic.resolve(convert_start(arguments["at"], lambda: topic), end=bool(arguments["as_end"]))
            response["at"] = {str(partition): offset for partition, offset in sorted(offsets_at.items())}
        return response

    return await request.read_topic(offsets)


@table.operation(
    "PATCH",
    "/api/topics/{topic}",
    "topic.alter",
    "Change settings, or add partitions or columns.",
    parameters=[TOPIC],
    body=TopicChanges,
    returns=TOPIC_INFO,
    scope="body",
)
async def alter_topic(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    if not body:
        raise RequestError(f"the body is empty; expected any of {', '.join(TopicChanges.__struct_fields__)}")
    request.authorize(
        "topic.alter", request.arguments["topic"]
    )  # after the body, so that invalid requests are not audited
    columns = body.pop("add_columns", None)
    schema = None if columns is None else parse_columns(columns)
    topic = await request.run(request.store.alter_topic, request.arguments["topic"], add_columns=schema, **body)
    request.state.topics.forget(topic.name)
    return await request.run(topic_json, topic)


@table.operation(
    "DELETE",
    "/api/topics/{topic}",
    "topic.delete",
    "Delete a topic with its records, subscribers and channels.",
    parameters=[TOPIC],
)
async def delete_topic(request: Request) -> None:
    await request.run(request.store.delete_topic, request.arguments["topic"])


@table.operation(
    "POST",
    "/api/topics/{topic}/empty",
    "topic.empty",
    "Discard all records and replaced topics. Offsets are not reset.",
    parameters=[TOPIC],
)
async def empty_topic(request: Request) -> None:
    await request.run(lambda: request.topic().empty())


@table.operation(
    "POST",
    "/api/topics/{topic}/trim",
    "topic.trim",
    "Discard the records before a position.",
    parameters=[TOPIC],
    body=Trim,
    returns=shape("Trimmed", "The first offset of each partition.", starts=dict),
)
async def trim_topic(request: Request) -> dict[str, Any]:
    before = (await request.json_body())["before"]

    def trim() -> dict[str, Any]:
        start_offsets = request.topic().trim(convert_start(before, request.topic))
        return {"starts": {str(partition): offset for partition, offset in start_offsets.items()}}

    return await request.run(trim)


@table.operation(
    "POST", "/api/topics/{topic}/pause", "topic.pause", "Stop delivery on all channels.", parameters=[TOPIC]
)
async def pause_topic(request: Request) -> None:
    await request.run(lambda: request.topic().pause())


@table.operation(
    "POST", "/api/topics/{topic}/unpause", "topic.unpause", "Resume delivery on all channels.", parameters=[TOPIC]
)
async def unpause_topic(request: Request) -> None:
    await request.run(lambda: request.topic().unpause())


@table.operation(
    "GET",
    "/api/topics/{topic}/segments",
    "read",
    "List segments; `hot` marks cached ones.",
    parameters=[TOPIC],
    returns=shape("Segments", "Ordered by partition and offset.", segments=OBJECTS),
)
async def list_segments(request: Request) -> dict[str, Any]:
    return {"segments": await request.run(_segments, request.store, request.arguments["topic"])}


def _segments(store: Store, name: str) -> list[dict[str, Any]]:
    segments = by_name(store.topic, lambda find: find(name).segments(), retries_replacements=True)
    hot_ids = {str(segment["id"]) for segment in store.hot.stats().get("segments", ())}
    return [_segment_json(segment, hot_ids) for segment in segments]


def _segment_json(segment: SegmentInfo, hot_ids: set[str]) -> dict[str, Any]:
    document = segment.to_dict()
    del document["path"]
    for name in ("min_timestamp", "max_timestamp", "appended_at"):
        document[name] = format_instant(document[name] or None)
    return document | {"hot": segment.id in hot_ids}
