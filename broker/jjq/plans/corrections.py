"""Deletes and overwrites rows. A keyed topic gets changes, and any other is replaced by a corrected copy."""

import contextlib
import itertools
import logging
from collections.abc import Iterable, Iterator
from dataclasses import replace

import pyarrow as pa

from jjq.access.partitioning import to_physical_table
from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.columns.frames import check_arrays
from jjq.columns.schema import METADATA_TYPES, SYSTEM_FIELDS
from jjq.errors import InvalidArgument
from jjq.filters.language import parse_where
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema
from jjq.history.continuation import CORRECT
from jjq.history.versions import Change
from jjq.model import StagedFile, Where
from jjq.plans.blanks import warn_of_lost_nan
from jjq.plans.changed_slices import has_match
from jjq.plans.copies import RecordScan, filter_of
from jjq.plans.losses import check_losses
from jjq.plans.moved_offsets import check_offsets_unmoved
from jjq.plans.new_rows import with_all_columns
from jjq.plans.overwrites import check_may_overwrite, plan_overwrite
from jjq.plans.partial_swap import copy_remaining
from jjq.plans.plan import ALL_ROWS, Append, Swap, WriterBatch
from jjq.plans.preconditions import check_same_table, warn_of_unknown_trim
from jjq.plans.provenance import Provenance
from jjq.plans.repeating import (
    current_topic_and_point,
    removal_as_conflict,
    repeat_on_conflict,
    replacement_as_conflict,
)
from jjq.plans.retaining_drafts import retaining_topic
from jjq.plans.target import WriteStore, topic_at
from jjq.reports import Progress, no_progress

EVERY_ROW = Filter(ALL_ROWS, {})
_log = logging.getLogger("jjq.topic")


class Correction:
    """One change to a topic as it is now, or was at `read_at`. It fails rather than undo a later write."""

    def __init__(
        self, store: WriteStore, topic: Topic, read_at: ReadPoint | None = None, *, is_strict: bool = False
    ) -> None:
        self.store = store
        self.topic, self.point = current_topic_and_point(topic) if read_at is None else (topic._fixed_handle(), read_at)
        check_same_table(self.topic, self.point)
        self._provenance = Provenance("elsewhere" if read_at is None else "itself", self.point, is_strict=is_strict)

    def parse(self, where: object, *, for_new_rows: bool = False) -> Filter:
        """Parse a SQL condition on the topic's columns and metadata columns.

        With `for_new_rows`, the condition cannot use metadata that only the commit assigns, such as offsets.
        """
        if not isinstance(where, Where):
            raise InvalidArgument(f"where must be SQL text, such as 'total > 100', not {type(where).__name__}")
        writable_metadata = () if self.topic.key else tuple(field.name for field in SYSTEM_FIELDS)
        schema = output_schema(self.topic.select(None), writable_metadata if for_new_rows else tuple(METADATA_TYPES))
        predicate = parse_where(where, {field.name: field for field in schema}, strict=True, exact=True)
        return filter_of(predicate)

    def _record_scan(self, progress: Progress = no_progress) -> RecordScan:
        return RecordScan.at_point(self.topic, self.point, progress)

    def count(self, where: Filter, progress: Progress = no_progress) -> int:
        with replacement_as_conflict(self.topic.name), removal_as_conflict(self.store, self.point):
            return sum(map(len, self._record_scan(progress).read_matching(where)))

    def delete(self, where: Filter, progress: Progress = no_progress, batch: WriterBatch | None = None) -> int:
        """Deletes the matching rows, and returns their number."""
        check_offsets_unmoved(self.topic.row, where)

        def attempt(point: ReadPoint) -> int:
            correction = self if point is self.point else Correction(self.store, topic_at(self.store, point), point)
            return correction._delete(where, progress, batch)

        # After another correction, the same offsets may belong to other rows.
        may_repeat = not (self.topic.key or self._provenance.is_strict or "_offset" in where.stored_names.values())
        rebase_predicate = where.predicate if may_repeat else None
        return repeat_on_conflict(self.store, self.point, rebase_predicate, attempt, accepts_appends=True)

    def _delete(self, where: Filter, progress: Progress, batch: WriterBatch | None) -> int:
        """Make one attempt to delete the matching rows, and return their number."""
        if not self.topic.key and not has_match(self.store, self._record_scan(), where):
            if batch is not None:
                Append().commit(self.store, [], batch)
            return 0
        # Earlier trims are no conflict, because the remaining records are read only after those trims.
        provenance = Provenance(read_at=replace(self.point, removed=None))
        if self.topic.key:
            return self._delete_keys(where, provenance, batch)
        check_may_overwrite(self.topic, self.point, provenance)
        mode = "overwrite" if where.predicate == ALL_ROWS else CORRECT

        plan = Swap.begin(self.store, self.topic.name, mode, provenance.read_at)
        with plan.aborting(self.store, files := list[StagedFile]()):
            if where.predicate == ALL_ROWS:
                removed_count = self.count(where, progress)
            else:
                removed_count = copy_remaining(
                    self.store, plan.draft, self._record_scan(progress), where, files, plan.tally(self.store)
                )
            replace(plan, change=Change("delete", removed_count)).commit(self.store, files, batch)
        return removed_count

    def _delete_keys(self, where: Filter, provenance: Provenance, batch: WriterBatch | None) -> int:
        """Write a delete for each matching row of a keyed topic, and return the number of those rows."""
        removed_count = (
            plan_overwrite(self.store, self.topic, where.predicate, provenance).commit(self.store, [], batch).rows
        )
        if removed_count and where.predicate == ALL_ROWS and self.topic.config.sequence_by:
            _log.warning(
                "the deletes in topic %r hide later rows of their keys with a lower %r; to accept any value "
                "again, run TRUNCATE TABLE in Spark SQL",
                self.topic.name,
                self.topic.config.sequence_by,
            )
        return removed_count

    def overwrite(
        self,
        tables: Iterable[pa.Table],
        where: Filter,
        key: str | None,
        progress: Progress = no_progress,
        *,
        is_lazy: bool = False,
    ) -> None:
        """Replace the rows that match `where` with `tables`. `key` names the column with the new record keys.

        With `is_lazy`, the rows are still being computed, perhaps from this topic.
        """
        name = self.topic.name
        retains_topic = is_lazy and not self.topic.key and where.predicate != ALL_ROWS
        with (
            replacement_as_conflict(name),
            retaining_topic(self.store, name) if retains_topic else contextlib.nullcontext(),
        ):
            self._overwrite(tables, where, key, progress, is_lazy)

    def _overwrite(
        self, tables: Iterable[pa.Table], where: Filter, key: str | None, progress: Progress, is_lazy: bool
    ) -> None:
        """Check, plan and write an overwrite. The plan is chosen from the metadata columns of the first table."""
        store = self.store
        # Pin the topic, because a concurrent overwrite of other rows may replace it.
        topic = self.topic.pinned()
        # Lazy rows without a known read point may be computed from records that are appended later.
        may_read_later = is_lazy and self._provenance.source != "itself"
        check_may_overwrite(topic, self.point, self._provenance)
        warn_of_unknown_trim(topic, self.point)
        new_tables = with_all_columns(topic, tables)
        if self._provenance.source == "itself":
            new_tables = warn_of_lost_nan(
                new_tables, topic.select(None), lambda names: self._record_scan().read_matching(where, names)
            )
        first_tables = list(itertools.islice(new_tables, 1))
        provenance = (
            self._provenance_of(first_tables[0], key)
            if first_tables
            else Provenance(read_at=self.point, is_strict=self._provenance.is_strict)
        )

        def records() -> Iterator[pa.Table]:
            checked_provenances = {provenance}
            for table in itertools.chain(first_tables, new_tables):
                # Files can differ in their columns.
                table_provenance = self._provenance_of(table, key)
                if table_provenance not in checked_provenances:
                    check_losses(topic, where.predicate, table_provenance)
                    checked_provenances.add(table_provenance)
                yield self._as_records(table, key)

        plan = plan_overwrite(store, self.topic, where.predicate, replace(provenance, may_read_later=may_read_later))
        plan.write(store, topic, records(), progress)

    def _provenance_of(self, table: pa.Table, key: str | None) -> Provenance:
        names = {*table.schema.names, *(["_key"] if key else [])}
        if self.topic.schema is None:
            names |= {f"_{name}" for name in names}
        return replace(self._provenance, metadata=frozenset(names & METADATA_TYPES.keys()))

    def _as_records(self, table: pa.Table, key: str | None) -> pa.Table:
        """Convert new rows to the topic's stored columns, including metadata, as `stage_records` needs them."""
        topic = self.topic
        names = table.schema.names
        check_arrays(names, table.columns)
        metadata = {name: table[name] for name in names if name in METADATA_TYPES}
        options = {"keys": None if topic.key else metadata.get("_key"), "headers": metadata.get("_headers")}
        user_table = table.drop_columns(list(metadata))
        records = to_physical_table(
            topic, user_table, key=key, timestamps=metadata.get("_timestamp"), is_copy=True, **options
        )
        return records.append_column("_partition", metadata["_partition"]) if "_partition" in metadata else records
