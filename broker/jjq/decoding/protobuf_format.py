"""Protobuf values: bare messages of one type, or Confluent's framing with a schema ID and message indexes.

Google's parser reads each message and writes it again. That rejects malformed ones singly, finds unknown fields, and
resolves repeated map keys and oneof members, before `protobuf_columns` converts the batch.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
from google.protobuf.message import DecodeError, EncodeError
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

from jjq.columns.coercion import CONVERSION_ERRORS
from jjq.columns.schema import check_schema
from jjq.decoding import protobuf_schemas as schemas
from jjq.decoding.declared import Unasked, top_level
from jjq.decoding.framing import PREFIX_BYTES, prefix_of, schema_name
from jjq.decoding.narrow_integers import with_declared_integers
from jjq.decoding.protobuf_columns import Layout, Misfits, TooManyItems, bytes_text
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.protobuf_json import as_dict
from jjq.decoding.registry import Registry
from jjq.decoding.rows import Rows
from jjq.decoding.values import json_text
from jjq.errors import StoreError
from jjq.pipe_settings import Decoding

_MAX_READERS = 1000
_MAX_INDEXES = 32
_SAMPLES = 20  # the messages of a batch in which to find the numbers of unknown fields for a warning
_NO_ID = "invalid Protobuf: the value has no schema ID; for bare messages, set proto instead of registry"
_HAS_ID = "; it seems to start with a schema ID, so set registry instead of proto"


class Reader:
    """Reads the messages of one type. Raises ValueError if that has no form as columns."""

    def __init__(
        self, message: Any, table: pa.Schema, names: dict[str, str], history: FieldHistory, unasked: Unasked
    ) -> None:
        self.table = table
        self.name = message.full_name
        self.layout = Layout(message, table, names, history, unasked)
        self.columns = check_schema(top_level(self.layout.type))
        self.parse = GetMessageClass(message).FromString

    def normalised(self, records: dict[int, bytes]) -> tuple[dict[int, bytes], list[int], dict[int, str]]:
        """The valid messages, the indices of those with unknown fields, and the reasons for the invalid ones."""
        valid = {}
        unknown = []
        invalid = {}
        parse = self.parse
        for index, data in records.items():
            try:
                message = parse(data)
                message.DiscardUnknownFields()
                known = valid[index] = message.SerializeToString()  # fails if a required field is missing
            except (DecodeError, EncodeError, ValueError) as error:
                invalid[index] = f"invalid Protobuf: {error}{_HAS_ID * (data[:1] == bytes(1))}"
            else:
                if known != data and parse(data).ByteSize() != len(known):
                    unknown.append(index)
        return valid, unknown, invalid


class ProtobufFormat:
    """See `Layout` for `names`."""

    def __init__(
        self,
        settings: Decoding,
        registry: Registry | None,
        names: dict[str, str],
        history: FieldHistory,
        ignore_new: bool,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._names = names
        self._ignore_new = ignore_new
        self._history = history
        self._unasked = Unasked.IGNORED if ignore_new else Unasked.TYPED
        self._readers: dict[tuple[Any, bool, Unasked], Reader] = {}

    def _message(self, frame: bytes, subject: str | None) -> Any:
        """The type that a frame names. Without indexes, that is the pipe's `message`, or else the first."""
        wanted = self._settings.message
        if self._registry is None:
            return _stored(str(self._settings.proto), wanted)
        schema = self._schema(frame, subject)
        with _unusable():
            if frame == prefix_of(frame):
                return schema.named(wanted) if wanted else schema.indexed([0], None)
            return schema.indexed(_indexes(frame)[0], wanted)

    def _schema(self, frame: bytes, subject: str | None) -> schemas.Schema:
        assert self._registry is not None
        if (name := schema_name(frame, subject)) is None:
            raise ValueError(_NO_ID)
        schema = _registered(self._registry.sources(name, "PROTOBUF"))
        with _unusable():
            if isinstance(schema, str):
                raise ValueError(schema)  # noqa: TRY004 - a cached failure
        return schema

    def learn_versions(self, subject: str, schema_ids: Sequence[int]) -> None:
        """Adds a subject's new versions to the history. The IDs are those of all versions, oldest first."""
        self._history.subject = subject
        for schema_id in schema_ids:
            prefix = schema_id.to_bytes(PREFIX_BYTES)
            if prefix not in self._history.prefixes:
                with contextlib.suppress(ValueError):  # a record of this version is rejected when it is read
                    self._history.add_version(self._schema(prefix, subject).all_messages())
                self._history.prefixes.add(prefix)

    def _update_history(self, frame: bytes) -> None:
        """Reads the subject's versions again if a record's schema is new to the history."""
        subject = self._history.subject
        if self._registry is None or subject is None or prefix_of(frame) in self._history.prefixes:
            return
        with contextlib.suppress(ValueError):  # the subject was deleted, but its schemas may still be served
            self.learn_versions(subject, self._registry.subject_ids(subject))
        self._history.prefixes.add(prefix_of(frame))

    def _note_changes(self, layout: Layout) -> None:
        self._history.changes += [warning for warning in layout.warnings if warning not in self._history.changes]

    def learn_names(self, frame: bytes, subject: str | None, table: pa.Schema) -> None:
        """Notes the field names of all types in a schema, since records may have any of them. Raises ValueError."""
        for message in self._schema(frame, subject).main_messages():
            with contextlib.suppress(ValueError):  # a record of this type is rejected when it is read
                self._note_changes(Layout(message, table, self._names, self._history, self._unasked))

    def _reader(
        self, frame: bytes, subject: str | None, table: pa.Schema, unasked: Unasked, is_key: bool = False
    ) -> Reader:
        message = self._message(frame, subject)
        if (reader := self._readers.get((message, is_key, unasked))) is None or reader.table != table:
            if len(self._readers) >= _MAX_READERS:
                self._readers.clear()
            if not is_key:
                self._update_history(frame)
            with _unusable():
                reader = Reader(message, table, self._names, self._history, unasked)
            self._readers[message, is_key, unasked] = reader
            self._note_changes(reader.layout)
        return reader

    def frame_of(self, data: bytes) -> bytes:
        """What precedes the message. Raises ValueError."""
        return b"" if self._registry is None else data[: _indexes(data)[1]]

    def columns(self, frame: bytes, subject: str | None, table: pa.Schema) -> pa.Schema:
        return self._reader(frame, subject, table, self._unasked).columns

    def value(self, data: bytes, subject: str | None) -> Any:
        """A value in Protobuf's JSON form. Raises ValueError."""
        frame = self.frame_of(data)
        try:
            message = GetMessageClass(self._message(frame, subject)).FromString(data[len(frame) :])
        except DecodeError as error:
            raise ValueError(str(error)) from None
        shown = as_dict(message)
        return shown | _unknown(message) if isinstance(shown, dict) else shown

    def key(self, data: bytes, subject: str | None, columns: Sequence[pa.Field]) -> Any:
        """The value of a key that has this format. Raises ValueError."""
        reader = self._reader(frame := self.frame_of(data), subject, pa.schema(columns), Unasked.TYPED, is_key=True)
        valid, _, invalid = reader.normalised({0: data[len(frame) :]})
        if invalid:
            raise ValueError(invalid[0])
        try:
            value = reader.layout.convert(pa.array([valid[0]], pa.binary()))[0].as_py()
        except Misfits as error:
            raise ValueError(error.reasons[0]) from None
        value = value["value"] if list(value) == ["value"] else value
        return bytes_text(value) if type(value) is bytes and columns[0].type == pa.string() else value

    def read(self, values: pa.Array, indices: pa.Array, rows: Rows, subjects: Sequence[str | None]) -> None:
        by_type: dict[tuple[bytes, str | None], dict[int, bytes]] = {}
        frame = None
        subject = None
        records = {}
        for index, data in zip(indices.to_pylist(), values.to_pylist(), strict=True):
            if frame is None or not data.startswith(frame) or subjects[index] != subject:
                try:
                    frame, subject = self.frame_of(data), subjects[index]
                except ValueError as error:
                    rows.reject(index, error)
                    continue
                records = by_type.setdefault((frame, subject), {})
            records[index] = data[len(frame) :]
        if self._registry is not None:
            self._registry.expect(by_type)
        for name, records in by_type.items():
            self._read_type(*name, records, rows, self._unasked)
            if rows.rescues_new_fields and (misfits := rows.take_rejected(records)):
                self._read_type(*name, misfits, rows, Unasked.PLAIN)

    def _read_type(
        self, frame: bytes, subject: str | None, records: dict[int, bytes], rows: Rows, unasked: Unasked
    ) -> None:
        try:
            reader = self._reader(frame, subject, rows.schema, unasked)
        except ValueError as error:
            for index in records:
                rows.reject(index, error)
            return
        valid, unknown, invalid = reader.normalised(records)
        if rows.rescue:
            rows.set_aside |= {index: _unknown(reader.parse(records[index])) for index in unknown}
        elif not self._settings.max_columns and not self._ignore_new:
            for index in unknown:
                invalid[index] = _lacks(reader, next(iter(_unknown(reader.parse(records[index]))), ""))
                del valid[index]
        by_size = {len(records[index]) - len(valid[index]): index for index in unknown if index in valid}
        for index in itertools.islice(by_size.values(), _SAMPLES):
            advice = ", so the table lacks its values; rebuild the pipe with the producer's schema"
            rows.warnings += [_lacks(reader, path) + advice for path in _unknown(reader.parse(records[index]), False)]
        for index, reason in invalid.items():
            rows.reject(index, ValueError(reason))
        if valid:
            rows.warnings += reader.layout.warnings
            columns = with_declared_integers(reader.columns, rows.schema, rows.declared)
            if not rows.declare_first(columns):
                rows.warnings.append(f"some fields of {reader.name} have no column; raise max_columns")
            _add(reader, valid, rows)


def _add(reader: Reader, messages: dict[int, bytes], rows: Rows) -> None:
    waiting = [messages]
    while waiting:
        if not (messages := waiting.pop()):
            continue
        indices = list(messages)
        try:
            found = reader.layout.convert(pa.array(list(messages.values()), pa.binary()))
        except Misfits as error:
            for at, reason in error.reasons.items():
                rows.reject(indices[at], ValueError(reason))
                del messages[indices[at]]
            waiting.append(messages)
        except ValueError as error:
            if not (half := len(indices) // 2):
                rows.reject(indices[0], error)
                continue
            if isinstance(error, TooManyItems):
                rows.end_before(indices[half])
            waiting += [{index: messages[index] for index in part} for part in (indices[half:], indices[:half])]
        else:
            table = pa.Table.from_arrays(found.flatten(), names=reader.columns.names)
            try:
                rows.add_table(indices, table)
            except CONVERSION_ERRORS:  # the table has other types
                rows.add_objects(dict(zip(indices, found.to_pylist(), strict=True)), infers=False)


@contextlib.contextmanager
def _unusable() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ValueError(f"unusable Protobuf schema: {error}") from None


@functools.lru_cache(256)
def _registered(sources: tuple[tuple[str, str], ...]) -> schemas.Schema | str:
    """A schema or the reason why it is unusable, so that neither is compiled for every batch."""
    try:
        return schemas.from_registry(sources)
    except ValueError as error:
        return str(error)


@functools.lru_cache(256)
def _stored(proto: str, message: str | None) -> Any:
    """Raises StoreError, which delays the pipe: the schema was checked when it was stored, so no record is at fault."""
    try:
        return schemas.from_text(proto).named(message)
    except ValueError as error:
        raise StoreError(f"this process cannot load the Protobuf schema ({error}); upgrade protobuf") from None


def _indexes(data: bytes) -> tuple[list[int], int]:
    """The message indexes and their end. They are zigzag varints after their count, and no index stands for [0]."""
    if (start := len(prefix_of(data))) < PREFIX_BYTES or data[0]:
        raise ValueError(_NO_ID)
    numbers = []
    number = 0
    shift = 0
    for end, byte in enumerate(data[start : start + 2 * _MAX_INDEXES], start + 1):
        number = number | (byte & 0x7F) << shift
        shift = shift + 7
        if number & 1:
            break
        if byte < 0x80:
            numbers.append(number >> 1)
            if len(numbers) > numbers[0]:
                return numbers[1:] or [0], end
            number = shift = 0
    raise ValueError("invalid Protobuf: no valid message indexes follow the schema ID")


def _lacks(reader: Reader, path: str) -> str:
    return f"the schema of {reader.name} does not describe the field {path}"


def _unknown(message: Any, with_positions: bool = True, path: str = "") -> dict[str, Any]:
    """The plain values of unknown fields by their path, such as `stops[0].#7`."""
    found = _by_number(UnknownFieldSet(message), path)
    for field, value in message.ListFields():
        items: Any = enumerate(value) if field.is_repeated else [(None, value)]
        if schemas.is_entry(kind := field.message_type):
            kind = kind.fields_by_number[2].message_type
            items = sorted(value.items())
        for position, item in items if kind else ():
            step = f"[{json_text(position)}]" if with_positions and field.is_repeated else ""
            found |= _unknown(item, with_positions, f"{path}{field.name}{step}.")
    return found


def _by_number(fields: Any, path: str = "") -> dict[str, Any]:
    found: dict[str, Any] = {}
    for field in fields:
        value = field.data if isinstance(field.data, int | bytes) else _by_number(field.data)
        found.setdefault(f"{path}#{field.field_number}", []).append(value)
    return found
