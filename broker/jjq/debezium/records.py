"""The decoder of Debezium pipes. Beyond JSON envelopes, it takes Avro, flattened events and columns declared in Arrow."""

import contextlib
from collections import Counter
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import pyarrow as pa

from jjq.debezium.avro import AvroRecords
from jjq.debezium.events import (
    CREATE,
    DELETE,
    ROUTED_TABLE,
    UPDATE,
    Decoder,
    Event,
    Key,
    TableLayout,
    layout_of,
    unwrap_json,
)
from jjq.decoding.connect_types import DEBEZIUM, DECIMAL, DECODING_ERRORS, UNTYPED, ConnectSchema, column_of
from jjq.decoding.declared import DeclaredType
from jjq.decoding.values import Converters
from jjq.errors import SchemaMismatch
from jjq.pipe_settings import PipeSettings

SOFT_DELETE = "__deleted"
OLD_KEY_HEADER = "__debezium.oldkey"
_MARKERS = (SOFT_DELETE, "__op")  # fields of a flattened event that are no columns
_SIDES = ("before", "after")
_UNITS = {"ms": "", "us": "Micro", "ns": "Nano"}


class PipeEventDecoder(Decoder):
    """Decodes a pipe's events. The `declared_columns` keep their types. Events without a schema can have no others."""

    def __init__(
        self, settings: PipeSettings, declared_columns: pa.Schema, key: pa.Schema, avro: AvroRecords | None
    ) -> None:
        super().__init__({}, settings.placeholder, key, settings.on_error == "rescue")
        self._types = {field.name: field.type for field in declared_columns}
        self._key = settings.key
        self._avro = avro
        self._converters = Converters(settings.epoch_unit, settings.timezone, False, False)
        self._spellings = {name.lower(): name for name in (*settings.key, *declared_columns.names, *key.names)}
        self._renamings: dict[tuple[str, ...], dict[str, str]] = {}
        self._decoded_keys: dict[bytes | None, Key | None] = {}
        column_types = {name: kind for name, kind in self._types.items() if name not in _MARKERS}
        if fields := {name: _default_encoding(kind, settings) for name, kind in column_types.items()}:
            self._declared_layout = TableLayout(fields, True, self._column_type)
            # Skip the check for new columns with defaults. The pipe already stopped until the user declared them.
            self._declared_layout.with_default.clear()

    def _column_type(self, name: str, schema: ConnectSchema) -> DeclaredType:
        """Return a column's type and converter: the user's declared type if there is one, or else the event's."""
        if (kind := self._types.get(name)) is None:
            return super()._column_type(name, schema)
        # If the raw type is the declared one, ignore the logical type. This lets text hold times such as `infinity`.
        if schema["type"] == str(kind):
            return column_of({"type": schema["type"]})
        if (sent_type := column_of(schema, kind)).type == kind:
            return sent_type
        fit = self._converters.for_type(kind)

        def convert(value: Any) -> Any:
            if isinstance(sent_value := sent_type.convert(value), timedelta):
                raise TypeError("it is an interval")
            # Times become Python's own values, since they are compared with those of stored rows.
            return pa.scalar(fit(sent_value), kind).as_py() if pa.types.is_temporal(kind) else fit(sent_value)

        return DeclaredType(kind, convert)

    def _unwrap(self, data: bytes | None, subject: str) -> tuple[Any, Any]:
        if data is None or data[:1] != b"\0":
            return unwrap_json(data)
        if self._avro is None:
            raise ValueError("it looks like Avro, but the pipe has no registry")
        return self._avro.unwrap(data, subject)

    def _handle_unreadable(self, event: Event, value: bytes | None, problem: str, advice: str) -> Event:
        raise event.error(problem)

    def _fill_event(self, event: Event, key: tuple[Any, Any], value: tuple[Any, Any]) -> None:
        """Fill an event, after restoring the envelope of a flattened record and renaming its columns."""
        key_schema, key_payload = key
        # Connect's ExtractField replaces a key by the value of its only field.
        if len(self._key) == 1 and key_payload is not None and type(key_payload) is not dict:
            key_name = self._key[0]
            if key_schema:
                key_schema = {"fields": [key_schema | {"field": key_name}]}
            key_payload = {key_name: key_payload}
            key = (key_schema, key_payload)
        schema, payload = value
        event.is_flattened = payload is not None and not _is_envelope(payload, key_payload)
        if event.is_flattened:
            schema, payload = _restore_envelope(schema, payload)
        if type(key_payload) is dict and self._find_renames(key_payload):
            if key_schema:
                key_schema = self._rename_struct(key_schema)
            key = (key_schema, self._rename_row(key_payload))
        if payload and any(self._find_renames(payload.get(side) or ()) for side in _SIDES):
            payload |= {side: self._rename_row(payload[side]) for side in _SIDES if payload.get(side)}
        if schema:
            after = next((struct for struct in schema["fields"] if struct["field"] == "after"), None)
            if after:
                schema = {"fields": [self._rename_struct(after)]}
        super()._fill_event(event, key, (schema, payload))
        if event.is_flattened:
            event.transaction = ""

    def _find_renames(self, fields: Iterable[str]) -> dict[str, str]:
        """The declared names that differ from these only in case. Fields that would then collide keep their names."""
        if (renames := self._renamings.get(names := tuple(fields))) is None:
            counts = Counter(map(str.lower, names))
            pairs = ((name, self._spellings.get(name.lower(), name)) for name in names if counts[name.lower()] == 1)
            renames = self._renamings[names] = {old: new for old, new in pairs if old != new}
        return renames

    def _rename_row(self, row: dict[str, Any]) -> dict[str, Any]:
        names = self._find_renames(row)
        return {names.get(name, name): value for name, value in row.items()}

    def _rename_struct(self, schema: dict[str, Any]) -> dict[str, Any]:
        if not (names := self._find_renames([field["field"] for field in schema["fields"]])):
            return schema
        return schema | {"fields": [f | {"field": names.get(f["field"], f["field"])} for f in schema["fields"]]}

    def dead_letter_key(self, data: bytes | None, topic: str) -> Key | None:
        """The key of a rejected record, if it can be read. Its bytes change with the key's schema."""
        if data not in self._decoded_keys:
            try:
                self._decoded_keys[data] = self.decode(data, None, topic, 0, 0).key
            except SchemaMismatch:
                self._decoded_keys[data] = None
        return self._decoded_keys[data]

    def record_old_key(self, event: Event, header: bytes) -> None:
        """Mark an event as the create of a key change, and set its former key from Debezium's old-key header.

        Without a log position, only this header links the create to the delete of the old key.
        """
        event.op = CREATE
        with contextlib.suppress(*DECODING_ERRORS, AttributeError):
            old_key = self._rename_row(unwrap_json(header)[1])
            columns = layout_of(event).columns
            old_key.setdefault(ROUTED_TABLE, event.row.get(ROUTED_TABLE))
            event.moved_from = {name: columns[name].convert(old_key[name]) for name in event.key_names}


def _is_envelope(payload: dict[str, Any], key: Any) -> bool:
    """Whether a payload is Debezium's envelope, and not a flattened event.

    A table's columns can have the names of an envelope's fields, but only a flattened event has its key among them.
    """
    struct_names = [name for name in ("source", *_SIDES) if type(payload.get(name)) is dict]
    if "op" not in payload or not struct_names or SOFT_DELETE in payload:
        return False
    if "source" in struct_names and payload.keys() >= {*_SIDES}:
        return True
    return not (type(key) is dict and key and set(map(str.lower, key)) <= set(map(str.lower, payload)))


def _restore_envelope(schema: Any, payload: dict[str, Any]) -> tuple[Any, Any]:
    """Undoes Debezium's transformation ExtractNewRecordState."""
    is_deleted, op = (payload.pop(name, None) for name in _MARKERS)
    if schema:
        fields = [field for field in schema["fields"] if field["field"] not in _MARKERS]
        schema = {"fields": [{"field": "after", "fields": fields}]}
    source = {"lsn": op and (payload.get("__lsn") or payload.get("__source_lsn"))}
    return schema, {"source": source, "op": DELETE if is_deleted in ("true", True) else op or UPDATE, "after": payload}


def _default_encoding(kind: pa.DataType, settings: PipeSettings) -> ConnectSchema:
    """Return the Connect schema in which Debezium, with its default settings, sends a column of this type."""
    is_ = pa.types
    epoch_unit = settings.epoch_unit
    if is_.is_decimal(kind):
        parameters = {"connect.decimal.precision": kind.precision, "scale": kind.scale}
        return {"type": "bytes", "name": DECIMAL, "parameters": parameters, "decimals": settings.decimals}
    if is_.is_date(kind):
        return {"type": "int32", "name": f"{DEBEZIUM}Date"}
    if is_.is_time(kind) and epoch_unit in _UNITS:
        return {"type": "int64", "name": f"{DEBEZIUM}{_UNITS[epoch_unit]}Time"}
    if is_.is_duration(kind):
        return {"type": "int64", "name": f"{DEBEZIUM}MicroDuration"}
    if is_.is_struct(kind):
        return {
            "type": "struct",
            "fields": [{"field": field.name, **_default_encoding(field.type, settings)} for field in kind],
        }
    if is_.is_list(kind):
        return {"type": "array", "items": _default_encoding(kind.value_type, settings)}
    if is_.is_temporal(kind) or is_.is_map(kind):
        return {"type": UNTYPED}  # read as a plain pipe reads it
    # MySQL sends a BOOLEAN as a boolean or as int8. Naming the opposite type selects a converter that accepts both.
    return {"type": {"bool": "int8", "int8": "boolean", "binary": "bytes"}.get(str(kind), str(kind))}
