"""Undoes a topic's last replacement or load, by swapping in a copy of the earlier topic that follows the present end."""

from collections.abc import Callable, Mapping, Sequence

from jjq.catalog import versions
from jjq.catalog.rows import Statements, topic_row
from jjq.config import DAY_US, replaced_topics_us
from jjq.engine.swaps import swap
from jjq.engine.swaps.correction_drafts import reuses_offsets, used_end_offsets
from jjq.engine.swaps.drafts import OpenTopic
from jjq.engine.swaps.inherited_settings import settings_after_revert
from jjq.engine.swaps.overwrites import LastLoad, last_load
from jjq.engine.swaps.renamed_rows import COPY_OF_REPLACED, VersionLabel, sum_end_offsets
from jjq.engine.swaps.shifted_copies import SourceChanged, shifted_copy
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.swaps.topic_users import check_unused
from jjq.errors import CommitConflict, Hint, TopicNotFound
from jjq.history.swap_record import DraftRecord
from jjq.history.versions import Change
from jjq.model import PartitionOffsets, TopicRow, replaced_name
from jjq.plans.preconditions import Precondition, check_may_change
from jjq.plans.repeating import replacement_as_conflict
from jjq.scans.past import history_hint, locate
from jjq.storage.context import Context

_MAX_COPIES = 6
_GAP_FACTOR = 10  # a copy leaves room for this many times the records that arrived during the earlier attempts
_MIN_GAP = 1000


def revert(
    context: Context,
    open_topic: OpenTopic,
    name: str,
    force: bool,
    authorize: Callable[[TopicRow], object] = bool,
) -> TopicRow:
    """Undoes a topic's last replacement or load, and returns its new row. See `Store.revert_topic`.

    `authorize` is called with the replaced topic, and refuses by raising.
    """
    context.check_open(write=True)
    current_topic = context.catalog.topic(name)
    load = None
    hint = None
    if current_topic is not None:
        config = current_topic.settings
        period_us = max(
            DAY_US, replaced_topics_us(config) or 0
        )  # a load has no replaced topic that could expire sooner
        load = last_load(context, current_topic, context.now_us() - period_us)
        hint = history_hint(name, config)
    source = current_topic if load else context.catalog.topic(replaced_name(name))
    if source is None:
        raise TopicNotFound(f"no earlier topic {name!r} is kept to revert to", hint=hint)
    if load is None:
        authorize(source)
    with replacement_as_conflict(name):
        return _Revert(context, open_topic, name, current_topic, source, load, force).run()


class _Overtaken(Exception):
    """Writers have used the offsets of the copy. It rolls back the swap."""


class _Revert:
    """Replaces `current_topic` with a copy of `source`, which is the replaced topic or, after a `load`, the same topic.

    `current_topic` is None if its deletion was interrupted.
    """

    def __init__(
        self,
        context: Context,
        open_topic: OpenTopic,
        name: str,
        current_topic: TopicRow | None,
        source: TopicRow,
        load: LastLoad | None,
        force: bool,
    ) -> None:
        self._context = context
        self._open_topic = open_topic
        self._name = name
        self._current_topic = current_topic
        self._source = source
        self._load = load
        self._force = force

    def run(self) -> TopicRow:
        """Copies and swaps. If writers have meanwhile used the copy's offsets, tries again with a gap before them."""
        initial_offsets = self._read_offsets(self._current_topic)
        offsets = initial_offsets
        gap = 0
        precondition = Precondition.NO_NEW_RECORDS  # why the last attempt failed
        for _ in range(_MAX_COPIES):
            try:
                return self._copy_and_swap(offsets, gap)
            except _Overtaken:
                precondition = Precondition.NO_NEW_RECORDS
            except SourceChanged:
                precondition = Precondition.NOT_TRIMMED
            offsets = self._read_offsets(self._current_topic)
            gains = (new.end - old.end for old, new in zip(initial_offsets, offsets, strict=True))
            if gained_records := max(gains, default=0):
                gap = max(_MIN_GAP, gained_records * _GAP_FACTOR)
        raise precondition.conflict(self._name, Hint("repeat the revert"))

    def _read_offsets(self, topic: TopicRow | None) -> list[PartitionOffsets]:
        if topic is None:
            return []
        return self._context.reader(topic.id, topic.name).source.offsets(range(topic.partitions))

    def _copy_and_swap(self, offsets: Sequence[PartitionOffsets], gap: int) -> TopicRow:
        """`offsets` are those of the current topic."""
        context = self._context
        current_topic = self._current_topic
        source = self._source
        self._check_no_new_records(offsets)
        change = COPY_OF_REPLACED
        end_offsets = self._end_offsets_before(self._load) if self._load else None
        if end_offsets is not None:
            change = Change("revert", sum_end_offsets(offsets) - sum(end_offsets.values()))
            if not change.removed:
                return source
        state = DraftRecord(mode="overwrite")
        min_offsets = list[int]()
        if current_topic is not None:
            check_unused(context, self._name)
            state = SwapState.of(current_topic, offsets).added_to(state)
            min_offsets = [end + gap for end in used_end_offsets(current_topic, offsets)]
            source = source.with_settings(settings_after_revert(current_topic, source))
        source_state = SwapState.of(self._source, offsets if self._load else self._read_offsets(source))
        with (
            shifted_copy(context, self._open_topic, source, state, min_offsets, end_offsets) as draft,
            replacement_as_conflict(draft.name),
        ):
            swap.swap(
                context,
                [draft],
                check_unchanged=False,
                also=lambda tx: self._check_unchanged(tx, draft, source_state),
                label=VersionLabel(change),
            )
        return context.topic_row(draft.id)

    def _end_offsets_before(self, load: LastLoad) -> Mapping[int, int]:
        """Raises DataLoss if that state is gone. Records that have expired from its beginning do not matter."""
        topic = self._open_topic(self._context, self._source)
        check_may_change(topic)
        return locate(topic, load.point_before).require("restored to that state").end_offsets

    def _check_unchanged(self, tx: Statements, draft: TopicRow, source_state: SwapState) -> None:
        """Raises CommitConflict if the current topic or the source has changed. It runs in the swap's transaction.

        A trim counts as a change only when a load is undone, because the current topic is then the copy's source.
        """
        current_topic, offsets = _find_locked(tx, self._name)
        current_state = SwapState.of(current_topic, offsets) if current_topic else None
        expected_state = SwapState.seen_by(draft.draft)
        if expected_state is not None:
            start_sum = expected_state.start_sum if self._load else None
            expected_state = expected_state._replace(end_sum=None, start_sum=start_sum)
        check_state(self._name, expected_state, current_state)
        self._check_no_new_records(offsets)
        if self._load is None:
            replaced_topic, replaced_offsets = _find_locked(tx, replaced_name(self._name))
            replaced_state = SwapState.of(replaced_topic, replaced_offsets) if replaced_topic else None
            check_state(self._name, source_state._replace(start_sum=None), replaced_state)
        if current_topic is not None and reuses_offsets(draft, used_end_offsets(current_topic, offsets)):
            raise _Overtaken

    def _check_no_new_records(self, offsets: Sequence[PartitionOffsets]) -> None:
        if self._force or self._current_topic is None:
            return
        max_end_sum = self._current_topic.tenure.written
        if self._load is not None:
            max_end_sum = sum(self._load.point_before.ends.values()) + self._load.rows
        if sum_end_offsets(offsets) > max_end_sum:
            raise CommitConflict(
                f"topic {self._name!r} has gained records since it was overwritten or swapped in, and the earlier "
                "topic lacks them",
                hint=Hint(
                    "pass force=True to revert anyway",
                    cli="add --force to revert anyway",
                    http="add force=true to revert anyway",
                ),
                topic=self._name,
            )


def _find_locked(tx: Statements, name: str) -> tuple[TopicRow | None, list[PartitionOffsets]]:
    """Returns a topic that the swap has locked, and its offsets."""
    row = tx.row("topic_by_name", name=name)
    if row is None:
        return None, []
    topic = topic_row(row)
    return topic, versions.closed_offsets(tx, topic.id)
