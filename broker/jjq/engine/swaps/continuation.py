"""The steps by which a corrected draft continues its topic; see docs/decisions/0086-continued-topics.md.

The draft gets the corrected copy, then the records that were appended meanwhile, and last the correction's new rows.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

import pyarrow as pa

from jjq.access.read_point import OverwritePoint
from jjq.base.checks import counted, short_repr
from jjq.catalog import continuations, versions
from jjq.catalog.removal_times import record_removal
from jjq.catalog.rows import Driver, Statements
from jjq.columns import compute as pc
from jjq.config import has_bases
from jjq.engine.swaps import overwrites
from jjq.engine.swaps.drafts import OpenTopic, fill
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.write import objects, staging
from jjq.errors import CommitConflict, Hint, InvalidArgument, TopicInUse
from jjq.history.continuation import Continuation, Copied, first_of_series
from jjq.model import SWAP, PartitionOffsets, Slice, StagedFile, TopicOffsets, TopicRow, visible_name
from jjq.plans.losses import is_compacted
from jjq.plans.preconditions import Precondition, may_expire
from jjq.scans.history import emptied_at
from jjq.storage.context import Context
from jjq.storage.contracts import CommitBatch
from jjq.storage.stage_writer import read_staged

WAIT_S = 6.0  # for consumers to pass the removed records; Kafka's clients commit every 5 s
_POLL_S = 0.1
_LOCKED_BYTES = 512 << 10  # more is carried without locks first
_PASSES = 5  # without locks, so that fast writers cannot starve a correction
_EARLIER_IDS = 32
_BLOCKING = {  # what a consumer has before the last removed row, and the remedy
    "unread": ("unread", "let consumers catch up, or move or delete them"),
    "in_flight": ("in flight", "acknowledge the deliveries that are in flight"),
    "delayed": ("delayed", "wait until delayed jobs are due and finished, or empty their channel"),
}
_log = logging.getLogger("jjq.topic")


class Handover:
    """One swap of a draft in mode `CORRECT`. Call `prepare`, `complete` under the old topic's lock, and `commit`."""

    def __init__(
        self,
        context: Context,
        open_topic: OpenTopic,
        draft: TopicRow,
        expected: TopicOffsets | None,
        new_rows: Sequence[StagedFile],
    ) -> None:
        self._context = context
        self._open = open_topic
        self.draft = draft
        self._new_rows = new_rows
        self._name = visible_name(draft.name)
        self._keeps_offsets = draft.swap.keeps_offsets
        self._copied = [Copied(*entry) for entry in draft.swap.copied]
        if expected is None or len(expected.partitions) != len(self._copied):
            raise InvalidArgument(f"the correction of topic {self._name!r} needs the offsets at which it was read")
        self._expected = expected
        self._seen_by = list[str]()
        self._old_starts = list[int]()
        self._is_piped = False
        self._shifts = [0 if self._keeps_offsets else part.end - part.rows for part in self._copied]

    def prepare(self) -> None:
        """Waits for lagging consumers, and carries most new records. Raises CommitConflict or TopicInUse."""
        self._check_channel_consumers()
        deadline = time.monotonic() + WAIT_S
        while (error := self._blocked(self._context.catalog.driver, *self._unchanged())) is not None:
            if time.monotonic() >= deadline or not self._keeps_offsets:
                raise error
            time.sleep(_POLL_S)
        objects.share(self._context, [self._expected.id], self.draft.id)
        self._context.sink.check(self._new_rows)
        for number in range(_PASSES):
            tail = self._tail()
            is_local = not any(piece.cold_url for piece in tail)
            if not tail or (number and is_local and sum(piece.bytes for piece in tail) <= _LOCKED_BYTES):
                break
            self._append(tail)

    def _check_channel_consumers(self) -> None:
        """One of an older release would stay on the old topic, and move the channel back to that topic's end."""
        context = self._context
        for channel in context.catalog.channels() if self._keeps_offsets else ():
            if channel.topic_id == self._expected.id:
                listed = context.catalog.channel_state(channel).consumers(context.now_us())
                older = {consumer for consumer, *_ in listed if not continuations.can_switch(consumer)}
                if older.difference(context.coordinator.dead_consumers(channel.id, older)):
                    raise TopicInUse(
                        f"topic {self._name!r} was not corrected, because channel {channel.name!r} has a consumer in a "
                        "process or broker of jjq 0.9.0 or older; upgrade or stop that",
                        topic=self._name,
                        users=[f"channel {channel.name!r}"],
                    )

    def complete(self) -> None:
        """Gives the draft its last records."""
        self._append(self._tail(), self._new_rows, staging.INLINE_BYTES)

    def _unchanged(self) -> tuple[TopicRow, list[PartitionOffsets]]:
        """Returns the old topic and its offsets. Raises CommitConflict for any change but appends and retention."""
        if (old := self._context.catalog.topic(self._name)) is None:
            raise Precondition.SAME_TOPIC.failed(self._name)
        offsets = self._offsets(old)
        self._check(self._context.catalog.driver, old, offsets)
        return old, offsets

    def _offsets(self, topic: TopicRow) -> list[PartitionOffsets]:
        return self._context.reader(topic.id, topic.name).source.offsets(range(topic.partitions))

    def _check(self, reads: Statements | Driver, old: TopicRow, offsets: Sequence[PartitionOffsets]) -> None:
        state = self.draft.swap
        now = SwapState.of(old, offsets)
        may_have_expired = now.removed != state.removed and may_expire(old) and not state.is_strict
        if may_have_expired and not overwrites.was_trimmed(reads, old.id, state.removed or 0):
            now = now._replace(removed=state.removed)
        check_state(self._name, SwapState.seen_by(state), now)
        read = SwapState.of(old, self._expected.partitions)._replace(topic_id=self._expected.id, removed=None)
        check_state(self._name, read if state.is_strict else read._replace(records=None), now)
        if now.records != read.records:  # an overwrite that only appended is a correction too
            places = tuple((bounds.end, bounds.lineage) for bounds in self._expected.partitions)
            try:
                overwrites.check_compared(
                    reads, OverwritePoint(old.id, old.name, places, 0, tuple(e for e, _ in places))
                )
            except CommitConflict:
                raise Precondition.NO_NEW_RECORDS.failed(self._name) from None
        if not self._keeps_offsets and continuations.is_marked(reads, old):
            raise Precondition.SAME_READERS.failed(self._name)

    def _tail(self) -> list[Slice]:
        """The records that the draft lacks. Its own ends tell, because a shared store may roll `complete` back."""
        old, offsets = self._unchanged()
        starts = [bounds.end + shift for bounds, shift in zip(self._offsets(self.draft), self._shifts, strict=True)]
        if any(start < part.end for start, part in zip(starts, self._copied, strict=True)):
            raise InvalidArgument(f"the draft of topic {self._name!r} lacks a part of its corrected copy")
        ranges = {at.partition: (start, at.end) for start, at in zip(starts, offsets, strict=True) if start < at.end}
        topic = self._open(self._context, old)
        intact = topic._log.plan_intact(ranges)
        tail = [piece for p, span in ranges.items() for piece in intact.get(p) or topic.plan(p, *span)]
        if tail and self._new_rows and is_compacted(topic):
            self._check_keys(old, tail)
        return tail

    def _check_keys(self, old: TopicRow, tail: Sequence[Slice]) -> None:
        """New rows follow the carried records, so in a compacted topic they would hide a later value of their key."""
        context = self._context
        staged = (read_staged(context.sink, context.metadata(f.topic_id), ["_key"], f) for f in self._new_rows)
        keys = pa.concat_tables(staged)["_key"]
        for batch in context.reader(old.id, old.name).read(tail, pa.schema([]), ("_key",), 64 << 20):
            if len(both := keys.filter(pc.is_in(keys, batch["_key"]))):
                raise Precondition.KEYS_UNCHANGED.failed(self._name, key=short_repr(both[0].as_py()))

    def _append(self, tail: Sequence[Slice], files: Sequence[StagedFile] = (), inline_bytes: int = 0) -> None:
        context = self._context
        old_id = self._expected.id
        starts = [bounds.end for bounds in self._offsets(self.draft)] if context.catalog.objects.has_any(old_id) else []
        if tail:
            fill(context, self._open, self.draft.id, old_id, tail, inline_bytes=inline_bytes, is_tail=True)
        if files:
            context.sink.commit(CommitBatch(files, None, None, None, None, is_checked=True))
        if starts:
            objects.share(context, [old_id], self.draft.id, starts)

    def _blocked(
        self, reads: Statements | Driver, old: TopicRow, offsets: Sequence[PartitionOffsets]
    ) -> TopicInUse | None:
        positions = continuations.consumer_positions(reads, old)
        lags = Counter[str]()
        self._is_piped = any(who.startswith("pipe ") for who, _, _ in positions)
        self._seen_by = sorted({who for who, p, offset in positions if 0 <= self._copied[p].first_changed < offset})
        blocking = {who for who, p, offset in positions if offset < self._copied[p].floor or not self._keeps_offsets}
        if not (users := sorted(blocking)):
            return None
        for who, partition, offset in positions:
            lags[who] += max(0, offsets[partition].end - max(offset, offsets[partition].start))
        details: dict[str, Any] = {"topic": old.name, "users": users, "lags": {who: lags[who] for who in users}}
        problem = f"topic {old.name!r} was not corrected, because these consumers"
        if not self._keeps_offsets:
            named = ", ".join(f"{who} (lag {counted(lags[who], 'record')})" for who in users)
            return TopicInUse(
                f"{problem} began to use it meanwhile: {named}", hint=Hint("repeat the correction"), **details
            )
        held = continuations.unfinished_jobs(reads, old, [part.floor for part in self._copied], self._context.now_us())
        states = {who: held.get(who, "unread") for who in users}
        named = ", ".join(
            f"{who} (a record up to there is {_BLOCKING[state][0]}; lag {counted(lags[who], 'record')})"
            for who, state in states.items()
        )
        advice = "; ".join(remedy for state, (_, remedy) in _BLOCKING.items() if state in states.values())
        return TopicInUse(
            f"{problem} must first pass the last removed row: {named}",
            hint=Hint(f"{advice}, and then repeat the correction"),
            states=states,
            **details,
        )

    def check(self, tx: Statements, old: TopicRow) -> None:
        """The last check, in the swap's transaction, since consumers and trims do not wait for the topic's lock."""
        offsets = versions.closed_offsets(tx, old.id)
        added = Counter[int]()
        self._check(tx, old, offsets)
        self._old_starts = [bounds.start for bounds in offsets]
        if (error := self._blocked(tx, old, offsets)) is not None:
            raise error
        self._is_piped = self._is_piped or tx.row("has_route_from", topic_id=old.id) is not None  # of a deleted pipe
        for file in self._new_rows:
            added[file.partition] += file.rows
        for before, after, shift in zip(offsets, versions.closed_offsets(tx, self.draft.id), self._shifts, strict=True):
            if after.end != before.end - shift + added[after.partition]:
                raise Precondition.NO_NEW_RECORDS.failed(self._name)

    @property
    def added(self) -> tuple[int, int]:
        """The number and size of the correction's new rows."""
        return sum(file.rows for file in self._new_rows), sum(file.length for file in self._new_rows)

    def commit(self, tx: Statements, old: TopicRow, new: TopicRow) -> tuple[TopicRow, list[PartitionOffsets]]:
        """Moves the users of `old` to the renamed draft. Returns the topic to save, and its offsets."""
        if self._keeps_offsets:  # Kafka's topic ID and epochs derive from the creation time and the lineages
            new = replace(new, created_at=old.created_at)
            tx.run("rename_topic", id=new.id, name=new.name, created_at=new.created_at)
            tx.run_both("copy_lineages", "copy_current_lineages", [{"old": old.id, "new": new.id}])
            record_removal(tx, new.id, 0)  # no earlier state of this topic had lower offsets
            continuations.move_consumers(tx, old, new, self._copied)
        offsets = versions.closed_offsets(tx, new.id)
        state = new.swap._replace(continues=self._continuation(old, offsets)._asdict())
        new = replace(new, config=new.config | {SWAP: state.stored()})
        continuations.move_writers(tx, old, new, offsets)
        return new, offsets

    def _continuation(self, old: TopicRow, offsets: Sequence[PartitionOffsets]) -> Continuation:
        """Describes how the positions of `old`, and of the topics before it, map to those of the draft."""
        last = old.swap.continuation
        floors = [part.floor for part in self._copied]
        last_kept = last if last and last.kept else None  # the previous correction, if it kept the offsets
        highest = dict(enumerate(last_kept.highest_floors)) if last_kept else {}
        keeping = last_kept if self._keeps_offsets else None  # the same, if this correction keeps them too
        first_id = first_of_series(last, old.id, self.draft.id)
        early_shifts: Sequence[int] = self._old_starts
        lowest: Sequence[int] = ()
        numbered_by = self.draft.id
        kept = 0
        without_rows = 0
        if self._keeps_offsets:
            early_shifts = [-part.removed for part in self._copied]
            lowest_from = last if last and last.lowest else keeping
            lowest = self._lowest(old, lowest_from)
            numbered_by = old.numbered_by
            kept = keeping.kept + 1 if keeping else 1
            if not self._new_rows:
                without_rows = keeping.without_rows + 1 if keeping else 1
        return Continuation(
            since=last.since if last else old.named_at,
            earlier=[*old.earlier_ids, old.id][-_EARLIER_IDS:],
            numbered_by=numbered_by,
            kept=kept,
            starts=[bounds.start for bounds in offsets],
            floors=floors,
            shifts=self._shifts,
            highest_floors=[max(floor, highest.get(partition, 0)) for partition, floor in enumerate(floors)],
            first_removed=[part.first_removed for part in self._copied],
            early_shifts=early_shifts,
            inserted=[
                max(0, part.rows + part.removed - (part.end - start))
                for part, start in zip(self._copied, self._old_starts, strict=True)
            ],
            lowest=lowest,
            piped_floors=self._piped_floors(last, offsets),
            earlier_removals=keeping.recent_removals() if keeping else (),
            without_rows=without_rows,
            first_id=first_id,
            last_id=first_id and self.draft.id,
        ).after(last)

    def _lowest(self, old: TopicRow, last: Continuation | None) -> list[int]:
        """Returns each partition's lowest position that has lost no record.

        Once records have expired, a position before the old start has lost some.
        """
        lowest = list(self._old_starts)
        if has_bases(old.config):
            lowest = [emptied_at(old, partition) for partition in range(len(lowest))]
        if last:
            for partition, start in enumerate(last.starts):
                if start == lowest[partition]:  # nothing has expired since the previous correction
                    lowest[partition] = last.lowest_of(partition)
        return lowest

    def _piped_floors(self, last: Continuation | None, offsets: Sequence[PartitionOffsets]) -> list[int]:
        # A release without the field gives no `last_id` either.
        before = (
            last.piped_floors or (() if last.last_id or not self._is_piped else last.highest_floors) if last else ()
        )
        if not (self._is_piped or before):
            return []
        moved = (
            bounds.end + shift if shift else part.floor
            for part, bounds, shift in zip(self._copied, offsets, self._shifts, strict=True)
        )
        return list(map(max, zip_longest(moved, before, fillvalue=0)))

    def report(self) -> None:
        if self._seen_by:
            message = "topic %r was corrected; these consumers are past rows that it changed, and are not told: %s"
            _log.warning(message, self._name, ", ".join(self._seen_by))
