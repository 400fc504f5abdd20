"""Descriptions of Kafka's consumer groups."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from jjq.base.checks import short_repr
from jjq.errors import InvalidName

MAX_NAME = 255


def check_group_name(name: object) -> str:
    """Returns the name if the catalog can store it. Unlike a topic's name, it may be almost any text."""
    if isinstance(name, str) and 0 < len(name) <= MAX_NAME:
        has_surrogate = any("\ud800" <= character <= "\udfff" for character in name)
        if "\0" not in name and not has_surrogate:
            return name
    raise InvalidName(f"invalid group name {short_repr(name)}: use 1 to {MAX_NAME} characters other than NUL")


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A consumer in a Kafka group. It subscribes to `topics`, and has no `partitions` during a classic rebalance."""

    id: str
    instance_id: str | None  # of a static member
    client_id: str
    host: str
    topics: list[str]
    partitions: dict[str, list[int]]  # by topic


@dataclass(frozen=True, slots=True)
class GroupPartition:
    """A Kafka group's lag in one partition.

    `position` is the committed offset. It is None until the group commits here, and `records` then counts the whole
    partition. `lost` counts the records that were deleted before the group committed them.
    """

    topic: str
    partition: int
    position: int | None
    end: int
    records: int
    lost: int
    member: str | None  # the ID of its current reader


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A Kafka consumer group. `state` is "empty", "rebalancing" or "stable".

    `topics` are those in which it has offsets or to which its members subscribe. `partitions` has all their partitions,
    except for the topics that are `damaged`. `protocol` is the members' `group.protocol`, "classic" or "consumer". It is
    None without members.
    """

    name: str
    state: str
    used_at: int | None  # microseconds since the epoch; None if only version 0.3.0 has used the group
    topics: list[str]
    members: list[GroupMember]
    partitions: list[GroupPartition]
    damaged: list[str]
    protocol: str | None = None

    @property
    def records(self) -> int:
        """The lag in all partitions."""
        return sum(partition.records for partition in self.partitions)

    @property
    def lost(self) -> int:
        """The lost records of all partitions."""
        return sum(partition.lost for partition in self.partitions)

    def limited_to(self, topics: Collection[str]) -> GroupInfo:
        """The part of the group that concerns some topics."""

        def select_topics(names: Collection[str]) -> list[str]:
            return [name for name in names if name in topics]

        members = []
        for member in self.members:
            subscriptions = select_topics(member.topics)
            if subscriptions:
                assignment = {topic: member.partitions[topic] for topic in select_topics(member.partitions)}
                members.append(replace(member, topics=subscriptions, partitions=assignment))
        partitions = [partition for partition in self.partitions if partition.topic in topics]
        return replace(
            self,
            topics=select_topics(self.topics),
            members=members,
            partitions=partitions,
            damaged=select_topics(self.damaged),
        )

    def to_dict(self) -> dict[str, Any]:
        """The fields with `records` and `lost`, as plain values."""
        return asdict(self) | {"records": self.records, "lost": self.lost}


def unpack_group(packed: Mapping[str, Any]) -> GroupInfo:
    """The inverse of `GroupInfo.to_dict`."""

    def build(kind: Any, values: Mapping[str, Any]) -> Any:
        return kind(*(values[name] for name in kind.__dataclass_fields__))

    members = [build(GroupMember, member) for member in packed["members"]]
    partitions = [build(GroupPartition, partition) for partition in packed["partitions"]]
    group: GroupInfo = build(GroupInfo, {**packed, "members": members, "partitions": partitions})
    return group
