"""Finds the records that were appended to a topic without a key since the last export, whatever else has happened to it.

A Delta stream skips every commit that removes rows, so these records need a commit of their own. The table's versions
divide its history into *stretches* of appends, with a correction or replacement between two of them:

    exported | appended | rows of an overwrite | appended
             ^ the saved position                       ^ the current end

A correction moves offsets, so each stretch is translated into those of the current topic. If rows were removed on both
sides of the saved position, that gives only a range. The position is then at the first row there that the copy lacks.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Sequence
from typing import NamedTuple

from jjq.access.kept_offsets import translate
from jjq.errors import CommitConflict, DataLoss, Forbidden, InvalidArgument, TopicDeleted
from jjq.history.continuation import Moved
from jjq.history.versions import ANY_VERSION, Version
from jjq.model import TopicRow
from jjq.store.delta.copied_rows import CopiedRows
from jjq.store.delta.position import Position
from jjq.store.delta.source import Ranges, Source
from jjq.store.delta.table import Table

_log = logging.getLogger("jjq.topic")


class _Point(NamedTuple):
    topic_id: str
    ends: Sequence[int]

    @classmethod
    def of(cls, version: Version) -> _Point:
        return cls(version.topic_id, [end for end, _ in version.places])


class _Stretch(NamedTuple):
    """It continues through deletes and updates, which add no rows."""

    start: _Point
    end: _Point
    has_records: bool


def replaced_with_new_records(saved: Position, source: Source) -> list[str]:
    """Return the IDs of the topics whose last records were replaced before the export saw them, oldest first."""
    return [
        stretch.end.topic_id
        for stretch in _stretches(saved, source)
        if stretch.has_records and not _is_continued(source, stretch.end.topic_id)
    ]


def may_have_returned_rows(saved: Position, source: Source) -> bool:
    """Return whether a topic without a key may have regained rows that streams got before they left the copy."""
    if not _is_streamed(saved, source):
        return False
    swaps = _swaps_since(saved, source)
    return not swaps or _undoes_writes(swaps)


def warn_of_missed_rows(table: Table, source: Source) -> None:
    """Warn if the next rewrite may hold appended rows that the copy has never had."""
    saved = table.position
    if not _is_streamed(saved, source):
        return
    swaps = _swaps_since(saved, source)
    if _undoes_writes(swaps):
        missed = "the rows that a restore or revert brought back, even any that were deleted before an export saw them"
    elif not swaps and not _is_continued(source, saved.topic_id):
        missed = "the rows that were appended since the last export, which is older than the topic's history"
    else:
        return
    _log.warning("%s gets the right rows, but a stream that reads it skips %s", table.location.name, missed)


def appended_ranges(table: Table, source: Source) -> Ranges:
    """Return the current offsets of the appended records. Where that is uncertain, it includes too many and warns."""
    saved = table.position
    now = source.position
    ranges: dict[int, list[range]] = {}
    is_exact = True
    for number, stretch in enumerate(_stretches(saved, source)):
        if not (stretch.has_records and _is_continued(source, stretch.start.topic_id)):
            continue
        starts = _translated(source, stretch.start)
        ends = _translated(source, stretch.end)
        if number == 0:
            starts = _located(table, source, starts)
        for partition, (start, end) in enumerate(zip(starts, ends, strict=True)):
            first = start.offset if source.has_base else max(start.offset, now.starts[partition])
            if span := range(first, min(end.end, now.ends[partition])):
                ranges.setdefault(partition, []).append(span)
                is_exact = is_exact and start.is_exact and end.is_exact
    if not is_exact:
        _log.warning(
            "corrections have mixed the new rows of topic %r with others; %s has the right rows, but a stream that "
            "reads it may get some corrected or earlier rows as new",
            now.name,
            table.location.name,
        )
    return {partition: sorted(own, key=lambda span: span.start) for partition, own in ranges.items()}


def _is_streamed(saved: Position, source: Source) -> bool:
    """Return whether a stream can continue from the saved position with the source's records."""
    return not source.key and bool(saved.topic_id) and saved.origin == source.position.origin


def _undoes_writes(swaps: Sequence[tuple[Version, Version]]) -> bool:
    return any(after.operation in ("restore", "revert") for _, after in swaps)


def _stretches(saved: Position, source: Source) -> list[_Stretch]:
    now = source.position
    if not _is_streamed(saved, source):
        return []
    start = _Point(saved.topic_id, saved.ends)
    end = _Point(now.topic_id, now.ends)
    swaps = _swaps_since(saved, source)
    if not swaps:
        return [_Stretch(start, end, has_records=True)]
    stretches = []
    entered = start
    has_records = False
    for before, after in swaps:
        has_records = has_records or sum(_Point.of(before).ends) > sum(entered.ends)
        entered = _Point.of(after)
        only_edits = after.operation in ("delete", "update") or not after.rows_added
        keeps_records = _is_continued(source, before.topic_id) and _is_continued(source, after.topic_id)
        if not (only_edits and keeps_records):
            stretches.append(_Stretch(start, _Point.of(before), has_records))
            start = entered
            has_records = False
    has_records = has_records or sum(end.ends) > sum(entered.ends)
    return [*stretches, _Stretch(start, end, has_records)]


def _swaps_since(saved: Position, source: Source) -> list[tuple[Version, Version]]:
    """Return the versions before and after each swap from the saved topic to the source's, if they are still listed."""
    goal = source.position.topic_id
    if saved.topic_id == goal:
        return []
    swaps: list[tuple[Version, Version]] = []
    for after, before in itertools.pairwise(source.topic.versions(up_to=ANY_VERSION)):
        if after.topic_id != before.topic_id and (swaps or after.topic_id == goal):
            swaps.append((before, after))
            if before.topic_id == saved.topic_id:
                return swaps[::-1]
    return []


def _is_continued(source: Source, topic_id: str) -> bool:
    """Return whether the source is this topic, or has its records apart from corrections."""
    if topic_id == source.position.topic_id:
        return True
    continuation = source.topic.row.swap.continuation
    return continuation is not None and continuation.distance(topic_id) is not None


def _translated(source: Source, point: _Point) -> list[Moved]:
    old: TopicRow | str = point.topic_id
    if point.topic_id != source.position.topic_id:
        with contextlib.suppress(TopicDeleted, Forbidden):  # its ID alone gives a wider range
            old = source.topic.pinned(point.topic_id).row
    ends = dict(enumerate(point.ends))
    partitions = range(len(source.position.ends))
    return [translate(source.topic.row, old, partition, ends.get(partition, 0)) for partition in partitions]


def _located(table: Table, source: Source, translated: list[Moved]) -> list[Moved]:
    """Make the saved position exact, by looking for the rows around it in the copy."""
    saved = table.position
    now = source.position
    located = list(translated)
    uncertain = {}
    for partition, moved in enumerate(translated):
        if moved.is_exact and not now.has_moved_back(saved, partition):
            continue
        lowest = 0 if moved.is_exact else moved.offset
        span = range(max(lowest, now.starts[partition]), min(moved.end, now.ends[partition]))
        located[partition] = moved._replace(offset=span.stop, is_exact=True)
        if span:
            uncertain[partition] = [span]
    if uncertain:
        copied = CopiedRows(table, source, uncertain)
        if copied.may_repeat and _may_hide_new_rows(copied, saved, source):
            _log.warning(
                "after a correction, new rows of topic %r cannot be told from earlier ones with the same values and "
                "timestamp; %s has the right rows, but a stream that reads it may miss such a duplicate",
                now.name,
                table.location.name,
            )
        groups = copied.missing.group_by("_partition", use_threads=False)
        for group in groups.aggregate([("_offset", "min"), ("_offset", "count")]).to_pylist():
            moved = located[group["_partition"]]
            all_later_are_new = group["_offset_min"] + group["_offset_count"] == moved.offset
            located[group["_partition"]] = moved._replace(offset=group["_offset_min"], is_exact=all_later_are_new)
    return located


def _may_hide_new_rows(copied: CopiedRows, saved: Position, source: Source) -> bool:
    """Return whether a new record may count as copied, because an equal one has left the topic."""
    swaps = _swaps_since(saved, source)
    starts = saved.ends
    for before, after in swaps:
        bounds = enumerate(itertools.zip_longest(starts, _Point.of(before).ends, fillvalue=0))
        appended = {partition: [range(start, end)] for partition, (start, end) in bounds if start < end}
        try:
            if appended and copied.equal_any(source.of_replaced(before.topic_id), appended):
                return True
        except (TopicDeleted, DataLoss, Forbidden, InvalidArgument, CommitConflict):  # also for other columns
            return True
        starts = _Point.of(after).ends
    return not swaps
