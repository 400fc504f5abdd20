"""Divides partitions among the members of a group with `group.protocol=consumer`."""

import heapq
from collections.abc import Callable, Mapping
from typing import NamedTuple


class Partition(NamedTuple):
    topic: str
    topic_id: bytes  # in Kafka's protocol
    number: int


class ListedTopic(NamedTuple):
    id: bytes
    partitions: int


Topics = Mapping[str, ListedTopic]  # by name
type Subscriptions = Mapping[str, frozenset[str]]  # topic names by member
type Assignment = Mapping[str, frozenset[Partition]]  # by member


def _subscribers_by_topic(topics: Topics, subscriptions: Subscriptions) -> dict[str, list[str]]:
    subscribers = {
        name: [member for member, names in subscriptions.items() if name in names] for name in sorted(topics)
    }
    return {name: members for name, members in subscribers.items() if members}


def assign_ranges(topics: Topics, subscriptions: Subscriptions, previous: Assignment) -> Assignment:
    """Give each member a range of each topic.

    Topics with the same size and subscribers are divided alike, so that a member can join them by key.
    """
    assignment: dict[str, list[Partition]] = {member: [] for member in subscriptions}
    for name, members in _subscribers_by_topic(topics, subscriptions).items():
        size, extra = divmod(topics[name].partitions, len(members))
        # The first `extra` members each get one more partition.
        owners = (member for index, member in enumerate(members) for _ in range(size + (index < extra)))
        for number, member in enumerate(owners):
            assignment[member].append(Partition(name, topics[name].id, number))
    return {member: frozenset(partitions) for member, partitions in assignment.items()}


def assign_uniformly(topics: Topics, subscriptions: Subscriptions, previous: Assignment) -> Assignment:
    """Balance the members' partition counts. A partition moves only if that improves the balance."""
    shares = {member: _MemberShare(names) for member, names in subscriptions.items()}
    owners = {(name, number): member for member, partitions in previous.items() for name, _, number in partitions}
    subscribers = _subscribers_by_topic(topics, subscriptions)
    unowned_partitions: dict[str, list[Partition]] = {}
    for name in subscribers:
        for number in range(topics[name].partitions):
            partition = Partition(name, topics[name].id, number)
            share = shares.get(owners.get((name, number), ""))
            if share is not None and name in share.subscribed_topics:
                share.add(partition)
            else:
                unowned_partitions.setdefault(name, []).append(partition)
    # Give each unowned partition to the smallest share, starting with the topics that have the fewest subscribers.
    for name in sorted(unowned_partitions, key=lambda name: len(subscribers[name])):
        size_heap = sorted((shares[member].size, member) for member in subscribers[name])
        for partition in unowned_partitions[name]:
            size, member = size_heap[0]
            shares[member].add(partition)
            heapq.heapreplace(size_heap, (size + 1, member))
    while _balance_shares(list(shares.values())):
        pass
    return {member: frozenset().union(*share.by_topic.values()) for member, share in shares.items()}


class _MemberShare:
    """One member's partitions while they are being balanced."""

    def __init__(self, subscribed_topics: frozenset[str]) -> None:
        self.subscribed_topics = subscribed_topics
        self.size = 0
        self.by_topic: dict[str, list[Partition]] = {}

    def add(self, partition: Partition) -> None:
        self.by_topic.setdefault(partition.topic, []).append(partition)
        self.size += 1

    def give_one(self, recipient: _MemberShare) -> bool:
        """Move one partition to `recipient`. Return False if it subscribes to none of this share's topics.

        Successive calls take from different topics, so that each topic is spread over the members.
        """
        if (name := next(filter(recipient.subscribed_topics.__contains__, self.by_topic), None)) is None:
            return False
        partitions = self.by_topic.pop(name)
        recipient.add(partitions.pop())
        self.size -= 1
        if partitions:
            self.by_topic[name] = partitions
        return True


def _balance_shares(shares: list[_MemberShare]) -> bool:
    """Move partitions from the largest shares to the smallest that can take them. Returns whether any moved."""
    has_moved = False
    while shares:
        shares.sort(key=lambda share: share.size)
        largest_share = shares[-1]
        if any(largest_share.give_one(share) for share in shares if share.size < largest_share.size - 1):
            has_moved = True
        else:
            shares.pop()
    return has_moved


DEFAULT_ASSIGNOR = "uniform"
ASSIGNORS: dict[str, Callable[[Topics, Subscriptions, Assignment], Assignment]] = {
    DEFAULT_ASSIGNOR: assign_uniformly,
    "range": assign_ranges,
}
