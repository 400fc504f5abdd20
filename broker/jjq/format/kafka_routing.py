"""Keeps jjq's hash from choosing partitions in a compacted topic whose keys Kafka's producers have placed.

Their hashes differ from jjq's, so a push or delete would miss the key's earlier records. The broker stores the entry
`KAFKA_ROUTED` before it appends such a producer's first key. A handle that has seen the entry refuses to hash a key. An
older handle learns of it as it learns of new partitions: its append fails with MorePartitions, and it refreshes.
"""

from typing import Any

from jjq.model import TopicRow

KAFKA_ROUTED = "kafka_routed"  # an entry beside a topic's stored settings


def forbids_hashing(topic: TopicRow) -> bool:
    config = topic.config
    if KAFKA_ROUTED not in config or topic.partitions == 1 or config.get("key"):
        return False
    kafka_policies = dict(config.get("kafka_settings", ())).get("cleanup.policy", "")
    is_also_compacted = "compact" in kafka_policies and "delete" in kafka_policies
    return config.get("cleanup_policy") == "compact" or is_also_compacted


def min_partition_count(topic: TopicRow) -> int:
    """An append that was routed among fewer partitions than this must be routed again."""
    return topic.partitions + 1 if forbids_hashing(topic) else topic.partitions


def inherited_entries(topic: TopicRow) -> dict[str, Any]:
    """What a corrected or overwritten topic passes on to its successor, to which the same producers write."""
    return {KAFKA_ROUTED: True} if KAFKA_ROUTED in topic.config else {}
