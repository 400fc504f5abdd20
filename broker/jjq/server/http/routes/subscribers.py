"""Routes for subscribers."""

import re
from collections.abc import Callable
from typing import Any

from starlette.responses import Response

from jjq.api.consume.subscriber import Subscriber
from jjq.base.checks import short_repr
from jjq.errors import TopicDeleted
from jjq.model import LogPosition, Record
from jjq.server.http.bodies import NAME, NewSubscriber, PollCommit, Seek
from jjq.server.http.cursors import convert_start, format_cursor, resume_cursor
from jjq.server.http.errors import RequestError
from jjq.server.http.long_poll import long_poll
from jjq.server.http.parameters import MAX_BYTES, TIMEOUT, TOPIC_FILTER, max_records
from jjq.server.http.records import format_instant, record_json
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import DAMAGE, PAGE, RECORDS, SUBSCRIBER, shape
from jjq.server.http.routing import RouteTable, path, query
from jjq.server.http.seek_previews import SEEK_PREVIEW, move_json
from jjq.server.operations.internals import EngineSubscriber
from jjq.server.operations.limits import pop_many, response_bytes

table = RouteTable("Subscribers")

SUBSCRIBER_NAME = path("subscriber", "Subscriber name.", pattern=NAME)


def _subscriber_json(subscriber: Subscriber) -> dict[str, Any]:
    info = subscriber.describe()
    fields = {key: info[key] for key in ("name", "id", "topic", "on_data_loss", "positions")}
    return fields | {"created_at": format_instant(info["created_at"]), "lag": info["partitions"]}


def _open_subscriber(request: Request, action: str) -> EngineSubscriber:
    """Open the subscriber in the path and authorize the action on its topic."""
    subscriber = request.store.subscriber(request.arguments["subscriber"])
    request.caller.authorize(action, subscriber.topic.name, named=False)
    assert isinstance(subscriber, EngineSubscriber)
    return subscriber


@table.operation(
    "GET",
    "/api/subscribers",
    "subscriber.list",
    "List readable subscribers.",
    parameters=[TOPIC_FILTER],
    returns=shape("Subscribers", "Readable subscribers.", subscribers=[SUBSCRIBER], damaged=[DAMAGE]),
    scope="list",
)
async def list_subscribers(request: Request) -> dict[str, Any]:
    subscribers = await request.run(request.store.subscribers, request.topic_filter())
    visible_subscribers = (subscriber for subscriber in subscribers if request.can_read(subscriber.topic.name))
    return await request.run(request.listing, "subscribers", visible_subscribers, _subscriber_json)


@table.operation(
    "POST",
    "/api/subscribers",
    "subscriber.create",
    "Create a subscriber. A name is generated if none is given.",
    body=NewSubscriber,
    returns=SUBSCRIBER,
    statuses=[201],
    scope="body",
)
async def create_subscriber(request: Request) -> Response:
    body = await request.json_body()
    topic = body.pop("topic")
    request.authorize("subscriber.create", topic)
    start = await request.run(convert_start, body.pop("start", "earliest"), lambda: request.store.topic(topic))
    subscriber = await request.run(request.store.create_subscriber, topic, start=start, **body)
    return Json(await request.run(_subscriber_json, subscriber), 201)


@table.operation(
    "GET",
    "/api/subscribers/{subscriber}",
    "subscriber.list",
    "Get a subscriber's positions and lag.",
    parameters=[SUBSCRIBER_NAME],
    returns=SUBSCRIBER,
    scope="subscriber",
)
async def describe_subscriber(request: Request) -> dict[str, Any]:
    return await request.run(lambda: _subscriber_json(_open_subscriber(request, "subscriber.list")))


@table.operation(
    "DELETE",
    "/api/subscribers/{subscriber}",
    "subscriber.delete",
    "Delete a subscriber. The topic keeps its records.",
    parameters=[SUBSCRIBER_NAME],
    scope="subscriber",
)
async def delete_subscriber(request: Request) -> None:
    await request.run(lambda: request.store.delete_subscriber(_open_subscriber(request, "subscriber.delete").name))


@table.operation(
    "POST",
    "/api/subscribers/{subscriber}/pop",
    "subscriber.use",
    "Take records and advance the cursor. Each record goes to one caller, and is not sent again if the response is "
    "lost.",
    parameters=[SUBSCRIBER_NAME, TIMEOUT, max_records(1, 1000)],
    returns=RECORDS,
    scope="subscriber",
)
async def pop_records(request: Request) -> Any:
    subscriber = await request.run(_open_subscriber, request, "subscriber.use")
    records = await _poll_and_close(request, subscriber, lambda: pop_many(subscriber.pop, request.arguments["max"]))
    return await request.json_response({"records": list(map(record_json, records))})


@table.operation(
    "GET",
    "/api/subscribers/{subscriber}/peek",
    "subscriber.use",
    "Show the next record without advancing.",
    parameters=[SUBSCRIBER_NAME, TIMEOUT],
    returns=RECORDS,
    scope="subscriber",
)
async def peek_record(request: Request) -> Any:
    subscriber = await request.run(_open_subscriber, request, "subscriber.use")
    records = await _poll_and_close(request, subscriber, lambda: pop_many(subscriber.peek, 1))
    return await request.json_response({"records": list(map(record_json, records))})


@table.operation(
    "GET",
    "/api/subscribers/{subscriber}/poll",
    "subscriber.use",
    "Read without advancing. Records are returned again until `next` is committed. Only one consumer can poll at a "
    "time; others get `subscriber_busy`.",
    parameters=[
        SUBSCRIBER_NAME,
        TIMEOUT,
        max_records(500),
        MAX_BYTES,
        query("after", "Continue from the uncommitted `next` of an earlier poll."),
    ],
    returns=PAGE,
    scope="subscriber",
)
async def poll_records(request: Request) -> Any:
    arguments = request.arguments
    limit = arguments["max"]
    byte_limit = response_bytes(arguments["max_bytes"])

    def poll() -> list[Record]:
        records = subscriber.poll(limit, max_bytes=byte_limit)
        positions.update(subscriber.polled())
        return records

    subscriber = await request.run(_open_subscriber, request, "subscriber.use")
    positions: dict[int, LogPosition] = {}
    if arguments["after"] is not None:
        await request.run(_resume, subscriber, arguments["after"])
    records = await _poll_and_close(request, subscriber, poll)
    cursor = format_cursor({subscriber.topic.id: positions}) + (f"~{subscriber.seeks}" if subscriber.seeks else "")
    return await request.json_response({"records": list(map(record_json, records)), "next": cursor})


@table.operation(
    "POST",
    "/api/subscribers/{subscriber}/commit",
    "subscriber.use",
    "Advance the cursor past polled records. It never moves backwards.",
    parameters=[SUBSCRIBER_NAME],
    body=PollCommit,
    returns=SUBSCRIBER,
    scope="subscriber",
)
async def commit_subscriber(request: Request) -> dict[str, Any]:
    text = (await request.json_body())["next"]

    def commit() -> dict[str, Any]:
        with _open_subscriber(request, "subscriber.use") as subscriber:
            subscriber.commit_to(_resume(subscriber, text))
            return _subscriber_json(subscriber)

    return await request.run(commit)


def _resume(subscriber: EngineSubscriber, text: str) -> dict[int, LogPosition]:
    """Make the subscriber continue from a poll's `next` value, and return its positions.

    After a seek, the value ends in `~` and the number of seeks, so that a poll from before a seek cannot be committed.
    """
    match = re.fullmatch(r"(.*)~(\d{1,18})", text, re.ASCII)
    positions = resume_cursor(subscriber.topic, match[1] if match else text)
    if positions is None:
        raise RequestError(f"invalid position {short_repr(text)}; pass `next` from a poll response unchanged")
    subscriber.poll_from(positions, int(match[2]) if match else 0)
    return positions


async def _poll_and_close(request: Request, subscriber: Subscriber, poll: Callable[[], list[Record]]) -> list[Record]:
    try:
        return await long_poll(request, subscriber.topic, poll, request.arguments["timeout"])
    except TopicDeleted:
        await request.run(subscriber.positions)  # reports that the subscriber was deleted with its topic
        raise
    finally:
        await request.run(subscriber.close)


@table.operation(
    "POST",
    "/api/subscribers/{subscriber}/seek",
    "subscriber.use",
    "Move the cursor.",
    parameters=[SUBSCRIBER_NAME],
    body=Seek,
    returns=SUBSCRIBER,
    scope="subscriber",
)
async def seek_subscriber(request: Request) -> dict[str, Any]:
    start = (await request.json_body())["start"]

    def seek() -> dict[str, Any]:
        with _open_subscriber(request, "subscriber.use") as subscriber:
            subscriber.seek(convert_start(start, lambda: subscriber.topic))
            return _subscriber_json(subscriber)

    return await request.run(seek)


@table.operation(
    "POST",
    "/api/subscribers/{subscriber}/seek/preview",
    "subscriber.use",
    "Show where a seek would move the cursor. It changes nothing.",
    parameters=[SUBSCRIBER_NAME],
    body=Seek,
    returns=SEEK_PREVIEW,
    scope="subscriber",
)
async def preview_seek(request: Request) -> dict[str, Any]:
    start = (await request.json_body())["start"]

    def list_moves() -> list[dict[str, Any]]:
        with _open_subscriber(request, "subscriber.use") as subscriber:
            old_offsets = subscriber.positions()
            new_positions = subscriber.plan_seek(convert_start(start, lambda: subscriber.topic))
            return [
                move_json(subscriber.topic.name, partition, old_offsets.get(partition), position.offset)
                for partition, position in sorted(new_positions.items())
            ]

    return {"moves": await request.run(list_moves)}
