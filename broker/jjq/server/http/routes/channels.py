"""Routes for channels."""

import asyncio
import contextlib
import functools
import time
from typing import Any, Literal

from msgspec import UNSET, UnsetType

from jjq.api.consume.channel import Channel, Delivery
from jjq.errors import ChannelNotFound, JjqError, TopicDeleted
from jjq.server.http.bodies import TOPIC_NAME, Body, ChannelSettings, DeliveryIds, Reject, Requeue
from jjq.server.http.cursors import convert_start
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import MAX_BYTES, TIMEOUT, TOPIC, TOPIC_FILTER, max_records
from jjq.server.http.records import format_instant, record_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import CHANNEL, DAMAGE, DELIVERY, shape
from jjq.server.http.routing import RouteTable, path, query
from jjq.server.operations.internals import EngineChannel
from jjq.server.operations.jobs import visible_channel
from jjq.server.operations.limits import response_bytes
from jjq.server.operations.rights import get_channel

table = RouteTable("Channels")

_AUTHORIZE_S = 1.0  # how often a waiting request checks that its token has not been revoked
_PATH = "/api/topics/{topic}/channels/{channel}"
_NAMES = [TOPIC, path("channel", "Channel name.", pattern=TOPIC_NAME)]
_REVIVAL_ADVICE = 'to choose dead letters, send JSON such as {"offsets": [1, 5]}; to revive all, send no body'


def _channel_json(request: Request, channel: Channel) -> dict[str, Any]:
    info = visible_channel(request.caller, channel.describe())
    del info["id"]
    consumers = [consumer | {"started_at": format_instant(consumer["started_at"])} for consumer in info["consumers"]]
    lag = {"lag": channel.fetch_lag(), "seconds": channel.oldest_seconds()}
    return info | {"created_at": format_instant(info["created_at"]), "consumers": consumers, **lag}


def _open_channel(request: Request) -> EngineChannel:
    channel = request.store.channel(request.arguments["topic"], request.arguments["channel"])
    assert isinstance(channel, EngineChannel)
    return channel


@table.operation(
    "GET",
    "/api/channels",
    "channel.list",
    "List readable channels.",
    parameters=[TOPIC_FILTER],
    returns=shape("Channels", "Readable channels.", channels=[CHANNEL], damaged=[DAMAGE]),
    scope="list",
)
async def list_channels(request: Request) -> dict[str, Any]:
    channels = await request.run(request.store.channels, request.topic_filter())
    visible_channels = (channel for channel in channels if request.can_read(channel.topic.name))
    return await request.run(request.listing, "channels", visible_channels, functools.partial(_channel_json, request))


@table.operation(
    "PUT",
    _PATH,
    "channel.create",
    "Create or alter a channel. Creating its topic, or choosing a dead-letter topic, requires write permission on it.",
    parameters=_NAMES,
    body=ChannelSettings,
    returns=CHANNEL,
)
async def put_channel(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    if "start" in body:
        body["start"] = await request.run(convert_start, body["start"], request.topic)
    topic = request.arguments["topic"]
    name = request.arguments["channel"]
    return await request.run(
        lambda: _channel_json(
            request, get_channel(request.store, request.caller, topic, name, create=True, settings=body)
        )
    )


@table.operation(
    "GET", _PATH, "channel.use", "Get a channel's settings, counts and consumers.", parameters=_NAMES, returns=CHANNEL
)
async def describe_channel(request: Request) -> dict[str, Any]:
    return await request.run(lambda: _channel_json(request, _open_channel(request)))


@table.operation("DELETE", _PATH, "channel.delete", "Delete a channel. The topic keeps its records.", parameters=_NAMES)
async def delete_channel(request: Request) -> None:
    await request.run(request.store.delete_channel, request.arguments["topic"], request.arguments["channel"])


def _add_control_route(method: str, about: str) -> None:
    async def control(request: Request) -> None:
        await request.run(lambda: getattr(_open_channel(request), method)())

    control.__name__ = f"{method}_channel"
    table.operation("POST", f"{_PATH}/{method}", f"channel.{method}", about, parameters=_NAMES)(control)


_add_control_route("pause", "Stop delivery.")
_add_control_route("unpause", "Resume delivery.")
_add_control_route("empty", "Skip the backlog.")


class Revival(Body):
    """`offsets` chooses dead letters by their offsets in the dead-letter topic. The default is all of them."""

    offsets: list[int] | UnsetType = UNSET


@table.operation(
    "POST",
    f"{_PATH}/revive",
    "channel.use",
    "Retry all dead letters, or chosen ones.",
    parameters=_NAMES,
    body=Revival,
    returns=shape("Revived", "The number of dead letters requeued.", revived=int),
)
async def revive_channel(request: Request) -> dict[str, int]:
    try:
        offsets = (await request.optional_json_body()).get("offsets")
    except RequestError as error:
        separator = " " if error.message.endswith("?") else "; "
        error.message += separator + _REVIVAL_ADVICE
        raise
    return {"revived": await request.run(lambda: _open_channel(request).revive(offsets))}


_DEAD_LETTER = shape(
    "DeadLetter",
    "A dead letter is `expired` once its record has left the topic, even if it was revived before.",
    offset=int,
    state=Literal["revivable", "revived", "expired"],
)


@table.operation(
    "POST",
    f"{_PATH}/revive/preview",
    "channel.use",
    "Show which dead letters can be revived. It changes nothing. Without `offsets`, it lists only the first that can.",
    parameters=_NAMES,
    body=Revival,
    returns=shape(
        "DeadLetters", "Omits offsets that are not this channel's dead letters.", dead_letters=[_DEAD_LETTER]
    ),
)
async def preview_revival(request: Request) -> dict[str, Any]:
    offsets = (await request.optional_json_body()).get("offsets")
    states = await request.run(lambda: _open_channel(request).preview_revival(offsets))
    return {"dead_letters": [{"offset": offset, "state": state} for offset, state in states.items()]}


@table.operation(
    "POST",
    f"{_PATH}/receive",
    "channel.use",
    "Receive records from an existing channel. Deliveries not settled within ack_timeout are delivered again.",
    parameters=[
        *_NAMES,
        TIMEOUT,
        max_records(1, 1000),
        MAX_BYTES,
        query("consumer", "Consumer name; each has its own max_in_flight.", min_length=1, max_length=100),
        query(
            "max_in_flight", "Limit on unsettled deliveries, set by a consumer's first request.", int, ge=1, le=100_000
        ),
    ],
    returns=shape("Deliveries", "Empty if the timeout passed.", deliveries=[DELIVERY]),
)
async def receive(request: Request) -> Any:
    try:
        deliveries_by_id = await _receive(request)
    except ChannelNotFound, TopicDeleted:
        deliveries_by_id = await _receive(request)  # the channel may have been recreated
    deliveries = [
        {"id": name, "attempts": delivery.attempts, "record": record_json(delivery.record)}
        for name, delivery in deliveries_by_id.items()
    ]
    return await request.json_response({"deliveries": deliveries})


async def _receive(request: Request) -> dict[str, Delivery]:
    arguments = request.arguments
    consumers = request.state.consumers
    max_bytes = response_bytes(arguments["max_bytes"])
    consumer = await request.run(
        consumers.get, arguments["topic"], arguments["channel"], arguments["consumer"] or "", arguments["max_in_flight"]
    )
    tracker = consumer.tracker
    timeout = arguments["timeout"]
    consumer.waiting_polls += 1
    try:
        if timeout <= 0:
            return await request.run(tracker.receive, arguments["max"], max_bytes)
        tracker.prune()
        return tracker.add(await _await_batch(request, tracker.channel, arguments["max"], max_bytes, timeout))
    except ChannelNotFound, TopicDeleted:
        await request.run(consumers.drop, consumer)
        raise
    finally:
        consumer.used_at = time.monotonic()
        consumer.waiting_polls -= 1


async def _await_batch(
    request: Request, channel: Channel, limit: int, max_bytes: int, timeout: float
) -> list[Delivery]:
    """Wait for up to `limit` deliveries from a channel.

    If the client disconnects or loses its token, any deliveries are released without using a delivery attempt.
    """
    receive_task = asyncio.ensure_future(channel.areceive(limit, timeout, max_bytes=max_bytes))
    client_gone = asyncio.ensure_future(request.wait_until_gone())
    is_answered = False
    try:
        while True:
            await asyncio.wait((receive_task, client_gone), timeout=_AUTHORIZE_S, return_when=asyncio.FIRST_COMPLETED)
            request.caller.authorize("channel.use", channel.topic.name)
            if client_gone.done():
                return []
            if is_answered := receive_task.done():
                return receive_task.result()
    finally:
        client_gone.cancel()
        # `cancel` returns False if the task has already finished.
        has_unsent_deliveries = not (is_answered or receive_task.cancel() or receive_task.exception())
        if has_unsent_deliveries:
            # If the release fails, the deliveries return to the channel when they time out.
            with contextlib.suppress(JjqError):
                await request.run(channel.release_many, receive_task.result())


def _add_settle_route(action: str, about: str, body: type[DeliveryIds]) -> None:
    async def settle(request: Request) -> dict[str, int]:
        options = request.arguments | await request.json_body()
        return {"settled": await request.run(request.state.consumers.settle, action=action, **options)}

    settle.__name__ = f"{action}_deliveries"
    table.operation(
        "POST",
        f"{_PATH}/{action}",
        "channel.use",
        about,
        parameters=_NAMES,
        body=body,
        returns=shape("Settled", "The number of deliveries settled.", settled=int),
    )(settle)


_add_settle_route("ack", "Acknowledge deliveries.", DeliveryIds)
_add_settle_route("requeue", "Redeliver after `delay` seconds.", Requeue)
_add_settle_route("release", "Redeliver at once, without using an attempt.", DeliveryIds)
_add_settle_route("reject", "Make deliveries dead letters at once.", Reject)
_add_settle_route("touch", "Restart the timeout of deliveries.", DeliveryIds)
