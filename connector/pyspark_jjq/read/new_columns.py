"""Stops a stream before it would drop a column or nested field that is newer than its schema.

A stream's columns are fixed by `load()`. A query that passes on all of them is a copy, so it stops at a new one, and a
restart delivers it. A query that leaves out some columns would leave out the new one too, so it goes on. The same holds
for the fields of a struct. The option failOnNewColumns overrides both.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa
from pyspark.sql.types import DataType, StructType

from jjq import SchemaMismatch, Slice, Topic, TopicDeleted
from jjq.columns.declared_key import DELETED
from jjq.scans.change_feed import CHANGE_TYPE
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.rows import METADATA_TYPES, RowFormat
from pyspark_jjq.session_tables import is_table, selects_columns
from pyspark_jjq.stores import open_store

log = logging.getLogger("jjq.spark")

type ColumnPath = tuple[str, ...]  # a column's name, and then those of nested fields


class NewColumns:
    """Checks the records of a stream for columns that its schema lacks.

    Slices carry their schema version, so a topic is looked up only when a micro-batch has records of a newer one.
    """

    def __init__(self, options: SourceOptions, rows: RowFormat, topics: Sequence[Topic]) -> None:
        self._options = options
        self._rows = rows
        self._has_declared_schema = not rows.is_schema_inferred and not is_table(rows.schema)
        self._passed_paths: set[ColumnPath] | None = None  # only the adapter sees the query's plan
        self._checked_versions: dict[str, int] = {}  # by topic ID, the last version that was checked
        self._accepted_paths: dict[str, set[ColumnPath]] = {}
        for topic in topics:
            dropped_paths = self._find_dropped_columns(topic)
            # A schema from the user omits the dropped columns on purpose.
            if not dropped_paths or (self._has_declared_schema and not options.fail_on_new_columns):
                self._checked_versions[topic.id] = topic.schema_version
                self._accepted_paths[topic.id] = set(dropped_paths)

    def set_passed_paths(self, paths: Iterable[Sequence[str]]) -> None:
        """Record which columns and fields reach the query's sink. Until then, all of them are assumed to."""
        self._passed_paths = {_lower(path) for path in paths}

    def check(self, slices: Iterable[Slice]) -> None:
        """Check the slices of a micro-batch before it is read. Raises SchemaMismatch."""
        self.check_topics(
            log_slice.topic_id
            for log_slice in slices
            if log_slice.segment is None
            or log_slice.segment.schema_version > self._checked_versions.get(log_slice.topic_id, -1)
        )

    def check_topics(self, topic_ids: Iterable[str]) -> None:
        """Check the current schemas of some topics. Raises SchemaMismatch, and does so again if it is repeated."""
        if self._rows.has_kafka_columns:
            return
        for topic_id in sorted(set(topic_ids)):
            try:
                topic = open_store(self._options.path).topic_by_id(topic_id)
            except TopicDeleted:
                continue  # the tasks report it
            accepted_paths = self._accepted_paths.setdefault(topic_id, set())
            new_paths = [path for path in self._find_dropped_columns(topic) if path not in accepted_paths]
            if new_paths:
                self._stop_or_log(topic, new_paths)
                accepted_paths.update(new_paths)
            self._checked_versions[topic_id] = topic.schema_version

    def _find_dropped_columns(self, topic: Topic) -> list[ColumnPath]:
        """Return the topic's columns and nested fields that the query lacks, except columns that it chose to omit."""
        read_types = {name.lower(): self._rows.arrow_schema.field(name).type for name in self._rows.schema.names}
        has_selection = self._options.columns is not None or selects_columns(self._rows.schema)
        dropped_paths: list[ColumnPath] = []
        for field in topic.schema or ():
            if field.name.lower() in read_types:
                dropped_paths += _dropped_fields((field.name,), field.type, read_types[field.name.lower()])
            elif not has_selection and not (topic.key and field.name == DELETED):
                dropped_paths.append((field.name,))
        return dropped_paths

    def _stop_or_log(self, topic: Topic, new_paths: Sequence[ColumnPath]) -> None:
        names = [".".join(path) for path in new_paths]
        problem = f"topic {topic.name!r} has {', '.join(map(repr, names))}, which this query's schema lacks"
        must_stop = self._options.fail_on_new_columns
        if must_stop is None:
            must_stop = not self._has_declared_schema and any(map(self._passes_on_siblings, new_paths))
        if must_stop:
            raise SchemaMismatch(f"{problem}. {self._advice(new_paths)}", topic=topic.name, columns=names)
        log.info("%s; the query goes on without those values", problem)

    def _passes_on_siblings(self, new_path: ColumnPath) -> bool:
        """Return whether the query passes on all the columns, or all the fields of a struct, beside a new one."""
        if self._passed_paths is None:
            return True
        added_names = {*METADATA_TYPES, DELETED, *self._rows.commit_columns}
        if self._rows.change_feed:
            added_names.add(CHANGE_TYPE)
        parent_type: DataType = StructType([field for field in self._rows.schema if field.name not in added_names])
        parent_path: ColumnPath = ()
        for name in _lower(new_path[:-1]):
            if parent_path in self._passed_paths or not isinstance(parent_type, StructType):
                break  # a list or map is passed on whole
            parent_type = next(field.dataType for field in parent_type if field.name.lower() == name)
            parent_path = (*parent_path, name)
        return _is_passed(parent_path, parent_type, self._passed_paths)

    def _advice(self, new_paths: Sequence[ColumnPath]) -> str:
        if self._has_declared_schema:
            first_step = "extend the schema of the read"
        elif is_table(self._rows.schema):
            first_step = "run ALTER TABLE … ADD COLUMNS"
        else:
            first_step = "load the stream again with load() or table()"
        selection = "select the old columns"
        if any(len(path) > 1 for path in new_paths):
            selection += " and remove the new fields with dropFields"
        return (
            f"To continue without losing a value, {first_step}, set mergeSchema on a sink that writes to a table, and "
            "restart the query from its checkpoint. If the query keeps rows in its state, as dropDuplicates() or a join "
            f"of streams does, {selection} before that step instead. To go on without new columns, set failOnNewColumns "
            "to false"
        )


def _lower(path: Sequence[str]) -> ColumnPath:
    return tuple(name.lower() for name in path)


def _is_passed(path: ColumnPath, kind: DataType, passed_paths: set[ColumnPath]) -> bool:
    """Return whether a column or field is passed on, either whole or field by field."""
    if path in passed_paths:
        return True
    if not isinstance(kind, StructType):
        return False
    return all(_is_passed((*path, field.name.lower()), field.dataType, passed_paths) for field in kind)


def _dropped_fields(path: ColumnPath, stored_type: pa.DataType, read_type: pa.DataType) -> Iterator[ColumnPath]:
    """Yield the paths of the struct fields that `read_type` lacks, at any depth."""
    if pa.types.is_struct(stored_type) and pa.types.is_struct(read_type):
        read_fields = {field.name.lower(): field.type for field in read_type}
        for field in stored_type:
            if field.name.lower() in read_fields:
                yield from _dropped_fields((*path, field.name), field.type, read_fields[field.name.lower()])
            else:
                yield (*path, field.name)
    elif stored_type.num_fields and read_type.num_fields:  # the elements of a list, or the entries of a map
        yield from _dropped_fields(path, stored_type.field(0).type, read_type.field(0).type)
