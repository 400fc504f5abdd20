"""The rows that a change feed gives for one swap, which are read from the replaced topic and its successor.

A correction stores bitmaps of the offsets that it removed and updated. Here it updates `b`, removes `d` and adds `x`:

    offset      0  1  2  3  4  5
    replaced    a  b  c  d  e         update_preimage b, delete d
    successor      a  B  c  e  x      update_postimage B, insert x

An updated row lies at its old offset plus the removed rows after it, and new rows follow the replaced topic's end. Any
other swap deletes all rows that the replaced topic had, and inserts all rows of its successor.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from jjq.errors import DataLoss, TopicDeleted
from jjq.format.changed_offsets import ChangedRange, removed_later_counts
from jjq.history.stretches import SwapVersions
from jjq.history.versions import Version
from jjq.scans.change_feed import INSERT
from jjq.scans.feed_commits import SKIP_HINT
from jjq.scans.history import initial_start_offsets, is_correction
from jjq.scans.source import LogAccess, TableSource

DELETE = "delete"
PREIMAGE = "update_preimage"
POSTIMAGE = "update_postimage"


class SwapCommit(NamedTuple):
    """The version that a swap created."""

    version: int
    timestamp: int
    successor_id: str


@dataclass(frozen=True)
class ImagePart:
    """The changes of a swap among the offsets `[start, end)` of the replaced topic or its successor.

    A part names no file and holds no bitmap, so it can be pickled, and is the same whenever it is planned.
    """

    commit: SwapCommit
    topic_id: str
    partition: int
    start: int
    end: int
    lineage: int
    change_type: str | None  # None if it has both deletes and preimages
    rows: int  # after `part`, this is an upper bound
    selected_by: ChangedRange | None = None  # the range whose bitmaps select the rows; None if every offset is a row
    mask_start: int = 0  # the offset in this topic of the first row of that range

    def part(self, start: int, end: int) -> ImagePart:
        """Returns the part for some of these offsets."""
        return replace(self, start=start, end=end, rows=min(self.rows, end - start))


def plan_images(
    log: LogAccess, swap: SwapVersions, partitions: Collection[int] | None = None
) -> tuple[list[ImagePart], list[ImagePart]]:
    """Returns the parts with a swap's deletes and preimages, and those with its postimages and inserts.

    Each list is ordered by partition and offset. `log` is that of any topic of the table, and gets a DataLoss if a topic,
    the bitmaps or some rows are gone.
    """
    planner = _Planner(log, swap, partitions)
    successor = planner.open_topic(swap.after)
    if successor is None:
        return [], []
    try:
        if is_correction(successor.row):
            return planner.plan_correction(successor)
        return planner.plan_replacement(successor)
    except TopicDeleted:
        log.report_loss(correction_gone_error(log.topic.name, swap.after.version))
        return [], []


class _Planner:
    def __init__(self, log: LogAccess, swap: SwapVersions, partitions: Collection[int] | None) -> None:
        self._log = log
        self._before = swap.before
        self._after = swap.after
        self._partitions = partitions
        self._commit = SwapCommit(swap.after.version, swap.after.timestamp, swap.after.topic_id)

    def open_topic(self, version: Version) -> TableSource | None:
        """Returns the topic of a version, or None after reporting that it is gone."""
        try:
            return self._log.topic.pinned(version.topic_id)
        except TopicDeleted:
            self._report_gone()
            return None

    def _report_gone(self) -> None:
        self._log.report_loss(correction_gone_error(self._log.topic.name, self._after.version))

    def plan_replacement(self, successor: TableSource) -> tuple[list[ImagePart], list[ImagePart]]:
        deletes = []
        if _has_rows(self._before) and (replaced_topic := self.open_topic(self._before)) is not None:
            deletes = self._plan_all_rows(replaced_topic, self._before, DELETE)
        return deletes, self._plan_all_rows(successor, self._after, INSERT)

    def _plan_all_rows(self, topic: TableSource, version: Version, change_type: str) -> list[ImagePart]:
        """Plans all rows that a topic had at a version, which stores only the sum of the start offsets."""
        if not _has_rows(version):
            return []
        end_offsets = [end for end, _ in version.places]
        initial_offsets = dict(enumerate(initial_start_offsets(topic.row)))
        start_offsets = [initial_offsets.get(partition, 0) for partition in range(len(end_offsets))]
        if sum(start_offsets) == version.start_sum:
            return self._check_starts(topic, self._plan_ranges(version, start_offsets, change_type))
        # The topic had lost rows before the swap. Offsets only rise, so the same sum means the same offsets.
        start_offsets = [min(bounds.start, end) for bounds, end in zip(topic.offsets(), end_offsets, strict=False)]
        lost_count = sum(start_offsets) - version.start_sum
        if lost_count > 0:
            earliest = start_offsets[0]
            self._log.report_loss(rows_gone_error(topic, self._commit, 0, earliest, earliest, lost_count))
        return self._plan_ranges(version, start_offsets, change_type)

    def _plan_ranges(self, version: Version, start_offsets: Sequence[int], change_type: str) -> list[ImagePart]:
        """Returns the parts from these offsets to the end of a version."""
        return [
            self._new_part(version, partition, start, end, change_type)
            for partition, (start, (end, _)) in enumerate(zip(start_offsets, version.places, strict=True))
            if start < end and self._is_selected(partition)
        ]

    def _is_selected(self, partition: int) -> bool:
        return self._partitions is None or partition in self._partitions

    def _new_part(self, version: Version, partition: int, start: int, end: int, change_type: str | None) -> ImagePart:
        _, lineage = version.places[partition]
        return ImagePart(self._commit, version.topic_id, partition, start, end, lineage, change_type, end - start)

    def plan_correction(self, successor: TableSource) -> tuple[list[ImagePart], list[ImagePart]]:
        had_records = any(end for end, _ in self._before.places)
        changed_ranges = successor._log.changed_ranges() if had_records else []
        if changed_ranges is None:
            self._report_gone()
        changed_ranges = [changed for changed in changed_ranges or () if self._is_selected(changed.partition)]
        removed_parts = []
        if changed_ranges and (replaced_topic := self.open_topic(self._before)) is not None:
            removed_parts = self._check_starts(replaced_topic, list(map(self._plan_old_rows, changed_ranges)))
        added_parts = self._plan_ranges(self._after, [end for end, _ in self._before.places], INSERT)
        for changed, removed_later in zip(changed_ranges, removed_later_counts(changed_ranges), strict=True):
            if changed.updated:
                added_parts.append(self._plan_postimages(changed, removed_later))
        added_parts.sort(key=lambda part: (part.partition, part.start))
        return _join_adjacent(removed_parts), _join_adjacent(self._check_starts(successor, added_parts))

    def _plan_old_rows(self, changed: ChangedRange) -> ImagePart:
        change_type = None
        if not (changed.removed and changed.updated):
            change_type = DELETE if changed.removed else PREIMAGE
        part = self._new_part(self._before, changed.partition, changed.start, changed.end, change_type)
        rows = changed.removed + changed.updated
        if change_type is not None and rows == part.rows:
            return part
        return replace(part, rows=rows, selected_by=changed, mask_start=changed.start)

    def _plan_postimages(self, changed: ChangedRange, removed_later: int) -> ImagePart:
        start, end = changed.successor_bounds(removed_later)
        part = self._new_part(self._after, changed.partition, start, end, POSTIMAGE)
        if changed.updated == part.rows:
            return part
        return replace(part, rows=changed.updated, selected_by=changed, mask_start=start)

    def _check_starts(self, topic: TableSource, parts: list[ImagePart]) -> list[ImagePart]:
        """Returns `parts`. Raises DataLoss if the first row of one is gone, so that a read fails before it gives any.

        With `skip`, the read reports that itself.
        """
        if self._log.skip or not parts:
            return parts
        offsets = topic.offsets()
        for part in parts:
            earliest = offsets[part.partition].start
            # A range of postimages may begin with unchanged rows, which only its bitmap shows.
            starts_with_change = part.selected_by is None or part.change_type != POSTIMAGE
            if part.start < earliest and starts_with_change:
                lost_count = min(earliest, part.end) - part.start
                raise rows_gone_error(topic, self._commit, part.partition, part.start, earliest, lost_count)
        return parts


def _has_rows(version: Version) -> bool:
    return sum(end for end, _ in version.places) > version.start_sum


def _join_adjacent(parts: Sequence[ImagePart]) -> list[ImagePart]:
    """Joins neighbours that need no bitmap, so that a reloaded range is one part however many segments it had."""
    joined_parts: list[ImagePart] = []
    for part in parts:
        if joined_parts and _continues(joined_parts[-1], part):
            previous = joined_parts.pop()
            joined_parts.append(replace(previous, end=part.end, rows=previous.rows + part.rows))
        else:
            joined_parts.append(part)
    return joined_parts


def _continues(previous: ImagePart, part: ImagePart) -> bool:
    is_adjacent = (previous.partition, previous.end) == (part.partition, part.start)
    needs_bitmap = previous.selected_by is not None or part.selected_by is not None
    return is_adjacent and not needs_bitmap and previous.change_type == part.change_type


def correction_gone_error(name: str, version: int) -> DataLoss:
    return DataLoss(
        f"the change feed of topic {name!r} cannot give version {version}, because a replaced topic or its record of the "
        "changed rows is no longer kept; discard what was computed, start at 'earliest', and give the topic a longer history",
        hint=SKIP_HINT,
        topic=name,
        partition=0,
        asked=0,
        earliest=0,
        lost=0,
    )


def rows_gone_error(
    topic: TableSource, commit: SwapCommit, partition: int, asked: int, earliest: int, lost: int
) -> DataLoss:
    """Returns the error for missing rows of `topic`, which is the swap's successor or its replaced topic."""
    if topic.id == commit.successor_id:
        advice = "New rows expire by the table's retention, so it must be longer than any pause of the reader"
    else:
        advice = "With a history, the rows of replaced topics do not expire"
    return DataLoss(
        f"the change feed of topic {topic.name!r} cannot give version {commit.version}, because rows that it changed "
        f"have since expired, or were trimmed or lost; discard what was computed, and start at 'earliest'. {advice}",
        hint=SKIP_HINT,
        topic=topic.name,
        partition=partition,
        asked=asked,
        earliest=earliest,
        lost=lost,
    )
