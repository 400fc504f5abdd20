"""Chooses the plan of an overwrite, after the checks that apply to every interface."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from jjq.api.read_point import ReadPoint, last_redacted
from jjq.api.topic import Topic
from jjq.api.writes.copies import Records, filter_of
from jjq.api.writes.losses import check_losses, is_compacted
from jjq.api.writes.overlaps import as_overwrite, commit_overwrite
from jjq.api.writes.partial_swap import PartialSwap, required_keys
from jjq.api.writes.partition_values import distinct_values, matching_values
from jjq.api.writes.plan import (
    ALL_ROWS,
    ChangeRows,
    Swap,
    WritePlan,
    WriterBatch,
    check_within,
    commit_files,
    skip_if_repeated,
)
from jjq.api.writes.preconditions import Precondition, check_may_change, check_same_table, was_trimmed
from jjq.api.writes.provenance import Provenance
from jjq.api.writes.target import WriteStore, topic_at
from jjq.errors import Forbidden, InvalidArgument, TopicDeleted, TopicInUse
from jjq.filters.predicates import Predicate
from jjq.model import Commit, StagedFile

_NO_ROWS = Provenance()


def plan_overwrite(
    store: WriteStore, topic: Topic, where: Predicate | None = None, rows: Provenance = _NO_ROWS, **definition: Any
) -> WritePlan:
    """Plan to replace all rows of a topic, or those that match `where`. `definition` is as in `Store.draft_topic`.

    The files of a `Swap` are staged for its draft, and those of other plans for the topic.
    """
    point, where = rows.read_at or ReadPoint.of(topic), where or ALL_ROWS
    check_may_overwrite(topic, point, rows)
    check_losses(topic, where, replace(rows, read_at=point))
    if topic.key and not definition:
        return ChangeRows(point, where)
    may_append = where != ALL_ROWS and not has_broker_times(topic, rows) and store.backend.accepts_loads()
    if may_append and not Records.at(topic, point).has_match(filter_of(where)):
        return Load(point, where, is_compacted(topic), rows)
    draft = Swap.begin(store, topic.name, "overwrite", point, **definition).draft
    return PartialSwap(draft, point, where, is_compacted(topic))


def check_may_overwrite(topic: Topic, point: ReadPoint, rows: Provenance) -> None:
    """The checks that do not depend on the new rows, so that a writer can run them before it computes those."""
    check_may_change(topic)
    check_same_table(topic, point)
    if rows.source == "itself" and was_trimmed(topic, point):
        raise Precondition.NOT_TRIMMED.failed(topic.name)
    _check_not_redacted(topic, point, rows)


def _check_not_redacted(topic: Topic, point: ReadPoint, rows: Provenance) -> None:
    if rows.source == "itself" and point.redacted_at is not None:
        topic.refresh()  # once there is a draft, a redaction discards it
        if point.redacted_at != last_redacted(topic.row):
            raise Precondition.NOT_REDACTED.failed(topic.name)


def has_broker_times(topic: Topic, rows: Provenance) -> bool:
    """Whether new rows bring timestamps to a topic that assigns its own. Only a draft accepts them."""
    return not topic.key and topic.config.timestamps == "broker" and "_timestamp" in rows.metadata


@dataclass(frozen=True)
class Load(WritePlan):
    """An overwrite of a topic without a key, whose condition matches no record at `read_at`. It only appends."""

    read_at: ReadPoint
    replaces: Predicate
    is_compacted: bool
    rows: Provenance

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> list[pa.Array]:
        check_within(rows, self.replaces)
        if self.is_compacted:
            required_keys(self.read_at.topic, rows, key)
        return []

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        keys: Sequence[pa.Array] = (),
    ) -> Commit:
        commit = functools.partial(commit_files, store, files, batch)
        try:
            topic = topic_at(store, self.read_at)
            _check_not_redacted(topic, self.read_at, self.rows)
            return commit_overwrite(topic, self.read_at, self.replaces, commit)
        except TopicDeleted as error:
            raise Precondition.SAME_TOPIC.failed(self.read_at.topic) from error
        except InvalidArgument as error:
            if not error.message.startswith("read_at compares keys"):
                raise
            raise InvalidArgument("this broker is too old for an overwrite that only appends; upgrade it") from None


@dataclass(frozen=True)
class DeferredOverwrite(WritePlan):
    """An overwrite that is planned in its commit. Its files are staged for the topic, and a swap copies them.

    With `columns`, it is a dynamic overwrite: it replaces the rows that equal some new row in those columns.
    """

    read_at: ReadPoint
    rows: Provenance
    replaces: Predicate
    columns: tuple[str, ...]
    is_keyed: bool
    is_compacted: bool

    @classmethod
    def of(
        cls, topic: Topic, rows: Provenance, where: Predicate = ALL_ROWS, columns: Sequence[str] = ()
    ) -> DeferredOverwrite:
        point = rows.read_at or ReadPoint.of(topic)
        check_may_overwrite(topic, point, rows)
        return cls(point, replace(rows, read_at=point), where, tuple(columns), bool(topic.key), is_compacted(topic))

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> list[pa.Array]:
        """Returns record keys, and a struct array with the values of `columns`."""
        check_within(rows, self.replaces)
        found = [distinct_values(rows, self.columns, self.is_keyed)] if self.columns else []
        if self.is_keyed:
            found += ChangeRows(self.read_at, ALL_ROWS).admit(rows, key)
        return found + (required_keys(self.read_at.topic, rows, key) if self.is_compacted else [])

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        keys: Sequence[pa.Array] = (),
    ) -> Commit:
        values = [array for array in keys if pa.types.is_struct(array.type)]
        where = matching_values(values) if self.columns else self.replaces
        try:
            plan = plan_overwrite(store, topic_at(store, self.read_at), where, self.rows)
        except (TopicInUse, Forbidden) as error:
            return skip_if_repeated(store, files, batch, as_overwrite(self.read_at, self.read_at.ends), error)
        with plan.aborting(store):
            return plan.commit(store, files, batch, [array for array in keys if not pa.types.is_struct(array.type)])
