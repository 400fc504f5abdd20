"""The state of several partitions at one moment, fetched together from a backend whose calls are round trips."""

from collections.abc import Sequence
from functools import cached_property

from jjq.catalog.base import Catalog
from jjq.model import PartitionOffsets
from jjq.storage.contracts import Coverage, OffsetRange, StreamRange
from jjq.storage.upkeep import Batches


class PinnedState:
    """The offsets and segments of some ranges at one moment. Other ranges give None. For one thread at a time."""

    def __init__(
        self, catalog: Catalog, topic_id: str, ranges: Sequence[OffsetRange], range_coverages: Sequence[Coverage]
    ) -> None:
        self._catalog = catalog
        self._topic_id = topic_id
        self._coverages: dict[int, list[tuple[OffsetRange, Coverage]]] = {}
        for offset_range, coverage in zip(ranges, range_coverages, strict=True):
            self._coverages.setdefault(offset_range.partition, []).append((offset_range, coverage))
        self.streams: dict[StreamRange, Batches] = {}  # fetched and not yet read

    def offsets(self, partition: int) -> PartitionOffsets | None:
        coverages = self._coverages.get(partition)
        return None if coverages is None else coverages[0][1].offsets

    def cover(self, offset_range: OffsetRange) -> Coverage | None:
        partition, start, end = offset_range
        for pinned_range, (offsets, segments) in self._coverages.get(partition, ()):
            if pinned_range.start <= start and end <= pinned_range.end:
                return Coverage(
                    offsets, [segment for segment in segments if segment.base < end and start < segment.end]
                )
        return None

    @cached_property
    def lineages(self) -> dict[int, list[tuple[int, int]]]:
        """(number, start offset) by partition. A failover starts a lineage in all partitions, so all are fetched."""
        lineages: dict[int, list[tuple[int, int]]] = {}
        for partition, number, start in self._catalog.driver.rows("topic_lineage_starts", topic_id=self._topic_id):
            lineages.setdefault(partition, []).append((number, start))
        return lineages
