"""Keeps jjq's hash from choosing partitions in a compacted topic whose keys Kafka's producers have placed.

Their hashes differ from jjq's, so a push or delete would miss the key's earlier records. The broker stores the entry
`kafka_routed` before it appends such a producer's first key. A handle that has seen the entry refuses to hash a key. An
older handle learns of it as it learns of new partitions: its append fails with MorePartitions, and it refreshes.
"""

from jjq.model import TopicRow


def forbids_hashing(topic: TopicRow) -> bool:
    settings = topic.settings
    if not topic.state.kafka_routed or topic.partitions == 1 or settings.key:
        return False
    kafka_policies = dict(settings.kafka_settings).get("cleanup.policy", "")
    is_also_compacted = "compact" in kafka_policies and "delete" in kafka_policies
    return settings.cleanup_policy == "compact" or is_also_compacted


def min_partition_count(topic: TopicRow) -> int:
    """An append that was routed among fewer partitions than this must be routed again."""
    return topic.partitions + 1 if forbids_hashing(topic) else topic.partitions
