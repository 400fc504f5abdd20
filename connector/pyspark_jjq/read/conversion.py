"""Conversion of one topic's stored batches to the batches that Spark receives."""

import pyarrow as pa

from jjq import SchemaMismatch
from jjq.access.topic_state import TopicState
from jjq.columns.evolution import convert_to_version
from jjq.filters.predicates import column_paths
from jjq.filters.probe import Probe
from jjq.format.fields import leaf_paths, select_field_paths
from jjq.scans.change_feed import CHANGE_TYPE, INSERT
from jjq.scans.feed_commits import COMMIT_SOURCES
from pyspark_jjq.read.rows import METADATA_TYPES, RowFormat
from pyspark_jjq.schemas import TIMESTAMP_TYPES, spark_field
from pyspark_jjq.session_tables import is_table, widening_advice


class Converter:
    """Converts and filters stored batches, which must have been read with `user_schema` and `metadata`."""

    def __init__(
        self, rows: RowFormat, topic: TopicState, name: str | None = None, *, reads_images: bool = False
    ) -> None:
        """Work out which stored columns supply the Spark schema and the filter that `rows` describes.

        `name` is the topic's name in the plan, which a later rename does not change. With `reads_images`, the batches
        are the changes of a swap, which already have their change types and commit columns.
        """
        rows.check_types(topic)  # the topic may have gained a column since the query started
        self._rows = rows
        self._has_change_types = bool(topic.key) or reads_images
        self._stored_names = rows.stored_names(topic)
        self._topic_name = rows.topic_names.get(topic.id, name)
        self._timestamp_type = TIMESTAMP_TYPES[topic.config.timestamps]
        self._constants: dict[str, pa.Array] = {}
        names = list(dict.fromkeys(self._stored_names.values())) or [
            "_offset"
        ]  # one column is needed for the row count
        if rows.change_feed and rows.commit_columns and not reads_images:
            names = list(dict.fromkeys((*names, *COMMIT_SOURCES)))
        self.columns = [name for name in names if name not in METADATA_TYPES]
        self.metadata = [name for name in names if name in METADATA_TYPES]
        # The schema of `columns`, with only the nested fields that the query uses.
        self.user_schema = select_field_paths(topic.select(self.columns), leaf_paths(rows.arrow_schema))

    def probe(self) -> Probe | None:
        """Return a probe, with which a read tests the filter's columns before it reads the other columns.

        Return None if there is no filter that can be tested this early.
        """
        where = self._rows.where
        if where is None:
            return None
        fields = select_field_paths(self._rows.arrow_schema, (), column_paths(where))
        if not fields:
            return None
        if not set(fields.names).isdisjoint(self._rows.commit_columns):  # commit columns are added after the read
            return None
        metadata = [name for name in self.metadata if name in map(self._stored_names.get, fields.names)]

        def mask(batch: pa.RecordBatch) -> pa.Array:
            arrays = [self._column_values(batch, field) for field in fields]
            return where.mask(pa.RecordBatch.from_arrays(arrays, schema=fields))

        filter_columns = (select_field_paths(self.user_schema, leaf_paths(fields)), metadata)
        all_columns = (self.user_schema, self.metadata)
        return Probe(filter_columns, all_columns, mask)

    def convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        rows = self._rows
        arrays = [self._column_values(batch, field) for field in rows.arrow_schema]
        spark_batch = pa.RecordBatch.from_arrays(arrays, schema=rows.arrow_schema)
        if rows.where is None:
            return spark_batch
        return spark_batch.select(rows.schema.names).filter(rows.where.mask(spark_batch))

    def _column_values(self, batch: pa.RecordBatch, field: pa.Field) -> pa.Array:
        """Return the values of one of Spark's columns for a stored batch."""
        if self._rows.change_feed and field.name == CHANGE_TYPE:
            return batch[CHANGE_TYPE] if self._has_change_types else pa.repeat(INSERT, len(batch))
        if self._rows.change_feed and field.name in self._rows.commit_columns:
            return batch[field.name].cast(field.type)
        if self._topic_name is not None and self._stored_names.get(field.name) == "_topic":
            return pa.repeat(pa.scalar(self._topic_name, field.type), len(batch))
        if field.name in self._stored_names:
            column = batch.column(self._stored_names[field.name])
            try:
                return convert_to_version(column, field)
            except SchemaMismatch as error:
                if field.name not in self._rows.schema.names or not is_table(self._rows.schema):
                    raise
                wider_type = spark_field(field.with_type(column.type)).dataType
                raise SchemaMismatch(
                    f"column {field.name!r} was widened, and has a value that does not fit the table's type. "
                    f"{widening_advice(field.name, wider_type)}"
                ) from error
        # The column is not stored: it is timestampType, belongs to other topics, or is missing from a feed's sample.
        # Its value is constant, so one array serves all batches.
        array = self._constants.get(field.name)
        count = batch.num_rows
        if array is None or len(array) < count:
            if self._rows.has_kafka_columns and field.name == "timestampType":
                array = pa.repeat(pa.scalar(self._timestamp_type, field.type), count)
            else:
                array = pa.nulls(count, field.type)
            self._constants[field.name] = array
        return array.slice(0, count)
