"""Replication factors and replica assignments.

Any broker can serve any partition, and the store decides how many copies exist. A request's placement is therefore
checked as Kafka would, and only its replication factor is kept, for tools that replace a topic whose factor differs.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.state import Nodes, ServerState

FACTOR = "replication.factor"  # in a topic's `kafka_settings`, if it is not 1
_MAX_LISTED_REPLICAS = 16  # replicas of one partition in a response
_MAX_CACHED_FACTORS = 100_000
_cached_factors: dict[str, int] = {}  # by topic ID; a factor never changes


def check_placement(state: ServerState, topic: Any) -> tuple[int, int]:
    """Returns the partition count and the replication factor of a topic in a CreateTopics request."""
    if topic.assignments:
        if (topic.num_partitions, topic.replication_factor) != (-1, -1):
            raise KafkaError(Code.INVALID_REQUEST, "with assignments, the partition count and the factor must be -1")
        if sorted(partition.partition_index for partition in topic.assignments) != list(range(len(topic.assignments))):
            raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "partitions must be numbered consecutively from 0")
        factor = len(topic.assignments[0].broker_ids)
        check_assignments(state, topic.assignments, factor)
        return len(topic.assignments), factor
    if topic.replication_factor == 0 or topic.replication_factor < -1:
        raise KafkaError(Code.INVALID_REPLICATION_FACTOR, "the replication factor must be positive, or -1")
    if topic.replication_factor > 1 and not state.settings.is_shared:
        raise KafkaError(
            Code.INVALID_REPLICATION_FACTOR,
            f"a directory store has one copy of each topic, not {topic.replication_factor}; use a replication factor of "
            "1, or a shared store",
        )
    partitions = state.settings.default_partitions if topic.num_partitions == -1 else topic.num_partitions
    return partitions, max(topic.replication_factor, 1)


def check_assignments(state: ServerState, assignments: Sequence[Any], factor: int) -> None:
    brokers = {node.id for node in state.nodes().by_id.values()}
    for ids in (assignment.broker_ids for assignment in assignments):
        if not ids or len(ids) != factor or not brokers.issuperset(ids) or len(set(ids)) < factor:
            raise KafkaError(
                Code.INVALID_REPLICA_ASSIGNMENT,
                f"each partition needs {max(factor, 1)} of the brokers {', '.join(map(str, sorted(brokers)))}",
            )


def factor_of(settings: Mapping[str, str]) -> int:
    text = settings.get(FACTOR, "")
    return max(int(text), 1) if text.isdecimal() and len(text) < 6 else 1


def factors(state: ServerState, ids: Sequence[str]) -> dict[str, int]:
    """Return the replication factors of topics by ID. If any is not cached, one query loads those of all topics."""
    if not state.settings.is_shared:
        return {}
    factors_by_id = {topic_id: factor for topic_id in ids if (factor := _cached_factors.get(topic_id))}
    if len(factors_by_id) < len(ids):
        loaded_factors = {topic.id: factor_of(dict(topic.config.kafka_settings)) for topic in state.store.topics()}
        if len(_cached_factors) > _MAX_CACHED_FACTORS:
            _cached_factors.clear()
        _cached_factors.update(loaded_factors)
        factors_by_id |= loaded_factors
    return factors_by_id


def leader(nodes: Nodes, name: str, partition: int) -> int:
    """Return the node ID of a partition's leader.

    The leader depends on the topic's name and not its ID. After a topic is replaced, clients therefore stay on the
    connection that knows what they have read.
    """
    return nodes.owner(f"{name} {partition}").id


def list_replicas(nodes: Nodes, leader_id: int, factor: int) -> list[int]:
    """The leader, and then the other brokers. They repeat if there are fewer than the factor."""
    if factor == 1:
        return [leader_id]
    brokers = [leader_id, *(node.id for node in nodes.by_id.values() if node.id != leader_id)]
    return list(itertools.islice(itertools.cycle(brokers), min(factor, _MAX_LISTED_REPLICAS)))
