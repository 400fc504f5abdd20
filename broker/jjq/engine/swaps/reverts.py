"""Undoes a topic's last replacement or load.

Usually the replaced topic gets its name back. A load has left no such topic, and readers that rely on stable offsets
would skip records in it, so those two cases copy the earlier records.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from jjq.access.read_point import ReadPoint
from jjq.catalog import continuations, versions
from jjq.catalog.rows import Statements, topic_row
from jjq.engine import topics
from jjq.engine.swaps import swap
from jjq.engine.swaps.drafts import OpenTopic
from jjq.engine.swaps.hidden_topics import RETAINED_US
from jjq.engine.swaps.lost_ranges import split_at_gaps
from jjq.engine.swaps.overwrites import last_load
from jjq.engine.swaps.renamed_rows import VersionLabel
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.errors import CommitConflict, Hint
from jjq.model import StagedFile, TopicRow, replaced_name
from jjq.plans.corrections import Correction
from jjq.plans.plan import Swap
from jjq.plans.preconditions import Precondition, check_may_change
from jjq.plans.repeating import replacement_as_conflict
from jjq.plans.restoring import Restore
from jjq.plans.target import WriteStore
from jjq.storage.context import Context

_MAX_COPIES = 6
_GAP_FACTOR = 10  # a copy leaves room for this many times the records that arrived during the earlier attempts
_MIN_GAP = 1000


def revert(
    context: Context,
    open_topic: OpenTopic,
    store: WriteStore,
    name: str,
    force: bool,
    authorize: Callable[[TopicRow], object] = bool,
) -> TopicRow:
    """Undoes a topic's last replacement or load, and returns its new row. See `Store.revert_topic`.

    Usually the replaced topic gets its name back. After a load, or if readers rely on stable offsets, the earlier
    records are copied instead. `authorize` is called with the replaced topic, and refuses by raising.
    """
    row = context.catalog.topic(name)
    if row and (load := last_load(context, row, context.now_us() - RETAINED_US)):
        correction = _begin_correction(context, open_topic, store, row)
        check_may_change(correction.topic)
        end_sum = sum(load.point_before.ends.values()) + load.rows
        return _RevertByCopy(context, correction, load.point_before, end_sum, force).run()
    if row and continuations.has_stable_offsets(context.catalog.driver, row):
        earlier_topic = context.catalog.topic(replaced_name(name))
        if earlier_topic is not None:
            authorize(earlier_topic)
            correction = _begin_correction(context, open_topic, store, row)
            point = ReadPoint.of(correction.topic.pinned(earlier_topic.id))
            return _RevertByCopy(context, correction, point, row.swap.written, force).run()

    def check(tx: Statements, replaced_topic: TopicRow, current_topic: TopicRow | None) -> None:
        authorize(replaced_topic)
        if current_topic is None:
            return
        needs_force = (
            not force
            and sum(bounds.end for bounds in versions.closed_offsets(tx, current_topic.id)) > current_topic.swap.written
        )
        if needs_force:
            raise _gained_records_error(name)
        if continuations.has_stable_offsets(tx, current_topic):
            raise Precondition.SAME_READERS.conflict(name)

    try:
        return swap.swap_back(context, name, check)
    except CommitConflict as error:
        if not Precondition.SAME_READERS.has_failed(error):
            raise
    return revert(context, open_topic, store, name, force, authorize)  # the topic has just got stable offsets


def _begin_correction(context: Context, open_topic: OpenTopic, store: WriteStore, row: TopicRow) -> Correction:
    correction = Correction(store, open_topic(context, row))
    if correction.topic.id != row.id:
        raise Precondition.SAME_TOPIC.conflict(row.name)
    return correction


class _RevertByCopy:
    """Replaces a topic with a copy of the state at `point`.

    Without `force`, the sum of the topic's end offsets must not exceed `max_end_sum`.
    """

    def __init__(
        self, context: Context, correction: Correction, point: ReadPoint, max_end_sum: int, force: bool
    ) -> None:
        self._context = context
        self._store = correction.store
        self._topic = correction.topic
        self._name = correction.topic.name
        self._read_point = correction.point
        self._max_end_sum = max_end_sum
        self._force = force
        self._check_no_new_records(sum(correction.point.ends.values()))
        self._restore = Restore(correction, point, is_revert=True)
        self._undoes_load = point.topic_id == correction.topic.id

    def run(self) -> TopicRow:
        restore = self._restore
        if restore.forgotten_state_warning and not (self._force or self._undoes_load):
            raise _needs_force_error(
                restore.forgotten_state_warning, topic=self._name, forgotten_deletes=restore.forgotten_deletes
            )
        if not restore.changes_nothing:
            restore.warn_of_forgotten_state()
            with replacement_as_conflict(self._name):
                self._outrun_writers()
        return topics.find(self._context, self._name)

    def _outrun_writers(self) -> None:
        """Copies and swaps. If writers have meanwhile used the copy's offsets, tries again with a gap before them."""
        gap = 0
        for _ in range(_MAX_COPIES - 1):
            try:
                return self._copy_and_swap(gap)
            except CommitConflict as error:
                if not Precondition.SAME_READERS.has_failed(error):
                    raise
            end_offsets = self._read_point.ends
            gained_records = max(bounds.end - end_offsets.get(bounds.partition, 0) for bounds in self._topic.offsets())
            if gained_records:
                gap = max(_MIN_GAP, gained_records * _GAP_FACTOR)
        return self._copy_and_swap(gap)

    def _copy_and_swap(self, gap: int) -> None:
        mode, schema, settings = self._restore.definition()
        partitions = self._restore.source.partitions
        draft = swap.draft(self._context, self._name, mode, partitions, schema, settings, gap=gap)
        files: list[StagedFile] = []
        with Swap(draft.name).aborting(self._store, files), replacement_as_conflict(draft.name):
            split = partial(split_at_gaps, self._context, draft.id)
            change = self._restore.copy_to(draft.name, files, split=split)
            self._store.commit(files)
            swap.swap(
                self._context,
                [draft],
                check_unchanged=False,
                also=lambda tx: self._check_unchanged(tx, draft),
                label=VersionLabel(change),
            )

    def _check_unchanged(self, tx: Statements, draft: TopicRow) -> None:
        """Raises CommitConflict if the present topic has changed. It runs in the swap's transaction.

        A trim counts as a change only when a load is undone, because the present topic is then the copy's source.
        """
        row = tx.row("topic_by_name", name=self._name)
        current_topic = topic_row(row) if row else None
        if current_topic is None or current_topic.id != self._read_point.topic_id:
            raise Precondition.SAME_TOPIC.conflict(self._name)
        offsets = versions.closed_offsets(tx, current_topic.id)
        self._check_no_new_records(sum(bounds.end for bounds in offsets))
        expected_state = SwapState.seen_by(draft.swap)
        assert expected_state is not None
        expected_state = expected_state._replace(
            end_sum=None, start_sum=expected_state.start_sum if self._undoes_load else None
        )
        check_state(self._name, expected_state, SwapState.of(current_topic, offsets))

    def _check_no_new_records(self, end_sum: int) -> None:
        if end_sum > self._max_end_sum and not self._force:
            raise _gained_records_error(self._name)


def _gained_records_error(name: str) -> CommitConflict:
    return _needs_force_error(
        f"topic {name!r} has gained records since it was overwritten or swapped in, and the earlier topic lacks them",
        topic=name,
    )


def _needs_force_error(message: str, **details: Any) -> CommitConflict:
    hint = Hint(
        "pass force=True to revert anyway", cli="add --force to revert anyway", http="add force=true to revert anyway"
    )
    return CommitConflict(message, hint=hint, **details)
