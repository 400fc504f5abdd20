"""The three kinds of write: `Append`, `ChangeRows` and `Swap`. Other plans choose one of them in their commit.

A writer gets a plan before it reads or computes its rows, stages files, and gives them to the plan's `commit` or `abort`.
Plans can be pickled, so each of these steps can run in another process.
"""

import abc
import contextlib
import functools
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from jjq.access.large_partitions import warn_of_large_partitions
from jjq.access.read_point import ReadPoint, own_read_point
from jjq.api.topic import Topic
from jjq.base.checks import counted, short_repr
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.errors import CommitConflict, InvalidArgument, JjqError, TopicNotFound
from jjq.filters.predicates import Junction, Predicate, column_paths
from jjq.history.continuation import CORRECT
from jjq.history.versions import EMPTY_MERGE, Change
from jjq.model import DRAFT_PREFIX, Commit, PartitionOffsets, StagedFile, TopicOffsets, is_hidden, visible_name
from jjq.plans.copies import RecordScan, filter_of, stage_records
from jjq.plans.deletes import record_superseded, stage_deletes
from jjq.plans.inserts import find_collision, inserts_and_deletes
from jjq.plans.key_advice import warn_of_unmet_properties
from jjq.plans.new_rows import TimeCheck
from jjq.plans.overlaps import as_overwrite, commit_overwrite, has_later_match
from jjq.plans.partial_swap import copy_remaining, record_backdated, required_keys
from jjq.plans.preconditions import (
    APPEND_ONLY,
    Precondition,
    check_may_change,
    is_append_only,
    may_expire,
    was_trimmed,
)
from jjq.plans.repeating import repeat_on_conflict, replacement_as_conflict
from jjq.plans.summaries import RowSummary, SummaryCollector
from jjq.plans.tally import ChangeTally
from jjq.plans.target import StageOwner, WriteStore, topic_at
from jjq.plans.write_details import with_counts
from jjq.plans.written_keys import WrittenKeys, read_written_keys
from jjq.reports import Progress, no_progress
from jjq.scans.history import has_had_records

ALL_ROWS: Predicate = Junction(True)
_ADMITTED_ROWS = 1 << 20  # at once, to limit the memory for their keys
_log = logging.getLogger("jjq.topic")


@dataclass(frozen=True)
class WriterBatch:
    """Identifies a write, so that a repeat is skipped; see `Store.commit`. That makes it safe to `retry` the commit."""

    writer_id: str
    batch_id: int
    query_id: str | None = None
    run_id: str | None = None
    rows_may_differ: bool = False
    retry: Callable[[Callable[[], Commit]], Commit] | None = None

    @property
    def owner(self) -> StageOwner:
        return self.writer_id, self.batch_id

    @property
    def ids(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("writer_id", "batch_id", "query_id", "run_id")}


class WritePlan(abc.ABC):
    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> RowSummary:
        """Check rows before they are staged, and return their summary. Raises InvalidArgument for a forbidden row.

        Call this for all staged rows, and give the results to `commit`. `key` names the columns that give their record
        keys. In a merge, `inserted` is true for each insert and false for each update.
        """
        return RowSummary()

    @property
    def hidden_topic(self) -> str | None:
        """The topic that the plan has created, which `abort` deletes."""
        return None

    def write(
        self, store: WriteStore, topic: Topic, records: Iterable[pa.Table], progress: Progress = no_progress
    ) -> Commit:
        """Admit, stage and commit records in this process. They have the columns that `stage_records` takes."""
        files = list[StagedFile]()
        summaries = SummaryCollector.for_store(store)
        with self.aborting(store, files):
            stage_records(store.stage, topic, self._admit_tables(topic, records, summaries), files)
            return self.commit(store, files, None, [summaries.finish(files)])

    def _admit_tables(
        self, topic: Topic, records: Iterable[pa.Table], summaries: SummaryCollector
    ) -> Iterator[pa.RecordBatch]:
        for table in records:
            for start in range(0, max(1, len(table)), _ADMITTED_ROWS):
                summaries.append(self.admit(table.slice(start, _ADMITTED_ROWS), topic.key or ("_key",)))
            yield from table.to_batches()

    @abc.abstractmethod
    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        """Make the write visible in one transaction. Raises CommitConflict if a precondition fails."""

    def refuse_unless_repeated(
        self, store: WriteStore, topic: Topic, files: Sequence[StagedFile], batch: WriterBatch | None, error: JjqError
    ) -> Commit:
        """Raise `error` instead of committing an overwrite of `topic`, but skip a batch that was committed before."""
        point = own_read_point(topic)
        commit = skip_if_repeated(store, files, batch, as_overwrite(point, point.ends), error)
        self.abort(store)
        return commit

    def commit_empty_merge(self, store: WriteStore, point: ReadPoint, batch: WriterBatch | None) -> Commit:
        """Record a version for a merge that has changed no row, instead of committing this plan."""
        commit = commit_files(store, [], batch, as_overwrite(point, point.ends), EMPTY_MERGE)
        self.abort(store)
        return commit

    def abort(self, store: WriteStore, files: Sequence[StagedFile] = ()) -> None:
        """Remove the files and the draft of a failed write. Failures are logged, so as not to mask its error."""
        try:
            if files:
                store.discard(files)
        except JjqError as error:
            _log.warning("%s of a failed write left for maintenance: %s", counted(len(files), "staged file"), error)
        try:
            if self.hidden_topic is not None:
                with contextlib.suppress(TopicNotFound):
                    store.delete_topic(self.hidden_topic)
        except JjqError as error:
            _log.warning("the draft of a write was left for maintenance: %s", error)

    @contextlib.contextmanager
    def aborting(self, store: WriteStore, files: Sequence[StagedFile] = ()) -> Iterator[None]:
        """Abort the write if the block fails. The block may add further staged files to `files`."""
        try:
            yield
        except BaseException:
            self.abort(store, files)
            raise


@dataclass(frozen=True)
class Append(WritePlan):
    """Adds records to any topics. It has no preconditions."""

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        return commit_files(store, files, batch)


@dataclass(frozen=True)
class ChangeRows(WritePlan):
    """Sets and deletes rows of a keyed topic, unless another writer has changed their keys since `read_at`.

    Without `read_at`, the write applies to the table as the commit finds it, like the complete result of a stream.
    """

    read_at: ReadPoint | None
    replaces: Predicate | None = None  # the rows to delete unless they are written again
    topic: str = ""  # needed only without `read_at`
    checks_inserts: bool = False  # an insert must not replace a row
    may_delete: bool = True
    change: Change | None = None  # the label of the version, unless the plan `replaces` rows

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> RowSummary:
        """Check rows, and return the keys that the commit needs to find replaced rows or colliding inserts."""
        if self.replaces is None and not self.checks_inserts:
            return RowSummary()
        keys, _ = KeyFormat(rows.schema, tuple(key)).apply(rows.columns)
        if self.replaces is not None:
            check_rows_match(rows, self.replaces)
            return RowSummary(keys.chunks)
        is_delete = rows[DELETED].fill_null(False)
        if not self.may_delete and pc.any(is_delete).as_py():
            raise InvalidArgument(f"a topic with the property {APPEND_ONLY} takes no deletes; set it to false first")
        changes = inserts_and_deletes(keys, is_delete, inserted)
        return RowSummary(changes=[changes] if len(changes) else [])

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        """Commit the files, together with a delete for each replaced row that the files do not write again."""
        if self.replaces is None and not self.checks_inserts:
            only_deletes = self.change == Change("delete")
            label = Change("delete", sum(file.rows for file in files)) if only_deletes else self.change
            return commit_files(store, files, batch, self.read_at, label)
        topic = store.topic(self.topic) if self.read_at is None else store.topic_by_id(self.read_at.topic_id)
        point = self.read_at or own_read_point(topic)
        summary = RowSummary.combine(admitted)
        if self.replaces is not None and not has_had_records(topic.row, point.ends.values()):
            summary = RowSummary()  # there is no row to compare a key with
        deletes = list[StagedFile]()
        owner = batch.owner if batch else None
        inserted_count = deleted_count = 0
        with self.aborting(store, deletes):
            for written_keys in read_written_keys(store, topic, summary, is_merge=self.replaces is None):
                if (error := self._find_collision_error(topic, point, written_keys)) is not None:
                    self.abort(store, deletes)
                    return skip_if_repeated(store, files, batch, point, error)
                if self.replaces is None:  # a key that the write inserts or deletes twice counts once
                    inserted_count += sum(map(len, written_keys.keys))
                    deleted_count += sum(map(len, written_keys.deleted_keys))
                else:
                    stage_deletes(store, topic, point, self.replaces, written_keys, owner, deletes)
        if self.replaces is None:
            other_count = sum(map(len, summary.changes)) + sum(file.rows for file in summary.unlisted_files)
            updated_count = sum(file.rows for file in files) - other_count
            store = with_counts(store, inserted_count, updated_count, deleted_count)
            return commit_files(store, files, batch, point, self.change)
        change = Change("overwrite" if files else "delete", sum(file.rows for file in deletes))
        commit_at = functools.partial(commit_files, store, [*files, *deletes], batch, change=change)
        with self.aborting(store, deletes):
            is_load = files and self.read_at is not None
            commit = commit_overwrite(topic, point, self.replaces, commit_at) if is_load else commit_at(self.read_at)
        if self.read_at is None and self.replaces == ALL_ROWS and not commit.duplicate:
            record_superseded(point)
        warn_of_large_partitions(files, store.topic_by_id)
        return commit

    def _find_collision_error(
        self, topic: Topic, point: ReadPoint, written_keys: WrittenKeys
    ) -> InvalidArgument | None:
        """Return an error if a new row has the key of an existing row that the write must not replace."""
        if self.replaces == ALL_ROWS:
            return None
        if self.replaces is None:
            new_keys = written_keys.keys.without(written_keys.deleted_keys)
            key = find_collision(topic, point, new_keys, partitions=written_keys.partitions)
            advice = "match that row and update it" if self.may_delete else f"set the property {APPEND_ONLY} to false"
        else:
            key = find_collision(topic, point, written_keys.keys, self.replaces, written_keys.partitions)
            advice = "include that row in the condition"
        if key is None:
            return None
        return InvalidArgument(
            f"a new row has the key {short_repr(key)} of a row that stays in topic {topic.name!r}, so nothing was "
            f"written; give the new row another key, or {advice}",
            topic=topic.name,
        )


@dataclass(frozen=True)
class Swap(WritePlan):
    """Fills the hidden topic `draft`, which replaces its topic unless that has changed since `begin` or `read_at`.

    The commit copies the records at `read_at` that do not match `replaces`. A new topic has no `read_at`.
    A draft that `continues` its topic also gets the records that are appended meanwhile, unless the plan `is_strict`.
    """

    draft: str
    read_at: ReadPoint | None = None
    replaces: Predicate = ALL_ROWS
    is_compacted: bool = False
    brings_times: bool = False  # the new records have timestamps, although the topic assigns its own
    has_producer_times: bool = False  # the new records bring timestamps to a topic with producer timestamps
    change: Change | None = None  # the label of the version, unless the commit copies records
    continues: bool = False
    is_strict: bool = False
    may_read_later: bool = False  # see `Provenance`
    may_rebase: bool = False  # changes to other rows than those that it `replaces` are no conflict

    @classmethod
    def begin(
        cls, store: WriteStore, name: str, mode: str, read_at: ReadPoint | None = None, **definition: Any
    ) -> Swap:
        """Create a draft of topic `name`, and return the plan that swaps it in. See `Store.draft_topic`."""
        old_topic = None
        if mode != "create":
            with contextlib.suppress(TopicNotFound):
                check_may_change(old_topic := store.topic(name))
        plan = cls(store.draft_topic(name, mode=mode, **definition).name, read_at, continues=mode == CORRECT)
        if old_topic is not None and mode != "replace" and not definition.get("key"):
            warn_of_unmet_properties(old_topic)
        with plan.aborting(store):
            # Check for a trim between the read and the draft's creation, because the swap notices only later trims. If
            # a corrected topic has retention, leave this check to the swap, which can tell a trim from retention.
            if (
                old_topic is not None
                and read_at is not None
                and not (plan.continues and may_expire(old_topic.row))
                and old_topic.id == read_at.topic_id  # otherwise the commit reports the replacement
                and was_trimmed(old_topic.pinned(), read_at)
            ):
                raise Precondition.NOT_TRIMMED.conflict(name)
        return plan

    @property
    def hidden_topic(self) -> str:
        return self.draft

    def tally(self, store: WriteStore) -> ChangeTally:
        assert self.read_at is not None
        return ChangeTally(store.topic(self.draft), self.read_at, self.is_strict)

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> RowSummary:
        check_rows_match(rows, self.replaces)
        keys = required_keys(visible_name(self.draft), rows, key) if self.is_compacted else []
        return RowSummary(() if self.replaces == ALL_ROWS else keys)

    def write(
        self, store: WriteStore, topic: Topic, records: Iterable[pa.Table], progress: Progress = no_progress
    ) -> Commit:
        files = list[StagedFile]()
        summaries = SummaryCollector.for_store(store)
        with self.aborting(store, files):
            rows, is_partial = self._admit_tables(topic, records, summaries), self.replaces != ALL_ROWS
            time_check = TimeCheck(topic)
            if self.brings_times:
                rows = time_check.checked(rows)
            # Rows with their own timestamps are sorted and staged after the copy. Listing them leaves none to stage here.
            dated_batches = list(rows) if self.brings_times and is_partial else []
            draft = store.topic(self.draft)
            stage_records(store.stage, draft, rows, files)
            if not (is_partial or time_check.is_ordered):
                record_backdated(draft, dict.fromkeys(range(draft.partitions), sum(file.rows for file in files)))
            admitted = [] if dated_batches else [summaries.finish(files)]
            return self._copy_and_commit(store, files, None, admitted, dated_batches, progress)

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        return self._copy_and_commit(store, files, batch, admitted, (), no_progress)

    def _copy_and_commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None,
        summaries: Sequence[RowSummary],
        dated_batches: Sequence[pa.RecordBatch],
        progress: Progress,
    ) -> Commit:
        """Copy the records that stay to the draft, and swap the draft in with the new rows in `files`."""

        def copy_and_swap(plan: Swap) -> Commit:
            if (point := plan.read_at) is not None and (conflict := plan._find_append_conflict(store)):
                commit = skip_if_repeated(store, files, batch, as_overwrite(point, point.ends), conflict)
                plan.abort(store)
                return commit
            copies, change = plan._copy_remaining(store, summaries, dated_batches, progress)
            with Append().aborting(store, copies):
                if self.has_producer_times and files:
                    record_backdated(store.topic(plan.draft), _count_rows_by_partition(files))
                return plan._swap(store, [*copies, *files], change, batch)

        if self.replaces == ALL_ROWS:  # there are no records to copy, or the caller has copied them
            with replacement_as_conflict(self.draft):
                return copy_and_swap(self)
        return self._repeating(store, copy_and_swap)

    def _repeating(self, store: WriteStore, run: Callable[[Swap], Commit]) -> Commit:
        """Call `run` with this plan. After a conflict that allows a retry, call it with a plan for a new draft."""
        if self.read_at is None:
            return run(self)
        attempts = itertools.count()
        name = visible_name(self.draft)

        def attempt(point: ReadPoint) -> Commit:
            is_first_attempt = not next(attempts)
            if is_first_attempt:
                return run(self)
            plan = replace(self, draft=Swap.begin(store, name, CORRECT, point).draft, read_at=point)
            with plan.aborting(store):
                outcome = run(plan)
            self.abort(store)
            return outcome

        where = self.replaces if self.continues and self.may_rebase else None
        return repeat_on_conflict(store, self.read_at, where, attempt, self.draft)

    def _find_append_conflict(self, store: WriteStore) -> CommitConflict | None:
        """Return a conflict if a record could be both among the finished new rows and carried over."""
        if self.continues and self.may_read_later and (point := self.read_at) is not None:
            topic = topic_at(store, point)
            if has_later_match(topic, point, self.replaces):
                return Precondition.NO_NEW_RECORDS.conflict(topic.name)
        return None

    def _copy_remaining(
        self,
        store: WriteStore,
        summaries: Sequence[RowSummary],
        dated_batches: Sequence[pa.RecordBatch],
        progress: Progress,
    ) -> tuple[list[StagedFile], Change | None]:
        """Copy the records that stay to the draft. Return the files that are only staged, and the version's label.

        `dated_batches` holds new records that are not staged yet, because they must first be sorted by timestamp.
        """
        copies: list[StagedFile] = []
        with Append().aborting(store, copies):  # the draft may hold the new rows
            if self.read_at is not None and self.replaces != ALL_ROWS:
                records = RecordScan.at_point(topic_at(store, self.read_at), self.read_at, progress)
                summary = RowSummary.combine(summaries)
                unlisted_keys = (rows["_key"] for rows in store.backend.read_staged_keys(summary.unlisted_files))
                keys = itertools.chain(summary.keys, unlisted_keys)
                removed_count = copy_remaining(
                    store, self.draft, records, filter_of(self.replaces), copies, self.tally(store), keys, dated_batches
                )
                return copies, Change("overwrite", removed_count)
        return copies, self.change

    def _swap(
        self, store: WriteStore, files: Sequence[StagedFile], change: Change | None, batch: WriterBatch | None = None
    ) -> Commit:
        """Commit the files, and replace the topic with the draft. Return the offset ranges that were written."""
        # A correction has already committed its copies. The swap itself commits the new rows, because they must follow
        # the concurrent appends that it carries over.
        swap_files = [file for file in files if self.continues or not is_hidden(file.topic)]
        draft_commit = store.commit([] if self.continues else [file for file in files if is_hidden(file.topic)])
        draft = store.topic(self.draft)
        expected_offsets = None
        ranges = draft_commit.positions.get(self.draft, {})
        if self.read_at is not None:
            offsets = tuple(
                PartitionOffsets(partition, 0, *position) for partition, position in enumerate(self.read_at.places)
            )
            expected_offsets = TopicOffsets(self.read_at.topic_id, self.read_at.topic, offsets)
        topic = store.swap_topic(
            self.draft, expected=expected_offsets, staged=swap_files, change=change, **(batch.ids if batch else {})
        )
        was_skipped_as_repeat = topic.id != draft.id
        if was_skipped_as_repeat:
            return Commit(duplicate=True)
        if self.read_at is not None:  # report the ranges of the copied records too
            with contextlib.suppress(JjqError):  # the swap has succeeded
                ranges = {
                    extent.partition: (extent.start, extent.end)
                    for extent in topic.offsets()
                    if extent.start < extent.end
                }
        return Commit({topic.name: ranges}, transaction=draft_commit.transaction)


def _count_rows_by_partition(files: Sequence[StagedFile]) -> Counter[int]:
    row_counts = Counter[int]()
    for file in files:
        row_counts[file.partition] += file.rows
    return row_counts


def plan_append(topic: Topic) -> Append | ChangeRows:
    """Plan to add rows. In a keyed topic they replace the rows of their keys, unless the topic is append-only."""
    if topic.key and is_append_only(topic):
        return ChangeRows(None, topic=topic.name, checks_inserts=True, may_delete=False, change=Change("append", 0))
    return Append()


def check_rows_match(rows: pa.Table, where: Predicate) -> None:
    """Raise InvalidArgument unless every new row matches the overwrite's condition.

    A new row outside the condition would replace a row that the write does not name, or be added by each repeat.
    """
    for batch in rows.to_batches() if where != ALL_ROWS else ():
        if (index := pc.index(where.mask(batch).fill_null(False), False).as_py()) >= 0:
            names = sorted({path[0] for path in column_paths(where)})
            values = ", ".join(f"{name} {short_repr(str(batch[name][index]))}" for name in names)
            raise InvalidArgument(
                f"a new row ({values}) does not match the condition of the overwrite, so nothing was written; filter "
                "the new rows by that condition, or widen it"
            )


def skip_if_repeated(
    store: WriteStore, files: Sequence[StagedFile], batch: WriterBatch | None, point: ReadPoint, error: JjqError
) -> Commit:
    """Raise `error` unless the batch is a repeat, which may collide with the rows of its own first commit."""
    if batch is not None:
        stale_point = replace(point, emptied_at=point.emptied_at + 1)
        # The stale point makes a new batch conflict. The store skips a repeated batch before it checks the point.
        # Its record names the topic and not a draft, whose files are deleted with the draft.
        topic_files = [file for file in files if not file.topic.startswith(DRAFT_PREFIX)]
        with contextlib.suppress(CommitConflict):
            return commit_files(store, topic_files, batch, stale_point)
    raise error


def commit_files(
    store: WriteStore,
    files: Sequence[StagedFile],
    batch: WriterBatch | None,
    read_at: ReadPoint | None = None,
    change: Change | None = None,
) -> Commit:
    """Commit staged files. A repeated `batch` is skipped, and changes since `read_at` can cause a conflict."""
    points = [] if read_at is None else [read_at]
    if batch is None:
        return store.commit(files, read_at=points, change=change)

    def attempt() -> Commit:
        # A repeated batch that reads the table sees its own first commit, so it may compute other rows.
        may_differ = batch.rows_may_differ or bool(points)
        return store.commit(files, **batch.ids, rows_may_differ=may_differ, read_at=points, change=change)

    return attempt() if batch.retry is None else batch.retry(attempt)
