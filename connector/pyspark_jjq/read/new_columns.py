"""Detection of the columns and nested fields that a stream drops, because its schema was fixed before they existed."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq import SchemaMismatch, Slice, Topic, TopicDeleted
from jjq.integration import DELETED
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.session_tables import is_table, selects_columns
from pyspark_jjq.stores import open_store

log = logging.getLogger("jjq.spark")


class NewColumns:
    """Warns once about each dropped column, or raises with failOnNewColumns.

    Slices carry their schema version, so a topic is looked up only when a micro-batch has records of a newer one.
    """

    def __init__(self, options: SourceOptions, rows: Rows, topics: Sequence[Topic]) -> None:
        self._options = options
        self._rows = rows
        self._declared = not rows.inferred and not is_table(rows.schema)
        self._versions: dict[str, int] = {}  # by topic ID, the last version that was checked
        self._accepted: dict[str, set[str]] = {}
        for topic in topics:
            dropped = self._dropped(topic)
            if not dropped or (self._declared and not options.fail_on_new_columns):  # the user's schema omits them
                self._versions[topic.id] = topic.schema_version
                self._accepted[topic.id] = set(dropped)

    def check(self, slices: Iterable[Slice]) -> None:
        """Check the slices of a micro-batch before it is read. Raises SchemaMismatch."""
        if self._rows.kafka:
            return
        newer = {
            piece.topic_id
            for piece in slices
            if piece.segment is None or piece.segment.schema_version > self._versions.get(piece.topic_id, -1)
        }
        for topic_id in sorted(newer):
            try:
                topic = open_store(self._options.path).topic_by_id(topic_id)
            except TopicDeleted:
                continue  # the tasks report it
            accepted = self._accepted.setdefault(topic_id, set())
            dropped = [name for name in self._dropped(topic) if name not in accepted]
            if dropped:
                self._report(topic, dropped)
                accepted.update(dropped)
            self._versions[topic_id] = topic.schema_version

    def _dropped(self, topic: Topic) -> list[str]:
        """Return the topic's columns and nested fields that the query lacks, except columns that it chose to omit."""
        read = {name.lower(): self._rows.arrow_schema.field(name).type for name in self._rows.schema.names}
        selected = self._options.columns is not None or selects_columns(self._rows.schema)
        found: list[str] = []
        for field in topic.schema or ():
            if field.name.lower() in read:
                found += _dropped_fields(field.name, field.type, read[field.name.lower()])
            elif not selected and not (topic.key and field.name == DELETED):
                found.append(field.name)
        return found

    def _report(self, topic: Topic, dropped: Sequence[str]) -> None:
        what = f"topic {topic.name!r} has {', '.join(map(repr, dropped))}, which this query's schema lacks"
        if self._declared:
            advice = "extend the schema of the read and restart the query"
        elif is_table(self._rows.schema):
            advice = "run ALTER TABLE … ADD COLUMNS and restart the query"
        else:
            advice = "call load() again and restart the query from its checkpoint"
        if self._options.fail_on_new_columns:
            raise SchemaMismatch(f"{what}; {advice}", topic=topic.name, columns=list(dropped))
        log.warning("%s, so those values are dropped; %s. Set failOnNewColumns to stop instead", what, advice)


def _dropped_fields(path: str, stored: pa.DataType, read: pa.DataType) -> Iterator[str]:
    """Yield the paths of the struct fields that `read` lacks, at any depth."""
    if pa.types.is_struct(stored) and pa.types.is_struct(read):
        known = {field.name.lower(): field.type for field in read}
        for field in stored:
            if field.name.lower() in known:
                yield from _dropped_fields(f"{path}.{field.name}", field.type, known[field.name.lower()])
            else:
                yield f"{path}.{field.name}"
    elif stored.num_fields and read.num_fields:  # the elements of a list, or the entries of a map
        yield from _dropped_fields(path, stored.field(0).type, read.field(0).type)
