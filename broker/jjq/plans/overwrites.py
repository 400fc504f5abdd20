"""Chooses the plan of an overwrite, after the checks that apply to every interface."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from jjq.access.read_point import ReadPoint, last_redacted
from jjq.api.topic import Topic
from jjq.errors import Forbidden, TopicInUse
from jjq.filters.predicates import Predicate
from jjq.history.continuation import CORRECT
from jjq.model import Commit, StagedFile, is_hidden
from jjq.plans.copies import RecordScan, filter_of
from jjq.plans.local_periods import time_extents
from jjq.plans.losses import check_losses, is_compacted
from jjq.plans.overlaps import as_overwrite, commit_overwrite, has_later_match
from jjq.plans.partial_swap import required_keys
from jjq.plans.partition_values import PartitionColumn, distinct_values, matching_values
from jjq.plans.plan import (
    ALL_ROWS,
    ChangeRows,
    Swap,
    WritePlan,
    WriterBatch,
    check_rows_match,
    commit_files,
    skip_if_repeated,
)
from jjq.plans.preconditions import Precondition, check_may_change, check_same_table, may_expire, was_trimmed
from jjq.plans.provenance import Provenance
from jjq.plans.repeating import current_topic_and_point, repeat_on_conflict, replacement_as_conflict
from jjq.plans.retaining_drafts import create_retaining_draft
from jjq.plans.summaries import RowSummary
from jjq.plans.target import WriteStore, topic_at

_NO_ROWS = Provenance()
_log = logging.getLogger("jjq.topic")


def plan_overwrite(
    store: WriteStore,
    topic: Topic,
    where: Predicate | None = None,
    rows: Provenance = _NO_ROWS,
    **definition: Any,
) -> WritePlan:
    """Plan to replace all rows of a topic, or those that match `where`. `definition` is as in `Store.draft_topic`.

    `rows` says where the new rows come from.
    The files of a `Swap` are staged for its draft, and those of other plans for the topic.
    """
    predicate = where or ALL_ROWS
    return _plan_with_retries(
        store,
        topic,
        rows,
        None if definition else predicate,
        lambda current_topic, point: _choose_plan(store, current_topic, point, predicate, rows, definition),
    )


def _rebase_predicate(topic: Topic, provenance: Provenance, where: Predicate | None) -> Predicate | None:
    """Return `where` if the overwrite may be repeated after corrections of other rows, and otherwise None.

    A repeat is safe only if the overwrite's new rows do not depend on the corrected rows.
    """
    is_independent = provenance.source != "itself" and not (provenance.is_strict or topic.key or is_compacted(topic))
    return where if is_independent and where != ALL_ROWS else None


def _plan_with_retries[Result](
    store: WriteStore,
    topic: Topic,
    provenance: Provenance,
    where: Predicate | None,
    run: Callable[[Topic, ReadPoint], Result],
) -> Result:
    """Call `run` with the topic and its read point, and return the result.

    If a correction of other rows replaces the topic meanwhile, `run` may be called again with the replacement.
    """
    topic, first_point = current_topic_and_point(topic) if provenance.read_at is None else (topic, provenance.read_at)

    def attempt(point: ReadPoint) -> Result:
        return run(topic if point is first_point and not is_hidden(topic.name) else topic_at(store, point), point)

    return repeat_on_conflict(store, first_point, _rebase_predicate(topic, provenance, where), attempt)


def _choose_plan(
    store: WriteStore,
    topic: Topic,
    point: ReadPoint,
    where: Predicate,
    provenance: Provenance,
    definition: Mapping[str, Any],
) -> WritePlan:
    """Check an overwrite, and return the cheapest plan for it.

    A keyed topic gets row changes, unless it has a new `definition`. A partial overwrite that matches no row can
    usually just append. Any other overwrite swaps in a draft.
    """
    check_may_overwrite(topic, point, provenance)
    check_losses(topic, where, replace(provenance, read_at=point))
    if topic.key and not definition:
        return ChangeRows(point, where)
    has_times = not topic.key and "_timestamp" in provenance.metadata
    brings_times = has_times and topic.config.timestamps == "broker"
    may_append = where != ALL_ROWS and not brings_times
    if may_append and not RecordScan.at_point(topic, point).has_match(filter_of(where)):
        return Overwrite(point, provenance, where, is_compacted=is_compacted(topic), matches_nothing=True)
    mode = "overwrite" if where == ALL_ROWS or definition else CORRECT
    plan = replace(Swap.begin(store, topic.name, mode, point, **definition), may_read_later=provenance.may_read_later)
    plan = replace(plan, may_rebase=_rebase_predicate(topic, provenance, where) is not None)
    return replace(
        plan,
        replaces=where,
        is_compacted=is_compacted(topic),
        brings_times=brings_times,
        has_producer_times=has_times and not brings_times,
        is_strict=provenance.is_strict,
    )


def check_may_overwrite(topic: Topic, point: ReadPoint, provenance: Provenance) -> None:
    """Run the checks of an overwrite that do not depend on its new rows, which need not be computed yet."""
    check_may_change(topic)
    check_same_table(topic, point)
    # A trim conflicts with an overwrite, but retention normally does not. `was_trimmed` cannot tell them apart,
    # because both raise the start offsets. For a topic with retention, the commit therefore makes this check.
    if (
        provenance.source == "itself"
        and (provenance.is_strict or not may_expire(topic.row))
        and was_trimmed(topic, point)
    ):
        raise Precondition.NOT_TRIMMED.conflict(topic.name)
    _check_not_redacted(topic, point, provenance)


def _check_not_redacted(topic: Topic, point: ReadPoint, provenance: Provenance) -> None:
    if provenance.source == "itself" and point.redacted_at is not None:
        topic.refresh()  # once there is a draft, a redaction discards it
        if point.redacted_at != last_redacted(topic.row):
            raise Precondition.NOT_REDACTED.conflict(topic.name)


@dataclass(frozen=True)
class Overwrite(WritePlan):
    """An overwrite whose files are staged for the topic itself. If its commit needs a swap, that copies them.

    With `columns`, it is a dynamic overwrite: it replaces the rows that equal some new row in those columns.
    """

    read_at: ReadPoint
    rows: Provenance
    replaces: Predicate
    columns: tuple[PartitionColumn, ...] = ()
    is_keyed: bool = False
    is_compacted: bool = False
    matches_nothing: bool = False  # it is known to replace no record at `read_at`, so it only appends
    held_by: str | None = None  # see `retaining_drafts.py`

    @classmethod
    def of(
        cls,
        topic: Topic,
        provenance: Provenance,
        where: Predicate = ALL_ROWS,
        columns: Sequence[PartitionColumn | str] = (),
    ) -> Overwrite:
        """Return a plan whose commit chooses between appending, changing rows and swapping."""
        topic, point = current_topic_and_point(topic) if provenance.read_at is None else (topic, provenance.read_at)
        with replacement_as_conflict(topic.name):
            check_may_overwrite(topic, point, provenance)
        partitioning = tuple(PartitionColumn(column) if isinstance(column, str) else column for column in columns)
        return cls(point, replace(provenance, read_at=point), where, partitioning, bool(topic.key), is_compacted(topic))

    def holding(self, store: WriteStore) -> Overwrite:
        """Return the plan for a long job, whose topic must stay readable if another load replaces it."""
        return self if self.is_keyed else replace(self, held_by=create_retaining_draft(store, self.read_at.topic))

    @property
    def hidden_topic(self) -> str | None:
        return self.held_by

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> RowSummary:
        check_rows_match(rows, self.replaces)
        keys = ChangeRows(self.read_at, ALL_ROWS).admit(rows, key).keys if self.is_keyed else ()
        if self.is_compacted:
            keys = required_keys(self.read_at.topic, rows, key)
        values = [distinct_values(rows, self.columns, self.is_keyed)] if self.columns else []
        extents = time_extents(rows, self.columns)
        return RowSummary(() if self.matches_nothing else keys, partition_values=values, time_extents=extents)

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        commit = self._commit(store, files, batch, admitted)
        self.abort(store)  # deletes the retaining draft
        return commit

    def _commit(
        self, store: WriteStore, files: Sequence[StagedFile], batch: WriterBatch | None, summaries: Sequence[RowSummary]
    ) -> Commit:
        """Append the files if they are known to replace no record. Otherwise, choose a plan now and commit it."""
        where = self.replaces
        if self.columns:
            where = matching_values(RowSummary.combine(summaries).partition_values, self.columns)
        with replacement_as_conflict(self.read_at.topic):
            topic = store.topic_by_id(self.read_at.topic_id)
        if self.matches_nothing:
            return repeat_on_conflict(
                store,
                self.read_at,
                _rebase_predicate(topic, self.rows, where),
                lambda point: replace(self, read_at=point)._append(store, topic_at(store, point), files, batch),
            )
        try:
            plan = plan_overwrite(store, topic, where, self.rows)
        except (TopicInUse, Forbidden) as error:
            return skip_if_repeated(store, files, batch, as_overwrite(self.read_at, self.read_at.ends), error)
        with plan.aborting(store):
            return plan.commit(store, files, batch, summaries)

    def _append(
        self, store: WriteStore, topic: Topic, files: Sequence[StagedFile], batch: WriterBatch | None
    ) -> Commit:
        """Commit an overwrite that replaces no record, by appending its files."""
        reads_own_topic = self.rows.source == "itself"
        removed_count = self.read_at.removed if reads_own_topic else None

        def commit_at(point: ReadPoint) -> Commit:
            return commit_files(store, files, batch, replace(point, removed=removed_count))

        _check_not_redacted(topic, self.read_at, self.rows)
        may_duplicate_rows = files and self.rows.may_read_later and has_later_match(topic, self.read_at, self.replaces)
        commit = commit_overwrite(topic, self.read_at, self.replaces, commit_at)
        # Only warn. A conflict would fail every overwrite with lazily read rows while a producer is appending.
        if may_duplicate_rows and not commit.duplicate:
            _log.warning(
                "topic %r gained matching records during an overwrite, and they stay; if the new rows were read from "
                "that topic, they may repeat those records",
                topic.name,
            )
        return commit
