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
    names = catalog.protocol_types()
    if not names:
        return []
    states = catalog.states()
    offsets = catalog.all_offsets()
    groups = {name: (states.get(name, GroupState()), offsets.get(name, [])) for name in names}
    used = {topic for state, committed in groups.values() for topic in _topics(state, committed)}
    if topics is not None:
        used = used.intersection(topics)
    current = _offsets(context, used)
    found = [_describe(context, name, state, committed, current) for name, (state, committed) in groups.items()]
    _add_bases(context, found, current)
    _discount_moved(context, found)
    if topics is None:
        return found
    limited = [group.limited_to(topics) for group in found]
    return [group for group in limited if group.topics]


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
    """Corrects the counts of groups that are behind the start of a log: the rows of its base are lag, not loss."""
    behind = []
    for group in groups:
        for index, lag in enumerate(group.partitions):
            topic = current[lag.topic]
            if topic and (lag.position or 0) < topic.partitions[lag.partition].start:
                behind.append((group, index, topic.id))
    if not behind:
        return
    topic_ids = {topic_id for _, _, topic_id in behind}
    only_topic = topic_ids.pop() if len(topic_ids) == 1 else None
    bases = {(base.topic_id, base.partition): base for base in context.catalog.snapshots.bases(only_topic)}
    with_base = []
    positions = []
    for group, index, topic_id in behind:
        lag = group.partitions[index]
        if base := bases.get((topic_id, lag.partition)):
            with_base.append((group, index, base))
            positions.append((lag.topic, base, lag.position or 0))
    counts = unread_rows(context, positions)
    for (group, index, base), base_rows in zip(with_base, counts, strict=True):
        lag = group.partitions[index]
        lost = 0 if lag.position is None else max(base.start - lag.position, 0)
        log_records = max(lag.end - base.end, 0)
        group.partitions[index] = replace(lag, records=base_rows + log_records, lost=lost)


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
    """Describes a group's members and its lag. `current` has None for a damaged topic."""
    topics = sorted(_topics(state, offsets))
    membership = state.membership
    stable = membership is not None and membership.state == "Stable"
    protocol = None if membership is None else membership.kind
    reading = stable or protocol == "consumer"
    members = []
    owners = {}
    for member in state.members:
        assigned = member.partitions if reading else {}
        members.append(
            GroupMember(member.id, member.instance_id, member.client_id, member.host, member.topics, assigned)
        )
        for topic_name, numbers in assigned.items():
            for number in numbers:
                owners[topic_name, number] = member.id
    committed = {(stored.topic_id, stored.partition): stored for stored in offsets if stored.offset >= 0}

    def partition(topic: TopicOffsets, bounds: PartitionOffsets) -> GroupPartition:
        stored = committed.get((topic.id, bounds.partition))
        position = None if stored is None else stored.offset
        if stored is not None and stored.lineage != bounds.lineage:
            reused = context.reader(topic.id, topic.name).check_lineage(bounds.partition, stored.offset, stored.lineage)
            if reused is not None:
                position = reused
        first = bounds.start if position is None else position
        records = max(bounds.end - max(first, bounds.start), 0)
        lost = max(bounds.start - first, 0)
        owner = owners.get((topic.name, bounds.partition))
        return GroupPartition(topic.name, bounds.partition, position, bounds.end, records, lost, owner)

    if membership is None:
        status = "empty"
    elif stable:
        status = "stable"
    else:
        status = "rebalancing"
    partitions = []
    for topic_name in topics:
        if found := current.get(topic_name):
            partitions += [partition(found, bounds) for bounds in found.partitions]
    damaged = [topic_name for topic_name in topics if topic_name in current and current[topic_name] is None]
    return GroupInfo(name, status, state.used_at, topics, members, partitions, damaged, protocol)
