"""Writes each micro-batch of change events to a keyed topic, in order and in one commit."""

import contextlib
import hashlib
import itertools
import uuid
from collections import deque
from collections.abc import Iterator
from dataclasses import replace

import pyarrow as pa
lazy from pyspark.sql import DataFrame

import jjq
from jjq.access.offset_translation import translate
from jjq.base.imports import hide_lazy_imports
from jjq.columns.declared_key import DELETED
from jjq.debezium.alterations import Alterations, Columns
from jjq.debezium.changes import check_key, key_schema, plan_changes, table_of, unordered_error
from jjq.debezium.columns import parse_columns
from jjq.debezium.events import TRUNCATE, UNREADABLE, Decoder, Event, Key, layout_of
from jjq.debezium.history import headers_of
from jjq.debezium.placeholder import DEFAULT
from jjq.debezium.positions import ChangePosition, precedes
from jjq.debezium.snapshots import NEW_SNAPSHOT, SnapshotTracker
from jjq.debezium.type_changes import TableTypes, TypeChangeChecker
from jjq.history.queries import QueryInfo, QueryRecord
from jjq.history.run_ids import RunId
from pyspark_jjq.debezium.notes import Notes
from pyspark_jjq.debezium.saved_types import SavedTypes
from pyspark_jjq.write.identity import QUERY_ID
from pyspark_jjq.write.query_records import query_in_session, written_topic

__dir__ = hide_lazy_imports(globals())

_HEADERS = pa.list_(pa.struct([("key", pa.string()), ("value", pa.binary())]))


class Replica:
    """The keyed topic `output`, which follows the table whose Debezium events are in the topic `source`.

    The arguments have the meaning of the `cdc` job's flags. Raises JjqError if the topics are unsuitable.
    """

    PLACEHOLDER = DEFAULT

    def __init__(
        self,
        store: jjq.Store,
        source: str,
        output: str,
        *,
        partitions: int = 1,
        columns: str | None = None,
        placeholder: str = PLACEHOLDER,
        allow_new_columns: bool = False,
        skip_lost: bool = False,
        skip_invalid: bool = False,
    ) -> None:
        self._store = store
        self._source = source
        self._output = output
        self._partitions = partitions
        self._allow_new_columns = allow_new_columns
        self._skip_lost = skip_lost
        self._skip_invalid = skip_invalid
        self._tables: dict[str, Columns] | None = None  # after the last micro-batch
        self._types: dict[str, TableTypes] = {}
        events = store.topic(source)
        if events.schema is not None:
            raise jjq.InvalidArgument(f"topic {source!r} has a schema, but Debezium's events need a topic without one")
        if (topic := self._find_output()) is not None and not topic.key:
            raise jjq.InvalidArgument(f"topic {output!r} has no declared key; choose another --output")
        if topic is not None and topic.config.sequence_by:
            raise jjq.InvalidArgument(f"topic {output!r} has sequence_by, which deletes lack; choose another --output")
        self._decoder = Decoder(parse_columns(columns) if columns else {}, placeholder, key_schema(topic), skip_invalid)
        if events.partitions > 1:  # raises KeyMoved if a key is in two partitions, where its order is unknown
            events.read(columns=[], latest_by_key=True, on_data_loss="skip").close()

    def apply_frame(self, frame: DataFrame, batch_id: int) -> None:
        """Apply a micro-batch in `foreachBatch`, and record the query's progress for the list of jobs."""
        session = frame.sparkSession
        query_id = session.sparkContext.getLocalProperty(QUERY_ID)
        assert query_id is not None
        query = query_in_session(session, query_id, batch_id)
        self.apply(frame.toArrow(), query_id, batch_id, query)

    def apply(self, records: pa.Table, query_id: str, batch_id: int, query: QueryInfo | None = None) -> None:
        """Commit a micro-batch with the columns partition, offset, key and value, unless it is already committed.

        Batches are numbered from 0 without gaps. Raises JjqError, and writes nothing, if an event cannot be applied.
        """
        topic = self._find_output()
        # With skip_lost, a repeated micro-batch may lack records that have expired, so its input is not compared.
        input_digest = "" if self._skip_lost else _batch_digest(records)
        run = RunId(uuid.uuid4().hex, is_micro_batch=True, source=input_digest)
        if self._is_committed(topic, query_id, batch_id, _run_id(run, query, topic)):
            return
        warnings = Notes(self._store, self._output)
        stored_schema = None if topic is None else topic.schema
        self._decoder.use_table(stored_schema)
        queues = self._decode_events(records, batch_id, warnings)
        typed_events = [event for queue in queues for event in queue if event.sent_columns]
        self._check_key(topic, queues)
        alterations = self._check_columns(topic, typed_events, warnings)
        for repeat in SnapshotTracker({}, has_rows=topic is not None).find_repeats(typed_events):
            warnings.add("snapshot", repeat.event, NEW_SNAPSHOT)
        changes = plan_changes(
            topic, queues, warnings, skip_invalid=self._skip_invalid, allow_new_columns=self._allow_new_columns
        )
        if topic is None:
            changes = list(itertools.dropwhile(lambda event: event.is_delete, changes))  # there is nothing to delete
        if topic is None and changes:
            schema = layout_of(changes[0]).schema
            key = changes[0].key_names
            topic = self._store.create_topic(self._output, partitions=self._partitions, schema=schema, key=key)
        with self._store.stage() as stage:
            for rows, headers in alterations.corrections():
                stage.write(self._output, rows, headers=headers)
            for layout, group in itertools.groupby(changes, layout_of):
                events = list(group)
                try:
                    headers = pa.array([headers_of(event) for event in events], _HEADERS)
                    stage.write(self._output, table_of(layout, events), headers=headers, merge_schema=True)
                except (jjq.SchemaMismatch, pa.ArrowException, UnicodeError) as error:
                    raise events[0].error(
                        f"the rows from here on do not fit topic {self._output!r}: {error}; if a column changed its "
                        "type, take a new snapshot into a new topic"
                    ) from None
            # Check the types after the writes, so that a type that does not fit gets the error above, with its advice.
            types = self._check_types(topic, stored_schema, typed_events, warnings)
            self._save_types(stage, topic, types)
            warnings.stage(stage, topic)
            self._store.commit(stage.finish(), _writer_id(topic, query_id), batch_id, run_id=_run_id(run, query, topic))
        self._tables = None if topic is None else alterations.tables
        self._types = types
        warnings.warn()

    def _find_output(self) -> jjq.Topic | None:
        with contextlib.suppress(jjq.TopicNotFound):
            topic = self._store.topic(self._output)
            topic.refresh()
            return topic
        return None

    def _is_committed(self, topic: jjq.Topic | None, query_id: str, batch_id: int, run_id: str) -> bool:
        """Return whether the micro-batch has already been committed.

        A repeated batch is not decoded again, because its rows depend on what the topic held before it.
        """
        batches = {writer.id: writer.last_batch for writer in self._store.writers()}
        # Batches from before the output topic existed were committed under a writer ID without the topic's ID.
        writer = _writer_id(topic if _writer_id(topic, query_id) in batches else None, query_id)
        last_batch = batches.get(writer, -1)
        if last_batch < batch_id - 1:
            raise jjq.DataLoss(
                f"topic {self._output!r} lacks the earlier changes of this checkpoint, possibly because it was "
                "deleted; use a new --checkpoint"
            )
        # An empty commit lets the store check that the committed batch had the same input.
        try:
            return (
                last_batch >= batch_id
                and self._store.commit([], writer, batch_id, run_id=run_id, rows_may_differ=True).duplicate
            )
        except jjq.WriterConflict:
            raise jjq.WriterConflict(
                f"topic {self._output!r} has changes that this checkpoint does not know, so it was restored or copied; "
                "use the latest checkpoint, or a new --checkpoint with a new --output"
            ) from None

    def _decode_events(self, records: pa.Table, batch_id: int, warnings: Notes) -> list[deque[Event]]:
        """Decode a micro-batch's records, and return a queue of each partition's events in offset order."""
        source = self._store.topic(self._source)
        offsets = source.offsets()
        has_base = source.row.has_bases  # a stream starts with the base
        # A correction or replacement also raises the start, but a read from offset 0 then goes on there.
        has_lost_start = any(
            translate(source.row, None, bounds.partition, 0).offset < bounds.start for bounds in offsets
        )
        if batch_id == 0 and not (self._skip_lost or has_base) and has_lost_start:
            raise jjq.DataLoss(
                f"the first records of topic {self._source!r} have been removed, so rows would be missing; pass "
                "--skip-lost to continue without those rows, and take a new snapshot to bring them back"
            )
        sorted_records = records.select(["partition", "offset", "key", "value"]).sort_by(
            [("partition", "ascending"), ("offset", "ascending")]
        )
        queues: dict[int, deque[Event]] = {}
        partition_of: dict[Key, int] = {}
        for partition, offset, key, value in zip(*sorted_records.to_pydict().values(), strict=True):
            event = self._decoder.decode(key, value, self._source, partition, offset)
            for column, skipped_value, problem in event.skipped:
                warnings.add("value" if column else "event", event, problem, column, skipped_value)
            if event.op == UNREADABLE:
                continue
            # Partitions have no common order, so refuse truncates, key changes, and keys that are in two partitions.
            if len(offsets) > 1 and (
                event.op == TRUNCATE or event.old_key or partition_of.setdefault(event.key, partition) != partition
            ):
                raise unordered_error(event)
            queues.setdefault(partition, deque()).append(event)
        return list(queues.values())

    def _check_key(self, topic: jjq.Topic | None, queues: list[deque[Event]]) -> None:
        events = [event for queue in queues for event in queue if event.op != TRUNCATE]
        key_names = topic.key if topic is not None else events[0].key_names if events else ()
        check_key(self._output, key_names or (), events)

    def _check_columns(self, topic: jjq.Topic | None, events: list[Event], warnings: Notes) -> Alterations:
        """Compare the events' columns with the source tables' last known columns, and return the alterations.

        After a restart, the last known columns are recovered from the preceding events and the stored warnings.
        """
        tables = dict(self._tables or {})
        if self._tables is None and topic is not None:
            stored_names = set(pa.schema(topic.schema).names) - {DELETED}
            # A warning records the columns' order only when it changes, so take the initial order from earlier events.
            earlier_events = self._events_before(events[0].partition, events[0].offset) if events else ()
            tables = {
                event.table: Columns(event.sent_columns)
                for event in earlier_events
                if set(event.sent_columns) == stored_names
            }
            for table, change in {row["table"]: row for row in warnings.stored_columns(topic)}.items():
                recorded_position = None if change["lsn"] is None else ChangePosition(change["lsn"])
                event = next(self._events_before(change["partition"], change["offset"] + 1, 1), None)
                is_same = event is not None and (event.table, event.lsn) == (table, change["lsn"])
                tables[table] = Columns(change["columns"], event.position if event and is_same else recorded_position)
        alterations = Alterations(topic, tables, warnings, allowed=self._allow_new_columns)
        alterations.check(events, is_ordered=self._store.topic(self._source).partitions == 1)
        return alterations

    def _check_types(
        self, topic: jjq.Topic | None, stored_schema: pa.Schema | None, events: list[Event], warnings: Notes
    ) -> dict[str, TableTypes]:
        """Check the events for changed column types, and return each source table's latest types."""
        types = dict(self._types)
        if events and not types and topic is not None and stored_schema is not None:
            types = self._earlier_types(events) | SavedTypes(self._store, topic).read()
        changes = TypeChangeChecker(
            types, stored_schema, pa.schema([]), warnings, allow_new_columns=self._allow_new_columns
        )
        changes.check(events, is_ordered=self._store.topic(self._source).partitions == 1)
        return types

    def _save_types(self, stage: jjq.Stage, topic: jjq.Topic | None, types: dict[str, TableTypes]) -> None:
        """Stage the source tables' types if they have changed.

        One table in one partition needs no saved types, because the events before a micro-batch show them.
        """
        is_changed = types != self._types or self._tables is None  # a new output has no saved types
        if topic is not None and is_changed and (len(types) > 1 or self._store.topic(self._source).partitions > 1):
            SavedTypes(self._store, topic).stage(stage, types)

    def _earlier_types(self, events: list[Event]) -> dict[str, TableTypes]:
        """Return each source table's column types as of its last event before this micro-batch, in any partition."""
        first_event = events[0]
        types = {
            event.table: TableTypes.of(event)
            for event in self._events_before(first_event.partition, first_event.offset)
        }
        first_events = {event.partition: event for event in reversed(events)}
        for offsets in self._store.topic(self._source).offsets():
            if offsets.partition == first_event.partition or first_event.position is None:
                continue
            start = first_events.get(offsets.partition)
            for event in self._events_before(offsets.partition, start.offset if start else offsets.end):
                last_types = types.get(event.table)
                is_earlier = all(precedes(event.position, first.position) for first in first_events.values())
                if is_earlier and (last_types is None or precedes(last_types.position, event.position)):
                    types[event.table] = TableTypes.of(event)
        return types

    def _events_before(self, partition: int, offset: int, count: int = 3) -> Iterator[Event]:
        """Yield the readable events that list their table's columns, among the `count` records before `offset`."""
        start = {partition: max(0, offset - count)}
        end = {partition: offset}
        with contextlib.suppress(jjq.DataLoss, jjq.InvalidArgument):
            for row in self._store.topic(self._source).read(start, end, partitions=[partition]).read_all().to_pylist():
                event = self._decoder.decode(row["_key"], row["value"], self._source, partition, row["_offset"])
                if event.sent_columns:
                    yield event


def _batch_digest(records: pa.Table) -> str:
    """Identifies a micro-batch by the last offset of each partition."""
    last_offsets = records.group_by("partition", use_threads=False).aggregate([("offset", "max")])
    pairs = sorted(zip(last_offsets["partition"].to_pylist(), last_offsets["offset_max"].to_pylist(), strict=True))
    return hashlib.sha256(repr(pairs).encode()).hexdigest()[:16]


def _run_id(run: RunId, query: QueryInfo | None, topic: jjq.Topic | None) -> str:
    """Add the query's description to a run. The writer of the batches before the topic exists is not listed as a job."""
    if query is None or topic is None:
        return str(run)
    info = replace(query, targets=(written_topic(topic),))
    return str(run._replace(query=QueryRecord(info)))


def _writer_id(topic: jjq.Topic | None, query_id: str) -> str:
    """Return the job's writer. Its name has the topic's ID, so that a recreated topic inherits no batches."""
    return f"cdc-{query_id}" if topic is None else f"cdc-{query_id}-{topic.id}"
