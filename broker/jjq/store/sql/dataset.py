"""A topic as a pyarrow Dataset, to which DuckDB passes the columns and filters of each scan."""

import contextlib
import functools
import importlib
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
from pyarrow import dataset

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument, SchemaMismatch, TopicDeleted
from jjq.filters.from_arrow import analyse
from jjq.format.projection import output_schema
from jjq.scans.history import initial_start_offsets
from jjq.scans.scan import Scan

_BATCH_ROWS = 1 << 18


class TopicDataset(dataset.Dataset):  # type: ignore[misc]
    """The rows up to a point, with all metadata columns. Only the members that DuckDB uses are implemented."""

    def __init__(self, topic: Topic, point: ReadPoint, *, current: bool, on_data_loss: str) -> None:
        self._name = topic.name
        self._topic = topic.pinned()
        self._point = point
        self._latest_by_key = current
        # This handle never switches to a corrected topic, which would have other rows before the point's end offsets.
        self._named_handle = topic._fixed_handle()
        self._offsets_give_row_count = not current and on_data_loss == "error" and not topic.row.has_bases
        self._read = functools.partial(
            self._read_even_if_replaced,
            end=point.ends,
            partitions=list(point.ends),
            latest_by_key=current,
            on_data_loss=on_data_loss,
        )
        scan = Scan(self._topic, metadata=list(METADATA_TYPES), current=current)
        schema = output_schema(*scan.selection())
        self.names: list[str] = schema.names
        # DuckDB asks for the first column if it needs none, as for count(*). Put `_partition` first, because
        # it needs no file to be read.
        self._schema = pa.schema(sorted(schema, key=lambda field: field.name != "_partition"))

    def register(self, connection: Any, name: str) -> None:
        """Adds the table with its size, by which DuckDB orders joins. Only DuckDB's private interface takes a size."""
        try:
            source = importlib.import_module("duckdb._sources").adapt(self)
            source.rows = functools.partial(int, self._estimated_rows())
            connection._register_arrow_source(name, source)
        except ImportError, AttributeError, TypeError:
            connection.execute("SET disabled_optimizers = 'build_side_probe_side'")  # DuckDB would guess the sizes
            connection.register(name, self)

    def _estimated_rows(self) -> int:
        """Returns an upper bound of the row count. Each record after a snapshot counts as a new key."""
        end_offsets = self._point.ends
        if not self._latest_by_key:
            return sum(end_offsets.values()) - (self._point.removed or 0)
        first_offsets = dict(enumerate(initial_start_offsets(self._topic.row)))
        counts = {partition: end - first_offsets.get(partition, 0) for partition, end in end_offsets.items()}
        if not self._topic.uses_snapshots(skip=False):
            return sum(counts.values())
        for snapshot in self._topic.table_snapshots():
            partition = snapshot.partition
            if partition in end_offsets and snapshot.end <= end_offsets[partition]:
                later_records = end_offsets[partition] - snapshot.end
                counts[partition] = min(counts[partition], snapshot.rows + later_records)
        return sum(counts.values())

    @property
    def schema(self) -> pa.Schema:
        return self._schema

    def scanner(self, columns: Sequence[str] | None = None, filter: Any = None) -> Any:  # noqa: A002 - pyarrow's name
        names = self._schema.names if columns is None else columns
        schema = pa.schema([self._schema.field(name) for name in names])
        return SimpleNamespace(
            to_reader=lambda: pa.RecordBatchReader.from_batches(schema, self._read_batches(names, filter))
        )

    def _read_batches(self, names: Sequence[str], condition: Any) -> Iterator[pa.RecordBatch]:
        """Yields the columns `names` of the rows that match an Arrow expression, or of all rows without one."""
        filter_columns: list[str] = []
        where = None
        if condition is not None:
            filter_columns, where = analyse(condition, self._schema)
        read_columns = list(dict.fromkeys([*names, *filter_columns])) or ["_partition"]
        with self._open_reader(read_columns, where) as reader:
            for name in read_columns:
                current_type = reader.schema.field(name).type
                if current_type != self._schema.field(name).type:
                    raise SchemaMismatch(
                        f"column {name!r} of topic {self._name!r} has been widened to {current_type}; call sql again"
                    )
            for batch in reader:
                if condition is None:
                    yield batch.select(names)
                    continue
                matching_rows = pa.Table.from_batches([batch]).filter(condition)
                for rows in matching_rows.to_batches():
                    yield rows.select(names)

    def _open_reader(self, names: Sequence[str], where: str | None) -> pa.RecordBatchReader:
        """Starts a read of the columns `names`, filtered by `where` if the store can apply it."""
        if self._offsets_give_row_count and list(names) == ["_partition"]:
            return pa.RecordBatchReader.from_batches(pa.schema([self._schema.field(0)]), self._partition_numbers())
        metadata = [name for name in names if name in METADATA_TYPES]
        columns = [name for name in names if name not in metadata]
        read = functools.partial(self._read, columns=columns, metadata=metadata)
        if where is not None:
            with contextlib.suppress(InvalidArgument):  # the store cannot apply this filter, so only Arrow does
                return read(where=where)
        return read()

    def _read_even_if_replaced(self, **options: Any) -> pa.RecordBatchReader:
        try:
            return self._named_handle.read(**options)  # a broker answers this in one round trip
        except TopicDeleted:
            return self._topic.read(**options)

    def _partition_numbers(self) -> Iterator[pa.RecordBatch]:
        """Yields the column `_partition` without reading any file. Planning still reports lost records."""
        end_offsets = self._point.ends
        _, _, slices, _ = self._topic._plan_read(
            "earliest", end_offsets, [], ["_partition"], list(end_offsets), "error"
        )
        field = self._schema.field(0)
        for log_slice in slices:
            for start in range(log_slice.start, log_slice.end, _BATCH_ROWS):
                count = min(_BATCH_ROWS, log_slice.end - start)
                numbers = pa.repeat(pa.scalar(log_slice.partition, field.type), count)
                yield pa.record_batch([numbers], schema=pa.schema([field]))
