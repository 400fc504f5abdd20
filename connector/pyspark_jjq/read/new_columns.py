"""Detection of the columns and nested fields that a stream drops, because its schema was fixed before they existed."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa
from pyspark.sql.types import DataType, StructType

from jjq import SchemaMismatch, Slice, Topic, TopicDeleted
from jjq.integration import DELETED
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.session_tables import is_table, selects_columns
from pyspark_jjq.stores import open_store

log = logging.getLogger("jjq.spark")


class NewColumns:
    """Warns once about each dropped column, or raises with failOnNewColumns.

    Slices carry their schema version, so a topic is looked up only when a micro-batch has records of a newer one.
    A query that leaves out some columns, or some fields of a struct, is only informed of new ones there.
    """

    def __init__(self, options: SourceOptions, rows: RowFormat, topics: Sequence[Topic]) -> None:
        self._options = options
        self._rows = rows
        self._has_declared_schema = not rows.is_schema_inferred and not is_table(rows.schema)
        self.used_schema: StructType | None = rows.schema  # None until the adapter has seen the query's plan
        self._pending_reports: list[tuple[Topic, Sequence[str]]] = []
        self._checked_versions: dict[str, int] = {}  # by topic ID, the last version that was checked
        self._accepted_names: dict[str, set[str]] = {}
        for topic in topics:
            dropped_names = self._find_dropped_columns(topic)
            # A schema from the user omits the dropped columns on purpose.
            if not dropped_names or (self._has_declared_schema and not options.fail_on_new_columns):
                self._checked_versions[topic.id] = topic.schema_version
                self._accepted_names[topic.id] = set(dropped_names)

    def set_used_schema(self, used_schema: StructType) -> None:
        self.used_schema = used_schema
        while self._pending_reports:
            self._report_dropped(*self._pending_reports.pop(0))

    def check(self, slices: Iterable[Slice]) -> None:
        """Check the slices of a micro-batch before it is read. Raises SchemaMismatch."""
        if self._rows.has_kafka_columns:
            return
        changed_ids = {
            log_slice.topic_id
            for log_slice in slices
            if log_slice.segment is None
            or log_slice.segment.schema_version > self._checked_versions.get(log_slice.topic_id, -1)
        }
        for topic_id in sorted(changed_ids):
            try:
                topic = open_store(self._options.path).topic_by_id(topic_id)
            except TopicDeleted:
                continue  # the tasks report it
            accepted_names = self._accepted_names.setdefault(topic_id, set())
            dropped_names = [name for name in self._find_dropped_columns(topic) if name not in accepted_names]
            if dropped_names:
                self._report_dropped(topic, dropped_names)
                accepted_names.update(dropped_names)
            self._checked_versions[topic_id] = topic.schema_version

    def _find_dropped_columns(self, topic: Topic) -> list[str]:
        """Return the topic's columns and nested fields that the query lacks, except columns that it chose to omit."""
        read_types = {name.lower(): self._rows.arrow_schema.field(name).type for name in self._rows.schema.names}
        has_selection = self._options.columns is not None or selects_columns(self._rows.schema)
        dropped_names: list[str] = []
        for field in topic.schema or ():
            if field.name.lower() in read_types:
                dropped_names += _dropped_fields(field.name, field.type, read_types[field.name.lower()])
            elif not has_selection and not (topic.key and field.name == DELETED):
                dropped_names.append(field.name)
        return dropped_names

    def _report_dropped(self, topic: Topic, dropped_names: Sequence[str]) -> None:
        problem = f"topic {topic.name!r} has {', '.join(map(repr, dropped_names))}, which this query's schema lacks"
        if self._has_declared_schema:
            advice = "extend the schema of the read and restart the query"
        elif is_table(self._rows.schema):
            advice = "run ALTER TABLE … ADD COLUMNS and restart the query"
        else:
            advice = "call load() again and restart the query from its checkpoint"
        if self._options.fail_on_new_columns:
            raise SchemaMismatch(f"{problem}; {advice}", topic=topic.name, columns=list(dropped_names))
        if self.used_schema is None:
            self._pending_reports.append((topic, dropped_names))
            return
        stored_names = {field.name.lower() for field in topic.schema or () if field.name != DELETED}
        columns = StructType([field for field in self._rows.schema if field.name.lower() in stored_names])
        is_wanted = any(_uses_siblings(name, columns, self.used_schema) for name in dropped_names)
        level = logging.WARNING if is_wanted else logging.INFO
        log.log(level, "%s, so those values are dropped; %s. Set failOnNewColumns to stop instead", problem, advice)


def _uses_siblings(path: str, read_type: DataType, used_type: DataType) -> bool:
    """Return whether a query uses all the columns, or all the fields of a struct, beside a new one at this path."""
    if not (isinstance(read_type, StructType) and isinstance(used_type, StructType)):
        return True  # a list or map is used whole
    for field in read_type:
        if path.lower().startswith(f"{field.name.lower()}."):
            inner_path = path[len(field.name) + 1 :]
            is_used = field.name in used_type.names
            return is_used and _uses_siblings(inner_path, field.dataType, used_type[field.name].dataType)
    return set(read_type.names) <= set(used_type.names)


def _dropped_fields(path: str, stored_type: pa.DataType, read_type: pa.DataType) -> Iterator[str]:
    """Yield the paths of the struct fields that `read_type` lacks, at any depth."""
    if pa.types.is_struct(stored_type) and pa.types.is_struct(read_type):
        read_fields = {field.name.lower(): field.type for field in read_type}
        for field in stored_type:
            if field.name.lower() in read_fields:
                yield from _dropped_fields(f"{path}.{field.name}", field.type, read_fields[field.name.lower()])
            else:
                yield f"{path}.{field.name}"
    elif stored_type.num_fields and read_type.num_fields:  # the elements of a list, or the entries of a map
        yield from _dropped_fields(path, stored_type.field(0).type, read_type.field(0).type)
