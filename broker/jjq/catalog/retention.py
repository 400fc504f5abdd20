"""Finds the slowest consumer that a partition's retention waits for."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from jjq.catalog.released_names import read_released
from jjq.catalog.rows import Driver, Statements, topic_row
from jjq.model import TopicRow, is_hidden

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


class MissingConsumer(NamedTuple):
    """A name in a topic's `retention_waits` that no consumer has had. It holds back all records."""

    topic: TopicRow
    name: str


def _names_by_topic(waits: Mapping[str, Waits]) -> dict[str, Collection[str]]:
    return {topic_id: names for topic_id, names in waits.items() if names and not isinstance(names, bool)}


def _topic_parameter(topic_ids: Collection[str]) -> str:
    """The `topic_id` for a statement that selects one topic or, for an empty ID, all."""
    return next(iter(topic_ids)) if len(topic_ids) == 1 else ""


def missing_consumers(reads: Statements | Driver, waits: Mapping[str, Waits]) -> list[MissingConsumer]:
    """Returns the names in `waits`, which is keyed by topic ID, that have no consumer and were not released.

    Hidden topics have none, because only the current topic of a table can have consumers.
    """
    names_by_topic = _names_by_topic(waits)
    if not names_by_topic:
        return []
    consumers = set(reads.rows("consumer_names", topic_id=_topic_parameter(names_by_topic)))
    topic_ids = {
        topic_id for topic_id, names in names_by_topic.items() for name in names if (topic_id, name) not in consumers
    }
    if not topic_ids:
        return []
    only_topic = _topic_parameter(topic_ids)
    rows = reads.rows("topic_by_id", id=only_topic) if only_topic else reads.rows("visible_topics")
    topics = [topic_row(row) for row in rows if row[0] in topic_ids and not is_hidden(row[1])]
    released_names = read_released(reads, topics)
    return [
        MissingConsumer(topic, name)
        for topic in topics
        for name in dict.fromkeys(names_by_topic[topic.id])
        if (topic.id, name) not in consumers and name not in released_names[topic.id]
    ]


def awaited_groups(reads: Statements | Driver, waits: Mapping[str, Waits]) -> list[GroupPosition]:
    """Returns the positions of the Kafka groups that retention waits for. `waits` has their names by topic ID.

    A group with any offset in a topic gets a position in every partition. A `waits` value of True includes no groups,
    because tools leave many unused groups behind.
    """
    by_topic = _names_by_topic(waits)
    rows = reads.rows("group_positions", topic_id=_topic_parameter(by_topic)) if by_topic else []
    return [
        GroupPosition(row[0], row[1], row[2], max(row[3] or 0, 0)) for row in rows if row[2] in by_topic.get(row[0], ())
    ]


def floors(
    reads: Statements | Driver, waits: Mapping[str, Waits], pipes: bool = False
) -> dict[tuple[str, int], RetentionFloor]:
    """Returns the position of the slowest consumer that retention waits for, by topic ID and partition.

    `waits` has each topic's `retention_waits` setting, by topic ID. A missing consumer is at offset 0.
    With `pipes`, the topics' pipes count as consumers too, regardless of that setting.
    """
    waiting_ids = [topic_id for topic_id, names in waits.items() if names]
    # Look for missing consumers first, so that a group which makes its first commit meanwhile is found either way.
    rows: list[tuple[Any, ...]] = [
        (topic.id, partition, "the missing consumer", name, 0, None)
        for topic, name in missing_consumers(reads, waits)
        for partition in range(topic.partitions)
    ]
    if waiting_ids:
        rows += reads.rows("first_unread", topic_id=_topic_parameter(waiting_ids))
    for group in awaited_groups(reads, waits):
        rows.append((group.topic_id, group.partition, "group", group.name, group.offset, None))
    if pipes and waits:
        rows += reads.rows("first_unpiped", topic_id=_topic_parameter(waits))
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
