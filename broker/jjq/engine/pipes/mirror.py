"""The format `debezium`: turns a batch of change events into the rows and deletes that a pipe commits."""

import itertools
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.casting import conform
from jjq.columns.declared_key import DELETED
from jjq.columns.evolution import can_represent, merge_schemas
from jjq.columns.schema import HEADERS
from jjq.debezium import changes
from jjq.debezium.alterations import Alterations, Columns
from jjq.debezium.avro import AvroRecords
from jjq.debezium.events import DELETE, TRUNCATE, Event, Key, layout_of
from jjq.debezium.history import header, headers_of
from jjq.debezium.notes import Note, Notes
from jjq.debezium.placeholder import Placeholder
from jjq.debezium.positions import ChangePosition
from jjq.debezium.records import OLD_KEY_HEADER, SOFT_DELETE, PipeEventDecoder
from jjq.debezium.snapshots import RepeatedSnapshot, SnapshotTracker
from jjq.debezium.type_changes import TypeChangeChecker, types_from_json, types_to_json
from jjq.decoding.extras import require_extra
from jjq.decoding.framing import KEY_HEADER, VALUE_HEADER, prepend_schema_ids
from jjq.decoding.inference import count_columns
from jjq.decoding.names import RESCUED, SOURCE_COLUMNS, column_name
from jjq.decoding.registry import SchemaRegistry
from jjq.decoding.rows import DecodedBatch
from jjq.decoding.values import json_text, reason_of
from jjq.engine.pipes import gaps
from jjq.engine.pipes.source_position_columns import SOURCE_POSITION, SOURCE_TOPIC
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.pipe_settings import PipeSettings
from jjq.scans.history import has_had_records

_OWN_COLUMNS = (DELETED, RESCUED.name, *SOURCE_COLUMNS.names)
_AFTER_DEAD_LETTER = (
    "an unchanged value may be that of an earlier dead letter of this key; first retry the dead letters with a pipe "
    "from their topic, or set on_error to dead_letter and take a new snapshot"
)
type _DeadLetterPositions = Mapping[bytes | None, tuple[int, int]]  # see `DeadLetterKeys.latest_positions`


class BlockingEvent(Exception):
    """An event is valid, but the table would be wrong after it. This stops a pipe, whatever its `on_error`."""

    def __init__(self, index: int, reason: str) -> None:
        self.index = index
        self.reason = reason


class MirroredBatch(NamedTuple):
    """The result of a batch of change events.

    A record can give any number of `rows`, whose last column is `_headers`. The next batch needs the `state`.
    The `warnings` are to be stored, so they lack the values and counts that the `log_messages` have.
    """

    rows: DecodedBatch
    key: tuple[str, ...]
    state: dict[str, Any]
    warnings: list[str]
    log_messages: list[str]


class Mirror:
    """Decodes the change events of one pipe, so that its target follows a database table."""

    def __init__(self, settings: PipeSettings, registry_wait_s: float | None) -> None:
        self._settings = settings
        self._rescues = settings.on_error == "rescue"
        self._avro = (
            None if settings.registry is None else AvroRecords(SchemaRegistry(settings.registry, registry_wait_s))
        )
        self._decoder: PipeEventDecoder | None = None
        self._declared_columns: pa.Schema | None = None  # the columns that the decoder was given

    def end_batch(self) -> None:
        if self._avro is not None:
            self._avro.registry.forget_missing()

    def decode(
        self,
        records: pa.RecordBatch,
        earlier_rejections: Mapping[int, str],
        target: Topic | None,
        declared_schema: pa.Schema,
        state: Mapping[str, Any],
        *,
        is_ordered: bool,
        read_dead_letter_positions: Callable[[], _DeadLetterPositions],
        losses: Mapping[str, gaps.SourceLosses],
    ) -> MirroredBatch:
        """Turns change events into rows and deletes. Raises BlockingEvent if an event would make the table wrong.

        `records` has the `SOURCE_COLUMNS`. `is_ordered` is true if the source topic has one partition.
        `earlier_rejections` maps the index of each record that is already rejected to the reason. `state` is from the
        previous batch. `read_dead_letter_positions` and `losses` show which rows may have missed a change; see `gaps`.
        """
        if self._decoder is None or self._declared_columns != declared_schema:
            self._decoder = PipeEventDecoder(self._settings, declared_schema, changes.key_schema(target), self._avro)
            self._declared_columns = declared_schema
        target_schema = None if target is None else target.schema
        self._decoder.use_table(target_schema)
        truncates = dict(state.get("truncates", {}))
        rejections = dict(earlier_rejections)
        notes = Notes()
        events = list(self._decode_events(self._decoder, records, rejections))
        events = gaps.without_outdated(events, target, self._settings.source)
        skipped_positions = self._check_gaps(
            records, events, rejections, target, state.get("skipped", {}), read_dead_letter_positions
        )
        events = [event for event in events if event.index not in rejections]
        key = target.key if target else self._settings.key
        if not key:
            key = next((event.key_names for event in events if event.key_names), ())
        may_have_rows = state.get("tables") or (
            target and has_had_records(target.row, (offsets.end for offsets in target.offsets()))
        )
        stored_table = target if may_have_rows else None
        allows_changes = bool(self._settings.allow_new_columns)
        described_events = [event for event in events if event.sent_columns]
        table_columns = _last_columns(state, described_events, stored_table, declared_schema)
        types = types_from_json(state.get("types", {}))
        stored_schema = None if stored_table is None else stored_table.schema
        type_changes = TypeChangeChecker(types, stored_schema, declared_schema, notes, allow_new_columns=allows_changes)
        alterations = Alterations(stored_table, table_columns, notes, allowed=allows_changes, ignored=_OWN_COLUMNS)
        try:
            changes.check_key(self._settings.target, key, events)
            if target is not None and losses:
                gaps.flag_stale_events(events, losses, target)
            current_schema = declared_schema if target is None else target.schema
            schema = self._merge_event_schemas(current_schema, events)
            alterations.check(described_events, is_ordered=is_ordered)
            type_changes.check(described_events, is_ordered=is_ordered)
            queues = [deque(events)] if is_ordered else _split_into_queues(events, truncates)
            planned_events = changes.plan_changes(
                stored_table,
                queues,
                notes,
                skip_invalid=self._rescues,
                allow_new_columns=allows_changes,
                truncate_lsns=[lsn for lsn, _ in truncates.values()],
            )
            if target is None and all(event.is_delete for event in planned_events):
                # Deletes alone create no table, but rows that a truncate has removed do.
                planned_events = [replace(event, op=DELETE) for event in described_events if not event.is_delete][:1]
            rows = _build_rows(
                schema, planned_events, records, self._collect_rescued_values(events, notes), alterations
            )
        except SchemaMismatch as error:
            if "pipe_reason" not in error.details:
                raise
            raise BlockingEvent(error.details["index"], _reason(error)) from None
        snapshots = SnapshotTracker(state.get("snapshots", {}), has_rows=stored_table is not None)
        for repeat in snapshots.find_repeats(event for event in events if event.topic == self._settings.source):
            is_one_sequence = is_ordered and len(table_columns) == 1
            notes.add("snapshot", repeat.event, self._snapshot_warning(repeat, is_one_sequence=is_one_sequence))
        state = {
            **_columns_as_state(table_columns),
            "types": types_to_json(types),
            "truncates": truncates,
            "skipped": skipped_positions,
            "snapshots": snapshots.state,
        }
        warnings = list(map(_stored_warning, notes.all))
        log_messages = [f"{text} ({where})" for text, where in notes.summary()]
        return MirroredBatch(rows._replace(rejected=rejections), key, state, warnings, log_messages)

    def _snapshot_warning(self, repeat: RepeatedSnapshot, *, is_one_sequence: bool) -> str:
        """Returns the warning for a repeated Debezium snapshot, with advice on removing the outdated rows.

        With `is_one_sequence`, the source has one table and one partition, so an offset can identify those rows.
        """
        problem = "Debezium took another snapshot, so the table may keep rows that the database has deleted"
        if not (is_one_sequence and repeat.is_first_event):
            return f"{problem}; take a new snapshot into a new topic"
        condition = f"_source_topic = '{self._settings.source}' AND _source_offset < {repeat.event.offset}"
        return (
            f"{problem}; if the snapshot had no filter, wait until it has ended and the pipe has caught up, retry any "
            f'dead letters, and run `jjq topic delete-rows {self._settings.target} --where "{condition}"`'
        )

    def _check_gaps(
        self,
        records: pa.RecordBatch,
        events: Sequence[Event],
        rejections: dict[int, str],
        target: Topic | None,
        skipped_positions: dict[str, list[int]],
        read_dead_letter_positions: Callable[[], _DeadLetterPositions],
    ) -> dict[str, list[int]]:
        """Finds the events whose stored row has missed a change. Rejects such updates, and marks such deletes stale.

        A delete matters because a change of key arrives as a delete and a create. `skipped_positions` has the source
        position of each key's last skipped record, and outlasts the dead letters. The result is `skipped_positions`
        with this batch's skipped records added.
        """

        def digest(key: bytes | None) -> str:
            assert self._decoder is not None
            topic = records[SOURCE_TOPIC][0].as_py()
            return gaps.key_digest(self._decoder.dead_letter_key(key, topic))

        def rejected_keys() -> dict[int, str]:
            headers = records["_headers"] if self._avro else None
            keys = prepend_schema_ids(records["_key"], headers, KEY_HEADER)
            return {index: digest(keys[index].as_py()) for index in sorted(rejections)}

        if any(event.unchanged or event.is_delete for event in events):
            gap_positions = list(skipped_positions.items())
            gap_positions += [(digest(key), list(position)) for key, position in read_dead_letter_positions().items()]
            if gap_positions or rejections:
                last_gaps = dict(sorted(gap_positions))  # keeps the highest position of each key
                for event in gaps.find_events_after_gaps(events, rejected_keys(), last_gaps, target):
                    if event.is_delete:
                        event.is_stale = True
                    else:
                        rejections[event.index] = _AFTER_DEAD_LETTER
        new_positions = {}
        if self._settings.on_rejection == "stop":
            for index, key_digest in rejected_keys().items():
                new_positions[key_digest] = [records[name][index].as_py() for name in SOURCE_POSITION]
        return skipped_positions | new_positions

    def _decode_events(
        self, decoder: PipeEventDecoder, records: pa.RecordBatch, rejections: dict[int, str]
    ) -> Iterator[Event]:
        """Yields the event of each record that is not in `rejections`. Adds undecodable records to `rejections`."""
        ids = records["_headers"] if self._avro else None
        columns = [
            prepend_schema_ids(records["_key"], ids, KEY_HEADER),
            prepend_schema_ids(records["value"], ids, VALUE_HEADER),
        ]
        columns += records.select(SOURCE_COLUMNS.names).columns
        rows = list(zip(*(column.to_pylist() for column in columns), strict=True))
        if self._avro is not None:
            require_extra("avro")
            self._avro.registry.expect_schemas((key, f"{topic}-key") for key, _, topic, _, _ in rows if key)
            self._avro.registry.expect_schemas((value, f"{topic}-value") for _, value, topic, _, _ in rows if value)
        for index, row in enumerate(rows):
            if index in rejections:
                continue
            try:
                event = decoder.decode(*row)
            except SchemaMismatch as error:
                rejections[index] = _reason(error)
                continue
            event.index = index
            if event.is_flattened and event.unchanged:
                headers = records["_headers"][index].as_py()
                old_key = header({"_headers": headers}, OLD_KEY_HEADER) if headers else None
                if old_key:
                    decoder.record_old_key(event, old_key)
            yield event

    def _merge_event_schemas(self, current_schema: pa.Schema, events: Sequence[Event]) -> pa.Schema:
        """The target's columns, with those that the events add or widen."""
        schema = pa.schema(field for field in current_schema if field.name not in _OWN_COLUMNS)
        limit = max(self._settings.max_columns, count_columns(schema))
        seen_layouts = set()
        for event in events:
            if event.layout is None or event.layout in seen_layouts:
                continue
            seen_layouts.add(event.layout)
            try:
                for name in event.layout.names:
                    if name != column_name(name) or name == RESCUED.name:
                        raise SchemaMismatch(f"the name {name!r} is reserved")
                schema = merge_schemas(schema, event.layout.schema)
            except InvalidArgument as error:
                raise event.error(f"{error.message}; add the column to the connector's column.exclude.list") from None
            types = {field.name.lower(): field.type for field in schema}
            for field in event.layout.schema:
                kind = types[field.name.lower()]
                if not can_represent(kind, field.type):
                    raise event.error(
                        f"column {field.name!r} is {field.type} in the event, but {kind} in the table; rebuild the pipe "
                        "with a declared type that takes both"
                    )
            if count_columns(schema) > limit:
                raise event.error(f"its new fields would exceed the limit of {limit:,} columns; raise max_columns")
        fields = [*schema, pa.field(DELETED, pa.bool_())]
        if self._rescues:
            fields.append(RESCUED)
        return pa.schema([*fields, *SOURCE_COLUMNS])

    def _collect_rescued_values(self, events: Sequence[Event], notes: Notes) -> dict[int, str] | None:
        """Returns the values that became null, as JSON by record index, or None if the pipe does not rescue.

        It also adds a note for each value that an event skipped, and raises an error for a delete that matches no row.
        """
        rescued_by_index: dict[int, dict[str | None, Any]] = {}
        for note in notes.all:
            if note.kind == "event":  # a delete that matches no row
                raise note.event.error(note.message)
            if note.kind == "value":
                rescued_by_index.setdefault(note.event.index, {})[note.column] = None
        for event in events:
            for column, value, problem in event.skipped:
                notes.add("value", event, problem, column, value)
                if value is not None:
                    rescued_by_index.setdefault(event.index, {})[column] = value
        if not self._rescues:
            return None
        return {index: json_text(values) for index, values in rescued_by_index.items()}


def without_placeholders(decoded: DecodedBatch, placeholder: Placeholder) -> DecodedBatch:
    """Rejects the rows that contain Debezium's placeholder for an unchanged value.

    A keyed pipe whose format is not `debezium` would otherwise overwrite the stored value with the placeholder.
    """
    for index, name in enumerate(decoded.schema.names):
        column = decoded.columns[index]
        if name == RESCUED.name and column.type == RESCUED.type:
            rows = pc.indices_nonzero(pc.match_substring(column, json_text(placeholder.text))).to_pylist()
        else:
            rows = placeholder.rows_in(column)
        if rows:
            has_placeholder = pc.is_in(pa.arange(0, len(column)), pa.array(rows, pa.int64()))
            decoded = decoded.filter_rows(
                pc.invert(has_placeholder),
                f"column {name!r} has Debezium's placeholder for an unchanged value; to keep the stored value, alter "
                "the pipe to the format debezium",
            )
    return decoded


def _stored_warning(note: Note) -> str:
    if note.value is None:
        return note.message
    return f"column {note.column!r} has null in place of values that do not fit its type; they are in {RESCUED.name}"


def _reason(error: SchemaMismatch) -> str:
    """Returns the text that a dead letter or a stopped pipe shows for an error."""
    return reason_of(ValueError(error.details.get("pipe_reason", error.message)))


def _columns_as_state(table_columns: Mapping[str, Columns]) -> dict[str, Any]:
    """Returns the last columns of each source table in the stored form that `_last_columns` reads."""
    tables: dict[str, list[Any]] = {}
    times = {}
    sent_times = {}
    for table, (names, position) in table_columns.items():
        if position is None:
            tables[table] = [list(names), None]
        else:
            tables[table] = [list(names), position.number]
            times[table] = position.time_ms
            sent_times[table] = position.sent_ms
    return {"tables": tables, "times": times, "sent": sent_times}


def _last_columns(
    state: Mapping[str, Any], events: Sequence[Event], stored_table: Topic | None, declared_schema: pa.Schema
) -> dict[str, Columns]:
    """Returns the columns that each source table had before this batch.

    For a source table that is new to the pipe, the target shows which columns it had, but not their order.
    """
    times = state.get("times", {})
    sent_times = state.get("sent", {})
    table_columns: dict[str, Columns] = {}
    for table, (names, number) in state.get("tables", {}).items():
        position = None if number is None else ChangePosition(number, times.get(table), sent_times.get(table))
        table_columns[table] = Columns(names, position)
    for event in events:
        if event.table in table_columns:
            continue
        sent_names = event.sent_columns
        stored_names = sent_names if stored_table is None else pa.schema(stored_table.schema).names
        other_names = [
            name
            for name in stored_names
            if name not in (*sent_names, *declared_schema.names, *_OWN_COLUMNS, SOFT_DELETE)
        ]
        still_sent = [name for name in sent_names if name in stored_names]
        table_columns[event.table] = Columns([*still_sent, *other_names])
    return table_columns


def _split_into_queues(events: Sequence[Event], truncates: dict[str, list[int]]) -> list[deque[Event]]:
    """Splits the events of several partitions into queues: one for the truncates, and then one for each partition.

    Events that a truncate has removed are left out. A key that is in several partitions stays in one queue.

    `truncates` has the log position (LSN) and time of each table's last truncate, and is updated. The time is needed
    because a new database server starts its log again, so a low LSN need not mean an earlier event.
    """
    truncate_queue = deque(event for event in events if event.op == TRUNCATE)
    for event in truncate_queue:
        lsn, time = truncates.get(event.table, (0, 0))
        if event.lsn is None or (event.lsn < lsn and _change_time_ms(event) > time):
            raise changes.unordered_error(event)
        truncates[event.table] = max([lsn, time], [event.lsn, _change_time_ms(event)])
    queues: dict[int, deque[Event]] = {}
    first_partitions: dict[Key, int] = {}
    for event in events:
        if event.op == TRUNCATE:
            continue
        lsn, time = truncates.get(event.table, (0, -1))
        if event.old_key or (event.lsn is None and _change_time_ms(event) <= time):
            raise changes.unordered_error(event)
        event.moved_from = None  # the old key's partition may be ahead or behind
        follows_truncate = (event.lsn or 0) > lsn or _change_time_ms(event) > time
        if follows_truncate:
            partition = first_partitions.setdefault(event.key, event.partition)
            queues.setdefault(partition, deque()).append(event)
    return [truncate_queue, *queues.values()]


def _change_time_ms(event: Event) -> int:
    """Returns the time of the change in the database, in milliseconds, or 0 if the event has none."""
    time = event.source.get("ts_ms")
    return time if type(time) is int else 0


def _build_rows(
    schema: pa.Schema,
    events: Sequence[Event],
    records: pa.RecordBatch,
    rescued_values: Mapping[int, str] | None,
    alterations: Alterations,
) -> DecodedBatch:
    """Builds the rows to commit: the stored rows that must change after an ALTER TABLE, and then one for each event."""
    tables = [schema.empty_table()]
    headers = [pa.array([], HEADERS)]
    indices = []
    for stored_rows, stored_headers in alterations.corrections():  # these keep their source position
        if RESCUED.name in stored_rows.schema.names and RESCUED.name not in schema.names:
            schema = schema.append(RESCUED)
        tables.append(pa.table(stored_rows))
        headers.append(stored_headers)
        indices += [0] * len(stored_rows)
    for layout, group in itertools.groupby(events, layout_of):
        run = list(group)
        sources = records.select([*SOURCE_COLUMNS.names, "_headers"]).take([event.index for event in run])
        table = changes.table_of(layout, run)
        for name in SOURCE_COLUMNS.names:
            table = table.append_column(name, sources[name])
        if rescued_values is not None:
            table = table.append_column(
                RESCUED, pa.array([rescued_values.get(event.index) for event in run], RESCUED.type)
            )
        tables.append(table)
        event_headers = pa.array(map(headers_of, run), HEADERS)
        headers.append(_concat_row_lists(event_headers, sources["_headers"]))
        indices += [event.index for event in run]
    table = pa.concat_tables(conform(chunk, schema) for chunk in tables)
    columns = [*(column.combine_chunks() for column in table.columns), pa.concat_arrays(headers)]
    return DecodedBatch(schema.append(pa.field("_headers", HEADERS)), columns, pa.array(indices, pa.int64()), {})


def _concat_row_lists(first: pa.Array, second: pa.Array) -> pa.Array:
    """Concatenates two lists in each row. Both arrays start at offset 0, and have no items under a null."""
    row_of_item = pa.concat_arrays([pc.list_parent_indices(first), pc.list_parent_indices(second)])
    order = pc.sort_indices(row_of_item)
    items = pa.concat_arrays([first.flatten(), second.flatten()]).take(order)
    return pa.ListArray.from_arrays(pc.add(first.offsets, second.offsets), items, first.type)
