"""The state of a group with `group.protocol=consumer` (KIP-848), as a value with pure transitions.

An assignor gives each member a target, which is a set of partitions. Each heartbeat moves its member one step towards
the target. The member first gives up the partitions outside it, and then gets those that no other member holds. Every
step has a new member epoch, so a heartbeat's epoch shows which assignment its sender knew.

A transition that changes any saved field raises the group's epoch by one. The caller must then save the result.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, Partition, Topics
from jjq.server.kafka.groups.group import EMPTY, STABLE

# Special epochs in a heartbeat. A static member sends AWAY when it stops, and keeps its target until it returns.
JOIN = 0
LEAVE = -1
AWAY = -2
RECONCILING = "Reconciling"


class MemberProfile(NamedTuple):
    """A member's settings. `topics` has the `names`, and the readable topics that match the `pattern`."""

    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    host: str = ""
    session_s: float = 0.0
    rebalance_s: float = 0.0
    assignor: str | None = None
    pattern: str = ""
    names: frozenset[str] = frozenset()
    topics: frozenset[str] = frozenset()


class Heartbeat(NamedTuple):
    member_id: str
    epoch: int
    profile: MemberProfile
    owned_partitions: frozenset[tuple[bytes, int]] | None  # topic IDs and partition numbers, if the member reports them
    # Returns which of the given partitions have offsets in open transactions; see `handover.py`.
    find_unstable: Callable[[set[tuple[str, int]]], Collection[tuple[str, int]]] = lambda _: ()


@dataclass(frozen=True, slots=True)
class ConsumerMember:
    """One member's state. Fields with `compare=False` are kept only in memory, so changing them needs no save."""

    id: str
    profile: MemberProfile
    epoch: int = JOIN
    previous_epoch: int = JOIN
    target: frozenset[Partition] = frozenset()
    grant_epochs: Mapping[Partition, int] = field(default_factory=dict)  # the epoch in which it got each partition
    revoking_partitions: frozenset[Partition] = frozenset()  # owned until the member confirms their release
    seen_epoch: int = field(default=JOIN, compare=False)  # the highest epoch in its heartbeats
    session_deadline: float = field(default=math.inf, compare=False)
    revocation_deadline: float = field(default=math.inf, compare=False)

    @property
    def assigned_partitions(self) -> set[Partition]:
        return self.grant_epochs.keys() - self.revoking_partitions

    @property
    def is_settled(self) -> bool:
        return self.epoch == AWAY or (not self.revoking_partitions and self.grant_epochs.keys() == self.target)

    @property
    def deadline(self) -> float:
        return (
            min(self.session_deadline, self.revocation_deadline) if self.revoking_partitions else self.session_deadline
        )


@dataclass(frozen=True, slots=True)
class ConsumerGroup:
    """A group's state. `topics` has the topics as they were when the targets were computed. Methods raise KafkaError."""

    epoch: int = 0
    members: Mapping[str, ConsumerMember] = field(default_factory=dict)
    topics: Topics = field(default_factory=dict)

    @property
    def state(self) -> str:
        if not self.members:
            return EMPTY
        return STABLE if all(member.is_settled for member in self.members.values()) else RECONCILING

    @property
    def subscribed_topics(self) -> frozenset[str]:
        return frozenset().union(*(member.profile.topics for member in self.members.values()))

    @property
    def assignor(self) -> str:
        votes = Counter(member.profile.assignor for member in self.members.values())
        return max(ASSIGNORS, key=lambda name: (votes[name], name == DEFAULT_ASSIGNOR))

    def find(self, member_id: str, instance_id: str | None) -> ConsumerMember | None:
        if instance_id is None:
            return self.members.get(member_id)
        return next((member for member in self.members.values() if member.profile.instance_id == instance_id), None)

    def member(self, member_id: str, instance_id: str | None = None) -> ConsumerMember:
        """Return a member. With an empty `member_id`, as from an administrator, the instance ID is enough."""
        member = self.find(member_id, instance_id)
        if member is None:
            raise KafkaError(Code.UNKNOWN_MEMBER_ID)
        if member_id not in ("", member.id):
            raise KafkaError(Code.FENCED_INSTANCE_ID, f"another member now has the instance ID {instance_id!r}")
        return member

    def check_epoch(self, member_id: str, epoch: int, partitions: Iterable[tuple[str, int]] = ()) -> None:
        """Check the member epoch of a request about offsets.

        A heartbeat can raise the epoch while that request is in flight. An earlier epoch is therefore valid for the
        partitions that the member has held ever since.
        """
        member = self.member(member_id)
        grant_epochs = {(name, number): grant_epoch for (name, _, number), grant_epoch in member.grant_epochs.items()}
        if not JOIN < epoch <= member.epoch or any(epoch < grant_epochs.get(key, member.epoch) for key in partitions):
            raise KafkaError(Code.STALE_MEMBER_EPOCH)

    def heartbeat(self, beat: Heartbeat, topics: Topics, now: float) -> ConsumerGroup:
        """Return the group's state after a heartbeat. `topics` lists all topics in the store."""
        is_leaving = beat.epoch < JOIN
        if is_leaving:
            return _apply_leave(self, beat, now)
        group = _apply_join(self, beat) if beat.epoch == JOIN else self
        member = group.member(beat.member_id, beat.profile.instance_id)
        if beat.epoch not in (JOIN, member.epoch, member.previous_epoch):
            raise KafkaError(Code.FENCED_MEMBER_EPOCH, f"the member's epoch is {member.epoch}, not {beat.epoch}")
        if JOIN < beat.epoch < member.seen_epoch:  # a later heartbeat has already been applied
            return self
        seen_epoch = max(member.seen_epoch, beat.epoch)
        deadline = now + beat.profile.session_s
        group = _with_member(
            group, replace(member, profile=beat.profile, seen_epoch=seen_epoch, session_deadline=deadline)
        )
        topics_changed = any(topics.get(name) != self.topics.get(name) for name in beat.profile.topics)
        if topics_changed or member.epoch == JOIN or member.profile != beat.profile:
            group = _assign_targets(group, topics)
        # Only a member that knows its current epoch advances. Any other missed the last reply, and gets that reply
        # again.
        if beat.epoch == member.epoch:
            group = _with_member(group, _reconcile_member(group, group.members[member.id], beat, now))
        return _bump_epoch_if_changed(self, group)

    def remove(self, member_ids: Collection[str]) -> ConsumerGroup:
        if not member_ids:
            return self
        members = {key: member for key, member in self.members.items() if key not in member_ids}
        return _bump_epoch_if_changed(self, _assign_targets(replace(self, members=members), self.topics))

    def remove_if_away(self, instance_id: str) -> ConsumerGroup:
        """Remove a static member if it has stopped, because it has restarted with the classic protocol."""
        member = self.find("", instance_id)
        return self.remove({member.id}) if member is not None and member.epoch == AWAY else self

    def expire(self, now: float) -> ConsumerGroup:
        return self.remove({member.id for member in self.members.values() if member.deadline <= now})


def _with_member(group: ConsumerGroup, member: ConsumerMember) -> ConsumerGroup:
    return replace(group, members={**group.members, member.id: member})


def _bump_epoch_if_changed(group: ConsumerGroup, new_group: ConsumerGroup) -> ConsumerGroup:
    return new_group if new_group == group else replace(new_group, epoch=group.epoch + 1)


def _apply_join(group: ConsumerGroup, beat: Heartbeat) -> ConsumerGroup:
    """Return the group with a joining member. A static member that returns from being away keeps its target."""
    instance_id = beat.profile.instance_id
    old_member = group.find(beat.member_id, instance_id) or group.members.get(beat.member_id)
    if old_member is None:
        return _with_member(group, ConsumerMember(beat.member_id, beat.profile))
    if old_member.id != beat.member_id and (old_member.epoch != AWAY or beat.member_id in group.members):
        raise KafkaError(Code.UNRELEASED_INSTANCE_ID, f"another member still has the instance ID {instance_id!r}")
    if old_member.epoch != AWAY:
        return group
    other_members = {key: member for key, member in group.members.items() if member is not old_member}
    return _with_member(
        replace(group, members=other_members), ConsumerMember(beat.member_id, beat.profile, target=old_member.target)
    )


def _apply_leave(group: ConsumerGroup, beat: Heartbeat, now: float) -> ConsumerGroup:
    member = group.member(beat.member_id, beat.profile.instance_id)
    if beat.epoch == LEAVE or member.profile.instance_id is None:
        return group.remove({member.id})
    absent_member = ConsumerMember(
        member.id, member.profile, AWAY, AWAY, member.target, session_deadline=now + member.profile.session_s
    )
    return _bump_epoch_if_changed(group, _with_member(group, absent_member))


def _assign_targets(group: ConsumerGroup, topics: Topics) -> ConsumerGroup:
    """Compute the targets. Members are sorted by instance ID, so that a static one keeps its range after a restart."""
    members = sorted(group.members.values(), key=lambda member: (member.profile.instance_id or "", member.id))
    topics = {name: topics[name] for name in group.subscribed_topics if name in topics}
    subscriptions = {member.id: member.profile.topics for member in members}
    targets = ASSIGNORS[group.assignor](topics, subscriptions, {member.id: member.target for member in members})
    updated_members = {member.id: replace(member, target=targets[member.id]) for member in members}
    return replace(group, members=updated_members, topics=topics)


def _reconcile_member(group: ConsumerGroup, member: ConsumerMember, beat: Heartbeat, now: float) -> ConsumerMember:
    """Return a member's state after one step towards its target. The member must know its latest assignment.

    The member first gives up the partitions outside its target, and confirms that in a heartbeat. It then gets the
    target's partitions that no member holds and that have no offsets in open transactions.
    """
    if member.revoking_partitions:
        if beat.owned_partitions is None or any(
            (topic_id, number) in beat.owned_partitions for _, topic_id, number in member.revoking_partitions
        ):
            return member
        grant_epochs = {partition: member.grant_epochs[partition] for partition in member.assigned_partitions}
        member = replace(member, grant_epochs=grant_epochs, revoking_partitions=frozenset())
    next_state = replace(member, epoch=group.epoch + 1, previous_epoch=member.epoch)
    surplus = frozenset(member.grant_epochs.keys() - member.target)
    if surplus:
        return replace(next_state, revoking_partitions=surplus, revocation_deadline=now + member.profile.rebalance_s)
    free_partitions = _find_unowned_partitions(group, member.target.difference(member.grant_epochs))
    unstable_keys = (
        beat.find_unstable({(partition.topic, partition.number) for partition in free_partitions})
        if free_partitions
        else ()
    )
    grants = {
        partition: next_state.epoch
        for partition in free_partitions
        if (partition.topic, partition.number) not in unstable_keys
    }
    if grants or member.epoch == JOIN:
        return replace(next_state, grant_epochs={**member.grant_epochs, **grants})
    return member


def _find_unowned_partitions(group: ConsumerGroup, partitions: frozenset[Partition]) -> list[Partition]:
    """Return those of the partitions that no member holds.

    Topics are compared by name and not by ID. Clients fetch by name, so a member that holds a partition of a replaced
    topic is already reading the new topic.
    """
    if not partitions:
        return []
    owned_keys = {(name, number) for member in group.members.values() for name, _, number in member.grant_epochs}
    return [partition for partition in partitions if (partition.topic, partition.number) not in owned_keys]
