"""Finds an earlier state of a topic in the copy that a revert has made of it. This module does no I/O.

The copy has the same records in the same order, so each partition's offsets differ by one number. A base snapshot is
the exception: its rows are copied without their gaps, but no state from before its end can be read anyway.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class RevertedTopic(NamedTuple):
    """A topic that a revert has copied, as it was then. The sequences have an entry for each partition."""

    id: str
    starts: Sequence[int]  # of its log
    lineages: Sequence[int]
    removed: int  # the sum of its table's first offsets
    emptied_at: int
    shifts: Sequence[int]  # how much higher the offsets are in the copy
    copy_lineages: Sequence[int]

    @classmethod
    def load(cls, stored_fields: Mapping[str, Any]) -> RevertedTopic:
        return cls(**{name: stored_fields[name] for name in cls._fields})

    def offset_in_copy(self, partition: int, offset: int) -> int:
        """Converts an offset. One from before the start of the log counts as that start."""
        return max(offset, self.starts[partition]) + self.shifts[partition]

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
            if end < self.starts[partition] or lineage != self.lineages[partition]:
                return None
            copy_positions.append((self.offset_in_copy(partition, end), self.copy_lineages[partition]))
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
