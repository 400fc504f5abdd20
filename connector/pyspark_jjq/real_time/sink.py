"""The sink of a real-time task. It appends rows at once, so a repeated task writes them again."""

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import InvalidArgument, Topic, TopicDeleted
from jjq.access.by_name import across_replacements
from jjq.api.produce.appending_stage import AppendingStage
from jjq.columns.casting import conform
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import match_names
from jjq.plans.plan import Append
from jjq.plans.target import DATABASE_BYTES
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.stores import DriverPath, open_store, with_retries
from pyspark_jjq.write.destination import Staging
from pyspark_jjq.write.validation import resolve_destination
from pyspark_jjq.write.writer import warn_of_null_rows


class RealTimeSink:
    """Created on the driver, and pickled for the children."""

    def __init__(self, options: SinkOptions, schema: StructType) -> None:
        self._options = options
        self._schema = schema
        self._driver_path = DriverPath.of(options.path)
        self._task = -1  # chooses the partition of rows without a key, and advances with each append

    def begin(self, index: int) -> None:
        if self._driver_path is not None:
            self._driver_path.check_visible(self._options.path)
        self._task = max(self._task, index)
        with_retries(self._find_target)

    def _find_target(self) -> None:
        self._target = resolve_destination(self._options, self._schema, streaming=True)
        store = open_store(self._options.path)
        self._staging = Staging(store, AppendingStage(store))

    def write(self, stream: bytes) -> None:
        """Return once the store has acknowledged the batch in an Arrow IPC stream."""
        batch = pa.ipc.open_stream(stream).read_next_batch()
        with_retries(lambda: self._append(batch))
        self._task += 1
        if self._target.has_null_rows(batch):
            warn_of_null_rows(self._options.path, self._options.topic)

    def _append(self, batch: pa.RecordBatch) -> None:
        try:
            self._write_by_plan(batch)
        except TopicDeleted:  # like micro-batches, continue in the topic that has replaced it
            across_replacements(lambda: self._write_to_current_topic(batch))

    def _write_to_current_topic(self, batch: pa.RecordBatch) -> None:
        self._find_target()
        self._write_by_plan(batch)

    def _write_by_plan(self, batch: pa.RecordBatch) -> None:
        """Append a batch, or commit it if the plan has preconditions, as for a keyed table with delta.appendOnly."""
        store = self._staging.store
        plan = self._target.plan
        if isinstance(plan, Append):
            self._target.write(self._staging, batch, self._task)
            return
        with store.stage(inline_bytes=DATABASE_BYTES) as stage:
            self._target.write(staging := Staging(store, stage), batch, self._task)
            files = stage.finish()
        try:
            with plan.aborting(store, files):
                plan.commit(store, files, admitted=[staging.summaries.finish()])
        except InvalidArgument:
            # A repeated task collides with the rows that it wrote before, so try again without those rows.
            new_rows = _without_stored(staging.topic(str(self._options.topic)), self._target.target_schema, batch)
            if len(new_rows) == len(batch):
                raise
            if len(new_rows):
                self._write_by_plan(new_rows)


def _without_stored(topic: Topic, target_schema: pa.Schema, batch: pa.RecordBatch) -> pa.RecordBatch:
    """Remove the rows that a keyed topic already has with the same values."""
    schema = pa.schema(field for field in target_schema if field.name != DELETED)
    column_indices = [i for i, name in enumerate(match_names(batch.schema.names, schema.names)) if name in schema.names]
    rows = conform(pa.Table.from_batches([batch.select(column_indices)]), schema)
    # Rows are compared by their repr, so that NaN equals NaN.
    stored_rows = set(map(repr, conform(topic.get_many(rows.select(topic.key)), schema).to_pylist()))
    return batch.filter([repr(row) not in stored_rows for row in rows.to_pylist()])
