"""Converts between a `ConsumerGroup` and its membership in the catalog.

The format is shared with classic groups, so older versions of jjq can list the members and refuse to reset the group.
Their brokers must not coordinate it. Each member is therefore saved with null `protocols`, which they cannot load.
"""

from collections.abc import Iterable, Mapping

from jjq.server.kafka.groups.assignors import ListedTopic, Partition
from jjq.server.kafka.groups.consumer_group import ConsumerGroup, ConsumerMember, MemberProfile
from jjq.server.operations.internals import GroupState, Membership, SavedMember

# `MemberProfile` and `SavedMember` both have these fields.
_COMMON_FIELDS = ("instance_id", "client_id", "host", "session_s", "rebalance_s")
_PROGRESS_FIELDS = ("rack_id", "assignor", "pattern")


def to_membership(group: ConsumerGroup) -> Membership:
    topics = {name: (topic.id.hex(), topic.partitions) for name, topic in group.topics.items()}
    return Membership(
        group.state, "consumer", group.assignor, "", list(map(_to_saved_member, group.members.values())), topics
    )


def from_state(state: GroupState, now: float) -> ConsumerGroup:
    """Load a saved group. Each member's session and revocation timeouts restart at `now`."""
    saved_topics = (state.membership.assigned_topics if state.membership else None) or {}
    topics = {name: ListedTopic(bytes.fromhex(key), size) for name, (key, size) in saved_topics.items()}
    return ConsumerGroup(state.generation, {member.id: _load_member(member, now) for member in state.members}, topics)


def _to_saved_member(member: ConsumerMember) -> SavedMember:
    profile = member.profile
    owned_partitions = _pack_partitions(member.grant_epochs)
    progress = {name: getattr(profile, name) for name in _PROGRESS_FIELDS} | {
        "names": sorted(profile.names),
        "epoch": member.epoch,
        "previous_epoch": member.previous_epoch,
        "target": _pack_partitions(member.target),
        "held": owned_partitions,
        "granted_in": [epoch for _, epoch in sorted(member.grant_epochs.items())],
        "revoking": _pack_partitions(member.revoking_partitions),
    }
    return SavedMember(
        id=member.id,
        topics=sorted(profile.topics),
        partitions={key.split()[0]: numbers for key, numbers in owned_partitions.items()},
        protocols=None,
        assignment="",
        progress=progress,
        **{name: getattr(profile, name) for name in _COMMON_FIELDS},
    )


def _load_member(saved_member: SavedMember, now: float) -> ConsumerMember:
    progress = saved_member.progress or {}
    settings = {name: getattr(saved_member, name) for name in _COMMON_FIELDS}
    settings |= {name: progress[name] for name in _PROGRESS_FIELDS}
    return ConsumerMember(
        saved_member.id,
        MemberProfile(names=frozenset(progress["names"]), topics=frozenset(saved_member.topics), **settings),
        progress["epoch"],
        progress["previous_epoch"],
        _unpack_partitions(progress["target"]),
        dict(zip(sorted(_unpack_partitions(progress["held"])), progress["granted_in"], strict=True)),
        _unpack_partitions(progress["revoking"]),
        session_deadline=now + saved_member.session_s,
        revocation_deadline=now + saved_member.rebalance_s,
    )


def _pack_partitions(partitions: Iterable[Partition]) -> dict[str, list[int]]:
    numbers_by_topic: dict[str, list[int]] = {}
    for name, topic_id, number in sorted(partitions):
        numbers_by_topic.setdefault(f"{name} {topic_id.hex()}", []).append(number)
    return numbers_by_topic


def _unpack_partitions(numbers_by_topic: Mapping[str, list[int]]) -> frozenset[Partition]:
    partitions: list[Partition] = []
    for key, numbers in numbers_by_topic.items():
        name, topic_id = key.split()
        partitions += (Partition(name, bytes.fromhex(topic_id), number) for number in numbers)
    return frozenset(partitions)
