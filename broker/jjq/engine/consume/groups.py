"""Describes, resets and deletes Kafka's consumer groups. A broker's coordinator does everything else with them."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from jjq.access.offset_translation import translate
from jjq.api.consume.groups import GroupInfo, GroupMember, GroupPartition
from jjq.catalog.groups import GroupState, check_unused, group_not_found
from jjq.engine.bases import count_unread_rows
from jjq.engine.consume.cursors import resolve_positions
from jjq.engine.topic_log import find_topic
from jjq.errors import DamagedSegment, InvalidArgument
from jjq.model import GroupOffset, PartitionOffsets, TopicOffsets
from jjq.storage.context import Context


def find_all(context: Context, topics: Collection[str] | None) -> list[GroupInfo]:
    """Describes all groups. With `topics`, describes only the groups that use them, and omits their other topics."""
    catalog = context.catalog.groups
    names = catalog.protocol_types()
    if not names:
        return []
    states = catalog.states()
    offsets = catalog.all_offsets()
    groups = {name: (states.get(name, GroupState()), offsets.get(name, [])) for name in names}
    used_topics = {*_topics_of_group(state, commits) for state, commits in groups.values()}
    if topics is not None:
        used_topics = used_topics.intersection(topics)
    topic_offsets = _read_topic_offsets(context, used_topics)
    descriptions = [
        _describe_group(context, name, state, commits, topic_offsets) for name, (state, commits) in groups.items()
    ]
    _add_bases(context, descriptions, topic_offsets)
    _discount_moved(context, descriptions)
    if topics is None:
        return descriptions
    limited_groups = [group.limited_to(topics) for group in descriptions]
    return [group for group in limited_groups if group.topics]


def find(context: Context, name: str) -> GroupInfo:
    catalog = context.catalog.groups
    if catalog.protocol_type(name) is None:
        raise group_not_found(name)
    state = catalog.state(name)
    offsets = catalog.offsets(name)
    topic_offsets = _read_topic_offsets(context, _topics_of_group(state, offsets))
    group = _describe_group(context, name, state, offsets, topic_offsets)
    _add_bases(context, [group], topic_offsets)
    _discount_moved(context, [group])
    return group


def reset(context: Context, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo:
    """Moves an unused group's offsets to `start`, in `topic` or in all of its topics. See `Store.reset_group`."""
    context.catalog.groups.reset(name, plan_reset(context, name, start, topic), create=create)
    return find(context, name)


def plan_reset(context: Context, name: str, start: Any, topic: str | None) -> list[GroupOffset]:
    """Returns the offsets that `reset` would store. It changes nothing."""
    check_unused(name, context.catalog.groups.state(name))
    names = [topic] if topic is not None else find(context, name).topics
    if not names or (isinstance(start, Mapping) and len(names) > 1):
        raise InvalidArgument(f"group {name!r} has {len(names)} topics; name the one to reset")
    offsets = []
    for handle in (find_topic(context, topic_name) for topic_name in names):
        positions = resolve_positions(handle, start, "error", with_base=True)
        partitions = start if isinstance(start, Mapping) else positions
        offsets += [
            GroupOffset(handle.id, handle.name, partition, *positions[partition], b"") for partition in partitions
        ]
    return offsets


def delete(context: Context, name: str, topic: str | None) -> None:
    """See `Store.delete_group`."""
    if topic is not None:
        context.catalog.groups.drop_topic(name, topic, find_topic(context, topic).id)
    elif not context.catalog.groups.drop(name):
        raise group_not_found(name)


def _topics_of_group(state: GroupState, offsets: list[GroupOffset]) -> set[str]:
    return state.topics | {offset.topic for offset in offsets}


def _read_topic_offsets(context: Context, topics: set[str]) -> dict[str, TopicOffsets | None]:
    """Returns the offsets of the topics that exist, with None for a damaged one."""
    try:
        return dict(context.storage.topics.offsets(sorted(topics), None)) if topics else {}
    except DamagedSegment:
        if len(topics) == 1:
            return dict.fromkeys(topics)
        return {**_read_topic_offsets(context, {topic}) for topic in topics}


def _add_bases(context: Context, groups: list[GroupInfo], topic_offsets: dict[str, TopicOffsets | None]) -> None:
    """Corrects the lag of groups that are before the start of a log: unread rows in its base snapshot are not lost."""
    lags_before_start = []
    for group in groups:
        for index, lag in enumerate(group.partitions):
            topic = topic_offsets[lag.topic]
            if topic and (lag.position or 0) < topic.partitions[lag.partition].start:
                lags_before_start.append((group, index, topic.id))
    if not lags_before_start:
        return
    topic_ids = {topic_id for _, _, topic_id in lags_before_start}
    only_topic = topic_ids.pop() if len(topic_ids) == 1 else None
    base_snapshots = {
        (snapshot.topic_id, snapshot.partition): snapshot
        for snapshot in context.catalog.snapshots.base_snapshots(only_topic)
    }
    lags_with_base = []
    positions = []
    for group, index, topic_id in lags_before_start:
        lag = group.partitions[index]
        if base_snapshot := base_snapshots.get((topic_id, lag.partition)):
            lags_with_base.append((group, index, base_snapshot))
            positions.append((lag.topic, base_snapshot, lag.position or 0))
    counts = count_unread_rows(context, positions)
    for (group, index, base_snapshot), base_rows in zip(lags_with_base, counts, strict=True):
        lag = group.partitions[index]
        lost = 0 if lag.position is None else max(base_snapshot.start - lag.position, 0)
        log_records = max(lag.end - base_snapshot.end, 0)
        group.partitions[index] = replace(lag, records=base_rows + log_records, lost=lost)


def _discount_moved(context: Context, groups: list[GroupInfo]) -> None:
    """Takes the offsets that a correction or replacement has left unused out of the groups' lost records."""
    if not any(group.lost for group in groups):
        return
    topics = {topic.name: topic for topic in context.catalog.visible_topics()}
    for group in groups:
        for index, lag in enumerate(group.partitions):
            if lag.lost and lag.position is not None and lag.topic in topics:
                unused_offsets = translate(topics[lag.topic], None, lag.partition, lag.position).offset - lag.position
                group.partitions[index] = replace(lag, lost=max(lag.lost - unused_offsets, 0))


def _describe_group(
    context: Context,
    name: str,
    state: GroupState,
    offsets: list[GroupOffset],
    topic_offsets: dict[str, TopicOffsets | None],
) -> GroupInfo:
    """Describes a group's members and its lag. `topic_offsets` has None for a damaged topic."""
    topics = sorted(_topics_of_group(state, offsets))
    membership = state.membership
    is_stable = membership is not None and membership.state == "Stable"
    protocol = None if membership is None else membership.kind
    is_reading = is_stable or protocol == "consumer"
    members = []
    owners = {}
    for member in state.members:
        assignment = member.partitions if is_reading else {}
        members.append(
            GroupMember(member.id, member.instance_id, member.client_id, member.host, member.topics, assignment)
        )
        for topic_name, numbers in assignment.items():
            for number in numbers:
                owners[topic_name, number] = member.id
    commits = {(commit.topic_id, commit.partition): commit for commit in offsets if commit.offset >= 0}

    def describe_partition(topic: TopicOffsets, bounds: PartitionOffsets) -> GroupPartition:
        commit = commits.get((topic.id, bounds.partition))
        position = None if commit is None else commit.offset
        if commit is not None and commit.lineage != bounds.lineage:
            reused_offset = context.reader(topic.id, topic.name).check_lineage(
                bounds.partition, commit.offset, commit.lineage
            )
            if reused_offset is not None:
                position = reused_offset
        first_offset = bounds.start if position is None else position
        records = max(bounds.end - max(first_offset, bounds.start), 0)
        lost = max(bounds.start - first_offset, 0)
        owner = owners.get((topic.name, bounds.partition))
        return GroupPartition(topic.name, bounds.partition, position, bounds.end, records, lost, owner)

    if membership is None:
        status = "empty"
    elif is_stable:
        status = "stable"
    else:
        status = "rebalancing"
    partitions = []
    for topic_name in topics:
        if topic := topic_offsets.get(topic_name):
            partitions += [describe_partition(topic, bounds) for bounds in topic.partitions]
    damaged_topics = [
        topic_name for topic_name in topics if topic_name in topic_offsets and topic_offsets[topic_name] is None
    ]
    return GroupInfo(name, status, state.used_at, topics, members, partitions, damaged_topics, protocol)
