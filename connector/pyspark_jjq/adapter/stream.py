"""A stream as TopicStream.java sees it. The adapter gives it a start and a limit on every version of Spark."""

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import pyarrow as pa
from pyspark.sql.datasource import InputPartition
from pyspark.sql.types import IntegerType, StructField, StructType

from jjq import Forbidden, JjqError, Store, StoreReadOnly
from jjq.api.jobs import QuerySource
from jjq.filters.predicates import column_paths
from pyspark_jjq import versions
from pyspark_jjq.adapter.messages import StreamRequest
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.reader import read_slices
from pyspark_jjq.read.resuming import ResumingStreamReader
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.selection_keys import with_selection
from pyspark_jjq.read.stream import NO_OFFSETS
from pyspark_jjq.resume_tokens import position_in
from pyspark_jjq.stores import open_store, with_retries
from pyspark_jjq.write.checkpoints import location_digest

log = logging.getLogger("jjq.spark")

type Json = dict[str, object]


class AdapterStream(ResumingStreamReader):
    _may_report = True

    @property
    def max_rows(self) -> int | None:
        return self._limits.max_rows

    def stop_at_current_ends(self) -> None:
        self._fix_target()

    def expect_watermark(self) -> None:
        self._disorder.has_watermark = True

    def report_finished(self, query_id: str, checkpoint: str, source_offsets: Sequence[str]) -> None:
        """Tell the store how far a query with foreachBatch has read."""
        positions = [position_in(offsets) for offsets in source_offsets]
        digest = location_digest(checkpoint)
        self._report(lambda store: store.backend.jobs().record_progress(query_id, digest, positions))

    def report_failed(self, query_id: str, checkpoint: str, source_offsets: Sequence[str]) -> None:
        positions = [position_in(offsets) for offsets in source_offsets]
        digest = location_digest(checkpoint)
        writer = self.options.resume_writer
        self._report(lambda store: store.backend.jobs().record_failure(query_id, digest, positions, writer))

    def report_running(self, query_id: str) -> None:
        self._report(lambda store: store.backend.jobs().clear_failure(query_id, self.options.resume_writer))

    def report_start(self, request: StreamRequest, *, has_failed: bool) -> None:
        """Tell the store that a query has failed in its first micro-batch, or that it runs."""
        has_finished_batch = set(request["source_offsets"]) != {"-"}
        if "job" not in request or (has_failed and has_finished_batch):
            return
        source = QuerySource(request["job"], str(self.options.selection), request["target"])
        start = self._checkpoint.offsets or NO_OFFSETS
        offsets = position_in(json.dumps(start.to_json())) if has_failed else None
        self._report(lambda store: store.backend.jobs().set_failed_start(source, request["query_id"], offsets))

    def _report(self, send: Callable[[Store], None]) -> None:
        """Send a report for the query's status. A failure does not stop the query."""
        if not self._may_report:
            return
        try:
            send(open_store(self.options.path))
        except Forbidden, StoreReadOnly:
            self._may_report = False
        except JjqError as error:
            log.warning("`jjq status` may be out of date until this query's next micro-batch: %s", error.message)

    def polled_end_offsets(self) -> Json | None:
        """Return the end offsets that the last poll found."""
        return None if self._polled_end_offsets is None else self._polled_end_offsets.to_json()

    def next_end(self, start: Json, *, limited: bool) -> Json:
        return self._next_end(start, limited=limited)

    def end_now(self, start: Json, before_time: int | None = None) -> Json:
        """Choose the end offsets of a micro-batch again, without waiting for minOffsetsPerTrigger.

        With `before_time`, the micro-batch ends before that event time. Returns `start` if there is nothing to read.
        """
        if before_time is None and self.options.min_offsets_per_trigger is None:
            return start
        start_offsets = self._parse_start(start)
        end = with_retries(lambda: self._advance(start_offsets, True, before_time, waits=False))
        if end == start_offsets:
            return start
        return self._with_resume_fields(
            start, with_selection(self._tasks.to_checkpoint(start_offsets, end), self.options)
        )


@dataclass(frozen=True)
class MicroBatchReader:
    """What the tasks of a micro-batch need. The driver plans them with all columns, so pruning never changes a task."""

    options: SourceOptions
    rows: RowFormat
    policy: LossPolicy

    def read(self, task: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_slices(self.options, self.rows, self.policy, task)


def prune_columns(rows: RowFormat, used_schema: StructType) -> RowFormat:
    """Keep the columns and struct fields that a query uses, and the whole columns that the option `where` tests."""
    filter_names = {path[0] for path in column_paths(rows.where)} if rows.where else set()
    fields = [rows.schema[field.name] if field.name in filter_names else field for field in used_schema]
    if not fields:  # a batch needs a column to have rows
        fields = [StructField("partition" if rows.has_kafka_columns else "_partition", IntegerType())]
    schema = StructType(fields)
    sent_fields = [pa.field(field.name, versions.arrow_type(field.dataType)) for field in fields]
    hidden_fields = [
        field for field in rows.arrow_schema if field.name in filter_names and field.name not in schema.names
    ]
    arrow_schema = pa.schema(sent_fields + hidden_fields)
    commit_columns = tuple(name for name in rows.commit_columns if name in arrow_schema.names)
    return replace(rows, schema=schema, arrow_schema=arrow_schema, commit_columns=commit_columns)
