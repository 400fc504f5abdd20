"""nsqd's routes for publishing and administration. NSQ's rules for names and empty bodies apply only here."""

import functools
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.responses import Response

from jjq.errors import JjqError, SchemaMismatch
from jjq.server.http.errors import RequestError
from jjq.server.http.push_memory import reserve_for_push
from jjq.server.http.requests import Request
from jjq.server.http.routes.push import explain_schema_mismatch, push_value
from jjq.server.http.routing import BINARY, BYTES, TEXT, Parameter, RouteTable, query
from jjq.server.nsq.protocol import MAX_DELAY_MS, CommandParser, ProtocolError, is_name
from jjq.server.operations.messages import push_bodies
from jjq.server.operations.rights import get_channel
from jjq.store import Store

table = RouteTable("NSQ")

_NSQ_NAME = r"^[.a-zA-Z0-9_-]{1,64}(#ephemeral)?$"  # for OpenAPI
_ERROR_NAMES = {
    "topic_not_found": "TOPIC_NOT_FOUND",
    "topic_deleted": "TOPIC_NOT_FOUND",
    "channel_not_found": "CHANNEL_NOT_FOUND",
    "record_too_large": "MSG_TOO_BIG",
    "request_too_large": "BODY_TOO_BIG",
}


def name_parameter(name: str) -> Parameter:
    return query(name, f"{name.title()} name.", pattern=_NSQ_NAME, required=True, missing=f"MISSING_ARG_{name.upper()}")


def nsq_errors(handler: Callable[[Request], Awaitable[Any]]) -> Callable[[Request], Awaitable[Any]]:
    """Use NSQ's error name as the message, where one exists."""

    @functools.wraps(handler)
    async def handle(request: Request) -> Any:
        try:
            return await handler(request)
        except JjqError as error:
            name = _ERROR_NAMES.get(error.code)
            if name is None:
                raise
            raise RequestError(name, error.code) from error

    return handle


def _read_names(request: Request, *parameters: str) -> list[str]:
    names = []
    for parameter in parameters:
        name = request.arguments[parameter]
        if not is_name(name):
            prefix = "INVALID_ARG" if "channel" in parameters else "INVALID"
            raise RequestError(f"{prefix}_{parameter.upper()}", "invalid_name")
        names.append(name)
    return names


def _ok_response() -> Response:
    return Response(b"OK", media_type="text/plain")


@table.operation(
    "POST",
    "/pub",
    "push",
    "Publish one message.",
    parameters=[name_parameter("topic"), query("defer", "Milliseconds before channels deliver it.")],
    body={BYTES: BINARY},
    returns={TEXT: str},
    lenient=True,
)
@nsq_errors
async def pub(request: Request) -> Response:
    (topic,) = _read_names(request, "topic")
    delay = _parse_delay(request.arguments["defer"])
    body = await request.body()
    if not body:
        raise RequestError("MSG_EMPTY")
    try:
        await push_value(request, topic, body, delay=delay)
    except SchemaMismatch:  # the topic has a schema, so the body must be a row
        await reserve_for_push(request, topic, body)
        with explain_schema_mismatch(topic):
            await request.run(request.state.push, topic, lambda handle: push_bodies(handle, [body], delay))
    return _ok_response()


def _parse_delay(text: str | None) -> float | None:
    if text is None:
        return None
    if not (text.isdecimal() and text.isascii() and len(text) < 12 and int(text) <= MAX_DELAY_MS):
        raise RequestError("INVALID_DEFER")
    return int(text) / 1000


@table.operation(
    "POST",
    "/mpub",
    "push",
    "Publish several messages atomically. Each line is a message. With `binary=true`, the body is a count followed "
    "by size-prefixed messages, using 4-byte big-endian integers.",
    parameters=[name_parameter("topic"), query("binary", "`true` for binary framing.")],
    body={BYTES: BINARY},
    returns={TEXT: str},
    lenient=True,
)
@nsq_errors
async def mpub(request: Request) -> Response:
    (topic,) = _read_names(request, "topic")
    body = await request.body()
    await reserve_for_push(request, topic, body, has_lines=True)
    with explain_schema_mismatch(topic):
        await request.run(_push_messages, request, topic, body)
    return _ok_response()


def _push_messages(request: Request, topic: str, body: bytes) -> None:
    """Split and push an /mpub body. Run it in a thread, because splitting a large body would block the event loop."""
    binary = request.arguments["binary"]
    if binary is None or binary.lower() in ("0", "f", "false"):
        messages = [line for line in body.split(b"\n") if line]
    else:
        limit = request.state.settings.max_request_bytes
        try:
            messages = CommandParser(limit, limit).split(body)
        except ProtocolError as error:
            raise RequestError(error.code.removeprefix("E_"), status=413) from error
    request.check_record_size(max(map(len, messages), default=0))
    request.caller.charge_rate_limit(len(messages), len(body))
    request.state.push(topic, lambda handle: push_bodies(handle, messages))


def _add_admin_route(
    action: str, description: str, call: Callable[..., object], *, whole_request: bool = False
) -> None:
    """Declare the route for an action. `call` receives the store (or request), the topic name and any channel name."""
    kind, verb = action.split(".")
    names = ["topic"] if kind == "topic" else ["topic", "channel"]

    @nsq_errors
    async def handle(request: Request) -> Response:
        await request.run(call, request if whole_request else request.store, *_read_names(request, *names))
        return Response(status_code=200)

    handle.__name__ = f"nsq_{kind}_{verb}"
    table.operation(
        "POST",
        f"/{kind}/{verb}",
        action,
        description,
        parameters=list(map(name_parameter, names)),
        returns={},
        lenient=True,
    )(handle)


def _empty_topic(store: Store, name: str) -> None:
    """Empty a topic unless it has channels.

    nsqd drops only the messages that no channel has. Here, a channel has a record as soon as it is pushed.
    """
    if not store.channels(name):
        store.empty_topic(name)


def _create_channel(request: Request, topic: str, channel: str) -> None:
    """Create a channel. As in nsqlookupd, the topic need not exist, so that the channel gets its first message."""
    get_channel(request.store, request.caller, topic, channel, create=True, settings={})


_add_admin_route(
    "topic.create", "Create a topic if missing.", lambda store, name: store.create_topic(name, exist_ok=True)
)
_add_admin_route("topic.delete", "Delete a topic.", Store.delete_topic)
_add_admin_route("topic.empty", "Discard all records, unless the topic has channels.", _empty_topic)
_add_admin_route("topic.pause", "Stop delivery on all channels.", lambda store, name: store.topic(name).pause())
_add_admin_route("topic.unpause", "Resume delivery on all channels.", lambda store, name: store.topic(name).unpause())
_add_admin_route("channel.create", "Create a channel, and its topic if missing.", _create_channel, whole_request=True)
_add_admin_route("channel.delete", "Delete a channel.", Store.delete_channel)
_add_admin_route("channel.empty", "Skip the backlog.", lambda store, *names: store.channel(*names).empty())
_add_admin_route("channel.pause", "Stop delivery.", lambda store, *names: store.channel(*names).pause())
_add_admin_route("channel.unpause", "Resume delivery.", lambda store, *names: store.channel(*names).unpause())
