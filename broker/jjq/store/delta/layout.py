"""The columns of a topic's Delta copy: the topic's own, its metadata, and the partition column."""

import re
from collections.abc import Collection
from datetime import date, timedelta
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns.schema import METADATA_TYPES, TIMESTAMP
from jjq.errors import InvalidArgument
from jjq.loading.delta import DAY_OF
from jjq.scans.latest import table_columns


class PartitionColumn(NamedTuple):
    """The column that partitions a copy. With `day_of`, it is an added column with the date of that timestamp."""

    name: str
    day_of: str | None = None

    @classmethod
    def of_field(cls, field: pa.Field) -> PartitionColumn:
        day_of = (field.metadata or {}).get(DAY_OF)
        return cls(field.name, None if day_of is None else day_of.decode())

    @property
    def spelling(self) -> str:
        """The text that selects this column as `partition_by`."""
        return self.name if self.day_of is None else f"day({self.day_of})"

    @property
    def source(self) -> str:
        """The topic's column that gives the values."""
        return self.day_of or self.name

    def values(self, records: pa.RecordBatch) -> pa.Array:
        if self.day_of is None:
            return records[self.name]
        return records[self.day_of].cast(pa.timestamp("us")).cast(pa.date32())


class ExportLayout:
    """Chooses the columns of a copy. Raises InvalidArgument if the topic cannot be partitioned as asked."""

    def __init__(self, topic: Topic, partition_by: str | None, added_metadata: Collection[str]) -> None:
        self._user_columns = table_columns(topic, None)
        self.partition = None if partition_by is None else self._find_partition_column(partition_by, topic.name)
        metadata = {"_partition", "_timestamp", *added_metadata}
        # A partitioned copy omits `_offset`, because a correction would shift it even in Delta partitions that need no
        # rewrite.
        if self.partition is None:
            metadata.add("_offset")
        if topic.schema is None:
            metadata.update(["_key", "_headers"])
        elif not topic.key and topic.config.cleanup_policy != "delete":
            metadata.add("_key")
        fields = [pa.field(field.name, delta_type(field.type)) for field in self._user_columns]
        if self.partition and self.partition.day_of:
            fields.append(pa.field(self.partition.name, pa.date32(), metadata={DAY_OF: self.partition.day_of}))
        fields += [pa.field(name, delta_type(kind)) for name, kind in METADATA_TYPES.items() if name in metadata]
        self.schema = pa.schema(fields)

    def select(self, names: Collection[str]) -> pa.Schema:
        return pa.schema(map(self.schema.field, names))

    def condition(self, values: Collection[Any]) -> str:
        """Return a predicate on the topic that selects at least the rows with these partition values."""
        assert self.partition is not None
        column = "`" + self.partition.source.replace("`", "``") + "`"
        non_null_values = [value for value in values if value is not None]
        conditions = []
        if non_null_values and self.partition.day_of:
            conditions.append(self._day_range_condition(column, min(non_null_values), max(non_null_values)))
        elif non_null_values:
            conditions.append(f"{column} IN ({', '.join(map(_sql_literal, non_null_values))})")
        if None in values:
            conditions.append(f"{column} IS NULL")
        return " OR ".join(conditions)

    def _day_range_condition(self, column: str, first_day: date, last_day: date) -> str:
        assert self.partition is not None
        midnight = "T00:00:00Z" if self.schema.field(self.partition.source).type.tz else "T00:00:00"
        condition = f"{column} >= '{first_day}{midnight}'"
        if last_day < date.max:
            condition += f" AND {column} < '{last_day + timedelta(days=1)}{midnight}'"
        return condition

    def _find_partition_column(self, spelling: str, topic: str) -> PartitionColumn:
        """Return the partition column that `spelling` selects: a column's name, or `day(COLUMN)` for a timestamp."""
        candidates: dict[str, PartitionColumn] = {}
        for field in [*self._user_columns, pa.field("_timestamp", TIMESTAMP)]:
            if field.type in (pa.date32(), pa.string()) or pa.types.is_integer(field.type):
                candidates[field.name] = PartitionColumn(field.name)
            elif pa.types.is_timestamp(field.type):
                day = PartitionColumn(self._unused_name(f"{field.name}_day".lstrip("_.")), field.name)
                candidates.setdefault(day.spelling, day)
        column = candidates.get(spelling) or candidates.get(re.sub(r"(?i)^(days?|date)\(", "day(", spelling))
        if column is None:
            raise InvalidArgument(
                f"cannot partition by {spelling!r}, which is neither a date, integer or text column of topic "
                f"{topic!r} nor the day of a timestamp (available: {', '.join(candidates)})"
            )
        if column.name.startswith(("_", ".")):
            raise InvalidArgument(
                f"cannot partition by {spelling!r}, because a vacuum can skip folders that start with "
                f"{spelling[0]!r} and so keep erased values; choose another column, or do not partition the table"
            )
        return column

    def _unused_name(self, name: str) -> str:
        while name.lower() in map(str.lower, self._user_columns.names):
            name += "_"
        return name


def delta_type(kind: pa.DataType) -> pa.DataType:
    """Return the type in a copy. Delta Lake has no time of day or duration, so they become microseconds."""
    if pa.types.is_time(kind) or pa.types.is_duration(kind):
        return pa.int64()
    if pa.types.is_map(kind):
        return pa.map_(delta_type(kind.key_type), delta_type(kind.item_type))
    if pa.types.is_list(kind):
        return pa.list_(pa.field("element", delta_type(kind.value_type)))
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, delta_type(field.type)) for field in kind])
    return kind


def _sql_literal(value: object) -> str:
    if isinstance(value, int):
        return str(value)
    return "'" + str(value).replace("\\", "\\\\").replace("'", "\\'") + "'"
