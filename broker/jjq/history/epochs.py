"""The time in seconds that stands for a partition's lineage. Kafka's leader epochs are derived from it."""

from collections.abc import Iterable
from typing import NamedTuple

MIN_CLOCK_LINEAGE = 1_600_000_000  # lineages below this were counted, and the others were taken from the clock


def epoch_s(created_at: int, lineage: int) -> int:
    return max(created_at // 1_000_000, MIN_CLOCK_LINEAGE) + lineage if lineage < MIN_CLOCK_LINEAGE else lineage + 1


def last_epoch_s(created_at: int, lineages: Iterable[int]) -> int:
    """Returns a topic's highest epoch, which can be ahead of the clock. Lineage 0 never is, and gives 0."""
    lineage = max(lineages, default=0)
    return lineage and epoch_s(created_at, lineage)


class TopicLineages(NamedTuple):
    """A topic's identity, and the lineage of each of its partitions."""

    id: str
    created_at: int
    lineages: list[int]
    numbered_by: str  # see `TopicRow`
