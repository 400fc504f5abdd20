"""Reads records with their metadata, and stages them again unchanged."""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.access.stage import Stage
from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument
from jjq.filters.predicates import Predicate, column_paths
from jjq.filters.pruning import Filter
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.model import DRAFT_PREFIX, LogPosition, StagedFile
from jjq.reports import Progress, no_progress
from jjq.scans.dividing import Divided, plan_pieces
from jjq.scans.reading import read_parts
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess

COPIED_METADATA = ("_partition", "_timestamp", "_key", "_headers")
_STAGE_BYTES = 64 << 20


class RecordScan(NamedTuple):
    """Reads a topic up to `end_positions`.

    With `reads_current_rows`, it reads the table. Otherwise, it reads the base snapshot's rows and then the records.
    """

    topic: Topic
    end_positions: Mapping[int, LogPosition]
    reads_current_rows: bool = False
    progress: Progress = no_progress
    tasks: Sequence[Divided] | None = None  # some slices from `plan`, to which reads are limited
    skips_loss: bool = False

    @classmethod
    def at_point(cls, topic: Topic, point: ReadPoint, progress: Progress = no_progress) -> RecordScan:
        """Return a scan of the table's rows at a read point."""
        return cls(topic, point._end_positions(), bool(topic.key), progress)

    def plan(self, where: Filter | None = None) -> Sequence[Divided]:
        """Return a task for each partition that has records, with at most one slice for each segment."""
        if self.tasks is not None:
            return self.tasks
        tasks = plan_pieces(self._build_scan(()), LogAccess(self.topic, False), where, math.inf)
        return [task for task in tasks if task.pieces]

    def _build_scan(self, names: Iterable[str]) -> Scan:
        unique_names = dict.fromkeys((*names, "_partition"))
        columns = [name for name in unique_names if name not in METADATA_TYPES]
        metadata = [name for name in unique_names if name in METADATA_TYPES]
        return Scan(
            self.topic,
            columns=columns,
            metadata=metadata,
            current=self.reads_current_rows,
            with_base=True,
            ends=self.end_positions,
        )

    def read(self, names: Iterable[str], where: Filter | None = None) -> Iterator[pa.RecordBatch]:
        """Read at least these columns and metadata columns. `where` only skips the files that have no match."""
        scan = self._build_scan(names)
        log = LogAccess(self.topic, self.skips_loss)
        tasks = self.plan(where)
        rows_read = 0
        total_rows = sum(task.rows_in(log_slice) for task in tasks for log_slice in task.pieces)
        for batch in read_parts(log, [task.only(task.pieces) for task in tasks], *scan.selection(), SEALED_BATCH_BYTES):
            yield batch
            rows_read += len(batch)
            self.progress(rows_read, total_rows, counted(rows_read, "row"))

    def read_for_copy(self, extra_columns: Iterable[str] = ()) -> Iterator[pa.RecordBatch]:
        """Read all columns, and the metadata that a copy needs."""
        return self.read((*self.topic.select(None).names, *COPIED_METADATA, *extra_columns))

    def read_matching(self, where: Filter, names: Sequence[str] = ()) -> Iterator[pa.RecordBatch]:
        batches = self.read((*where.stored_names.values(), *names), where)
        return filter(len, (batch.filter(match_mask(where, batch)) for batch in batches))

    def has_match(self, where: Filter) -> bool:
        return next(self.read_matching(where), None) is not None


def filter_of(predicate: Predicate) -> Filter:
    """The filter for a predicate that uses the topic's own column names."""
    return Filter(predicate, {path[0]: path[0] for path in column_paths(predicate)})


def match_mask(where: Filter, batch: pa.RecordBatch) -> pa.Array:
    """Return whether the condition is true for each row. `where` must map all of its columns to stored names."""
    filter_columns = (
        batch.select(list(where.stored_names.values())).rename_columns(list(where.stored_names))
        if where.stored_names
        else batch
    )
    return where.predicate.mask(filter_columns).fill_null(False)


def stage_records(
    new_stage: Callable[[], Stage],
    topic: TopicState,
    batches: Iterable[pa.RecordBatch],
    files: list[StagedFile],
    *,
    merge_schema: bool = False,
) -> None:
    """Stage the batches' rows for a topic, and add the staged files to `files`.

    A batch may also have any of the `COPIED_METADATA` columns, which then give the records' metadata.
    """
    keeps_times = topic.config.timestamps == "producer" or topic.name.startswith(DRAFT_PREFIX)
    with contextlib.ExitStack() as stack:
        stage = stack.enter_context(new_stage())
        size = 0
        previous_partition = None
        for partition, rows in (*split_by_partition(batch) for batch in batches):
            # A stage buffers rows for each of its partitions, so start a new stage to limit the memory in use.
            if partition != previous_partition and size > _STAGE_BYTES:
                files += stage.finish()
                stage = stack.enter_context(new_stage())
                size = 0
            non_null_columns = {name: rows[name] for name in rows.schema.names if rows[name].null_count < len(rows)}
            stage.write(
                topic,
                rows.select([name for name in rows.schema.names if name not in METADATA_TYPES]),
                partition=None if topic.key else partition,
                keys=None if topic.key else non_null_columns.get("_key"),
                headers=non_null_columns.get("_headers"),
                timestamps=non_null_columns.get("_timestamp") if keeps_times else None,
                merge_schema=merge_schema,
            )
            size = size + rows.nbytes
            previous_partition = partition
        files += stage.finish()


def split_by_partition(batch: pa.RecordBatch) -> Iterator[tuple[int | None, pa.RecordBatch]]:
    """Yield each partition with its rows. A batch without `_partition` is yielded intact, with None."""
    if "_partition" not in batch.schema.names:
        yield None, batch
        return
    column = batch["_partition"]
    if column.null_count:
        raise InvalidArgument("a _partition is null; give every row one, or leave the column out")
    partitions = column.unique().to_pylist()
    for partition in partitions:
        yield partition, batch if len(partitions) == 1 else batch.filter(pc.equal(column, partition))
