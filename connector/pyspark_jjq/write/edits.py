"""The target of DELETE, UPDATE and MERGE in a table without a key."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import pyarrow as pa
from pyspark.sql.types import BooleanType, IntegerType, LongType, StructField, StructType

from jjq import InvalidArgument, ReadPoint, Topic
from jjq.columns import compute as pc
from jjq.columns.casting import conform
from jjq.plans.edits import EditRecords
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.schemas import TIMESTAMP_TYPES
from pyspark_jjq.stores import open_store
from pyspark_jjq.write.destination import Destination, Staging
from pyspark_jjq.write.validation import resolve_destination

ROW_ID = (StructField("_partition", IntegerType()), StructField("_offset", LongType()))
# EditWriter.java adds these to the table's columns. An insert has no ID.
EDIT_COLUMNS = (*ROW_ID, StructField("_jjq_is_delete", BooleanType()))
_KAFKA_METADATA = ("headers", "key", "timestamp", "partition", "offset")


@dataclass(frozen=True, kw_only=True)
class EditDestination(Destination):
    """Stages updates and deletes as edits of stored records, and passes new rows on to `insert_target`."""

    insert_target: Destination
    plan: EditRecords

    @classmethod
    def of(
        cls,
        options: SinkOptions,
        schema: StructType,
        read_at: ReadPoint,
        operation: str,
        selected_by: Sequence[str] = (),
    ) -> EditDestination:
        """Begin the edit plan, and return its destination. `schema` has the table's columns and then EDIT_COLUMNS."""
        table_columns = StructType(schema.fields[: -len(EDIT_COLUMNS)])
        insert_target = resolve_destination(options, table_columns, streaming=False)
        metadata = []
        if insert_target.target_schema is None:
            metadata = [f"_{name}" for name in _KAFKA_METADATA]
        plan = EditRecords.begin(open_store(options.path), read_at, metadata)
        return cls(
            insert_target.options,
            insert_target.schema,
            insert_target.target_schema,
            insert_target=insert_target,
            plan=replace(plan, operation=operation, selected_by=selected_by),
            table_id=insert_target.table_id,
            driver_path=insert_target.driver_path,
        )

    def _routing_columns(self, batch: pa.RecordBatch) -> list[pa.Array]:
        return [batch["_partition"]]

    def write(self, staging: Staging, batch: pa.RecordBatch, task: int) -> None:
        """Stage the rows without an `_offset` as inserts, and the other rows as edits of stored records."""
        if batch["_offset"].null_count:
            self.insert_target.write(staging, batch.filter(batch["_offset"].is_null()), task)
            batch = batch.filter(batch["_offset"].is_valid())
        if len(batch):
            if self.target_schema is None:
                _check_constants(staging.topic(self.plan.read_at.topic), batch)
                values = batch.select(["value", *_KAFKA_METADATA])
            else:  # convert the values here, so that an error names the table's column and not the scratch topic's
                (values,) = conform(pa.table(batch.select(self.schema.names)), self.target_schema).to_batches()
            columns = [*batch.columns[-len(EDIT_COLUMNS) :], *values.columns]
            staging.summaries.append(self.plan.stage_edits(staging.stage, staging.topic, columns))


def _check_constants(topic: Topic, edits: pa.RecordBatch) -> None:
    """Refuse an update that changes the column `topic` or `timestampType`.

    These columns describe the topic and are not stored in records, so the commit cannot check them.
    """
    is_update = pc.invert(edits[EDIT_COLUMNS[-1].name])
    for name, value in (("topic", topic.name), ("timestampType", TIMESTAMP_TYPES[topic.config.timestamps])):
        written_values = set(edits[name].filter(is_update).unique().to_pylist())
        if written_values - {value}:
            raise InvalidArgument(
                f"an update cannot change the column {name} of table {topic.name!r}, so nothing was written; "
                "change only value and headers"
            )
