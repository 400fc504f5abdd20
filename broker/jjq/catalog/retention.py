"""Finds the slowest consumer that a partition's retention waits for."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from jjq.catalog.rows import Driver, Statements

type Waits = bool | Collection[str]  # all subscribers and channels, none, or the consumers with these names


@dataclass(frozen=True, slots=True)
class RetentionFloor:
    """The lowest unread offset, and the consumer that has yet to read it."""

    offset: int
    consumer: str


class GroupPosition(NamedTuple):
    topic_id: str
    partition: int
    name: str
    offset: int


def awaited_groups(reads: Statements | Driver, waits: Mapping[str, Waits]) -> list[GroupPosition]:
    """Returns the positions of the Kafka groups that retention waits for. `waits` has their names by topic ID.

    A group with any offset in a topic gets a position in every partition. A `waits` value of True includes no groups,
    because tools leave many unused groups behind.
    """
    by_topic = {topic_id: names for topic_id, names in waits.items() if names and not isinstance(names, bool)}
    rows = (
        reads.rows("group_positions", topic_id=next(iter(by_topic)) if len(by_topic) == 1 else "") if by_topic else []
    )
    return [
        GroupPosition(row[0], row[1], row[2], max(row[3] or 0, 0)) for row in rows if row[2] in by_topic.get(row[0], ())
    ]


def floors(
    reads: Statements | Driver, waits: Mapping[str, Waits], pipes: bool = False
) -> dict[tuple[str, int], RetentionFloor]:
    """Returns the position of the slowest consumer that retention waits for, by topic ID and partition.

    `waits` has each topic's `retention_waits` setting, by topic ID. Names of consumers that do not exist are ignored.
    With `pipes`, the topics' pipes count as consumers too, regardless of that setting.
    """
    waiting_ids = [topic_id for topic_id, names in waits.items() if names]
    rows = []
    if waiting_ids:
        only_topic = waiting_ids[0] if len(waiting_ids) == 1 else ""  # an empty ID selects all topics
        rows = reads.rows("first_unread", topic_id=only_topic)
    for group in awaited_groups(reads, waits):
        rows.append((group.topic_id, group.partition, "group", group.name, group.offset, None))
    if pipes and waits:
        only_topic = next(iter(waits)) if len(waits) == 1 else ""
        rows += reads.rows("first_unpiped", topic_id=only_topic)
    floors_by_partition: dict[tuple[str, int], RetentionFloor] = {}
    for topic_id, partition, kind, name, position, lease_start in rows:
        names = waits.get(topic_id)
        offset = position if lease_start is None else min(position, lease_start)
        is_awaited = names is True or (names and name in names)
        if is_awaited or (kind == "pipe" and topic_id in waits):
            floor = floors_by_partition.get((topic_id, partition))
            if floor is None or offset < floor.offset:
                floors_by_partition[topic_id, partition] = RetentionFloor(offset, f"{kind} {name}")
    return floors_by_partition
