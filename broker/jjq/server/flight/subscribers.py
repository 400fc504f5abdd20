"""Flight actions on subscribers, topic followers and subscriptions.

Each client handle maps to an embedded object in the session. Every request carries enough to create that object, so
handles survive a broker restart.
"""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from operator import index
from typing import Any

from jjq import wire
from jjq.api.consume.pubsub import Message, PubSub
from jjq.api.consume.subscriber import Credit, Subscriber
from jjq.api.topic import Topic
from jjq.base.checks import check_bool, check_int, short_repr
from jjq.errors import InvalidArgument, JjqError, StoreClosed, SubscriberNotFound, TopicNotFound
from jjq.model import TAKE_BYTES, LogPosition, Record
from jjq.server.flight.actions import FlightCall, action, check_strings
from jjq.server.flight.sessions import envelope
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.internals import EngineSubscriber, Fetcher, LiveRecords, Wait, internals, wait_for_records
from jjq.server.operations.limits import MAX_RECORDS, RESPONSE_BYTES, check_limit, response_bytes

LONGEST_WAIT_S = 30.0
_LONGEST_CREDIT_S = 25.0  # shorter than the silence after which a session expires
_FOLLOW_ROWS = 1000


@contextlib.contextmanager
def waiting_slot(call: FlightCall, timeout: object) -> Iterator[float]:
    """Validate a timeout and hold a subscription slot while waiting. Clients repeat the call to wait longer."""
    if isinstance(timeout, bool) or not isinstance(timeout, (int, float)) or not 0 <= timeout <= LONGEST_WAIT_S:
        raise InvalidArgument(f"timeout must be seconds from 0 to {LONGEST_WAIT_S:.0f}, not {short_repr(timeout)}")
    if timeout == 0:
        yield 0.0
    else:
        with call.state.guard.subscription_slot(call.caller):
            yield float(timeout)


@action
def create_subscriber(
    call: FlightCall,
    topic: Any,
    name: Any = None,
    start: Any = "earliest",
    on_data_loss: Any = None,
    exist_ok: bool = False,
) -> dict[str, Any]:
    call.caller.authorize("subscriber.create", topic)
    subscriber = call.store.create_subscriber(topic, name, start=start, on_data_loss=on_data_loss, exist_ok=exist_ok)
    return dataclasses.asdict(subscriber.row)


@action
def subscriber(call: FlightCall, name: Any) -> dict[str, Any]:
    return dataclasses.asdict(_open_authorized(call, "subscriber.use", name).row)


def _open_authorized(call: FlightCall, operation: str, name: Any) -> Subscriber:
    subscriber = call.store.subscriber(name)
    call.caller.authorize(operation, subscriber.topic.name, named=False)
    return subscriber


@action
def subscribers(call: FlightCall, topic: Any = None) -> list[dict[str, Any]]:
    return [
        dataclasses.asdict(subscriber.row)
        for subscriber in call.store.subscribers(topic)
        if call.can("subscriber.list", subscriber.topic.name)
    ]


@action
def delete_subscriber(call: FlightCall, name: Any) -> None:
    _open_authorized(call, "subscriber.delete", name)
    call.store.delete_subscriber(name)


def _get_subscriber(
    call: FlightCall, handle: int, subscriber: Any, client_positions: Sequence[Any] = ()
) -> EngineSubscriber:
    """Return a subscriber handle. A new one resumes polling at the client's positions."""
    name, subscriber_id, topic_id = check_field_types(subscriber, "subscriber", str, str, str)

    def create() -> EngineSubscriber:
        try:
            consumer = call.store.subscriber(name)
        except SubscriberNotFound, TopicNotFound:
            call.store.topic_by_id(topic_id)  # raises TopicDeleted if that is the cause
            raise
        if consumer.id != subscriber_id:
            raise SubscriberNotFound(f"subscriber {name!r} was deleted")
        assert isinstance(consumer, EngineSubscriber)
        consumer.shares_records = True
        if client_positions:
            consumer.poll_from(_parse_positions(client_positions), _client_seek_count())
        return consumer

    try:
        consumer = call.require_session().handle(handle, EngineSubscriber, create)
    except SubscriberNotFound, TopicNotFound:
        raise SubscriberNotFound(f"subscriber {short_repr(name)} was deleted") from None
    call.caller.authorize("subscriber.use", consumer.topic.name, named=False)
    if envelope.get({}).get("is_ahead"):
        consumer.skip_delivered(_parse_positions(client_positions), _client_seek_count())
    return consumer


def _client_seek_count() -> int | None:
    """The count of seeks that the client got with its positions; see `EngineSubscriber.seeks`."""
    seeks = envelope.get({}).get("seeks")
    return None if seeks is None else check_int(seeks, "seeks")


def check_field_types(fields: object, name: str, *kinds: type) -> Sequence[Any]:
    """Check the field types of a handle description."""
    if isinstance(fields, list) and len(fields) == len(kinds) and all(map(isinstance, fields, kinds, strict=False)):
        return fields
    raise InvalidArgument(
        f"{name} must be a list of {', '.join(kind.__name__ for kind in kinds)}, not {short_repr(fields)}"
    )


def _parse_positions(triples: Sequence[Any]) -> dict[int, LogPosition]:
    try:
        return {int(partition): LogPosition(int(offset), int(lineage)) for partition, offset, lineage in triples}
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            f"places must be a list of [partition, offset, lineage], not {short_repr(triples)}"
        ) from error


@action
def pop(call: FlightCall, handle: int, subscriber: Any, timeout: Any = 0, places: Sequence[Any] = ()) -> Any:
    with waiting_slot(call, timeout) as seconds:
        return _take_one(_get_subscriber(call, handle, subscriber, places), lambda consumer: consumer.pop(seconds))


@action
def peek(call: FlightCall, handle: int, subscriber: Any, timeout: Any = 0, places: Sequence[Any] = ()) -> Any:
    with waiting_slot(call, timeout) as seconds:
        return _take_one(_get_subscriber(call, handle, subscriber, places), lambda consumer: consumer.peek(seconds))


def _take_one(consumer: Subscriber, take: Any) -> dict[str, Any]:
    record: Record | None = take(consumer)
    return {"records": wire.pack_records([] if record is None else [record]), "skipped": consumer.skipped}


@action
def poll(
    call: FlightCall,
    handle: int,
    subscriber: Any,
    max_records: Any = 500,
    timeout: Any = 0,
    places: Sequence[Any] = (),
    max_bytes: Any = TAKE_BYTES,
) -> bytes:
    """Return records and the next `[partition, offset, lineage]` of each partition."""
    with waiting_slot(call, timeout) as seconds:
        consumer = _get_subscriber(call, handle, subscriber, places)
        if call.state.cluster is not None:
            # Another thread may have created this handle while a reply from the previous broker was on its way.
            client_positions = _parse_positions(places)
            polled_positions = consumer.polled()
            if any(position > polled_positions.get(partition, ()) for partition, position in client_positions.items()):
                consumer.poll_from(client_positions, _client_seek_count())
        limit = min(check_int(max_records, "max_records", 1), MAX_RECORDS)
        records = consumer.poll(limit, seconds, max_bytes=response_bytes(max_bytes))
    skipped = consumer.skipped
    positions = tuple((partition, *position) for partition, position in consumer.polled().items())
    # Subscribers that receive the same live records share one encoded reply.
    replies = records.encoded_replies if isinstance(records, LiveRecords) else {}
    may_be_live = seconds and "is_ahead" in envelope.get({}) and (len(records) < limit or limit == 1)
    epoch = consumer.begin_live() if may_be_live else None
    if (encoded := replies.get(key := (skipped, positions, consumer.seeks, epoch))) is None:
        reply = {
            "records": wire.pack_records(records),
            "skipped": skipped,
            "places": positions,
            "seeks": consumer.seeks,
        }
        replies.clear()  # subscribers that wait together have the same positions
        encoded = replies[key] = wire.EncodedMessage(wire.encode(reply if epoch is None else reply | {"live": epoch}))
    return encoded


def deliver_live(call: FlightCall, request: bytes) -> bytes:
    """Wait for live records, within the limits of the credit in `request`, and return them encoded.

    `wire.NOT_LIVE` ends live delivery. It is also returned after an error, which the client's next ordinary poll
    reports.
    """
    if len(request) > SMALL_BYTES or call.state.stopping:
        return wire.NOT_LIVE
    session_id, handle, credit = _parse_credit(request)
    try:
        consumer = call.state.sessions.get(session_id, call.caller.name).find_handle(handle)
        with call.state.guard.subscription_slot(call.caller):
            if not isinstance(consumer, EngineSubscriber) or (batches := consumer.poll_live(credit)) is None:
                return wire.NOT_LIVE
        call.caller.authorize("subscriber.use", consumer.topic.name)  # after the wait, during which tokens can change
    except JjqError:
        return wire.NOT_LIVE
    # Each batch is encoded once, and its other subscribers reuse the bytes.
    encoded = (
        batch.encoded_replies.get("live") or batch.encoded_replies.setdefault("live", wire.pack_live(batch))
        for batch in batches
    )
    return b"".join([wire.RESULT, *encoded])


def _parse_credit(request: bytes) -> tuple[str, int, Credit]:
    try:
        session, handle, epoch, max_rows, max_bytes, seconds, pairs = wire.decode(request)
        positions = [LogPosition(index(offset), index(lineage)) for offset, lineage in pairs]
        limits = min(MAX_RECORDS, max_rows), min(RESPONSE_BYTES, max_bytes), max(0.0, min(_LONGEST_CREDIT_S, seconds))
        return str(session), index(handle), Credit(epoch, *limits, positions)
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            "a credit must be [session, handle, live, max_records, max_bytes, timeout, [[offset, lineage], ...]]"
        ) from error


@action
def commit_polled(
    call: FlightCall, handle: int, subscriber: Any, taken: Sequence[Any], places: Sequence[Any] = ()
) -> None:
    """Advance the cursor past the records that the client has consumed."""
    consumer = _get_subscriber(call, handle, subscriber, places)
    # A handle that was restored after a restart or a session's expiry does not hold the subscriber's lock yet.
    consumer.hold_lock()
    consumer.commit_to(_parse_positions(taken))


@action
def seek(call: FlightCall, handle: int, subscriber: Any, start: Any, places: Sequence[Any] = ()) -> list[Any]:
    """Move the cursor and return the new `[partition, offset, lineage]` positions."""
    consumer = _get_subscriber(call, handle, subscriber, places)
    consumer.seek(start)
    cursors = consumer.cursors()
    return [
        [partition, *position]
        for partition, position in cursors.items()
        if not isinstance(start, dict) or partition in start
    ]


@action
def positions(call: FlightCall, handle: int, subscriber: Any, places: Sequence[Any] = ()) -> list[Any]:
    return list(_get_subscriber(call, handle, subscriber, places).positions().items())


@action
def lag(call: FlightCall, handle: int, subscriber: Any, places: Sequence[Any] = ()) -> list[dict[str, Any]]:
    return [dataclasses.asdict(lag) for lag in _get_subscriber(call, handle, subscriber, places).lag()]


@action
def sleep(call: FlightCall, handle: int, subscriber: Any, places: Sequence[Any] = ()) -> None:
    _get_subscriber(call, handle, subscriber, places).sleep()


@action
def wakeup(call: FlightCall, handle: int, subscriber: Any, places: Sequence[Any] = ()) -> None:
    _get_subscriber(call, handle, subscriber, places).wakeup()


class FollowHandle:
    """A client's position in a topic that it follows without a subscriber."""

    def __init__(self, call: FlightCall, topic: Topic, positions: Any, columns: Any, new_partitions: bool) -> None:
        self.topic = topic
        self.fetcher = Fetcher(topic, positions, columns, new_partitions=new_partitions, shared=True)
        self.listener = internals(call.store).listen(lambda: [topic])
        self.closed = False

    def take(self, wait: Wait | None) -> list[Record]:
        if self.closed:
            raise StoreClosed("this handle was closed")
        return self.fetcher.take_many(_FOLLOW_ROWS, RESPONSE_BYTES, wait)

    def close(self) -> None:
        self.closed = True
        self.listener.close()


@action
def follow(
    call: FlightCall,
    handle: int,
    topic_id: Any,
    places: Sequence[Any],
    columns: Any = None,
    new_partitions: bool = True,
    timeout: Any = 0,
) -> dict[str, Any]:
    """Return a topic's next records and positions. A new handle starts at `places`."""
    topic = call.topic("read", topic_id)

    def create() -> FollowHandle:
        own_topic = call.store.topic_by_id(topic.id)  # a fetcher needs its own handle
        return FollowHandle(
            call, own_topic, _parse_positions(places), columns, check_bool(new_partitions, "new_partitions")
        )

    with waiting_slot(call, timeout) as seconds:
        follower = call.require_session().handle(handle, FollowHandle, create)
        call.caller.authorize("read", follower.topic.name)  # the handle's topic may differ from the request's
        records = wait_for_records(follower.take, seconds, follower.listener) or []
    return {
        "records": wire.pack_records(records),
        "places": [[partition, *position] for partition, position in follower.fetcher.positions().items()],
    }


@action
def publish(call: FlightCall, name: Any, data: Any) -> int:
    call.caller.authorize("push", name)
    payload = data.encode(errors="replace") if isinstance(data, str) else data
    size = len(payload if isinstance(payload, bytes) else wire.encode(payload))
    check_limit("the message", size, call.state.settings.max_record_bytes, "max_record_bytes")
    call.caller.charge_rate_limit(1, size)
    return call.store.publish(name, data)


def _get_subscription(call: FlightCall, handle: int, interest: Any) -> PubSub:
    """Return the subscription of a client's handle. A new one subscribes to the names and patterns in `interest`.

    Subscribe confirmations are turned off, because the client generates its own.
    """
    fields = check_field_types(interest, "interest", list, list)
    names = check_strings(fields[0], "names")
    patterns = check_strings(fields[1], "patterns")

    def create() -> PubSub:
        for name in names:
            call.caller.authorize("read", name)
        subscription = call.store.pubsub(ignore_subscribe_messages=True)
        try:
            if names:
                subscription.subscribe(*names)
            if patterns:
                subscription.psubscribe(*patterns)
        except BaseException:  # release the topics that it holds
            subscription.close()
            raise
        return subscription

    return call.require_session().handle(handle, PubSub, create)  # type: ignore[type-abstract]


@action
def change_subscription(call: FlightCall, handle: int, interest: Any, kind: str, names: Sequence[str]) -> list[Any]:
    """Run `subscribe`, `psubscribe`, `unsubscribe` or `punsubscribe`. Return the ID, names and patterns."""
    subscription = _get_subscription(call, handle, interest)
    names = check_strings(names, "names")
    if kind not in ("subscribe", "psubscribe", "unsubscribe", "punsubscribe"):
        raise InvalidArgument(f"unknown subscription change {short_repr(kind)}")
    if kind == "subscribe":
        for name in names:
            call.caller.authorize("read", name)
    getattr(subscription, kind)(*names)
    return [subscription.id, subscription.names, subscription.patterns]


@action
def get_message(call: FlightCall, handle: int, interest: Any, timeout: Any = 0) -> dict[str, Any]:
    """Return the next message from a topic that the caller may read."""
    with waiting_slot(call, timeout) as seconds:
        subscription = _get_subscription(call, handle, interest)
        message = subscription.get_message(seconds)
        while message is not None and not call.can("read", _text(message["channel"])):
            message = subscription.get_message(0)
    return {"message": None if message is None else _pack_message(message), "dropped": subscription.dropped}


def _text(name: Any) -> str:
    return name.decode() if isinstance(name, bytes) else str(name)


def _pack_message(message: Message) -> dict[str, Any]:
    return {**message, "data": wire.wrap_value(message["data"])}


@action
def pubsub_channels(call: FlightCall, pattern: Any = "*") -> list[str]:
    if not isinstance(pattern, str):
        raise InvalidArgument(f"pattern must be a string such as 'log.*', not {short_repr(pattern)}")
    return [name for name in call.store.pubsub_channels(pattern) if call.can("topic.list", name)]


@action
def pubsub_numsub(call: FlightCall, names: Sequence[str]) -> list[Any]:
    for name in check_strings(names, "names"):
        call.caller.authorize("topic.list", name)
    return list(call.store.pubsub_numsub(*names).items())


@action
def pubsub_numpat(call: FlightCall) -> int:
    return call.store.pubsub_numpat()
