"""Tracks which records a correction changes, and tells the store before the draft is filled."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.format.changed_offsets import ChangedBlock, group_by_size
from jjq.history.continuation import CORRECT, CopiedPartition
from jjq.plans.copies import RecordScan
from jjq.plans.losses import is_compacted

_REQUEST_BYTES = 1 << 20  # of the bitmaps in one request, which the store writes in one transaction


class ChangeTally:
    def __init__(self, draft: Topic, point: ReadPoint, is_strict: bool) -> None:
        self._draft = draft
        self._point = point
        self._is_strict = is_strict
        self._blocks = defaultdict[int, list[ChangedBlock]](list)  # by partition

    def record(self, blocks: Iterable[ChangedBlock]) -> None:
        """Add blocks, in any order."""
        for block in blocks:
            self._blocks[block.range.partition].append(block)

    def send(self, records: RecordScan, row_counts: Counter[int]) -> None:
        """Tell the store what a correction changes in each partition. `row_counts` counts the copied rows."""
        if self._draft.row.draft.mode != CORRECT:
            return
        summaries = []
        base_snapshots = records.topic._base_snapshots()
        for (end, _), offsets in zip(self._point.places, records.topic.offsets(), strict=False):
            count = row_counts[offsets.partition]
            # If no row was copied, retention may have moved the partition's start past the read point.
            end_offset = end if count else max(end, offsets.start)
            summary = _summarize(end_offset, count, sorted(self._blocks[offsets.partition]))
            # Offsets below `floor` may move. That includes a base snapshot's rows, because the copy closes their gaps.
            if offsets.partition in base_snapshots:
                summary = summary._replace(floor=max(summary.floor, offsets.start))
            summaries.append(summary)
        # A feed stops at the swap of a compacted topic, and bitmaps cannot tell where a base snapshot's rows move.
        if is_compacted(records.topic) or base_snapshots:
            self._draft.begin_copy(summaries, self._point.removed, self._is_strict)
            return
        blocks = [*partition_blocks for partition_blocks in self._blocks.values()]
        *earlier_groups, last_group = group_by_size(blocks, min(_REQUEST_BYTES, self._draft._log.append_bytes // 2))
        for group in earlier_groups:
            self._draft.add_changed_blocks(group)
        self._draft.begin_copy(summaries, self._point.removed, self._is_strict, len(blocks), last_group)


def _summarize(end_offset: int, row_count: int, blocks: Sequence[ChangedBlock]) -> CopiedPartition:
    """Describe the copy of a partition with these ordered blocks."""
    summary = CopiedPartition(end_offset, row_count)
    if blocks:
        summary = summary._replace(first_changed=blocks[0].range.start)
    if removing_blocks := [block for block in blocks if block.range.removed]:
        first_offsets, _ = removing_blocks[0].offsets()
        last_offsets, _ = removing_blocks[-1].offsets()
        summary = summary._replace(
            removed=sum(block.range.removed for block in removing_blocks),
            first_removed=first_offsets[0].as_py(),
            floor=last_offsets[-1].as_py() + 1,
        )
    return summary
