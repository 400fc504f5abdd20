"""Finds an earlier state of a topic in the copy that a revert has made of it. This module does no I/O.

The copy has the same records in the same order, so each partition's offsets differ by one number. A copy by 0.17.0 or
earlier has the rows of a base as records without their gaps, but no state from before a base's end can be read anyway.
"""

from collections.abc import Sequence
from typing import NamedTuple


class RevertedTopic(NamedTuple):
    """A topic that a revert has copied, as it was then. The sequences have an entry for each partition."""

    id: str
    starts: Sequence[int]  # of its log
    lineages: Sequence[int]
    removed: int  # the sum of its table's first offsets
    emptied_at: int
    shifts: Sequence[int]  # how much higher the offsets are in the copy
    copy_lineages: Sequence[int]
    lineage_starts: Sequence[
        Sequence[int]
    ] = ()  # the partition, number and first offset of each lineage after the first

    def has_position(self, partition: int, end: int, lineage: int) -> bool:
        """Whether the topic still had the records that were before `end` in that lineage."""
        if lineage == self.lineages[partition]:
            return True
        later_starts = [start for p, number, start in self.lineage_starts if p == partition and number > lineage]
        return bool(later_starts) and end <= min(later_starts)

    def position_in_copy(self, partition: int, offset: int, lineage: int) -> tuple[int, int] | None:
        """Converts an offset and its lineage to the copy's, or returns None if the topic no longer had that position."""
        if offset < self.starts[partition] or not self.has_position(partition, offset, lineage):
            return None
        return offset + self.shifts[partition], self.copy_lineages[partition]

    def positions_in_copy(
        self, positions: Sequence[tuple[int, int]], removed: int | None
    ) -> list[tuple[int, int]] | None:
        """Converts a past state's (end offset, lineage) in each partition to positions in the revert's copy.

        Returns None if the copy may lack some of that state's records. `removed` is the sum of the state's first
        offsets, or None to skip the check for records that were removed from the start since.
        """
        if len(positions) > len(self.starts) or (removed is not None and removed < self.removed):
            return None
        added_partitions = [(0, lineage) for lineage in self.lineages[len(positions) :]]
        copy_positions = []
        for partition, (end, lineage) in enumerate([*positions, *added_partitions]):
            if (position := self.position_in_copy(partition, end, lineage)) is None:
                return None
            copy_positions.append(position)
        return copy_positions

    def for_next_copy(self, copy: RevertedTopic) -> RevertedTopic | None:
        """Returns this topic's mapping to a second copy, which another revert has made from the first copy.

        `copy` describes the first copy at that revert. Returns None if its partitions or lineages had changed by then.
        """
        if list(copy.lineages) != list(self.copy_lineages):
            return None
        start_offsets = []
        shifts = []
        for partition, shift in enumerate(self.shifts):
            start_offsets.append(max(self.starts[partition], copy.starts[partition] - shift))
            shifts.append(shift + copy.shifts[partition])
        return self._replace(starts=start_offsets, shifts=shifts, copy_lineages=copy.copy_lineages)
