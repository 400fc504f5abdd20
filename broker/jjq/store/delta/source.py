"""A topic's table at one read point, with the columns and types of its Delta copy."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import pyarrow as pa

from jjq.access.read_point import last_emptied, last_redacted
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.config import has_bases
from jjq.errors import CommitConflict, DataLoss, InvalidArgument
from jjq.scans.change_feed import CHANGE_TYPE, INSERT
from jjq.scans.latest import table_columns
from jjq.scans.reading import open_scan
from jjq.scans.scan import Scan
from jjq.store.delta.partition_files import NAME_BYTES, NULL_FOLDER, folder_of
from jjq.store.delta.position import Position

Batches = Iterator[pa.RecordBatch]
_MAX_VALUES = 10_000  # of the partition column in one write, which creates a file for each
_READ_AS_NULL = ("", NULL_FOLDER)


def position_of(topic: Topic) -> Position:
    """The handle must be fresh. Its metadata is older than the offsets, so no redaction is recorded too early."""
    row, offsets = topic.row, topic.offsets()
    starts, ends, lineages = map(list, zip(*((at.start, at.end, at.lineage) for at in offsets), strict=True))
    return Position(row.origin, row.id, last_emptied(row), last_redacted(row), starts, ends, lineages)


def delta_type(kind: pa.DataType) -> pa.DataType:
    """Delta Lake has no time of day or duration, so they become microseconds. Field metadata is dropped."""
    if pa.types.is_time(kind) or pa.types.is_duration(kind):
        return pa.int64()
    if pa.types.is_map(kind):
        return pa.map_(delta_type(kind.key_type), delta_type(kind.item_type))
    if pa.types.is_list(kind):
        return pa.list_(pa.field("element", delta_type(kind.value_type)))
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, delta_type(field.type)) for field in kind])
    return kind


def _one_of(column: str, values: Collection[Any]) -> str:
    def literal(value: Any) -> str:
        return (
            str(value) if isinstance(value, int) else "'" + str(value).replace("\\", "\\\\").replace("'", "\\'") + "'"
        )

    name = f"`{column.replace('`', '``')}`"
    listed = ", ".join(literal(value) for value in values if value is not None)
    return " OR ".join([f"{name} IN ({listed})"] * bool(listed) + [f"{name} IS NULL"] * (None in values))


class Source:
    """It registers no consumer, so it blocks nothing. Its reads outlast a correction."""

    def __init__(self, topic: Topic, partition_by: str | None, *, skip: bool) -> None:
        self._topic = topic = topic.pinned()
        self.position, self.partition_by, self._skip = position_of(topic), partition_by, skip
        topic.refresh()  # its columns now hold every record before the ends
        self.is_keyed, self.has_base = bool(topic.key), has_bases(topic.row.config)
        self._user = table_columns(topic, None)
        # A correction moves the offsets of rows in Delta partitions that are not rewritten.
        self._metadata = ["_partition", *([] if partition_by else ["_offset"]), "_timestamp"]
        if topic.schema is None:
            self._metadata += ["_key", "_headers"]
        elif not topic.key and topic.config.cleanup_policy != "delete":
            self._metadata.append("_key")
        types = {field.name: field.type for field in self._user} | {
            name: METADATA_TYPES[name] for name in self._metadata
        }
        self.schema = pa.schema([(name, delta_type(kind)) for name, kind in types.items()])
        usable = [
            field.name
            for field in self._user
            if field.type in (pa.date32(), pa.string()) or pa.types.is_integer(field.type)
        ]
        if partition_by is not None and partition_by not in usable:
            raise InvalidArgument(
                f"cannot partition by {partition_by!r}, which is not a date, integer or text column of topic "
                f"{topic.name!r} (available: {', '.join(usable) or 'none'})"
            )
        if partition_by and partition_by.startswith(("_", ".")):
            raise InvalidArgument(
                f"cannot partition by {partition_by!r}, because a vacuum can skip folders that start with "
                f"{partition_by[0]!r} and so keep erased values; choose another column or none"
            )

    def rows(
        self, at: Position, *, values: Collection[Any] | None = None, columns: Sequence[str] | None = None
    ) -> Batches:
        """The table up to the ends of `at`, or its rows with these `values` in the partition column."""
        where, column = None, self.partition_by or ""
        if values is not None and (self.is_keyed or not self.has_base):  # a filtered read of records omits the base
            where = _one_of(column, values)
        for batch in self._read("earliest", at, columns, where):
            yield (
                batch if values is None else batch.filter(pc.is_in(batch[column], pa.array(values, batch[column].type)))
            )

    def added_since(self, saved: Position) -> Batches:
        """The new rows. In a keyed topic, `changes_since` must have found only inserts."""
        if self.is_keyed:
            return self._converted(self._feed(saved, self._user.names, self._metadata), self.schema)
        ends = dict(enumerate(saved.ends))
        starts = {partition: max(start, ends.get(partition, 0)) for partition, start in enumerate(self.position.starts)}
        return self._read(starts, self.position, None, None)

    def changes_since(self, saved: Position) -> tuple[bool, set[Any]] | None:
        """Whether a keyed topic only gained rows, and the partition values that changed. None if any may have."""
        if CHANGE_TYPE in map(str.lower, self._user.names):  # such a topic has no feed
            return None
        column, only_inserts, values = self.partition_by, True, set()
        try:
            with self._feed(saved, [column] if column else list(self._topic.key or ()), []) as feed:
                for batch in feed:
                    only_inserts &= batch[CHANGE_TYPE].unique().to_pylist() == [INSERT]
                    if column:
                        values.update(self._values(batch[column]))
                    elif not only_inserts:
                        return None
        except DataLoss:  # the history or retention has passed the position
            return None
        return only_inserts, values

    def _feed(self, saved: Position, columns: Sequence[str], metadata: Sequence[str]) -> pa.RecordBatchReader:
        start, end = saved.read_point(self._topic.name), self.position.read_point(self._topic.name)
        return self._topic.change_feed(start, end, columns, metadata, list(end.ends))

    def _read(self, start: Any, at: Position, columns: Sequence[str] | None, where: str | None) -> Batches:
        ends = dict(enumerate(zip(at.ends, at.lineages, strict=True)))
        scan = Scan(
            self._topic, start, "latest", columns or self._user.names, [] if columns else self._metadata, list(ends), where,
            current=self.is_keyed, with_base=not self.is_keyed, skip=self._skip, ends=ends,
        )  # fmt: skip
        return self._converted(open_scan(scan)[1], pa.schema(map(self.schema.field, columns or self.schema.names)))

    def _converted(self, reader: pa.RecordBatchReader, schema: pa.Schema) -> Batches:
        values = set()
        with reader:
            if any(delta_type(reader.schema.field(field.name).type) != field.type for field in schema):
                raise CommitConflict(f"the columns of topic {self._topic.name!r} changed during the export; run again")
            for batch in reader:
                if self.partition_by:
                    values.update(self._values(batch[self.partition_by]))
                    if len(values) > _MAX_VALUES:
                        raise self._unusable(f"more than {_MAX_VALUES:,} values")
                yield batch.select(schema.names).cast(schema)

    def _values(self, column: pa.Array) -> list[Any]:
        try:
            values: list[Any] = column.unique().to_pylist()
        except (OverflowError, ValueError):
            raise self._unusable("a date outside the years 1 to 9999") from None
        if refused := [value for value in _READ_AS_NULL if value in values]:
            raise self._unusable(f"the value {refused[0]!r}, which Delta Lake would read as null")
        for value in values:
            if isinstance(value, str) and len(folder_of(self.partition_by or "", value).encode()) > NAME_BYTES:
                raise self._unusable(
                    f"the value {short_repr(value)}, whose folder's name would exceed {NAME_BYTES} bytes"
                )
        return values

    def _unusable(self, what: str) -> InvalidArgument:
        return InvalidArgument(
            f"the partition column {self.partition_by!r} has {what}; correct the rows, or overwrite the Delta table "
            "with another partition column or none"
        )
