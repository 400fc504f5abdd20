"""Flight actions on channels. Each client handle has a delivery tracker in its session."""

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Any

from jjq import wire
from jjq.api.topic import Topic
from jjq.base.checks import check_bool, check_int, short_repr
from jjq.errors import ChannelNotFound, InvalidArgument, TopicDeleted
from jjq.model import is_hidden, visible_name
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.flight.actions import FlightCall, action, check_object, check_strings
from jjq.server.flight.sessions import is_cancelled
from jjq.server.flight.subscribers import check_field_types, waiting_slot
from jjq.server.operations.deliveries import DeliveryTracker
from jjq.server.operations.jobs import visible_channel
from jjq.server.operations.limits import response_bytes
from jjq.server.operations.rights import get_channel

_HOST_CHARS = 255
_MAX_PID = (1 << 31) - 1
_GRACE_S = 60.0  # how long after its timeout a delivery can still be settled
_SETTLEMENTS = {
    "acknowledged": "ack",
    "requeued": "requeue",
    "released": "release",
    "rejected": "reject",
    "touched": "touch",
}


@action
def channel(call: FlightCall, topic: Any, name: Any, create: bool = False, settings: Any = None) -> dict[str, Any]:
    """Open, create or alter a channel."""
    call.caller.authorize("channel.create" if create or settings else "channel.use", topic)
    # `clock` is a Python-only argument; the broker uses its own.
    options = {key: value for key, value in check_object(settings, "settings").items() if key != "clock"}
    try:
        handle = get_channel(
            call.store, call.caller, topic, name, create=check_bool(create, "create"), settings=options
        )
    except TypeError as error:
        raise InvalidArgument(f"unknown channel setting: {error}") from error
    return visible_channel(call.caller, wire.pack_channel(handle.row))


@action
def channels(call: FlightCall, topic: Any = None) -> list[dict[str, Any]]:
    rows = [handle.row for handle in call.store.channels(topic) if call.can("channel.list", handle.topic.name)]
    return [visible_channel(call.caller, wire.pack_channel(row)) for row in rows]


@action
def delete_channel(call: FlightCall, topic: Any, name: Any) -> None:
    call.caller.authorize("channel.delete", topic)
    call.store.delete_channel(topic, name)


def _topic_of(call: FlightCall, topic_id: str, channel_id: int, name: str) -> Topic:
    """Return a channel's current topic. Corrections may have moved the channel since its client opened it."""
    with contextlib.suppress(TopicDeleted):
        if not is_hidden((topic := call.store.topic_by_id(topic_id)).name):
            return topic
    new_topics = (handle.topic for handle in call.store.channels() if (handle.id, handle.name) == (channel_id, name))
    return next(new_topics, None) or call.store.topic(visible_name(call.store.topic_by_id(topic_id).name))


def _get_tracker(call: FlightCall, handle: int, channel: Any, operation: str = "channel.use") -> DeliveryTracker:
    """Return the delivery tracker of a client's channel handle, after authorizing `operation`.

    On first use, the tracker is created from `channel`, the client's description of the handle.
    """
    topic_id, name, channel_id, max_in_flight, host, pid = check_field_types(
        channel, "channel", str, str, int, int, str, int
    )
    if len(host) > _HOST_CHARS or not host.isprintable() or not 0 <= pid <= _MAX_PID:
        raise InvalidArgument(f"invalid consumer host {short_repr(host)} or process ID {short_repr(pid)}")

    def create() -> DeliveryTracker:
        topic = _topic_of(call, topic_id, channel_id, name)
        # Check the permission first, because the error for a missing channel lists the topic's channels.
        call.caller.require(PERMISSION_FOR["channel.use"], topic.name, named=False)
        consumer = call.store.channel(topic.name, name, max_in_flight=max_in_flight)
        if consumer.id != channel_id:
            raise ChannelNotFound(f"channel {name!r} of topic {topic.name!r} was deleted", channel=name)
        consumer.consume_for(host, pid)
        return DeliveryTracker(consumer, grace_s=_GRACE_S)

    tracker = call.require_session().handle(handle, DeliveryTracker, create)
    call.caller.authorize(operation, tracker.channel.topic.name, named=False)
    return tracker


@action
def receive(
    call: FlightCall,
    handle: int,
    channel: Any,
    max_records: Any = 1,
    timeout: Any = 0,
    max_bytes: Any = None,
    suspect_beside: Any = None,
) -> dict[str, Any]:
    """Receive records, each with a delivery ID and an attempt count."""
    max_bytes = response_bytes(max_bytes)
    if suspect_beside is not None:
        suspect_beside = check_int(suspect_beside, "suspect_beside")
    with waiting_slot(call, timeout) as seconds:
        tracker = _get_tracker(call, handle, channel)
        tracker.channel._max_beside_suspect = suspect_beside  # noqa: SLF001
        deliveries = tracker.receive(max_records, max_bytes, seconds)
    # If the client disconnected during the wait, release the deliveries so that no attempt is counted.
    if deliveries and seconds and is_cancelled.get()():
        tracker.settle("release", list(deliveries))
        deliveries = {}
    suspects = [key for key, delivery in deliveries.items() if delivery._is_suspect]  # noqa: SLF001
    return {
        "records": wire.pack_records([delivery.record for delivery in deliveries.values()]),
        "deliveries": [[delivery_id, delivery.attempts] for delivery_id, delivery in deliveries.items()],
        **({"suspects": suspects} if suspects else {}),
        **({"ack_timeout_us": tracker.channel.row.ack_timeout_us} if deliveries else {}),
    }


@action
def interrupt_receive(call: FlightCall, handle: int, channel: Any) -> None:
    """Make the handle's waiting receives return at once."""
    _get_tracker(call, handle, channel).channel._interrupt()  # noqa: SLF001


@action
def settle(
    call: FlightCall,
    handle: int,
    channel: Any,
    deliveries: Sequence[str],
    how: Any,
    delay: Any = 0.0,
    reason: Any = None,
    is_started: Any = False,
) -> list[Any]:
    """Settle or touch deliveries. Return the IDs that are no longer in flight."""
    tracker = _get_tracker(call, handle, channel)
    if not isinstance(how, str) or how not in _SETTLEMENTS:
        raise InvalidArgument(f"how must be one of {', '.join(_SETTLEMENTS)}, not {short_repr(how)}")
    options = {"requeued": {"delay": delay, "reason": reason}, "rejected": {"reason": reason}}.get(how, {})
    ids = check_strings(deliveries, "deliveries")
    if check_bool(is_started, "is_started"):
        tracker.mark_started(ids)
    return tracker.settle(_SETTLEMENTS[how], ids, **options)


@action
def channel_counts(call: FlightCall, handle: int, channel: Any) -> dict[str, int]:
    return dataclasses.asdict(_get_tracker(call, handle, channel).channel.counts())


@action
def channel_consumers(call: FlightCall, handle: int, channel: Any) -> list[dict[str, Any]]:
    return [dataclasses.asdict(consumer) for consumer in _get_tracker(call, handle, channel).channel.consumers()]


@action
def channel_is_paused(call: FlightCall, handle: int, channel: Any) -> bool:
    return _get_tracker(call, handle, channel).channel.paused


@action
def pause_channel(call: FlightCall, handle: int, channel: Any, paused: bool) -> None:
    if check_bool(paused, "paused"):
        _get_tracker(call, handle, channel, "channel.pause").channel.pause()
    else:
        _get_tracker(call, handle, channel, "channel.unpause").channel.unpause()


@action
def empty_channel(call: FlightCall, handle: int, channel: Any) -> None:
    _get_tracker(call, handle, channel, "channel.empty").channel.empty()


@action
def revive(call: FlightCall, handle: int, channel: Any, offsets: Any = None) -> int:
    return _get_tracker(call, handle, channel).channel.revive(offsets)
