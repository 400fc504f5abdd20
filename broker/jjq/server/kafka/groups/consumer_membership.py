"""Converts between a `ConsumerGroup` and its membership in the catalog.

The format is shared with classic groups, so older versions of jjq can list the members and refuse to reset the group.
Their brokers must not coordinate it. Each member is therefore saved with null `protocols`, which they cannot load.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from jjq.server.kafka.groups.assignors import ListedTopic, Partition
from jjq.server.kafka.groups.consumer_group import ConsumerGroup, Member, Profile
from jjq.server.operations.internals import GroupState, Membership, SavedMember

_COMMON = ("instance_id", "client_id", "host", "session_s", "rebalance_s")  # fields of `Profile` and `SavedMember`
_FURTHER = ("rack_id", "assignor", "pattern")


def to_membership(group: ConsumerGroup) -> Membership:
    topics = {name: (topic.id.hex(), topic.partitions) for name, topic in group.topics.items()}
    return Membership(group.state, "consumer", group.assignor, "", list(map(_saved, group.members.values())), topics)


def from_state(saved: GroupState, now: float) -> ConsumerGroup:
    """Load a saved group. Each member's session and revocation timeouts restart at `now`."""
    listed = (saved.membership.assigned_topics if saved.membership else None) or {}
    topics = {name: ListedTopic(bytes.fromhex(key), size) for name, (key, size) in listed.items()}
    return ConsumerGroup(saved.generation, {member.id: _loaded(member, now) for member in saved.members}, topics)


def _saved(member: Member) -> SavedMember:
    profile = member.profile
    held = _packed(member.held)
    progress = {name: getattr(profile, name) for name in _FURTHER} | {
        "names": sorted(profile.names),
        "epoch": member.epoch,
        "previous_epoch": member.previous_epoch,
        "target": _packed(member.target),
        "held": held,
        "granted_in": [epoch for _, epoch in sorted(member.held.items())],
        "revoking": _packed(member.revoking),
    }
    return SavedMember(
        id=member.id,
        topics=sorted(profile.topics),
        partitions={key.split()[0]: numbers for key, numbers in held.items()},
        protocols=None,
        assignment="",
        progress=progress,
        **{name: getattr(profile, name) for name in _COMMON},
    )


def _loaded(saved: SavedMember, now: float) -> Member:
    progress = saved.progress or {}
    settings = {name: getattr(saved, name) for name in _COMMON} | {name: progress[name] for name in _FURTHER}
    return Member(
        saved.id,
        Profile(names=frozenset(progress["names"]), topics=frozenset(saved.topics), **settings),
        progress["epoch"],
        progress["previous_epoch"],
        _unpacked(progress["target"]),
        dict(zip(sorted(_unpacked(progress["held"])), progress["granted_in"], strict=True)),
        _unpacked(progress["revoking"]),
        session_ends=now + saved.session_s,
        revocation_ends=now + saved.rebalance_s,
    )


def _packed(partitions: Iterable[Partition]) -> dict[str, list[int]]:
    packed: dict[str, list[int]] = {}
    for name, topic_id, number in sorted(partitions):
        packed.setdefault(f"{name} {topic_id.hex()}", []).append(number)
    return packed


def _unpacked(packed: Mapping[str, list[int]]) -> frozenset[Partition]:
    found: list[Partition] = []
    for key, numbers in packed.items():
        name, topic_id = key.split()
        found += (Partition(name, bytes.fromhex(topic_id), number) for number in numbers)
    return frozenset(found)
