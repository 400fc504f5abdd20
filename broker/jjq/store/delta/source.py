"""A topic's table at one read point, with the columns and types of its Delta copy."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.access.read_point import last_emptied, last_redacted
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict
from jjq.model import LogPosition
from jjq.scans.change_feed import CHANGE_TYPE
from jjq.scans.reading import open_scan
from jjq.scans.scan import Scan
from jjq.store.delta.layout import ExportLayout, delta_type
from jjq.store.delta.position import ExportPosition

type Batches = Iterator[pa.RecordBatch]
type RangesByPartition = Mapping[int, Sequence[range]]  # ascending offsets by partition; no entry or range is empty


def position_of(topic: Topic) -> ExportPosition:
    """Return a topic's current export position. The handle must be newly opened or refreshed.

    The metadata is read before the offsets, so that the position never includes a redaction that came after them.
    """
    row = topic.row
    offsets = topic.offsets()
    return ExportPosition(
        origin=row.table_id,
        topic_id=row.id,
        emptied_at=last_emptied(row),
        redacted_at=last_redacted(row),
        starts=[partition.start for partition in offsets],
        ends=[partition.end for partition in offsets],
        lineages=[partition.lineage for partition in offsets],
        name=row.name,
    )


class ExportSource:
    """Reads a pinned topic, which is known as `name`. It registers no consumer, and its reads outlast a correction.

    `has_omitted_keys` becomes true when it reads a record key for which the copy has no column.
    """

    def __init__(
        self, topic: Topic, name: str, partition_by: str | None, metadata: Collection[str], *, skip: bool
    ) -> None:
        self.topic = topic
        self.position = position_of(topic)._replace(name=name)
        # Refresh after reading the position, so that the columns fit every record before its end offsets.
        topic.refresh()
        self.layout = ExportLayout(topic, partition_by, metadata)
        self.schema = self.layout.schema
        self.key = list(topic.key or ())
        self.has_base_snapshots = topic.row.has_bases
        self.has_change_feed = CHANGE_TYPE not in map(str.lower, self.schema.names)
        self.has_omitted_keys = False
        self._omits_keys = not self.key and "_key" not in self.schema.names
        self._partition_by = partition_by
        self._metadata = metadata
        self._skips_loss = skip

    def of_replaced(self, topic_id: str) -> ExportSource:
        """Return the source for a topic that this one has replaced. Raises TopicDeleted."""
        old_topic = self.topic.pinned(topic_id)
        return ExportSource(old_topic, self.position.name, self._partition_by, self._metadata, skip=self._skips_loss)

    def finds_omitted_keys(self) -> bool:
        """Return whether any record has a key for which the copy has no column. It reads up to the first such key."""
        if not self._omits_keys:
            return False
        return any(self.has_omitted_keys for _ in self._scan_topic(pa.schema([])))

    def rows(self, schema: pa.Schema, excluded_ranges: RangesByPartition) -> Batches:
        """Yield some columns of the table, without the records at some offsets."""
        for records in self._scan_topic(schema):
            yield self.convert(_exclude_ranges(records, excluded_ranges), schema)

    def rows_with_values(self, values: Collection[Any], excluded_ranges: RangesByPartition) -> Batches:
        """Yield the rows that have one of these partition values, except for the records in `excluded_ranges`."""
        assert self.layout.partition is not None
        if not values:
            return
        # Without a key, a filtered scan would leave out the rows of base snapshots.
        filter_omits_base = self.has_base_snapshots and not self.key
        where = None if filter_omits_base else self.layout.condition(values)
        for records in self._scan_topic(self.schema, where=where):
            rows = self.convert(_exclude_ranges(records, excluded_ranges), self.schema)
            column = rows[self.layout.partition.name]
            yield rows.filter(pc.is_in(column, pa.array(values, column.type)))

    def rows_within(self, schema: pa.Schema, ranges: RangesByPartition) -> Batches:
        """Yield the records at some offsets of a topic without a key."""
        start_offsets = {partition: offsets[0].start for partition, offsets in ranges.items()}
        reaches_base = any(start < self.position.starts[partition] for partition, start in start_offsets.items())
        scan_start = "earliest" if reaches_base else start_offsets
        for records in self._scan_topic(schema, start=scan_start, partitions=list(ranges)):
            yield self.convert(records.filter(_is_within(records, ranges)), schema)

    def changes(self, schema: pa.Schema, saved_position: ExportPosition) -> Batches:
        """Yield the change feed of every current partition, from `saved_position` to the source's position.

        The batches have the stored columns and metadata from which the copy's `schema` is built. Raises DataLoss if the
        changes are no longer available.
        """
        start = saved_position.read_point(self.topic.name)
        end = self.position.read_point(self.topic.name)
        columns = self._stored_columns(schema)
        with self.topic.change_feed(start, end, columns, self._stored_metadata(schema), list(end.ends)) as feed:
            self._check_types(feed.schema)
            yield from feed

    def convert(self, records: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
        """Convert a batch of the topic's records to `schema`, which has columns of the Delta copy."""
        partition = self.layout.partition
        columns = []
        for field in schema:
            if partition and field.name == partition.name:
                columns.append(partition.values(records))
            elif field.name == "_topic":  # a replaced topic has a hidden name
                columns.append(pa.repeat(self.position.name, len(records)))
            else:
                columns.append(records[field.name].cast(field.type))
        return pa.record_batch(columns, schema.names)

    def _scan_topic(
        self,
        schema: pa.Schema,
        *,
        start: Any = "earliest",
        partitions: list[int] | None = None,
        where: str | None = None,
    ) -> Batches:
        """Yield the stored columns that `schema` needs, up to the source's position. A keyed topic gives current
        rows.
        """
        ends_with_lineages = zip(self.position.ends, self.position.lineages, strict=True)
        end_positions = dict(enumerate(map(LogPosition._make, ends_with_lineages)))
        metadata = self._stored_metadata(schema)
        if self._omits_keys:
            metadata.append("_key")
        scan = Scan(
            self.topic,
            start,
            columns=self._stored_columns(schema),
            metadata=metadata,
            partitions=partitions or list(end_positions),
            where=where,
            current=bool(self.key),
            with_base=not self.key,
            skip=self._skips_loss,
            ends=end_positions,
        )
        _, reader = open_scan(scan)
        with reader:
            self._check_types(reader.schema)
            for records in reader:
                if self._omits_keys and records["_key"].null_count < len(records):
                    self.has_omitted_keys = True
                yield records

    def _stored_names(self, schema: pa.Schema) -> list[str]:
        partition = self.layout.partition
        names = [partition.source if partition and name == partition.name else name for name in schema.names]
        return list(dict.fromkeys([*names, "_partition", "_offset"]))

    def _stored_columns(self, schema: pa.Schema) -> list[str]:
        return [name for name in self._stored_names(schema) if name not in METADATA_TYPES]

    def _stored_metadata(self, schema: pa.Schema) -> list[str]:
        return [name for name in self._stored_names(schema) if name in METADATA_TYPES]

    def _check_types(self, read_schema: pa.Schema) -> None:
        types = {field.name: field.type for field in read_schema}
        if any(field.name in types and delta_type(types[field.name]) != field.type for field in self.schema):
            raise CommitConflict(f"the columns of topic {self.position.name!r} changed during the export; run again")


def _exclude_ranges(records: pa.RecordBatch, ranges: RangesByPartition) -> pa.RecordBatch:
    return records.filter(pc.invert(_is_within(records, ranges))) if ranges else records


def _is_within(records: pa.RecordBatch, ranges: RangesByPartition) -> pa.Array:
    offsets = records["_offset"]
    mask = pa.repeat(False, len(records))
    for partition in records["_partition"].unique().to_pylist():
        is_in_partition = pc.equal(records["_partition"], partition)
        for offset_range in ranges.get(partition, ()):
            is_in_range = pc.and_(pc.greater_equal(offsets, offset_range.start), pc.less(offsets, offset_range.stop))
            mask = pc.or_(mask, pc.and_(is_in_partition, is_in_range))
    return mask
