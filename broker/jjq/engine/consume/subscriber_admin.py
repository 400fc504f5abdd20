"""Creates, finds and deletes subscribers."""

import uuid
from typing import Any

from jjq.api.consume.subscriber import Subscriber
from jjq.api.topic import Topic
from jjq.base.suggestions import suggest_name
from jjq.engine.consume import warming
from jjq.engine.consume.cursors import refuse_start_in_base, resolve_positions
from jjq.engine.consume.subscriber import EngineSubscriber
from jjq.engine.topic_log import all_topics, find_topic
from jjq.engine.topics import check_not_from_publish
from jjq.errors import Hint, InvalidArgument, SubscriberExists, SubscriberNotFound, TopicNotFound
from jjq.model import SubscriberRow
from jjq.storage.context import Context


def create(
    context: Context, topic: Topic, name: str | None, start: Any, on_data_loss: str | None, exist_ok: bool
) -> Subscriber:
    """See `Store.create_subscriber`."""
    policy = on_data_loss or "error"
    chosen_name = f"sub-{uuid.uuid4().hex[:16]}" if name is None else name
    row = SubscriberRow(uuid.uuid4().hex, chosen_name, topic.id, policy, context.now_us(), topic.name)
    stored_row = context.catalog.subscriber(chosen_name)
    if stored_row is None:
        check_not_from_publish(topic.row, "a subscriber")
    if stored_row is None:
        positions = resolve_positions(topic, start, policy)
        refuse_start_in_base(topic, start, positions, f"jjq subscriber create {topic.name} {chosen_name} --start")
        if context.catalog.add_subscriber(row, positions, topic.name):
            return EngineSubscriber(context, topic, row)
    stored_row = stored_row or context.catalog.subscriber(chosen_name)
    if stored_row is not None and stored_row.topic == topic.name and stored_row.topic_id != topic.id:
        topic = find_topic(context, topic.name)  # a correction has just moved the subscriber
    if exist_ok and stored_row is not None and topic.row.stands_for(stored_row.topic_id):
        if on_data_loss not in (None, stored_row.on_data_loss):
            raise InvalidArgument(
                f"on_data_loss: {policy!r} was requested, but subscriber {chosen_name!r} has "
                f"{stored_row.on_data_loss!r}; omit it to use the subscriber as it is, or create another"
            )
        return EngineSubscriber(context, topic, stored_row)
    of_topic = f" of topic {stored_row.topic!r}" if stored_row is not None else ""
    has_other_topic = stored_row is not None and stored_row.topic_id != topic.id
    reuse_hint = Hint(f"open it with store.subscriber({chosen_name!r})", cli="add --exist-ok to use it", http="")
    raise SubscriberExists(
        f"subscriber {chosen_name!r}{of_topic} already exists",
        hint=Hint("choose another name") if has_other_topic else reuse_hint,
        topic=stored_row and stored_row.topic,
    )


def find(context: Context, name: str) -> Subscriber:
    """See `Store.subscriber`."""
    row = context.catalog.subscriber(name)
    if row is None:
        names = [subscriber.name for subscriber in context.catalog.subscribers()]
        is_topic = context.catalog.topic(name) is not None
        suggestion = "" if is_topic else suggest_name(name, names)
        arguments = f"{name} NAME" if is_topic else f"TOPIC {name}"
        hint = Hint(
            "create a subscriber with create_subscriber",
            cli=f"create a subscriber with `jjq subscriber create {arguments}`",
            http="create a subscriber with POST /api/subscribers",
        )
        raise SubscriberNotFound(
            f"there is no subscriber {name!r} in {context.location}{'; that is a topic' if is_topic else ''}",
            hint=Hint(suggestion) if suggestion else hint,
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
    subscriber = find(context, name)
    if not context.catalog.drop_subscriber(subscriber.id):
        raise SubscriberNotFound(f"there is no subscriber {name!r} in {context.location}")
    warming.set_asleep(context, subscriber.id, False)
    context.coordinator.forget_subscriber(subscriber.id)
    context.coordinator.notify_topic(subscriber.topic.id)
