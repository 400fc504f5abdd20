"""The steps by which a corrected draft continues its topic; see docs/decisions/0086-continued-topics.md.

The draft gets the corrected copy, then the records that were appended meanwhile, and last the correction's new rows.
"""

import logging
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest

import pyarrow as pa

from jjq.access.read_point import OverwritePoint
from jjq.base.checks import counted, short_repr
from jjq.catalog import continuations, versions
from jjq.catalog.removal_times import record_removal
from jjq.catalog.rows import Driver, Statements
from jjq.engine.swaps import draft_bitmaps, overwrites
from jjq.engine.swaps.drafts import OpenTopic, fill
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.write import objects, staging
from jjq.errors import CommitConflict, Hint, InvalidArgument, TopicInUse
from jjq.format.key_sets import KEY, KeySet
from jjq.history.continuation import Continuation, first_of_series, lowest_intact_offsets
from jjq.model import PartitionOffsets, Slice, StagedFile, TopicOffsets, TopicRow, visible_name
from jjq.plans.losses import is_compacted
from jjq.plans.preconditions import Precondition, may_expire
from jjq.scans.history import emptied_at, numbered_from
from jjq.storage.context import Context
from jjq.storage.contracts import CommitBatch

WAIT_S = 6.0  # for consumers to pass the removed records; Kafka's clients commit every 5 s
_POLL_S = 0.1
_LOCKED_BYTES = 512 << 10  # more is carried without locks first
_MAX_PASSES = 5  # without locks, so that fast writers cannot starve a correction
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
        expected_offsets: TopicOffsets | None,
        new_rows: Sequence[StagedFile],
    ) -> None:
        self._context = context
        self._open_topic = open_topic
        self.draft = draft
        self._new_rows = new_rows
        self._name = visible_name(draft.name)
        self._copies = draft.draft.copied
        if expected_offsets is None or len(expected_offsets.partitions) != len(self._copies):
            raise InvalidArgument(f"the correction of topic {self._name!r} needs the offsets at which it was read")
        self._expected_offsets = expected_offsets
        self._users_past_changes = list[str]()
        self._old_start_offsets = list[int]()
        self._is_piped = False

    def prepare(self) -> None:
        """Waits for lagging consumers, and copies most newly appended records to the draft, without locks.

        Raises CommitConflict or TopicInUse.
        """
        deadline = time.monotonic() + WAIT_S
        while (error := self._blocking_error(self._context.catalog.driver, *self._read_unchanged_topic())) is not None:
            if time.monotonic() >= deadline:
                raise error
            time.sleep(_POLL_S)
        objects.share(self._context, [self._expected_offsets.id], self.draft.id)
        self._context.sink.check(self._new_rows)
        for pass_number in range(_MAX_PASSES):
            tail = self._plan_tail()
            is_local = not any(tail_slice.cold_url for tail_slice in tail)
            can_finish_under_lock = not tail or (
                pass_number and is_local and sum(tail_slice.bytes for tail_slice in tail) <= _LOCKED_BYTES
            )
            if can_finish_under_lock:
                break
            self._append_to_draft(tail)

    def complete(self) -> None:
        """Gives the draft its last records."""
        self._append_to_draft(self._plan_tail(), self._new_rows, staging.INLINE_BYTES)

    def _read_unchanged_topic(self) -> tuple[TopicRow, list[PartitionOffsets]]:
        """Returns the old topic and its offsets. Raises CommitConflict for any change but appends and retention."""
        if (old_topic := self._context.catalog.topic(self._name)) is None:
            raise Precondition.SAME_TOPIC.conflict(self._name)
        offsets = self._read_offsets(old_topic)
        self._check_unchanged(self._context.catalog.driver, old_topic, offsets)
        return old_topic, offsets

    def _read_offsets(self, topic: TopicRow) -> list[PartitionOffsets]:
        return self._context.reader(topic.id, topic.name).source.offsets(range(topic.partitions))

    def _check_unchanged(
        self, reads: Statements | Driver, old_topic: TopicRow, offsets: Sequence[PartitionOffsets]
    ) -> None:
        """Raises CommitConflict if the old topic has changed since it was read, or since the draft was created.

        Unless the correction is strict, plain appends and retention do not count as changes.
        """
        state = self.draft.draft
        current_state = SwapState.of(old_topic, offsets)
        may_have_expired = current_state.start_sum != state.removed and may_expire(old_topic) and not state.is_strict
        if may_have_expired and not overwrites.was_trimmed(reads, old_topic.id, state.removed or 0):
            current_state = current_state._replace(start_sum=state.removed)
        check_state(self._name, SwapState.seen_by(state), current_state)
        read_state = SwapState.of(old_topic, self._expected_offsets.partitions)._replace(
            topic_id=self._expected_offsets.id, start_sum=None
        )
        check_state(self._name, read_state if state.is_strict else read_state._replace(end_sum=None), current_state)
        if current_state.end_sum != read_state.end_sum:  # an overwrite that only appended is a correction too
            positions = tuple((bounds.end, bounds.lineage) for bounds in self._expected_offsets.partitions)
            try:
                overwrites.check_compared(
                    reads,
                    OverwritePoint(old_topic.id, old_topic.name, positions, 0, tuple(end for end, _ in positions)),
                )
            except CommitConflict:
                raise Precondition.NO_NEW_RECORDS.conflict(self._name) from None

    def _plan_tail(self) -> list[Slice]:
        """Returns the slices of the old topic that were appended during the correction, and that the draft lacks.

        The draft's end offsets are read anew on each call, because a shared store may roll `complete` back.
        """
        old_topic, offsets = self._read_unchanged_topic()
        start_offsets = [bounds.end for bounds in self._read_offsets(self.draft)]
        if any(start < copy.end for start, copy in zip(start_offsets, self._copies, strict=True)):
            raise InvalidArgument(f"the draft of topic {self._name!r} lacks a part of its corrected copy")
        ranges = {
            bounds.partition: (start, bounds.end)
            for start, bounds in zip(start_offsets, offsets, strict=True)
            if start < bounds.end
        }
        topic = self._open_topic(self._context, old_topic)
        intact_plans = topic._log.plan_intact(ranges)
        tail = [*(intact_plans.get(p) or topic.plan(p, *offset_range)) for p, offset_range in ranges.items()]
        if tail and self._new_rows and is_compacted(topic):
            self._check_keys(old_topic, tail)
        return tail

    def _check_keys(self, old_topic: TopicRow, tail: Sequence[Slice]) -> None:
        """Raises CommitConflict if a new row of the correction has the key of a newly appended record in `tail`.

        The new rows are written after `tail`, so in a compacted topic they would hide the later value of that key.
        """
        context = self._context
        keys = KeySet(rows[KEY] for rows in staging.read_keys(context, self._new_rows))
        batches = context.reader(old_topic.id, old_topic.name).read(tail, pa.schema([]), (KEY,), 4 << 20)
        for rows in keys.select(batch.drop_null() for batch in batches):
            raise Precondition.KEYS_UNCHANGED.conflict(self._name, key=short_repr(rows[KEY][0].as_py()))

    def _append_to_draft(self, tail: Sequence[Slice], files: Sequence[StagedFile] = (), inline_bytes: int = 0) -> None:
        """Appends the old topic's `tail` and then `files` to the draft, with references to their large objects."""
        context = self._context
        old_id = self._expected_offsets.id
        start_offsets = (
            [bounds.end for bounds in self._read_offsets(self.draft)] if context.catalog.objects.has_any(old_id) else []
        )
        if tail:
            fill(context, self._open_topic, self.draft.id, old_id, tail, inline_bytes=inline_bytes, is_tail=True)
        if files:
            context.sink.commit(CommitBatch(files, None, None, None, None, is_checked=True))
        if start_offsets:
            objects.share(context, [old_id], self.draft.id, start_offsets)

    def _blocking_error(
        self, reads: Statements | Driver, old_topic: TopicRow, offsets: Sequence[PartitionOffsets]
    ) -> TopicInUse | None:
        """Returns an error that names the consumers which block the correction, or None if none does.

        A consumer blocks until it has passed the last removed row. The call also records whether a pipe reads the
        topic, and which consumers are past changed rows.
        """
        positions = continuations.consumer_positions(reads, old_topic)
        lags = Counter[str]()
        self._is_piped = any(user.startswith("pipe ") for user, _, _ in positions)
        self._users_past_changes = sorted(
            {user for user, p, offset in positions if 0 <= self._copies[p].first_changed < offset}
        )
        blocking_users = {user for user, p, offset in positions if offset < self._copies[p].floor}
        if not (users := sorted(blocking_users)):
            return None
        for user, partition, offset in positions:
            lags[user] += max(0, offsets[partition].end - max(offset, offsets[partition].start))
        job_states = continuations.unfinished_jobs(
            reads, old_topic, [copy.floor for copy in self._copies], self._context.now_us()
        )
        states = {user: job_states.get(user, "unread") for user in users}
        user_list = ", ".join(
            f"{user} (a record up to there is {_BLOCKING[state][0]}; lag {counted(lags[user], 'record')})"
            for user, state in states.items()
        )
        advice = "; ".join(remedy for state, (_, remedy) in _BLOCKING.items() if state in states.values())
        return TopicInUse(
            f"topic {old_topic.name!r} was not corrected, because these consumers must first pass the last removed "
            f"row: {user_list}",
            hint=Hint(f"{advice}, and then repeat the correction"),
            topic=old_topic.name,
            users=users,
            lags={user: lags[user] for user in users},
            states=states,
        )

    def check(self, tx: Statements, old_topic: TopicRow) -> None:
        """Checks in the swap's transaction that nothing conflicts with the correction and the draft is complete.

        The earlier checks are not enough, because consumers and trims do not wait for the topic's lock.
        """
        offsets = versions.closed_offsets(tx, old_topic.id)
        added_rows = Counter[int]()
        self._check_unchanged(tx, old_topic, offsets)
        self._old_start_offsets = [bounds.start for bounds in offsets]
        if (error := self._blocking_error(tx, old_topic, offsets)) is not None:
            raise error
        self._is_piped = (
            self._is_piped or tx.row("has_route_from", topic_id=old_topic.id) is not None
        )  # of a deleted pipe
        for file in self._new_rows:
            added_rows[file.partition] += file.rows
        for old_bounds, draft_bounds in zip(offsets, versions.closed_offsets(tx, self.draft.id), strict=True):
            if draft_bounds.end != old_bounds.end + added_rows[draft_bounds.partition]:
                raise Precondition.NO_NEW_RECORDS.conflict(self._name)
        draft_bitmaps.check(tx, self.draft, self._copies)

    @property
    def added_totals(self) -> tuple[int, int]:
        """The number and size of the correction's new rows."""
        return sum(file.rows for file in self._new_rows), sum(file.length for file in self._new_rows)

    def commit(
        self, tx: Statements, old_topic: TopicRow, new_topic: TopicRow
    ) -> tuple[TopicRow, list[PartitionOffsets]]:
        """Moves the users of `old_topic` to the renamed draft. Returns the topic to save, and its offsets."""
        # Kafka's topic ID and epochs derive from the creation time and the lineages.
        new_topic = replace(new_topic, created_at=old_topic.created_at)
        tx.run("rename_topic", id=new_topic.id, name=new_topic.name, created_at=new_topic.created_at)
        tx.run_both("copy_lineages", "copy_current_lineages", [{"old": old_topic.id, "new": new_topic.id}])
        record_removal(tx, new_topic.id, 0)  # no earlier state of this topic had lower offsets
        continuations.move_consumers(tx, old_topic, new_topic, self._copies)
        offsets = versions.closed_offsets(tx, new_topic.id)
        succession = new_topic.succession._replace(
            continuation=self._build_continuation(old_topic, offsets),
            changed_block_count=self.draft.succession.changed_block_count,
        )
        new_topic = new_topic.with_succession(succession)
        continuations.move_writers(tx, old_topic, new_topic)
        return new_topic, offsets

    def _build_continuation(self, old_topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> Continuation:
        """Describes how the positions of `old_topic`, and of the topics before it, map to those of the draft."""
        last_correction = old_topic.continuation
        floors = [copy.floor for copy in self._copies]
        # `kept` is 0 after a replacement or rename, and after a correction that an earlier release renumbered.
        continued_correction = last_correction if last_correction and last_correction.kept else None
        highest_floors = dict(enumerate(continued_correction.highest_floors)) if continued_correction else {}
        without_rows = 0
        if not self._new_rows:
            without_rows = continued_correction.without_rows + 1 if continued_correction else 1
        return Continuation(
            since=last_correction.since if last_correction else old_topic.named_at,
            earlier=[*old_topic.earlier_ids, old_topic.id][-_EARLIER_IDS:],
            numbered_by=old_topic.numbered_by,
            kept=continued_correction.kept + 1 if continued_correction else 1,
            starts=[bounds.start for bounds in offsets],
            floors=floors,
            highest_floors=[max(floor, highest_floors.get(partition, 0)) for partition, floor in enumerate(floors)],
            first_removed=[copy.first_removed for copy in self._copies],
            early_shifts=[-copy.removed for copy in self._copies],
            lowest=lowest_intact_offsets(self._table_start_offsets(old_topic), last_correction),
            piped_floors=self._piped_floors(last_correction, floors),
            earlier_removals=continued_correction.recent_removals() if continued_correction else (),
            without_rows=without_rows,
            first_id=first_of_series(last_correction, old_topic.id, self.draft.id),
            last_id=self.draft.id,
            numbered_from=numbered_from(old_topic),
        ).following(last_correction)

    def _table_start_offsets(self, old_topic: TopicRow) -> Sequence[int]:
        if old_topic.has_bases:
            return [emptied_at(old_topic, partition) for partition in range(len(self._old_start_offsets))]
        return self._old_start_offsets

    def _piped_floors(self, last_correction: Continuation | None, floors: Sequence[int]) -> list[int]:
        """Returns each partition's offset below which a source offset that a pipe stored may name another record.

        The list is empty if no pipe has read the topic.
        """
        # Older releases stored neither `piped_floors` nor `last_id`. Their `highest_floors` serve instead.
        earlier_floors = (
            last_correction.piped_floors
            or (() if last_correction.last_id or not self._is_piped else last_correction.highest_floors)
            if last_correction
            else ()
        )
        if not (self._is_piped or earlier_floors):
            return []
        return list(map(max, zip_longest(floors, earlier_floors, fillvalue=0)))

    def report(self) -> None:
        if self._users_past_changes:
            message = "topic %r was corrected; these consumers are past rows that it changed, and are not told: %s"
            _log.warning(message, self._name, ", ".join(self._users_past_changes))
