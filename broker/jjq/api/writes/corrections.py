"""Deletes and overwrites rows. A keyed topic gets changes, and any other is replaced by a corrected copy."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.api.objects import digests_in
from jjq.api.partitioning import prepare
from jjq.api.read_point import ReadPoint, last_emptied
from jjq.api.topic import Topic
from jjq.api.writes.blanks import checking_nan
from jjq.api.writes.copies import Records, matches, stage_records
from jjq.api.writes.new_rows import checking_times, with_all_columns
from jjq.api.writes.plan import ALL_ROWS, Append, ChangeRows, Swap, WriterBatch, check_within, plan_overwrite
from jjq.api.writes.preconditions import Precondition
from jjq.api.writes.target import WriteStore
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.frames import check_arrays
from jjq.columns.schema import METADATA_TYPES, SYSTEM_FIELDS
from jjq.config import has_bases
from jjq.errors import DataLoss, Forbidden, Hint, InvalidArgument
from jjq.filters.language import parse_where
from jjq.filters.predicates import paths
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema
from jjq.model import StagedFile
from jjq.reports import Progress, no_progress

EVERY_ROW = Filter(ALL_ROWS, {})
_log = logging.getLogger("jjq.topic")


class Correction:
    """One change to a topic as it is now, or was at `read_at`. It fails rather than undo a later write."""

    def __init__(self, store: WriteStore, topic: Topic, read_at: ReadPoint | None = None) -> None:
        self.store, self.topic, self.point = store, topic, read_at or ReadPoint.of(topic)
        if self.point.topic_id != topic.id:
            raise Precondition.SAME_TOPIC.failed(topic.name)
        if self.point.emptied_at != last_emptied(topic.row):
            raise Precondition.NOT_EMPTIED.failed(topic.name)
        self._is_rewrite = read_at is not None
        self._is_compacted = not topic.key and topic.config.cleanup_policy == "compact"

    def parse(self, where: object, *, for_new_rows: bool = False) -> Filter:
        """Parses a condition. One that new rows must meet cannot use the metadata that their commit assigns."""
        if not isinstance(where, str):
            raise InvalidArgument(f"where must be SQL text, such as 'total > 100', not {type(where).__name__}")
        given = () if self.topic.key else tuple(field.name for field in SYSTEM_FIELDS)
        schema = output_schema(self.topic.select(None), given if for_new_rows else tuple(METADATA_TYPES))
        predicate = parse_where(where, {field.name: field for field in schema}, strict=True)
        return Filter(predicate, {path[0]: path[0] for path in paths(predicate)})

    def _rows(self, progress: Progress = no_progress) -> Records:
        return Records(self.topic, dict(enumerate(self.point.places)), bool(self.topic.key), progress)

    def count(self, where: Filter, progress: Progress = no_progress) -> int:
        return sum(map(len, self._rows(progress).matching(where)))

    def _plan(self, where: Filter) -> ChangeRows | Swap:
        return plan_overwrite(self.store, self.topic, where.predicate if self.topic.key else None, self.point)

    def delete(self, where: Filter, progress: Progress = no_progress, batch: WriterBatch | None = None) -> int:
        """Returns the number of deleted rows."""
        if not self.topic.key and next(self._rows().matching(where), None) is None:
            if batch is not None:
                Append().commit(self.store, [], batch)
            return 0
        plan, files = self._plan(where), list[StagedFile]()
        with plan.aborting(self.store, files):
            if isinstance(plan, ChangeRows):
                removed = plan.commit(self.store, files, batch).rows
                if removed and where.predicate == ALL_ROWS and self.topic.config.sequence_by:
                    _log.warning(
                        "the deletes in topic %r hide later rows of their keys with a lower %r; to accept any value "
                        "again, run TRUNCATE TABLE in Spark SQL",
                        self.topic.name,
                        self.topic.config.sequence_by,
                    )
                return removed
            if where.predicate == ALL_ROWS:
                removed = self.count(where, progress)
            else:
                removed = self.copy_remaining(plan, where, files, progress=progress)
            plan.commit(self.store, files, batch)
            return removed

    def overwrite(
        self, tables: Iterable[pa.Table], where: Filter, key: str | None, progress: Progress = no_progress
    ) -> None:
        """Writes rows in place of those that match. `key` names the column of their record keys."""
        store, topic, plan = self.store, self.topic, self._plan(where)
        files, keys = list[StagedFile](), list[pa.Array]()
        with plan.aborting(store, files):
            if was_trimmed(topic, self.point):  # the plan notices only later trims
                raise Precondition.NOT_TRIMMED.failed(topic.name)
            tables = self._checking_objects(with_all_columns(topic, tables), where)
            if self._is_rewrite:
                tables = checking_nan(tables, topic.select(None), lambda names: self._rows().matching(where, names))
            rows: Iterable[pa.RecordBatch] = (each for table in tables for each in self._as_records(table, where, key))
            if not topic.key and topic.config.timestamps == "broker":
                rows = checking_times(topic, rows, 0 if where.predicate == ALL_ROWS else topic._source.now_us())
            target = store.topic(plan.draft) if isinstance(plan, Swap) else topic
            stage_records(store, target, noting_keys(rows, keys) if topic.key or self._is_compacted else rows, files)
            if isinstance(plan, Swap) and where.predicate != ALL_ROWS:
                self.copy_remaining(plan, where, files, keys, progress)
            plan.commit(store, files, keys=keys)

    def copy_remaining(
        self,
        plan: Swap,
        where: Filter,
        files: list[StagedFile],
        keys: Sequence[pa.Array] = (),
        progress: Progress = no_progress,
    ) -> int:
        """Stages the records that do not match ahead of `files`, whose record keys are `keys`. Counts the others."""
        removed, copies = 0, list[StagedFile]()

        def remaining() -> Iterator[pa.RecordBatch]:
            nonlocal removed
            for batch in self._rows(progress).read_whole(where.stored.values()):
                gone = matches(where, batch)
                removed += gone.true_count
                yield batch.filter(pc.invert(gone)) if gone.true_count else batch

        try:
            stage_records(self.store, self.store.topic(plan.draft), remaining(), copies)
        finally:
            files[:0] = copies
        if self._is_compacted and removed:
            self._check_nothing_returns(where, keys)
        warn_of_retention(self.topic)
        return removed

    def _checking_objects(self, tables: Iterable[pa.Table], where: Filter) -> Iterator[pa.Table]:
        """Rows without headers detach large objects. Only a read point shows that the rows are the topic's own."""
        topic, lacks_headers = self.topic, False
        names = {"_headers", "headers"} if topic.schema is None else {"_headers"}
        for table in tables:
            lacks_headers |= names.isdisjoint(table.schema.names)
            yield table
        if not (lacks_headers and topic.describe().get("has_objects")):
            return
        try:
            if not any(any(digests_in(batch["_headers"])) for batch in self._rows().matching(where, ["_headers"])):
                return
        except (Forbidden, DataLoss):  # rows that cannot be read can still be replaced
            return
        problem = f"rows of topic {topic.name!r} have large objects, which new rows without _headers lose"
        if self._is_rewrite:
            raise InvalidArgument(
                f'{problem}, so nothing was written; read the rows with metadata=["_headers"], or add that column '
                "with nulls to drop the objects"
            )
        _log.warning("%s; `jjq topic restore` undoes the overwrite", problem)

    def _as_records(self, table: pa.Table, where: Filter, key: str | None) -> Iterator[pa.RecordBatch]:
        """Checks new rows, and gives them the columns that `stage_records` takes."""
        topic, names = self.topic, table.schema.names
        check_arrays(names, table.columns)
        given = {name: table[name] for name in names if name in METADATA_TYPES}
        carried = {"keys": None if topic.key else given.get("_key"), "headers": given.get("_headers")}
        user = table.drop_columns(list(given))
        records = prepare(topic, user, key=key, timestamps=given.get("_timestamp"), is_copy=True, **carried)
        if self._is_compacted and records["_key"].null_count:
            raise InvalidArgument(
                f"topic {topic.name!r} is compacted, so every new row needs a record key",
                hint=Hint("name their column with key=, or add the column _key", cli="name their column with --key"),
            )
        if "_partition" in given:
            records = records.append_column("_partition", given["_partition"])
        check_within(records, where.predicate)
        yield from records.to_batches()

    def _check_nothing_returns(self, where: Filter, written: Sequence[pa.Array]) -> None:
        """In a compacted topic, removing only the last records of a key would make an older value current again."""
        keys = pa.chunked_array([batch["_key"] for batch in self._rows().matching(where, ["_key"])], pa.binary())
        keys = keys.filter(pc.invert(pc.is_in(keys, pa.chunked_array(written, pa.binary())))).drop_null().unique()
        found = [
            pa.table({"key": batch["_key"], "gone": matches(where, batch)}).filter(pc.is_in(batch["_key"], keys))
            for batch in self._rows().read((*where.stored.values(), "_key"))
        ]
        groups = (
            pa.concat_tables(found).group_by("key", use_threads=False).aggregate([("gone", "last"), ("gone", "all")])
        )
        if len(stale := groups["key"].filter(pc.and_not(groups["gone_last"], groups["gone_all"]))):
            raise InvalidArgument(
                f"topic {self.topic.name!r} is compacted, and an older record of the key {short_repr(stale[0].as_py())} "
                f"would become current, so nothing was changed; to remove all records of that key, select them with "
                f"_key = X'{stale[0].as_py().hex()}'"
            )


def noting_keys(batches: Iterable[pa.RecordBatch], keys: list[pa.Array]) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        keys.append(batch["_key"])
        yield batch


def was_trimmed(topic: Topic, point: ReadPoint) -> bool:
    """Whether a topic without a key has lost records since a point. Those that moved to a base are not lost."""
    if topic.key or point.removed is None or has_bases(topic.row.config):
        return False
    return point.removed < sum(bounds.start for bounds in topic.offsets())


def warn_of_retention(topic: Topic) -> None:
    if topic.config.retention_us is not None:
        _log.warning(
            "the records of topic %r are copied, so their retention starts again; `jjq topic trim` removes them earlier",
            topic.name,
        )
