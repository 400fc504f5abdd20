"""Finds the records that were appended to a topic without a key since the last export, whatever else has happened to it.

A Delta stream skips every commit that removes rows, so these records need a commit of their own. The table's versions
divide its history into *stretches* of appends, with a correction or replacement between two of them:

    exported | appended | rows of an overwrite | appended
             ^ the saved position                       ^ the current end

A correction moves offsets, so each stretch is translated into those of the current topic. If rows were removed on both
sides of the saved position, that gives only a range. The position is then at the first row there that the copy lacks.
"""

import contextlib
import itertools
import logging
from collections.abc import Sequence
from typing import NamedTuple

from jjq.access.offset_translation import translate
from jjq.errors import CommitConflict, DataLoss, Forbidden, InvalidArgument, TopicDeleted
from jjq.history.continuation import TranslatedPosition
from jjq.history.versions import ANY_VERSION, Version
from jjq.model import TopicRow
from jjq.store.delta.copied_rows import CopiedRows
from jjq.store.delta.position import ExportPosition
from jjq.store.delta.source import ExportSource, RangesByPartition
from jjq.store.delta.table import ExportTable

_log = logging.getLogger("jjq.topic")


class _TopicPoint(NamedTuple):
    topic_id: str
    end_offsets: Sequence[int]

    @classmethod
    def of(cls, version: Version) -> _TopicPoint:
        return cls(version.topic_id, [end for end, _ in version.places])


class _Stretch(NamedTuple):
    """A period of appends. It continues through deletes and updates, which add no rows."""

    start: _TopicPoint
    end: _TopicPoint
    has_records: bool


def replaced_with_new_records(saved_position: ExportPosition, source: ExportSource) -> list[str]:
    """Return the IDs of the topics whose last records were replaced before the export saw them, oldest first.

    The records that a revert has brought back come from the source instead, unless the saved position must first move
    past them to reach another replaced topic.
    """
    topic_ids = [
        stretch.end.topic_id
        for stretch in _find_stretches(saved_position, source)
        if stretch.has_records and not _is_continued(source, stretch.end.topic_id)
    ]
    while topic_ids and _find_copy(source, topic_ids[-1]):
        topic_ids.pop()
    return topic_ids


def may_have_returned_rows(saved_position: ExportPosition, source: ExportSource) -> bool:
    """Return whether a topic without a key may have regained rows that streams got before they left the copy."""
    if not _is_streamed(saved_position, source):
        return False
    swaps = _swaps_since(saved_position, source)
    return not swaps or _undoes_writes(swaps)


def warn_of_missed_rows(table: ExportTable, source: ExportSource) -> None:
    """Warn if a Delta stream may miss rows, because they reach the copy in a rewrite, which streams skip."""
    saved_position = table.position
    if not _is_streamed(saved_position, source):
        return
    swaps = _swaps_since(saved_position, source)
    if _undoes_writes(swaps):
        missed_rows = (
            "the rows that a restore or revert brought back, even any that were deleted before an export saw them"
        )
    elif not swaps and not _is_continued(source, saved_position.topic_id):
        missed_rows = "the rows that were appended since the last export, which is older than the topic's history"
    else:
        return
    _log.warning("%s gets the right rows, but a stream that reads it skips %s", table.location.name, missed_rows)


def appended_ranges(table: ExportTable, source: ExportSource) -> RangesByPartition:
    """Return the current offset ranges of the records that were appended since the last export.

    If corrections make a boundary uncertain, the ranges include extra records and a warning is logged.
    """
    saved_position = table.position
    source_position = source.position
    ranges: dict[int, list[range]] = {}
    is_exact = True
    for number, stretch in enumerate(_find_stretches(saved_position, source)):
        topic_id = stretch.start.topic_id
        if not (stretch.has_records and (_is_continued(source, topic_id) or _find_copy(source, topic_id))):
            continue
        start_offsets = _translate_offsets(source, stretch.start)
        end_offsets = _translate_offsets(source, stretch.end)
        if number == 0:
            start_offsets = _locate_saved_position(table, source, start_offsets)
        for partition, (start, end) in enumerate(zip(start_offsets, end_offsets, strict=True)):
            first_offset = (
                start.offset if source.has_base_snapshots else max(start.offset, source_position.starts[partition])
            )
            if offset_range := range(first_offset, min(end.end, source_position.ends[partition])):
                ranges.setdefault(partition, []).append(offset_range)
                is_exact = is_exact and start.is_exact and end.is_exact
    if not is_exact:
        _log.warning(
            "corrections have mixed the new rows of topic %r with others; %s has the right rows, but a stream that "
            "reads it may get some corrected or earlier rows as new",
            source_position.name,
            table.location.name,
        )
    return {
        partition: sorted(offset_ranges, key=lambda offsets: offsets.start)
        for partition, offset_ranges in ranges.items()
    }


def _is_streamed(saved_position: ExportPosition, source: ExportSource) -> bool:
    """Return whether a stream can continue from the saved position with the source's records."""
    return not source.key and bool(saved_position.topic_id) and saved_position.origin == source.position.origin


def _undoes_writes(swaps: Sequence[tuple[Version, Version]]) -> bool:
    return any(after.operation in ("restore", "revert") for _, after in swaps)


def _find_stretches(saved_position: ExportPosition, source: ExportSource) -> list[_Stretch]:
    """Return the periods of appends since the saved position, oldest first.

    A swap ends a period, unless the swap only deletes or updates rows and the source still has the other records.
    """
    source_position = source.position
    if not _is_streamed(saved_position, source):
        return []
    start = _TopicPoint(saved_position.topic_id, saved_position.ends)
    end = _TopicPoint(source_position.topic_id, source_position.ends)
    swaps = _swaps_since(saved_position, source)
    if not swaps:
        return [_Stretch(start, end, has_records=True)]
    stretches = []
    entry_point = start
    has_records = False
    for before, after in swaps:
        has_records = has_records or sum(_TopicPoint.of(before).end_offsets) > sum(entry_point.end_offsets)
        entry_point = _TopicPoint.of(after)
        only_edits = after.operation in ("delete", "update") or not after.rows_added
        keeps_records = _is_continued(source, before.topic_id) and _is_continued(source, after.topic_id)
        if not (only_edits and keeps_records):
            stretches.append(_Stretch(start, _TopicPoint.of(before), has_records))
            start = entry_point
            has_records = False
    has_records = has_records or sum(end.end_offsets) > sum(entry_point.end_offsets)
    return [*stretches, _Stretch(start, end, has_records)]


def _swaps_since(saved_position: ExportPosition, source: ExportSource) -> list[tuple[Version, Version]]:
    """Return the (before, after) versions of each swap since the saved position, oldest first.

    The list is empty if there was no swap, or if the table's history no longer reaches the saved position's topic.
    """
    source_id = source.position.topic_id
    if saved_position.topic_id == source_id:
        return []
    swaps: list[tuple[Version, Version]] = []
    for after, before in itertools.pairwise(source.topic.versions(up_to=ANY_VERSION)):
        if after.topic_id != before.topic_id and (swaps or after.topic_id == source_id):
            swaps.append((before, after))
            if before.topic_id == saved_position.topic_id:
                return swaps[::-1]
    return []


def _is_continued(source: ExportSource, topic_id: str) -> bool:
    """Return whether the source is this topic, or has its records apart from corrections."""
    if topic_id == source.position.topic_id:
        return True
    continuation = source.topic.row.continuation
    return continuation is not None and continuation.distance(topic_id) is not None


def _find_copy(source: ExportSource, topic_id: str) -> tuple[str, Sequence[int]] | None:
    """Return the ID of a revert's copy of this topic, and how much higher its offsets are.

    Return None unless the source is that copy or a correction of it.
    """
    if (found := source.topic.row.find_copy(topic_id)) is None:
        return None
    copy_id, original = found
    return None if original.lineage_starts else (copy_id, original.shifts)  # a recovery may have reused offsets


def _translate_offsets(source: ExportSource, point: _TopicPoint) -> list[TranslatedPosition]:
    """Translate the end offsets of a possibly replaced topic into positions in the source's topic, by partition."""
    if copy := _find_copy(source, point.topic_id):
        copy_id, shifts = copy
        pairs = itertools.zip_longest(point.end_offsets, shifts, fillvalue=0)
        point = _TopicPoint(copy_id, [end + shift for end, shift in pairs])
    old_topic: TopicRow | str = point.topic_id
    if point.topic_id != source.position.topic_id:
        # If the old topic is unavailable, translate by its ID alone, which gives a less exact position.
        with contextlib.suppress(TopicDeleted, Forbidden):
            old_topic = source.topic.pinned(point.topic_id).row
    end_offsets = dict(enumerate(point.end_offsets))
    partitions = range(len(source.position.ends))
    return [
        translate(source.topic.row, old_topic, partition, end_offsets.get(partition, 0)) for partition in partitions
    ]


def _locate_saved_position(
    table: ExportTable, source: ExportSource, estimates: list[TranslatedPosition]
) -> list[TranslatedPosition]:
    """Refine `estimates`, the saved position of each partition in the topic's current offsets.

    An uncertain position moves to the first candidate record that the copy lacks. It is exact only if the copy lacks
    all the later candidates too.
    """
    saved_position = table.position
    source_position = source.position
    positions = list(estimates)
    uncertain_ranges = {}
    for partition, estimate in enumerate(estimates):
        if estimate.is_exact and not source_position.has_moved_back(saved_position, partition):
            continue
        min_offset = 0 if estimate.is_exact else estimate.offset
        first_candidate = max(min_offset, source_position.starts[partition])
        candidates_end = min(estimate.end, source_position.ends[partition])
        candidates = range(first_candidate, candidates_end)
        positions[partition] = estimate._replace(offset=candidates.stop, is_exact=True)
        if candidates:
            uncertain_ranges[partition] = [candidates]
    if uncertain_ranges:
        copied_rows = CopiedRows(table, source, uncertain_ranges)
        if copied_rows.may_repeat and _may_hide_new_rows(copied_rows, saved_position, source):
            _log.warning(
                "after a correction, new rows of topic %r cannot be told from earlier ones with the same values and "
                "timestamp; %s has the right rows, but a stream that reads it may miss such a duplicate",
                source_position.name,
                table.location.name,
            )
        groups = copied_rows.missing_records.group_by("_partition", use_threads=False)
        for group in groups.aggregate([("_offset", "min"), ("_offset", "count")]).to_pylist():
            estimate = positions[group["_partition"]]
            all_later_are_new = group["_offset_min"] + group["_offset_count"] == estimate.offset
            positions[group["_partition"]] = estimate._replace(offset=group["_offset_min"], is_exact=all_later_are_new)
    return positions


def _may_hide_new_rows(copied_rows: CopiedRows, saved_position: ExportPosition, source: ExportSource) -> bool:
    """Return whether a new record may be mistaken for a copied one, because an equal record has left the topic.

    The answer is True if the history or a replaced topic cannot be checked, for example because its columns differ.
    """
    swaps = _swaps_since(saved_position, source)
    start_offsets = saved_position.ends
    for before, after in swaps:
        bounds = enumerate(itertools.zip_longest(start_offsets, _TopicPoint.of(before).end_offsets, fillvalue=0))
        new_ranges = {partition: [range(start, end)] for partition, (start, end) in bounds if start < end}
        try:
            if new_ranges and copied_rows.equal_any(source.of_replaced(before.topic_id), new_ranges):
                return True
        except TopicDeleted, DataLoss, Forbidden, InvalidArgument, CommitConflict:
            return True
        start_offsets = _TopicPoint.of(after).end_offsets
    return not swaps
