"""Decodes the key and value of a Debezium record, with or without the schema envelope."""

import contextlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns.declared_key import DELETED
from jjq.debezium.columns import contradicts, needs_conversion
from jjq.debezium.placeholder import Placeholder
from jjq.debezium.positions import ChangePosition
from jjq.decoding.connect_types import DECODING_ERRORS, ConnectSchema, column_of, type_name
from jjq.decoding.declared import NEW_COLUMN, DeclaredType
from jjq.errors import SchemaMismatch

SNAPSHOT, CREATE, UPDATE, DELETE, TRUNCATE = "rcudt"  # the values of an event's `op`
TOMBSTONE = "tombstone"
UNREADABLE = "unreadable"
ROUTED_TABLE = "__dbz__physicalTableIdentifier"  # a field that ByLogicalTableRouter adds to keys, but not to rows
_BOOLEAN_FORMS = ("boolean", "int8", "int16")  # MySQL's BOOLEAN is a number after a snapshot, and a boolean after DDL

Key = tuple[Any, ...]  # the values of the key columns, ordered by name

_STORED_AS = "jjq.column"  # in a field's schema: the Arrow type that its values are converted to
_JSON = json.JSONDecoder(parse_float=Decimal)
_OTHER_KEY_FIELD = (
    "; if ByLogicalTableRouter adds it, unset its key.field.name or set key.enforce.uniqueness to false, and take a "
    "new snapshot into a new topic"
)
# What Debezium sends for a NOT NULL column without a value: zero as text, a UUID, bytes, JSON, a time or an interval.
_ZERO = re.compile(r"[0.:Z-]*|A+=+|\{\}|1970-01-01T[0:.]*Z|P(T?0[A-Z])+")
# The element types of the arrays for which Debezium has a placeholder. Arrays of inet and others look like text ones.
_WITH_PLACEHOLDER = (
    "int32",
    "int64",
    "bytes",
    "io.debezium.time.Date",
    "io.debezium.data.Json",
    "io.debezium.data.Uuid",
)


class TableLayout:
    """The columns of one version of a table."""

    def __init__(
        self,
        fields: Mapping[str, ConnectSchema],
        is_declared: bool = False,
        column: Callable[[str, ConnectSchema], DeclaredType] = lambda _, schema: column_of(schema),
        sent: Mapping[str, ConnectSchema] | None = None,
    ) -> None:
        """`fields` has each column's Connect schema, and `column` derives a column's type and converter from it."""
        self.sent = sent or {}  # the fields of the event's own schema
        self.sent_types = {name: type_name(schema) for name, schema in self.sent.items()}
        # Whether the user declared the columns, in which case their order means nothing.
        self.is_declared = is_declared
        self.columns = {name: column(name, schema) for name, schema in fields.items()}
        self.schema = pa.schema([(name, column.type) for name, column in self.columns.items()])
        # Adding a column that has a default or is NOT NULL gives the existing rows a value, without any event.
        self.with_default = {name for name, spec in fields.items() if "default" in spec or not spec.get("optional")}
        self.names = tuple(fields)
        self.required = {name: spec.get("default") for name, spec in fields.items() if not spec.get("optional")}
        # Columns of these types may have a default that their schema does not show.
        self.hides_default = {
            name
            for name, spec in fields.items()
            if spec["type"] in ("array", "map", "struct") or _type_of(spec) == "bytes"
        }
        self.text_arrays = {name for name, spec in fields.items() if _type_of(spec.get("items")) == "string"}
        # For these columns, Debezium may send null instead of its placeholder for an unchanged value.
        self.without_placeholder = [
            name
            for name, spec in fields.items()
            if spec["type"] in ("array", "struct") and _type_of(spec.get("items")) not in _WITH_PLACEHOLDER
        ]


def _type_of(schema: ConnectSchema | None) -> str | None:
    return (schema and (schema.get("name") or schema["type"])) or None


@dataclass(slots=True)
class Event:
    """One change. `row` has only the key columns for a delete, and lacks the `unchanged` columns."""

    op: str
    topic: str
    partition: int
    offset: int
    layout: TableLayout | None = None
    row: dict[str, Any] = field(default_factory=dict)
    key_names: tuple[str, ...] = ()
    unchanged: Sequence[str] = ()
    old_key: dict[str, Any] | None = None  # for an update that changes the key
    table: str = ""
    lsn: int | None = None  # PostgreSQL's log position
    transaction: str = ""  # with `lsn`
    source: Mapping[str, Any] = field(default_factory=dict)
    before: Mapping[str, Any] | None = None  # the old values, in their JSON form
    sent_columns: tuple[str, ...] = ()  # the table's columns; none for a tombstone or a truncate
    skipped: list[tuple[str | None, Any, str]] = field(default_factory=list)  # columns, values and reasons
    is_spared: bool = False  # a delete of another row with this key; `row` is the one that stays
    is_flattened: bool = False
    is_stale: bool = False  # it deletes or needs a row that may have missed a change
    moved_from: dict[str, Any] | None = None  # the former key of a flattened event's row
    index: int = 0  # of the record in a pipe's batch
    sent_ms: int | None = None  # the envelope's time

    @property
    def key(self) -> Key:
        return key_of(self.row, self.key_names)

    @property
    def position(self) -> ChangePosition | None:
        return ChangePosition.of(self.source, self.sent_ms)

    @property
    def is_delete(self) -> bool:
        return self.op in (DELETE, TOMBSTONE) and not self.is_spared

    def error(self, problem: str, job: str = "", pipe: str = "") -> SchemaMismatch:
        """Build an error that names this event. `job` and `pipe` continue the message with the remedy for each."""
        where = f"offset {self.offset} of partition {self.partition} of {self.topic!r}"
        return SchemaMismatch(f"{where}: {problem}{job}", index=self.index, pipe_reason=problem + pipe)

    def forget(self, column: str) -> None:
        """Set a column to null."""
        self.row.pop(column, None)
        self.unchanged = [name for name in self.unchanged if name != column]

    def old_values(self) -> dict[str, Any]:
        """Return the values of `before` that can be decoded."""
        values = {}
        for name, value in (self.before or {}).items():
            with contextlib.suppress(*DECODING_ERRORS):
                values[name] = layout_of(self).columns[name].decode(value)
        return values

    def identity_values(self) -> dict[str, Any]:
        """Return the non-key values that identify a deleted row, if the delete's key may be unreliable.

        With PostgreSQL's REPLICA IDENTITY USING INDEX, only the index's columns have real old values, and the others
        get fillers such as zero. The result is empty for all other events.
        """
        if self.op != DELETE or self.lsn is None or not self.before:
            return {}
        layout = layout_of(self)
        real_names = {name for name, value in self.before.items() if not _is_filler(value, layout.required.get(name))}
        # An identity index has no nullable column.
        if real_names.issuperset(self.key_names) or not real_names <= layout.required.keys():
            return {}
        non_key_names = real_names.difference(self.key_names)
        return {
            name: value
            for name, value in self.old_values().items()
            if name in non_key_names and type(value) is not float
        }


def _is_filler(value: Any, default: Any) -> bool:
    return (
        not value
        or value == default
        or type(value) in (list, dict)
        or bool(type(value) is str and _ZERO.fullmatch(value))
    )


def layout_of(event: Event) -> TableLayout:
    assert event.layout is not None  # only a truncate has none
    return event.layout


class _UnreadableRecord(ValueError):
    """A record that can be skipped, unlike those that show a wrong configuration."""


def key_of(row: Mapping[str, Any], names: Sequence[str]) -> Key:
    return tuple(row[name] for name in sorted(names))


class Decoder:
    """Turns records into events.

    `declared` has the types from --columns, which override those of an envelope. `stored_key` has the key columns of
    the output topic, if it exists. With `skip_invalid`, what cannot be decoded is listed in the event's `skipped`.
    """

    def __init__(
        self, declared: Mapping[str, ConnectSchema], placeholder: str | None, stored_key: pa.Schema, skip_invalid: bool
    ) -> None:
        self._skip_invalid = skip_invalid
        # The declared columns that some event has lacked. Events omit generated columns, for example.
        self._absent_columns: set[str] = set()
        self._declared_schemas = declared
        self._declared_layout = TableLayout(declared, is_declared=True) if declared else None
        self._layouts: list[tuple[Any, TableLayout]] = []
        # A tombstone's key may lack a schema although values have one. It then takes the types of the last event.
        is_plain = all(pa.types.is_integer(kind) or pa.types.is_string(kind) for kind in stored_key.types)
        self._last_layout = (
            TableLayout({column.name: {"type": str(column.type)} for column in stored_key})
            if is_plain
            else TableLayout({})
        )
        self._is_placeholder = Placeholder(placeholder).matches
        self._table: dict[str, pa.DataType] = {}

    def use_table(self, schema: pa.Schema | None) -> None:
        """Record the output's column types, so that each boolean column keeps its stored form: boolean or integer."""
        if (table := {column.name: column.type for column in schema or ()}) != self._table:
            self._table = table
            self._layouts = []

    def decode(self, key: bytes | None, value: bytes | None, topic: str, partition: int, offset: int) -> Event:
        """Decode one record. Raises SchemaMismatch if it cannot be applied exactly."""
        event = Event(TOMBSTONE, topic, partition, offset)
        try:
            self._fill_event(event, self._unwrap(key, f"{topic}-key"), self._unwrap(value, f"{topic}-value"))
        except SchemaMismatch:
            raise
        except _UnreadableRecord as error:
            return self._handle_unreadable(event, value, str(error), "")
        except (*DECODING_ERRORS, AttributeError, RecursionError) as error:
            advice = (
                "; use Kafka Connect's JsonConverter for keys and values, without a transformation that flattens events"
            )
            return self._handle_unreadable(
                event, value, f"this is not a Debezium event ({type(error).__name__}: {error})", advice
            )
        return event

    def _unwrap(self, data: bytes | None, subject: str) -> tuple[Any, Any]:
        return unwrap_json(data)

    def _column_type(self, name: str, schema: ConnectSchema) -> DeclaredType:
        return column_of(schema, schema.get(_STORED_AS, NEW_COLUMN))

    def _handle_unreadable(self, event: Event, value: bytes | None, problem: str, advice: str) -> Event:
        """Raise for a record that cannot be read or, with `skip_invalid`, return an event that reports it."""
        problem += advice
        if not self._skip_invalid:
            raise event.error(f"{problem}. To leave the record out, pass --skip-invalid")
        text = value and value.decode(errors="backslashreplace")
        return Event(
            UNREADABLE,
            event.topic,
            event.partition,
            event.offset,
            skipped=[(None, text, f"a record is left out: {problem}")],
        )

    def _fill_event(self, event: Event, key: tuple[Any, Any], value: tuple[Any, Any]) -> None:
        """Set an event's fields from a record's key and value, which are pairs of schema and payload."""
        key_schema, key_fields = key
        schema, payload = value
        if payload is not None:
            event.op = payload["op"]
            source = payload.get("source") or {}
            if event.op not in (SNAPSHOT, CREATE, UPDATE, DELETE, TRUNCATE):
                raise _UnreadableRecord(f"the operation {short_repr(event.op)} is not a change to a table")
            event.table = ".".join(source[level] for level in ("db", "schema", "table") if source.get(level))
            event.lsn = source["lsn"] if type(source.get("lsn")) is int else None
            event.sent_ms = payload["ts_ms"] if type(payload.get("ts_ms")) is int else None
            event.source = source
            event.transaction = "" if event.lsn is None else str(source.get("txId") or 0)
            if event.op == TRUNCATE:
                return
        if not key_fields:
            raise _UnreadableRecord("the record has no key; give the table a primary key, or set message.key.columns")
        event.key_names = tuple(key_fields.keys())
        # A tombstone has no payload. If its key has no schema either, use the types of the previous event.
        if payload is None and key_schema is None and key_fields.keys() <= self._last_layout.columns.keys():
            event.layout = self._last_layout
        elif payload is None:
            event.layout = self._find_layout(event, key_schema and key_schema["fields"])
        else:
            structs = {struct["field"]: struct for struct in schema["fields"]} if schema else None
            fields = structs and structs["after"]["fields"]
            # Debezium's table router adds this field only to the key, so copy it into the rows.
            if ROUTED_TABLE in key_fields:
                if fields:
                    fields = [*fields, {"field": ROUTED_TABLE, "type": "string"}]
                for side in ("before", "after"):
                    if row := payload.get(side):
                        row[ROUTED_TABLE] = key_fields[ROUTED_TABLE]
            event.layout = self._last_layout = self._find_layout(event, fields)
        layout = event.layout
        if payload is not None:
            event.before = payload.get("before") and dict(payload["before"])
            event.sent_columns = layout.names
        if event.is_delete:
            event.row = self._decode_row(event, layout, key_fields)
        else:
            after = payload["after"]
            event.row = self._decode_row(event, layout, after)
            event.unchanged = [
                name for name, raw_value in after.items() if self._is_placeholder(raw_value, event.row.get(name))
            ]
            for name in event.unchanged:
                event.row.pop(name, None)
            if layout is self._declared_layout and event.lsn is not None and len(after) < len(layout.names):
                for name in sorted(layout.columns.keys() - after.keys() - self._absent_columns):
                    self._absent_columns.add(name)
                    event.skipped.append((name, None, f"column {name!r} is not in the event, so null is stored"))
        # Debezium turns a changed primary key into a delete and a create, but other producers send one update.
        before = payload.get("before") if event.op == UPDATE else None
        null_keys = [name for name in event.key_names if event.row.get(name) is None]
        if null_keys:
            advice = "" if null_keys[0] in layout.columns else _OTHER_KEY_FIELD
            raise _UnreadableRecord(f"the key field {null_keys[0]!r} is null, or is not a column of the table{advice}")
        if before and any(before.get(name) not in (None, payload["after"][name]) for name in event.key_names):
            old_key = {name: before.get(name) for name in event.key_names}
            event.old_key = None if None in old_key.values() else self._decode_row(event, layout, old_key)

    def _find_layout(self, event: Event, fields: Any) -> TableLayout:
        """Return the cached or new layout for an event's schema `fields`, or the declared layout if it has none."""
        if not fields:
            if self._declared_layout is None:
                raise event.error(
                    "the event has no schema, so decimals and times cannot be decoded; set the converters' "
                    "schemas.enable to true, or ",
                    job="pass --columns",
                    pipe="declare all columns in the pipe's schema (--column)",
                )
            return self._declared_layout
        for cache_entry in self._layouts[::-1]:
            if cache_entry[0] == fields:
                return cache_entry[1]
        sent_fields = {spec["field"]: spec for spec in fields}
        schemas = {name: self._choose_field_schema(event, name, spec) for name, spec in sent_fields.items()}
        if DELETED in map(str.lower, schemas):
            raise event.error(f"a keyed topic reserves the column {DELETED}; add it to column.exclude.list")
        self._layouts.append((fields, TableLayout(schemas, column=self._column_type, sent=sent_fields)))
        return self._layouts[-1][1]

    def _choose_field_schema(self, event: Event, name: str, sent_schema: dict[str, Any]) -> ConnectSchema:
        """Return the schema with which to read a field, reconciling the event's schema with any declared type."""
        declaration = self._declared_schemas.get(name)
        # MySQL, whose events have no LSN, sends a BOOLEAN as a number or as a boolean. Keep the column's form.
        if sent_schema["type"] in _BOOLEAN_FORMS and event.lsn is None:
            sent_type = column_of(sent_schema).type
            kind = column_of(declaration).type if declaration else self._table.setdefault(name, sent_type)
            forms_differ = pa.types.is_integer(kind) if sent_type == pa.bool_() else kind == pa.bool_()
            if forms_differ:
                return sent_schema | {_STORED_AS: kind}
        if declaration is None:
            return sent_schema
        if needs_conversion(declaration, sent_schema):
            return sent_schema | {_STORED_AS: column_of(declaration).type}
        if contradicts(declaration, sent_schema):
            description = (
                f"{sent_schema.get('name') or sent_schema['type']} {sent_schema.get('parameters') or ''}".strip()
            )
            raise event.error(f"--columns contradicts the event, in which column {name!r} is {description}")
        return {key: sent_schema[key] for key in ("optional", "default") if key in sent_schema} | dict(declaration)

    def _decode_row(self, event: Event, layout: TableLayout, values: Mapping[str, Any]) -> dict[str, Any]:
        """Convert a row's JSON values to their column types.

        A value that does not fit is omitted if it is Debezium's placeholder. Otherwise it is an error or, with
        `skip_invalid` and outside the key, is listed in `event.skipped`.
        """
        row = {}
        for name, value in values.items():
            if (column := layout.columns.get(name)) is None:
                problem = f"the field {name!r} is not a known column; "
                if layout is not self._declared_layout:
                    raise event.error(f"{problem}remove it from the record's key{_OTHER_KEY_FIELD}")
                advice = "declare it in the pipe's schema (--column), and take a new snapshot if it has a default"
                raise event.error(problem, job="add it to --columns", pipe=advice)
            try:
                row[name] = column.decode(value)
            except DECODING_ERRORS as error:
                if self._is_placeholder(value):
                    continue
                problem = f"column {name!r} takes {column.type}, but {short_repr(value)} does not fit: {error}"
                if not self._skip_invalid:
                    raise event.error(
                        problem,
                        job="; pass --skip-invalid to store null and record the value. To keep it, choose the "
                        "type with --columns, and use a new --output and --checkpoint if that changes the type",
                        pipe="; set on_error to rescue to store null, or rebuild the pipe with another declared type",
                    ) from None
                if name in event.key_names:
                    raise _UnreadableRecord(problem) from None
                event.skipped.append((name, value, f"{problem}, so null is stored"))
        return row


def unwrap_json(data: bytes | None) -> tuple[Any, Any]:
    """Return the schema, if there is one, and the payload."""
    document = None if data is None else _JSON.decode(data.decode())
    if type(document) is dict and document.keys() == {"schema", "payload"} and type(document["schema"]) is not str:
        return document["schema"], document["payload"]
    return None, document
