"""Notes which records a correction changes, and tells the store before the draft is filled."""

from __future__ import annotations

from collections import Counter

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.history.continuation import CORRECT, Copied
from jjq.plans.copies import Records


class Tally:
    def __init__(self, draft: Topic, point: ReadPoint, is_strict: bool) -> None:
        self._draft = draft
        self._point = point
        self._is_strict = is_strict
        self._parts = [Copied(end, 0) for end, _ in point.places]
        self.keeps_offsets = draft.row.swap.keeps_offsets
        self.is_only_marked = draft.row.swap.is_only_marked

    def note(self, partition: int, changed: pa.Array, removed: pa.Array) -> None:
        """Takes ascending offsets that follow those of the partition's last call. `changed` includes `removed`."""
        part = self._parts[partition]
        if part.first_changed < 0:
            part = part._replace(first_changed=changed[0].as_py())
        if len(removed):
            first = part.first_removed if part.removed else removed[0].as_py()
            part = part._replace(
                removed=part.removed + len(removed), first_removed=first, floor=removed[-1].as_py() + 1
            )
        self._parts[partition] = part

    def note_inserts(self, partition: int, first: int, last: int) -> None:
        """New rows may go before the records from offset `first` to `last`. Call this after the last `note`."""
        part = self._parts[partition]
        first = min(first, part.first_removed) if part.floor else first
        self._parts[partition] = part._replace(first_removed=first, floor=max(part.floor, last))

    def note_refilled(self, partition: int, first: int, count: int) -> None:
        """Notes that new rows, from offset `first` on, take `count` removed offsets. Call this after the last `note`."""
        part = self._parts[partition]
        first = min(first, part.first_removed)
        self._parts[partition] = part._replace(first_removed=first, removed=part.removed - count)

    def send(self, records: Records, rows: Counter[int]) -> None:
        if self._draft.row.swap.mode != CORRECT:
            return
        parts = []
        bases = records.topic._bases()
        for part, bounds in zip(self._parts, records.topic.offsets(), strict=False):
            count = rows[bounds.partition]
            # The copy closes the gaps between the rows of a base, and retention may have passed the read point.
            floor = max(part.floor, bounds.start) if bounds.partition in bases else part.floor
            parts.append(part._replace(rows=count, floor=floor, end=part.end if count else max(part.end, bounds.start)))
        self._draft.begin_copy(parts, self._point.removed, self._is_strict)
