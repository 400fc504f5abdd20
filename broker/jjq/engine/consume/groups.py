"""Describes, resets and deletes Kafka's consumer groups. A broker's coordinator does everything else with them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from jjq.access.kept_offsets import translate
from jjq.api.consume.groups import GroupInfo, GroupMember, GroupPartition
from jjq.catalog.groups import GroupState, check_unused, not_found
from jjq.engine.bases import unread_rows
from jjq.engine.consume.cursors import resolve_positions
from jjq.engine.topic_log import find_topic
from jjq.errors import DamagedSegment, InvalidArgument
from jjq.model import GroupOffset, PartitionOffsets, TopicOffsets
from jjq.storage.context import Context


def find_all(context: Context, topics: Collection[str] | None) -> list[GroupInfo]:
    """All groups, or the parts of them that concern some topics."""
    catalog = context.catalog.groups
    if not (names := catalog.protocol_types()):
        return []
    states = catalog.states()
    offsets = catalog.all_offsets()
    groups = {name: (states.get(name, GroupState()), offsets.get(name, [])) for name in names}
    used = {topic for each in groups.values() for topic in _topics(*each)}
    current = _offsets(context, used if topics is None else used.intersection(topics))
    found = [_describe(context, name, *each, current) for name, each in groups.items()]
    _add_bases(context, found, current)
    _discount_moved(context, found)
    return found if topics is None else [part for each in found if (part := each.limited_to(topics)).topics]


def find(context: Context, name: str) -> GroupInfo:
    catalog = context.catalog.groups
    if catalog.protocol_type(name) is None:
        raise not_found(name)
    state = catalog.state(name)
    offsets = catalog.offsets(name)
    current = _offsets(context, _topics(state, offsets))
    found = _describe(context, name, state, offsets, current)
    _add_bases(context, [found], current)
    _discount_moved(context, [found])
    return found


def reset(context: Context, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo:
    """See `Store.reset_group`."""
    check_unused(name, context.catalog.groups.state(name))
    names = [topic] if topic is not None else find(context, name).topics
    if not names or (isinstance(start, Mapping) and len(names) > 1):
        raise InvalidArgument(f"group {name!r} has {len(names)} topics; name the one to reset")
    offsets = []
    for each in (find_topic(context, each) for each in names):
        places = resolve_positions(each, start, "error", with_base=True)
        chosen = start if isinstance(start, Mapping) else places
        offsets += [GroupOffset(each.id, each.name, partition, *places[partition], b"") for partition in chosen]
    context.catalog.groups.reset(name, offsets, create=create)
    return find(context, name)


def delete(context: Context, name: str, topic: str | None) -> None:
    """See `Store.delete_group`."""
    if topic is not None:
        context.catalog.groups.drop_topic(name, topic, find_topic(context, topic).id)
    elif not context.catalog.groups.drop(name):
        raise not_found(name)


def _topics(state: GroupState, offsets: list[GroupOffset]) -> set[str]:
    return state.topics | {each.topic for each in offsets}


def _offsets(context: Context, topics: set[str]) -> dict[str, TopicOffsets | None]:
    """Those of the topics that exist, with None for a damaged one."""
    try:
        return dict(context.storage.topics.offsets(sorted(topics), None)) if topics else {}
    except DamagedSegment:
        if len(topics) == 1:
            return dict.fromkeys(topics)
        return {name: found for each in topics for name, found in _offsets(context, {each}).items()}


def _add_bases(context: Context, groups: list[GroupInfo], current: dict[str, TopicOffsets | None]) -> None:
    """A group that is behind the start of a log still gets the rows of its base, so those are lag and not loss."""
    behind = [
        (group.partitions, index, topic)
        for group in groups
        for index, each in enumerate(group.partitions)
        if (topic := current[each.topic]) and (each.position or 0) < topic.partitions[each.partition].start
    ]
    if not (ids := {topic.id for _, _, topic in behind}):
        return
    listed = context.catalog.snapshots.bases(ids.pop() if len(ids) == 1 else None)
    bases = {(each.topic_id, each.partition): each for each in listed}
    found = [(own, at, base) for own, at, topic in behind if (base := bases.get((topic.id, own[at].partition)))]
    counts = unread_rows(context, [(own[at].topic, base, own[at].position or 0) for own, at, base in found])
    for (own, at, base), rows in zip(found, counts, strict=True):
        each = own[at]
        lost = 0 if each.position is None else max(base.start - each.position, 0)
        own[at] = replace(each, records=rows + max(each.end - base.end, 0), lost=lost)


def _discount_moved(context: Context, groups: list[GroupInfo]) -> None:
    """Takes the offsets that a correction or replacement has left unused out of the groups' lost records."""
    if not any(group.lost for group in groups):
        return
    topics = {topic.name: topic for topic in context.catalog.topics()}
    for group in groups:
        for index, lag in enumerate(group.partitions):
            if lag.lost and lag.position is not None and lag.topic in topics:
                unused = translate(topics[lag.topic], None, lag.partition, lag.position).offset - lag.position
                group.partitions[index] = replace(lag, lost=max(lag.lost - unused, 0))


def _describe(
    context: Context, name: str, state: GroupState, offsets: list[GroupOffset], current: dict[str, TopicOffsets | None]
) -> GroupInfo:
    topics = sorted(_topics(state, offsets))
    membership = state.membership
    stable = membership is not None and membership.state == "Stable"
    protocol = None if membership is None else membership.kind
    reading = stable or protocol == "consumer"
    members = [
        GroupMember(
            each.id, each.instance_id, each.client_id, each.host, each.topics, each.partitions if reading else {}
        )
        for each in state.members
    ]
    owners = {(t, p): each.id for each in members for t, numbers in each.partitions.items() for p in numbers}
    committed = {(each.topic_id, each.partition): each for each in offsets if each.offset >= 0}

    def partition(topic: TopicOffsets, bounds: PartitionOffsets) -> GroupPartition:
        stored = committed.get((topic.id, bounds.partition))
        position = None if stored is None else stored.offset
        if stored is not None and stored.lineage != bounds.lineage:
            reused = context.reader(topic.id, topic.name).check_lineage(bounds.partition, stored.offset, stored.lineage)
            position = position if reused is None else reused
        first = bounds.start if position is None else position
        records = max(bounds.end - max(first, bounds.start), 0)
        lost = max(bounds.start - first, 0)
        owner = owners.get((topic.name, bounds.partition))
        return GroupPartition(topic.name, bounds.partition, position, bounds.end, records, lost, owner)

    return GroupInfo(
        name,
        "empty" if membership is None else "stable" if stable else "rebalancing",
        state.used_at,
        topics,
        members,
        [partition(found, each) for found in map(current.get, topics) if found for each in found.partitions],
        [each for each in topics if each in current and current[each] is None],
        protocol,
    )
