"""Tracks which records a correction changes, and tells the store before the draft is filled."""

from __future__ import annotations

from collections import Counter

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.history.continuation import CORRECT, CopiedPartition
from jjq.plans.copies import RecordScan


class ChangeTally:
    def __init__(self, draft: Topic, point: ReadPoint, is_strict: bool) -> None:
        self._draft = draft
        self._point = point
        self._is_strict = is_strict
        self._summaries = [CopiedPartition(end, 0) for end, _ in point.places]
        self.keeps_offsets = draft.row.swap.keeps_offsets
        self.may_refill_offsets = draft.row.swap.is_only_marked

    def record_changes(self, partition: int, changed_offsets: pa.Array, removed_offsets: pa.Array) -> None:
        """Records a partition's changed offsets, which include `removed_offsets`.

        The offsets must be ascending, and higher than the offsets of earlier calls for this partition.
        """
        summary = self._summaries[partition]
        if summary.first_changed < 0:
            summary = summary._replace(first_changed=changed_offsets[0].as_py())
        if len(removed_offsets):
            first_removed = summary.first_removed if summary.removed else removed_offsets[0].as_py()
            summary = summary._replace(
                removed=summary.removed + len(removed_offsets),
                first_removed=first_removed,
                floor=removed_offsets[-1].as_py() + 1,
            )
        self._summaries[partition] = summary

    def record_inserts(self, partition: int, first_offset: int, last_offset: int) -> None:
        """Records that new rows may go before the records from `first_offset` to `last_offset`.

        Call this after the last `record_changes`.
        """
        summary = self._summaries[partition]
        first_offset = min(first_offset, summary.first_removed) if summary.floor else first_offset
        self._summaries[partition] = summary._replace(first_removed=first_offset, floor=max(summary.floor, last_offset))

    def record_refilled(self, partition: int, first_offset: int, count: int) -> None:
        """Records that new rows, from `first_offset` on, take `count` removed offsets.

        Call this after the last `record_changes`.
        """
        summary = self._summaries[partition]
        first_offset = min(first_offset, summary.first_removed)
        self._summaries[partition] = summary._replace(first_removed=first_offset, removed=summary.removed - count)

    def send(self, records: RecordScan, row_counts: Counter[int]) -> None:
        """Tell the store what a correction changes in each partition. `row_counts` counts the copied rows."""
        if self._draft.row.swap.mode != CORRECT:
            return
        summaries = []
        base_snapshots = records.topic._base_snapshots()
        for summary, offsets in zip(self._summaries, records.topic.offsets(), strict=False):
            count = row_counts[offsets.partition]
            # Offsets below `floor` may move. That includes a base snapshot's rows, because the copy closes their gaps.
            floor = max(summary.floor, offsets.start) if offsets.partition in base_snapshots else summary.floor
            # If no row was copied, retention may have moved the partition's start past the read point.
            end_offset = summary.end if count else max(summary.end, offsets.start)
            summaries.append(summary._replace(rows=count, floor=floor, end=end_offset))
        self._draft.begin_copy(summaries, self._point.removed, self._is_strict)
