"""How a corrected topic relates to the ones that it continues. This module does no I/O.

A correction replaces a topic with a copy, its *successor*. A *series* is a topic and its successors, up to a replacement,
revert or rename. Offsets have no gaps, so removing records moves others. Here, a correction removes `c` and `e`:

    offset   0  1  2  3  4  5  6
    before   a  b  c  d  e  f  g      first_removed = 2, floor = 5
    after          a  b  d  f  g      start = 2, early_shift = -2

Records only move up, which gives the invariant: **reading on from any position skips nothing.** In the example:

    position   goes on at
    5 to 7     the same offset, which is exact
    3 or 4     the same offset, which repeats `b` or `d`
    0 to 2     2 higher, which is exact. If it is not known to be from before the correction, at the start instead

Releases up to 0.17.0 could also *renumber* a topic, so that it began at 0 again. The example then had `shift = 2` and
`early_shift = 0`. Positions from before such a correction are still translated.

A `Continuation` is stored with its topic, so every new field needs a default that is right for the corrections without it.
"""

import contextlib
import uuid
from collections.abc import Sequence
from itertools import zip_longest
from typing import Literal, NamedTuple

CORRECT = "correct"  # the mode of a draft that continues its topic
RETENTION_WAITS_US = 3600 * 10**6  # for such a draft; an older one may have been abandoned
_MAX_IDS_BEFORE_RENAME = 33  # entries of `before_rename`
_MAX_REMOVALS = 128  # entries of `earlier_removals`
# The parts of a successor's ID after its random beginning: its number in the series plus the tag, a tag for the series, and
# that number. The first part is for HTTP cursors, which hold only the characters before the tag.
_SUM = slice(4, 12)
_TAG = slice(12, 24)
_NUMBER = slice(24, 32)
_NUMBER_LIMIT = 1 << 32

type PartitionRemoval = Sequence[
    int
]  # a partition, its first removed offset, its floor and its number of removed records


class TranslatedPosition(NamedTuple):
    """A position after corrections. Reading on from `offset` skips nothing."""

    offset: int
    is_exact: bool  # otherwise, reading from there may repeat records
    is_past_removals: bool  # it follows every removed record
    end: int  # the position as the end of a range, which is high enough to leave nothing out


class Continuation(NamedTuple):
    """How a topic's offsets relate to those of the topics that it continues. It is part of the topic's `Succession`.

    The fields from `starts` to `piped_floors`, and the last five, have an entry for each partition.
    """

    since: int  # when the first topic of the series got its name
    earlier: Sequence[str]  # the IDs of the latest topics before this one, oldest first
    numbered_by: str  # the ID of the first topic whose offsets this one keeps, which may be its own
    kept: int  # the number of corrections since that topic
    starts: Sequence[int]  # its first offsets at the swap
    floors: Sequence[int]  # the previous topic's offset after the last removed record
    highest_floors: Sequence[int]  # of all corrections since `numbered_by`
    first_removed: Sequence[int] = ()  # the previous topic's offset of the first removed record
    early_shifts: Sequence[int] = ()  # how much lower the offsets up to there are, at most
    lowest: Sequence[int] = ()  # a position from here up to the start has lost no record, because those only moved up
    piped_floors: Sequence[int] = ()  # a lower offset that a pipe has stored in a row may now name another record
    earlier_removals: Sequence[
        Sequence[PartitionRemoval]
    ] = ()  # by the latest `kept` corrections before this one, oldest first
    without_rows: int = 0  # how many of the latest `kept` corrections have added no rows
    first_id: str = ""  # of the topic before the first one with the tag of `last_id`
    last_id: str = ""  # this topic's ID, if `successor_id` gave it
    originals: Sequence[str] = ()  # the IDs of the topics whose records a revert has copied to begin this series
    before_rename: Sequence[str] = ()  # the IDs of the latest topics of earlier series whose offsets this one keeps
    numbered_from: Sequence[int] = ()  # the offsets at which the first topic of the series began, unless all are 0
    # Only a series with a renumbered topic needs the following.
    shifts: Sequence[int] = ()  # how much lower the offsets from `floors` on are in this topic
    total_shifts: Sequence[int] = ()  # the sum of `shifts` in the series
    series_floors: Sequence[int] = ()  # this topic's offset after the last record that the series has removed
    inserted: Sequence[int] = ()  # how many rows the series has sorted among older ones, at most

    @classmethod
    def starting_at(cls, start_offsets: Sequence[int]) -> Continuation:
        """Returns the continuation for a topic that replaces all rows of another.

        Every earlier position goes on at its start. It begins a new series, so its swap sets `since` and `numbered_by`.
        """
        zeros = [0] * len(start_offsets)
        return cls(0, [], "", 0, start_offsets, floors=zeros, highest_floors=zeros, lowest=zeros)

    def distance(self, topic_id: str) -> int | None:
        """Returns the number of corrections from the topic `topic_id` to this one, or None unless this one continues
        it.

        Only the ID is needed, so that topic may have been erased. Recent IDs are listed in `earlier`. Older ones are
        recognised by the series tag and number that `successor_id` puts into an ID.
        """
        if topic_id in self.earlier:
            return len(self.earlier) - self.earlier.index(topic_id)
        if self.earlier and self.last_id:
            number = _series_number(self.last_id)
            if topic_id == self.first_id:
                return number
            if topic_id[_TAG] == self.last_id[_TAG]:
                # An ID with a recent number that is not in `earlier` belongs to a draft that was never swapped in.
                return steps if (steps := number - _series_number(topic_id)) > len(self.earlier) else None
        return self.kept if self.kept and topic_id == self.numbered_by else None

    def earlier_id(self, prefix: str) -> str | None:
        """The ID of a topic that this one continues, given the characters before its tag."""
        candidates = [*self.earlier, self.numbered_by, self.first_id]
        if tag := self.last_id[_TAG]:
            with contextlib.suppress(ValueError):  # a client may send any text
                candidates.append(_tagged_id(prefix, tag, (int(prefix[_SUM], 16) - int(tag, 16)) % _NUMBER_LIMIT))
        matching_ids = (topic_id for topic_id in candidates if topic_id[: _SUM.stop] == prefix)
        return next((topic_id for topic_id in matching_ids if self.distance(topic_id) is not None), None)

    def keeps_offsets_of(self, topic_id: str) -> bool:
        steps = self.distance(topic_id)
        return topic_id == self.numbered_by or (steps is not None and steps <= self.kept)

    def ids_with_same_offsets(self) -> list[str]:
        """Returns the `before_rename` for the series that begins when this topic gets another name."""
        series_ids = [self.numbered_by, *self.earlier[-self.kept :]] if self.kept else []
        return list(dict.fromkeys([*self.before_rename, *series_ids]))[-_MAX_IDS_BEFORE_RENAME:]

    def translate(
        self,
        topic_id: str | None,
        partition: int,
        offset: int,
        old: Continuation | Literal["unknown"] | None = "unknown",
    ) -> TranslatedPosition:
        """Translates a position in the earlier topic `topic_id` to this topic's offsets.

        `old` is the earlier topic's own continuation: None if it had none, or "unknown" if only its ID is known. This
        implements `translate` in `access/offset_translation.py`.
        """
        is_previous = topic_id in self.earlier[-1:]
        floor = _get_or_zero(self.floors, partition)
        if topic_id is None or self.keeps_offsets_of(topic_id) or partition >= len(self.floors):
            new_offset, is_exact = self._translate_kept_offset(topic_id, partition, offset)
            highest_floor = _get_or_zero(self.highest_floors, partition)
            is_past = offset >= (floor if is_previous else highest_floor)
            return TranslatedPosition(
                new_offset, is_exact, is_past, new_offset if is_exact else max(new_offset, highest_floor)
            )
        return self._translate_renumbered_offset(is_previous, partition, offset, old)

    def _translate_renumbered_offset(
        self, is_previous: bool, partition: int, offset: int, old: Continuation | Literal["unknown"] | None
    ) -> TranslatedPosition:
        """Translates a position from before a correction that an earlier release renumbered."""
        floor = self.floors[partition]
        # If that was the last correction, positions before or after all its removals shift exactly.
        if is_previous and not self.first_removed[partition] < offset < floor:
            new_offset = offset - (self.shifts if offset >= floor else self.early_shifts)[partition]
            return TranslatedPosition(new_offset, True, offset >= floor, new_offset)
        # Otherwise use the totals of the whole series, which are exact only after its last removed record.
        floor = _get_or_zero(self.series_floors, partition)
        # Without the earlier topic's totals, only a read from offset 0 is sure to skip nothing.
        if isinstance(old, str):
            end = max(offset + _get_or_zero(self.inserted, partition), floor)
            return self._inexact_position(partition, 0, end)
        earlier_shift = _get_or_zero(old.total_shifts if old else (), partition)
        new_offset = offset + earlier_shift - _get_or_zero(self.total_shifts, partition)
        if new_offset >= floor:
            return TranslatedPosition(new_offset, True, True, new_offset)
        inserted_rows = _get_or_zero(self.inserted, partition) - _get_or_zero(old.inserted if old else (), partition)
        return self._inexact_position(partition, max(0, new_offset - inserted_rows), floor)

    def _inexact_position(self, partition: int, offset: int, end: int) -> TranslatedPosition:
        """Later corrections may have moved the start above `offset`, which is no loss."""
        new_offset, _ = self._translate_kept_offset(None, partition, offset)
        return TranslatedPosition(new_offset, False, False, end)

    def _translate_kept_offset(self, topic_id: str | None, partition: int, offset: int) -> tuple[int, bool]:
        """Returns the new offset of a position in a topic whose offsets this one keeps, and whether it is exact.

        A correction moves the records before its removals up, and leaves the later ones in place. The
        result is below the topic's start only if retention or a trim has passed the position.
        """
        if not self.kept or offset >= _get_or_zero(self.highest_floors, partition):
            # A rename or revert discards the record of corrections. A position between `lowest` and the start has still
            # lost no record, so it can move to the start.
            if partition < len(self.lowest) and self.lowest[partition] <= offset < self.starts[partition]:
                return self.starts[partition], offset == self.lowest[partition]
            return offset, True
        start = self.starts[partition]
        lowest_offset = self.lowest_intact_offset(partition)
        new_offset = offset
        steps = self.distance(topic_id) if topic_id else None
        history = self._removal_history()
        is_exact = False
        if steps is not None and steps <= len(history):
            is_exact = True
            removals = (removal for step in history[-steps:] for removal in step if removal[0] == partition)
            # Replay each correction. A position before its removals moves up, and one among them becomes inexact.
            for _, first_removed, floor, count in removals:
                is_exact &= not first_removed < new_offset < floor
                new_offset += count if new_offset <= first_removed else 0
        if offset < lowest_offset:
            return new_offset, is_exact or new_offset < start
        was_at_start = offset == lowest_offset or (topic_id is None and offset == start)
        return max(new_offset, start), is_exact or was_at_start

    def lowest_intact_offset(self, partition: int) -> int:
        """Returns the lowest position that has lost no record. Without `lowest`, that is the previous topic's start."""
        if self.lowest:
            return self.lowest[partition]
        return self.starts[partition] + _get_or_zero(self.early_shifts, partition)

    def _removal_history(self) -> list[Sequence[PartitionRemoval]]:
        partitions = enumerate(zip(self.first_removed, self.floors, self.early_shifts, strict=False))
        return [*self.earlier_removals, [[p, first, floor, -shift] for p, (first, floor, shift) in partitions if floor]]

    def recent_removals(self) -> list[Sequence[PartitionRemoval]]:
        """The `earlier_removals` of the next correction."""
        history = self._removal_history() if self.kept else []
        while sum(len(step) or 1 for step in history) > _MAX_REMOVALS:
            del history[0]
        return history

    def following(self, predecessor: Continuation | None) -> Continuation:
        """Returns a copy with the fields that cover the whole series, given the previous topic's continuation."""
        if predecessor is None:
            return self._replace(series_floors=self.floors)
        floors = zip_longest(self.floors, predecessor.series_floors, fillvalue=0)
        return self._replace(
            originals=predecessor.originals,
            before_rename=predecessor.before_rename,
            total_shifts=predecessor.total_shifts,
            series_floors=list(map(max, floors)),
            inserted=predecessor.inserted,
        )


def lowest_intact_offsets(start_offsets: Sequence[int], continuation: Continuation | None) -> list[int]:
    """Returns, for each partition of a topic, the lowest position from which a reader has missed no record.

    That is the start offset if records have expired. It can be lower if corrections or replacements only moved the start.
    """
    lowest_offsets = list(start_offsets)
    if continuation and (continuation.lowest or continuation.kept):
        for partition, start in enumerate(continuation.starts):
            if start == start_offsets[partition]:  # nothing has expired since the topic was swapped in
                lowest_offsets[partition] = continuation.lowest_intact_offset(partition)
    return lowest_offsets


def successor_id(predecessor: Continuation | None) -> str:
    """An ID for the draft of a correction, given the continuation of the topic that it corrects.

    Drafts of one topic differ in only 16 random bits, so the ID may be taken.
    """
    random_hex = uuid.uuid4().hex
    if predecessor and predecessor.earlier and predecessor.last_id:
        return _tagged_id(random_hex, predecessor.last_id[_TAG], _series_number(predecessor.last_id) + 1)
    return _tagged_id(random_hex, random_hex[_TAG], 1)


def _tagged_id(random_hex: str, tag: str, number: int) -> str:
    return f"{random_hex[: _SUM.start]}{(int(tag, 16) + number) % _NUMBER_LIMIT:08x}{tag}{number:08x}"


def first_of_series(predecessor: Continuation | None, old_id: str, new_id: str) -> str:
    """The `first_id` of a successor."""
    if predecessor and new_id[_TAG] == predecessor.last_id[_TAG]:
        return predecessor.first_id
    return old_id


def _series_number(topic_id: str) -> int:
    """Returns the number in a successor's ID, or `_NUMBER_LIMIT` if it is malformed, as a client's may be."""
    try:
        return int(topic_id[_NUMBER], 16)
    except ValueError:
        return _NUMBER_LIMIT


def _get_or_zero(values: Sequence[int], partition: int) -> int:
    return values[partition] if partition < len(values) else 0


class CopiedPartition(NamedTuple):
    """What a correction has done to one partition, up to the offset `end` of its read point."""

    end: int
    rows: int  # in the corrected copy
    removed: int = 0
    first_removed: int = 0
    floor: int = 0  # the offset after the last removed record
    first_changed: int = -1  # of the updated and removed records, if there are any
