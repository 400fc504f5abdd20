"""Tracks which records a correction changes, and tells the store before the draft is filled."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.history.continuation import CORRECT, CopiedPartition
from jjq.plans.copies import RecordScan

_NO_OFFSET = 2**63


class PartitionChanges(NamedTuple):
    """Changes to one partition, which can be merged in any order. `CopiedPartition` describes the fields."""

    removed: int = 0
    first_removed: int = _NO_OFFSET
    floor: int = 0
    first_changed: int = _NO_OFFSET

    @classmethod
    def of(cls, changed_offsets: pa.Array, removed_offsets: pa.Array) -> PartitionChanges:
        """Describe some ascending offsets. The changed ones include the removed ones."""
        first_changed = changed_offsets[0].as_py()
        if not len(removed_offsets):
            return cls(first_changed=first_changed)
        return cls(len(removed_offsets), removed_offsets[0].as_py(), removed_offsets[-1].as_py() + 1, first_changed)

    def merge(self, other: PartitionChanges) -> PartitionChanges:
        return PartitionChanges(
            self.removed + other.removed,
            min(self.first_removed, other.first_removed),
            max(self.floor, other.floor),
            min(self.first_changed, other.first_changed),
        )


class ChangeTally:
    def __init__(self, draft: Topic, point: ReadPoint, is_strict: bool) -> None:
        self._draft = draft
        self._point = point
        self._is_strict = is_strict
        self._changes = [PartitionChanges()] * len(point.places)

    def record(self, partition: int, changes: PartitionChanges) -> None:
        self._changes[partition] = self._changes[partition].merge(changes)

    def send(self, records: RecordScan, row_counts: Counter[int]) -> None:
        """Tell the store what a correction changes in each partition. `row_counts` counts the copied rows."""
        if self._draft.row.swap.mode != CORRECT:
            return
        summaries = []
        base_snapshots = records.topic._base_snapshots()
        for changes, (end, _), offsets in zip(self._changes, self._point.places, records.topic.offsets(), strict=False):
            count = row_counts[offsets.partition]
            # Offsets below `floor` may move. That includes a base snapshot's rows, because the copy closes their gaps.
            floor = max(changes.floor, offsets.start) if offsets.partition in base_snapshots else changes.floor
            # If no row was copied, retention may have moved the partition's start past the read point.
            end_offset = end if count else max(end, offsets.start)
            first_removed = 0 if changes.first_removed == _NO_OFFSET else changes.first_removed
            first_changed = -1 if changes.first_changed == _NO_OFFSET else changes.first_changed
            summaries.append(CopiedPartition(end_offset, count, changes.removed, first_removed, floor, first_changed))
        self._draft.begin_copy(summaries, self._point.removed, self._is_strict)
