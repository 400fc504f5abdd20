"""What a token may see and change of Kafka's groups and transactions. Tokens name topics, and a group can have several."""

from collections.abc import Mapping
from typing import Any

from jjq.api.consume.groups import GroupInfo
from jjq.errors import GroupNotFound, InvalidArgument
from jjq.model import GroupOffset, check_name
from jjq.server.auth.guard import PERMISSION_FOR, Caller
from jjq.server.operations.internals import plan_group_reset, set_group_offsets, transactions_of
from jjq.store import Store


def list_groups(store: Store, caller: Caller, topic: str | None) -> list[GroupInfo]:
    if topic is not None:
        caller.authorize("group.list", topic)
    return [view for group in store.groups(topic) if (view := _limit_to_readable(caller, group)) is not None]


def describe_group(store: Store, caller: Caller, name: str) -> GroupInfo:
    group = store.group(name)
    if (view := _limit_to_readable(caller, group)) is None:
        _authorize(caller, "group.list", group.topics)
    return view or group


def reset(store: Store, caller: Caller, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo:
    _authorize_change(store, caller, "group.reset", name, topic)
    caller.audit("group.reset", topic, group=name)
    group = store.reset_group(name, start, topic=topic, create=create)
    return _limit_to_readable(caller, group) or group.limited_to(())


def plan_reset(store: Store, caller: Caller, name: str, start: Any, topic: str | None) -> list[GroupOffset]:
    """Return the offsets that `reset` would store."""
    _authorize_change(store, caller, "group.reset", name, topic)
    return plan_group_reset(store, name, start, None if topic is None else check_name(topic, "topic"))


def set_offsets(store: Store, caller: Caller, name: str, starts: Mapping[str, Mapping[int, int]]) -> GroupInfo:
    """Move a group in several topics, in one transaction. `starts` has each topic's offsets by partition."""
    if not starts:
        raise InvalidArgument("offsets must name at least one topic")
    offsets = [*plan_reset(store, caller, name, start, topic) for topic, start in starts.items()]
    for topic in starts:
        caller.audit("group.reset", topic, group=name)
    set_group_offsets(store, name, offsets)
    group = store.group(name)
    return _limit_to_readable(caller, group) or group.limited_to(())


def delete(store: Store, caller: Caller, name: str, topic: str | None) -> None:
    _authorize_change(store, caller, "group.delete", name, topic)
    caller.audit("group.delete", topic, group=name)
    store.delete_group(name, topic=topic)


def abort_transaction(store: Store, caller: Caller, name: str) -> bool:
    """Abort a transaction. This needs admin on the topics of its pending records, or on every topic if it has none."""
    transactions = transactions_of(store).statistics(None)
    for topic in next((info["topics"] for info in transactions if info["id"] == name), None) or (None,):
        caller.authorize("transaction.abort", topic, named=False)
    return store.abort_transaction(name)


def _limit_to_readable(caller: Caller, group: GroupInfo) -> GroupInfo | None:
    if caller.can(PERMISSION_FOR["group.list"], None):
        return group
    readable_topics = {topic for topic in group.topics if caller.can(PERMISSION_FOR["group.list"], topic)}
    return group.limited_to(readable_topics) if readable_topics else None


def _authorize_change(store: Store, caller: Caller, operation: str, name: str, topic: str | None) -> None:
    """Raise Forbidden unless the caller may change a group's offsets in `topic`, or with None, in all of its topics.

    As over Kafka's protocol, permission on a topic is enough to manage the group's offsets in that topic. Adding a new
    topic to the group also needs permission on all of the group's current topics.
    """
    if topic is not None:
        caller.authorize(operation, topic)
    try:
        topics = store.group(name).topics
    except GroupNotFound:
        if topic is None:
            raise
        return
    if topic is None or (topics and topic not in topics):
        _authorize(caller, operation, topics)


def _authorize(caller: Caller, operation: str, topics: list[str]) -> None:
    for topic in topics or (None,):
        caller.authorize(operation, topic, named=False)
