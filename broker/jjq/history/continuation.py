"""How a corrected topic relates to the ones that it continues. This module does no I/O.

A correction replaces a topic with a copy, its *successor*. A *series* is a topic and its successors, up to a replacement,
revert or rename. Offsets have no gaps, so removing records moves others. Here, a correction removes `c` and `e`:

    offset                    0  1  2  3  4  5  6
    before                    a  b  c  d  e  f  g      first_removed = 2, floor = 5
    it keeps the offsets            a  b  d  f  g      start = 2, shift = 0, early_shift = -2
    it numbers from 0 again   a  b  d  f  g            start = 0, shift = 2, early_shift = 0

A topic keeps its offsets if it has consumers, or readers that hold their own positions. Records then only move up, which
gives the invariant: **while a topic keeps its offsets, reading on from any position skips nothing.** In the example:

    position   goes on at
    5 to 7     the same offset, which is exact
    3 or 4     the same offset, which repeats `b` or `d`
    0 to 2     2 higher, which is exact. If it is not known to be from before the correction, at the start instead

A `Continuation` is stored with its topic, and other releases read and write it. Every new field needs a default that is
right for a correction by a release without that field.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

CORRECT = "correct"  # the mode of a draft that continues its topic
RETENTION_WAITS_US = 3600 * 10**6  # for such a draft; an older one may have been abandoned
_BEFORE_RENAME = 33  # entries of `before_rename`
_REMOVALS = 128  # entries of `earlier_removals`
# The parts of a successor's ID after its random beginning: its number in the series plus the tag, a tag for the series, and
# that number. The first part is for HTTP cursors, which hold only the characters before the tag.
_SUM = slice(4, 12)
_TAG = slice(12, 24)
_NUMBER = slice(24, 32)
_NUMBERS = 1 << 32

Removal = Sequence[int]  # a partition, its first removed offset, its floor and its number of removed records


class Moved(NamedTuple):
    """A position after corrections. Reading on from `offset` skips nothing."""

    offset: int
    is_exact: bool  # otherwise, reading from there may repeat records
    is_past_removals: bool  # it follows every removed record
    end: int  # the position as the end of a range, which is high enough to leave nothing out


class Continuation(NamedTuple):
    """Part of a topic's `SwapRecord`.

    The fields from `starts` to `piped_floors` have an entry for each partition. A new row that is sorted among the old
    ones moves them too, so the floors and `first_removed` treat its position like that of a removed record.
    """

    since: int  # when the first topic of the series got its name
    earlier: Sequence[str]  # the IDs of the latest topics before this one, oldest first
    numbered_by: str  # the ID of the first topic whose offsets this one keeps, which may be its own
    kept: int  # the number of corrections since that topic
    starts: Sequence[int]  # its first offsets at the swap
    floors: Sequence[int]  # the previous topic's offset after the last removed record
    shifts: Sequence[int]  # how much lower the offsets from there on are in this topic
    highest_floors: Sequence[int]  # of all corrections since `numbered_by`
    total_shifts: Sequence[int] = ()  # the sum of `shifts` in the series
    series_floors: Sequence[int] = ()  # this topic's offset after the last record that the series has removed
    first_removed: Sequence[int] = ()  # the previous topic's offset of the first removed record
    early_shifts: Sequence[int] = ()  # how much lower the offsets up to there are, at most
    inserted: Sequence[int] = ()  # how many rows the series has sorted among older ones, at most
    lowest: Sequence[int] = ()  # a position from here up to the start has lost no record, because those only moved up
    piped_floors: Sequence[int] = ()  # a lower offset that a pipe has stored in a row may now name another record
    earlier_removals: Sequence[Sequence[Removal]] = ()  # by the latest `kept` corrections before this one, oldest first
    without_rows: int = 0  # how many of the latest `kept` corrections have added no rows
    first_id: str = ""  # of the topic before the first one with the tag of `last_id`
    last_id: str = ""  # this topic's ID, if `successor_id` gave it
    originals: Sequence[str] = ()  # the IDs of the topics whose records a revert has copied to begin this series
    before_rename: Sequence[str] = ()  # the IDs of the latest topics of earlier series whose offsets this one keeps

    @classmethod
    def load(cls, stored: Mapping[str, Any]) -> Continuation:
        return cls(**{name: value for name, value in stored.items() if name in cls._fields})

    @classmethod
    def starting_at(cls, starts: Sequence[int]) -> Continuation:
        """For a topic that replaces all rows of a marked one. Every earlier position goes on at its start.

        It begins a new series, so its swap sets `since` and `numbered_by`.
        """
        zeros = [0] * len(starts)
        return cls(0, [], "", 0, starts, zeros, zeros, zeros, lowest=zeros).after(None)

    def distance(self, topic_id: str) -> int | None:
        """The number of corrections from a topic to this one, or None unless this one continues it.

        It needs only the ID, so the topic may have been erased. IDs without a tag are known only from `earlier`.
        """
        if topic_id in self.earlier:
            return len(self.earlier) - self.earlier.index(topic_id)
        if self.earlier and self.last_id:
            number = _number_of(self.last_id)
            if topic_id == self.first_id:
                return number
            if topic_id[_TAG] == self.last_id[_TAG]:
                # A later number that is not in `earlier` belongs to a draft that lost.
                return steps if (steps := number - _number_of(topic_id)) > len(self.earlier) else None
        return self.kept if self.kept and topic_id == self.numbered_by else None

    def earlier_id(self, prefix: str) -> str | None:
        """The ID of a topic that this one continues, given the characters before its tag."""
        candidates = [*self.earlier, self.numbered_by, self.first_id]
        if tag := self.last_id[_TAG]:
            with contextlib.suppress(ValueError):  # a client may send any text
                candidates.append(_tagged_id(prefix, tag, (int(prefix[_SUM], 16) - int(tag, 16)) % _NUMBERS))
        matching = (found for found in candidates if found[: _SUM.stop] == prefix)
        return next((found for found in matching if self.distance(found) is not None), None)

    def keeps_offsets_of(self, topic_id: str) -> bool:
        steps = self.distance(topic_id)
        return topic_id == self.numbered_by or (steps is not None and steps <= self.kept)

    def ids_with_same_offsets(self) -> list[str]:
        """Returns the `before_rename` for the series that begins when this topic gets another name."""
        own = [self.numbered_by, *self.earlier[-self.kept :]] if self.kept else []
        return list(dict.fromkeys([*self.before_rename, *own]))[-_BEFORE_RENAME:]

    def translate(
        self,
        topic_id: str | None,
        partition: int,
        offset: int,
        old: Continuation | Literal["unknown"] | None = "unknown",
    ) -> Moved:
        """Implements `translate` in `access/kept_offsets.py`. `old` is the earlier topic's own continuation."""
        is_previous = topic_id in self.earlier[-1:]
        floor = _entry(self.floors, partition)
        if topic_id is None or self.keeps_offsets_of(topic_id) or partition >= len(self.floors):
            moved, is_exact = self._with_kept_offsets(topic_id, partition, offset)
            highest = _entry(self.highest_floors, partition)
            is_past = offset >= (floor if is_previous else highest)
            return Moved(moved, is_exact, is_past, moved if is_exact else max(moved, highest))
        if is_previous and not self.first_removed[partition] < offset < floor:
            moved = offset - (self.shifts if offset >= floor else self.early_shifts)[partition]
            return Moved(moved, True, offset >= floor, moved)
        floor = self.series_floors[partition]
        if isinstance(old, str):
            return Moved(0, False, False, max(offset + _entry(self.inserted, partition), floor))
        moved = offset + _entry(old.total_shifts if old else (), partition) - self.total_shifts[partition]
        if moved >= floor:
            return Moved(moved, True, True, moved)
        inserted = _entry(self.inserted, partition) - _entry(old.inserted if old else (), partition)
        return Moved(moved - inserted, False, False, floor)

    def _with_kept_offsets(self, topic_id: str | None, partition: int, offset: int) -> tuple[int, bool]:
        """The new position, and whether it is exact. It is below the start only if retention or a trim has passed it."""
        if not self.kept or offset >= _entry(self.highest_floors, partition):
            # A rename or revert forgets the corrections, but a move to the start can skip nothing.
            if partition < len(self.lowest) and self.lowest[partition] <= offset < self.starts[partition]:
                return self.starts[partition], offset == self.lowest[partition]
            return offset, True
        start = self.starts[partition]
        lowest = self.lowest_of(partition)
        moved = offset
        steps = self.distance(topic_id) if topic_id else None
        history = self._removals()
        is_exact = False
        if steps is not None and steps <= len(history):
            is_exact = True
            for _, first, floor, count in (own for step in history[-steps:] for own in step if own[0] == partition):
                is_exact &= not first < moved < floor
                moved += count if moved <= first else 0
        if offset < lowest:
            return moved, is_exact or moved < start
        return max(moved, start), is_exact or offset == lowest or (topic_id is None and offset == start)

    def lowest_of(self, partition: int) -> int:
        """See `lowest`. Without that field, it is the previous topic's start."""
        return self.lowest[partition] if self.lowest else self.starts[partition] + _entry(self.early_shifts, partition)

    def _removals(self) -> list[Sequence[Removal]]:
        own = enumerate(zip(self.first_removed, self.floors, self.early_shifts, strict=False))
        return [*self.earlier_removals, [[p, first, floor, -shift] for p, (first, floor, shift) in own if floor]]

    def recent_removals(self) -> list[Sequence[Removal]]:
        """The `earlier_removals` of the next correction, if that keeps the offsets."""
        history = self._removals() if self.kept else []
        while sum(len(step) or 1 for step in history) > _REMOVALS:
            del history[0]
        return history

    def after(self, last: Continuation | None) -> Continuation:
        """Adds the fields that cover the whole series."""
        earlier_shifts = last.total_shifts if last else ()
        earlier_floors = last.series_floors if last else ()
        earlier_inserted = last.inserted if last else ()
        totals = zip_longest(self.shifts, earlier_shifts, fillvalue=0)
        floors = zip_longest(self.floors, earlier_floors, self.shifts, fillvalue=0)
        inserted = zip_longest(self.inserted, earlier_inserted, fillvalue=0)
        return self._replace(
            originals=last.originals if last else (),
            before_rename=last.before_rename if last and self.kept else (),
            inserted=[own + before for own, before in inserted],
            total_shifts=[own + before for own, before in totals],
            series_floors=[max(own, before) - shift for own, before, shift in floors],
        )


def successor_id(last: Continuation | None) -> str:
    """An ID for the draft of a correction, given the continuation of the topic that it corrects."""
    random = uuid.uuid4().hex
    if last and last.earlier and last.last_id:
        return _tagged_id(random, last.last_id[_TAG], _number_of(last.last_id) + 1)
    return _tagged_id(random, random[_TAG], 1)


def _tagged_id(random: str, tag: str, number: int) -> str:
    return f"{random[: _SUM.start]}{(int(tag, 16) + number) % _NUMBERS:08x}{tag}{number:08x}"


def first_of_series(last: Continuation | None, old_id: str, new_id: str) -> str:
    """The `first_id` of a successor. It is empty if an older release created the draft."""
    if last and new_id[_TAG] == last.last_id[_TAG]:
        return last.first_id
    return old_id if _number_of(new_id) == 1 else ""


def _number_of(topic_id: str) -> int:
    """A client may send any text as an ID."""
    try:
        return int(topic_id[_NUMBER], 16)
    except ValueError:
        return _NUMBERS


def _entry(values: Sequence[int], partition: int) -> int:
    return values[partition] if partition < len(values) else 0


class Copied(NamedTuple):
    """What a correction has done to one partition, up to the offset `end` of its read point."""

    end: int
    rows: int  # in the corrected copy
    removed: int = 0  # less the new rows that take their offsets, if the topic keeps those
    first_removed: int = 0
    floor: int = 0  # the offset after the last removed record
    first_changed: int = -1  # of the updated and removed records, if there are any
