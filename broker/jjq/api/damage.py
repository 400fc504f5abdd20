"""Describes the topics or consumers of a listing, even if some of them are damaged or have been deleted."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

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
Item = TypeVar("Item", bound=Topic | Subscriber | Channel)
Found = TypeVar("Found")
Damaged = list[dict[str, Any]]


def describe_existing(each: Iterable[Item], describe: Callable[[Item], Found], damaged: Damaged) -> list[Found]:
    """Describes each item. Skips deleted ones, and lists damaged ones in `damaged` so that they hide no others."""
    found = []
    for one in each:
        topic = one if isinstance(one, Topic) else one.topic
        try:
            found.append(describe(one))
        except (TopicDeleted, TopicNotFound, SubscriberNotFound, ChannelNotFound):
            continue
        except (DamagedSegment, StoreError) as error:
            if not _is_topic_damage(topic, error):
                raise
            what = "topic" if one is topic else "subscriber" if isinstance(one, Subscriber) else "channel"
            damaged.append({"topic": topic.name, "what": what, "name": one.name, "error": _advised(error)})
    return found


def _is_topic_damage(topic: Topic, error: JjqError) -> bool:
    """Whether an error concerns this topic's files rather than the store."""
    if isinstance(error, DamagedSegment):
        return True
    return topic.id in str(error.details.get("path")) and error.details.get("errno") not in _RESOURCE_ERRORS


def _advised(error: JjqError) -> str:
    known = isinstance(error, StoreError) or "jjq repair" in error.message
    return error.message if known else f"{error.message}; run `jjq repair`"
