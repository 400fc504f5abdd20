"""Creates, finds and deletes subscribers."""

from __future__ import annotations

import uuid
from typing import Any

from jjq.api.consume.subscriber import Subscriber
from jjq.api.topic import Topic
from jjq.base.suggestions import which
from jjq.engine.consume import warming
from jjq.engine.consume.cursors import resolve_positions
from jjq.engine.consume.subscriber import EngineSubscriber
from jjq.engine.topic_log import all_topics, find_topic
from jjq.errors import Hint, InvalidArgument, SubscriberExists, SubscriberNotFound, TopicNotFound
from jjq.model import SubscriberRow
from jjq.storage.context import Context


def create(
    context: Context, topic: Topic, name: str | None, start: Any, on_data_loss: str | None, exist_ok: bool
) -> Subscriber:
    """See `Store.create_subscriber`."""
    policy = on_data_loss or "error"
    chosen = f"sub-{uuid.uuid4().hex[:16]}" if name is None else name
    row = SubscriberRow(uuid.uuid4().hex, chosen, topic.id, policy, context.now_us(), topic.name)
    known = context.catalog.subscriber(chosen)
    if known is None and context.catalog.add_subscriber(row, resolve_positions(topic, start, policy), topic.name):
        return EngineSubscriber(context, topic, row)
    known = known or context.catalog.subscriber(chosen)
    if known is not None and known.topic == topic.name and known.topic_id != topic.id:
        topic = find_topic(context, topic.name)  # a correction has just moved the subscriber
    if exist_ok and known is not None and topic.row.stands_for(known.topic_id):
        if on_data_loss not in (None, known.on_data_loss):
            raise InvalidArgument(
                f"on_data_loss: {policy!r} was requested, but subscriber {chosen!r} has {known.on_data_loss!r}; omit "
                "it to use the subscriber as it is, or create another"
            )
        return EngineSubscriber(context, topic, known)
    of = f" of topic {known.topic!r}" if known is not None else ""
    other = known is not None and known.topic_id != topic.id
    reuse = Hint(f"open it with store.subscriber({chosen!r})", cli="add --exist-ok to use it", http="")
    raise SubscriberExists(
        f"subscriber {chosen!r}{of} already exists",
        hint=Hint("choose another name") if other else reuse,
        topic=known and known.topic,
    )


def find(context: Context, name: str) -> Subscriber:
    """See `Store.subscriber`."""
    row = context.catalog.subscriber(name)
    if row is None:
        names = [each.name for each in context.catalog.subscribers()]
        is_topic = context.catalog.topic(name) is not None
        similar = "" if is_topic else which(name, names)
        arguments = f"{name} NAME" if is_topic else f"TOPIC {name}"
        hint = Hint(
            "create a subscriber with create_subscriber",
            cli=f"create a subscriber with `jjq subscriber create {arguments}`",
            http="create a subscriber with POST /api/subscribers",
        )
        raise SubscriberNotFound(
            f"there is no subscriber {name!r} in {context.location}{'; that is a topic' if is_topic else ''}",
            hint=Hint(similar) if similar else hint,
        )
    try:
        topic = find_topic(context, row.topic)
    except TopicNotFound:
        topic = None
    if topic is None or not topic.row.stands_for(row.topic_id):  # just deleted, and perhaps recreated
        raise SubscriberNotFound(f"there is no subscriber {name!r} in {context.location}")
    return EngineSubscriber(context, topic, row)


def find_all(context: Context, topic: str | None) -> list[Subscriber]:
    """See `Store.subscribers`."""
    context.check_open()
    rows = context.catalog.subscribers()  # first, as in `all_channels`
    topics = {handle.name: handle for handle in all_topics(context, topic).values()}
    return [
        EngineSubscriber(context, handle, row)
        for row in rows
        if (handle := topics.get(row.topic)) and handle.row.stands_for(row.topic_id)
    ]


def delete(context: Context, name: str) -> None:
    """See `Store.delete_subscriber`."""
    found = find(context, name)
    if not context.catalog.drop_subscriber(found.id):
        raise SubscriberNotFound(f"there is no subscriber {name!r} in {context.location}")
    warming.set_asleep(context, found.id, False)
    context.coordinator.forget_subscriber(found.id)
    context.coordinator.notify_topic(found.topic.id)
