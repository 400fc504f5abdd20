"""The time in seconds that stands for a partition's lineage. Kafka's leader epochs are derived from it."""

from typing import NamedTuple

ORIGIN_S = 1_600_000_000  # lineages below this were counted, and the others were taken from the clock


def epoch_s(created_at: int, lineage: int) -> int:
    return max(created_at // 1_000_000, ORIGIN_S) + lineage if lineage < ORIGIN_S else lineage + 1


class TopicLineages(NamedTuple):
    """A topic's identity, and the lineage of each of its partitions."""

    id: str
    created_at: int
    lineages: list[int]
    numbered_by: str  # see `TopicRow`
