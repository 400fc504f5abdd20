"""Describes the topics or consumers of a listing, even if some of them are damaged or have been deleted."""

import errno
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from jjq.access.by_name import across_replacements
from jjq.api.consume.channel import Channel
from jjq.api.consume.subscriber import Subscriber
from jjq.api.topic import Topic
from jjq.errors import (
    ChannelNotFound,
    DamagedSegment,
    JjqError,
    StoreError,
    SubscriberNotFound,
    TopicDeleted,
    TopicNotFound,
)

# These mean that the process lacks resources, not that a file is damaged.
_RESOURCE_ERRORS = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM))
type DamageReports = list[dict[str, Any]]


def describe_existing[Item: Topic | Subscriber | Channel, Description](
    items: Iterable[Item], describe: Callable[[Item], Description], damaged: DamageReports
) -> list[Description]:
    """Returns `describe(item)` for each topic or consumer that still exists.

    A damaged item is added to `damaged` instead of raising an error, so that the other items are still listed.
    """
    descriptions = []
    for item in items:
        topic = item if isinstance(item, Topic) else item.topic
        try:
            descriptions.append(_describe_current(item, describe))
        except TopicDeleted, TopicNotFound, SubscriberNotFound, ChannelNotFound:
            continue
        except (DamagedSegment, StoreError) as error:
            if not _is_topic_damage(topic, error):
                raise
            if item is topic:
                kind = "topic"
            elif isinstance(item, Subscriber):
                kind = "subscriber"
            else:
                kind = "channel"
            damaged.append({"topic": topic.name, "what": kind, "name": item.name, "error": _message_with_advice(error)})
    return descriptions


def _describe_current[Item: Topic | Subscriber | Channel, Description](
    item: Item, describe: Callable[[Item], Description]
) -> Description:
    """Describes an item. If it is a topic that has been replaced since the listing, describes the replacement."""
    if not isinstance(item, Topic):  # the handle of a consumer switches to a successor by itself
        return describe(item)
    handles = cast(Iterator[Item], _handles_of_name(item))
    return across_replacements(lambda: describe(next(handles)))


def _handles_of_name(topic: Topic) -> Iterator[Topic]:
    """Yields a topic, and from then on the topic that has its name at that moment. Raises TopicNotFound."""
    yield topic
    while row := topic._log.current_row():
        yield Topic(topic._log.for_topic(row), row)
    raise TopicNotFound(f"there is no topic {topic.name!r}")


def _is_topic_damage(topic: Topic, error: JjqError) -> bool:
    """Whether an error concerns this topic's files rather than the store."""
    if isinstance(error, DamagedSegment):
        return True
    return topic.id in str(error.details.get("path")) and error.details.get("errno") not in _RESOURCE_ERRORS


def _message_with_advice(error: JjqError) -> str:
    """Returns the error's message, with the advice to repair a damaged segment unless it already has that."""
    if isinstance(error, StoreError) or "jjq repair" in error.message:
        return error.message
    return f"{error.message}; run `jjq repair`"
