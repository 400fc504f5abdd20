"""Protobuf values: bare messages of one type, or Confluent's framing with a schema ID and message indexes.

Google's parser reads each message and writes it again. That rejects malformed ones singly, finds unknown fields, and
resolves repeated map keys and oneof members, before `protobuf_columns` converts the batch.
"""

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
from jjq.decoding.declared import NewFieldMode, top_level_columns
from jjq.decoding.framing import PREFIX_BYTES, prefix_of, schema_name
from jjq.decoding.narrow_integers import with_declared_integers
from jjq.decoding.protobuf_columns import MessageLayout, TooManyItems, UnfitValues, bytes_text
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.protobuf_json import as_dict
from jjq.decoding.registry import SchemaRegistry
from jjq.decoding.rows import RowCollector
from jjq.decoding.values import json_text
from jjq.errors import StoreError
from jjq.pipe_settings import Decoding

_MAX_READERS = 1000
_MAX_INDEXES = 32
_SAMPLES = 20  # the messages of a batch in which to find the numbers of unknown fields for a warning
_NO_ID = "invalid Protobuf: the value has no schema ID; for bare messages, set proto instead of registry"
_HAS_ID = "; it seems to start with a schema ID, so set registry instead of proto"


class MessageReader:
    """Reads the messages of one type. Raises ValueError if that has no form as columns."""

    def __init__(
        self, message: Any, table: pa.Schema, names: dict[str, str], history: FieldHistory, new_field_mode: NewFieldMode
    ) -> None:
        self.table = table
        self.name = message.full_name
        self.layout = MessageLayout(message, table, names, history, new_field_mode)
        self.columns = check_schema(top_level_columns(self.layout.type))
        self.parse = GetMessageClass(message).FromString

    def normalise_messages(self, records: dict[int, bytes]) -> tuple[dict[int, bytes], list[int], dict[int, str]]:
        """Parses each message and serialises it again without its unknown fields.

        Returns the valid messages by index, the indices of those that lost fields, and the error for each invalid
        message.
        """
        messages = {}
        lossy_indices = []
        errors = {}
        parse = self.parse
        for index, data in records.items():
            try:
                message = parse(data)
                message.DiscardUnknownFields()
                known_bytes = messages[index] = message.SerializeToString()  # fails if a required field is missing
            except (DecodeError, EncodeError, ValueError) as error:
                # A leading zero byte suggests a schema ID, so the error then gets a hint.
                errors[index] = f"invalid Protobuf: {error}{_HAS_ID * (data[:1] == bytes(1))}"
            else:
                if known_bytes != data and parse(data).ByteSize() != len(known_bytes):
                    lossy_indices.append(index)
        return messages, lossy_indices, errors


class ProtobufFormat:
    """Decodes Protobuf keys and values. See `MessageLayout` for `names`."""

    def __init__(
        self,
        settings: Decoding,
        registry: SchemaRegistry | None,
        names: dict[str, str],
        history: FieldHistory,
        ignore_new: bool,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._names_by_tag = names
        self._ignore_new = ignore_new
        self._history = history
        self._new_field_mode = NewFieldMode.IGNORED if ignore_new else NewFieldMode.TYPED
        self._readers: dict[tuple[Any, bool, NewFieldMode], MessageReader] = {}

    def _find_message_type(self, frame: bytes, subject: str | None) -> Any:
        """Returns the message type that a frame (schema ID and message indexes) identifies.

        Without indexes, it is the type in the `message` setting, or else the schema's first type.
        """
        message_name = self._settings.message
        if self._registry is None:
            return _load_stored_message(str(self._settings.proto), message_name)
        schema = self._fetch_schema(frame, subject)
        with _reporting_unusable_schema():
            if frame == prefix_of(frame):
                return schema.message_by_name(message_name) if message_name else schema.message_by_indexes([0], None)
            return schema.message_by_indexes(_parse_indexes(frame)[0], message_name)

    def _fetch_schema(self, frame: bytes, subject: str | None) -> schemas.ProtobufSchema:
        assert self._registry is not None
        if (name := schema_name(frame, subject)) is None:
            raise ValueError(_NO_ID)
        schema = _compile_registered_schema(self._registry.sources(name, "PROTOBUF"))
        with _reporting_unusable_schema():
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
                    self._history.add_version(self._fetch_schema(prefix, subject).all_messages())
                self._history.prefixes.add(prefix)

    def _update_history(self, frame: bytes) -> None:
        """Reads the subject's versions again if a record's schema is new to the history."""
        subject = self._history.subject
        if self._registry is None or subject is None or prefix_of(frame) in self._history.prefixes:
            return
        with contextlib.suppress(ValueError):  # the subject was deleted, but its schemas may still be served
            self.learn_versions(subject, self._registry.subject_ids(subject))
        self._history.prefixes.add(prefix_of(frame))

    def _record_changes(self, layout: MessageLayout) -> None:
        self._history.changes += [warning for warning in layout.warnings if warning not in self._history.changes]

    def learn_names(self, frame: bytes, subject: str | None, table: pa.Schema) -> None:
        """Records the field names of all types in a schema, since records may have any of them. Raises ValueError."""
        for message in self._fetch_schema(frame, subject).main_messages():
            with contextlib.suppress(ValueError):  # a record of this type is rejected when it is read
                self._record_changes(
                    MessageLayout(message, table, self._names_by_tag, self._history, self._new_field_mode)
                )

    def _get_reader(
        self, frame: bytes, subject: str | None, table: pa.Schema, new_field_mode: NewFieldMode, is_key: bool = False
    ) -> MessageReader:
        """Returns the cached reader for a frame's message type, or builds one if the table's columns have changed."""
        message = self._find_message_type(frame, subject)
        if (reader := self._readers.get((message, is_key, new_field_mode))) is None or reader.table != table:
            if len(self._readers) >= _MAX_READERS:
                self._readers.clear()
            if not is_key:
                self._update_history(frame)
            with _reporting_unusable_schema():
                reader = MessageReader(message, table, self._names_by_tag, self._history, new_field_mode)
            self._readers[message, is_key, new_field_mode] = reader
            self._record_changes(reader.layout)
        return reader

    def frame_of(self, data: bytes) -> bytes:
        """Returns the schema ID and indexes before a message, or no bytes without a registry. Raises ValueError."""
        return b"" if self._registry is None else data[: _parse_indexes(data)[1]]

    def columns(self, frame: bytes, subject: str | None, table: pa.Schema) -> pa.Schema:
        return self._get_reader(frame, subject, table, self._new_field_mode).columns

    def value(self, data: bytes, subject: str | None) -> Any:
        """A value in Protobuf's JSON form. Raises ValueError."""
        frame = self.frame_of(data)
        try:
            message = GetMessageClass(self._find_message_type(frame, subject)).FromString(data[len(frame) :])
        except DecodeError as error:
            raise ValueError(str(error)) from None
        json_form = as_dict(message)
        return json_form | _unknown_fields(message) if isinstance(json_form, dict) else json_form

    def key(self, data: bytes, subject: str | None, columns: Sequence[pa.Field]) -> Any:
        """Decodes a Protobuf record key for the given key columns. Raises ValueError."""
        reader = self._get_reader(
            frame := self.frame_of(data), subject, pa.schema(columns), NewFieldMode.TYPED, is_key=True
        )
        messages, _, errors = reader.normalise_messages({0: data[len(frame) :]})
        if errors:
            raise ValueError(errors[0])
        try:
            value = reader.layout.convert(pa.array([messages[0]], pa.binary()))[0].as_py()
        except UnfitValues as error:
            raise ValueError(error.reasons[0]) from None
        # A message whose only field is `value` stands for that field's value.
        value = value["value"] if list(value) == ["value"] else value
        return bytes_text(value) if type(value) is bytes and columns[0].type == pa.string() else value

    def read(self, values: pa.Array, indices: pa.Array, rows: RowCollector, subjects: Sequence[str | None]) -> None:
        """Decodes Protobuf values into `rows`, grouped by type. `indices` has each value's position in the batch."""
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
            self._registry.expect_schemas(by_type)
        for name, records in by_type.items():
            self._read_type(*name, records, rows, self._new_field_mode)
            # A new field of a type such as a date may have rejected these records, so retry with plain new fields.
            if rows.rescues_new_fields and (misfits := rows.take_rejected(records)):
                self._read_type(*name, misfits, rows, NewFieldMode.PLAIN)

    def _read_type(
        self,
        frame: bytes,
        subject: str | None,
        records: dict[int, bytes],
        rows: RowCollector,
        new_field_mode: NewFieldMode,
    ) -> None:
        """Decodes the records of one message type into `rows`.

        Fields that the Protobuf schema lacks are rescued if `rows.rescue` is set. Otherwise they reject the record if
        the table's columns are fixed, unless new fields are ignored. Records that are kept cause a warning.
        """
        try:
            reader = self._get_reader(frame, subject, rows.schema, new_field_mode)
        except ValueError as error:
            for index in records:
                rows.reject(index, error)
            return
        messages, lossy_indices, errors = reader.normalise_messages(records)
        if rows.rescue:
            rows.rescued_values |= {index: _unknown_fields(reader.parse(records[index])) for index in lossy_indices}
        elif not self._settings.max_columns and not self._ignore_new:
            for index in lossy_indices:
                errors[index] = _unknown_field_text(
                    reader, next(iter(_unknown_fields(reader.parse(records[index]))), "")
                )
                del messages[index]
        # To keep the warnings cheap, inspect only one record for each distinct number of lost bytes.
        by_size = {len(records[index]) - len(messages[index]): index for index in lossy_indices if index in messages}
        for index in itertools.islice(by_size.values(), _SAMPLES):
            advice = ", so the table lacks its values; rebuild the pipe with the producer's schema"
            rows.warnings += [
                _unknown_field_text(reader, path) + advice
                for path in _unknown_fields(reader.parse(records[index]), False)
            ]
        for index, reason in errors.items():
            rows.reject(index, ValueError(reason))
        if messages:
            rows.warnings += reader.layout.warnings
            columns = with_declared_integers(reader.columns, rows.schema, rows.declared_columns)
            if not rows.declare_within_limit(columns):
                rows.warnings.append(f"some fields of {reader.name} have no column; raise max_columns")
            _add_messages(reader, messages, rows)


def _add_messages(reader: MessageReader, messages: dict[int, bytes], rows: RowCollector) -> None:
    """Converts messages in bulk and adds them to `rows`, rejecting only those that fail.

    If an error names the bad messages, the rest are retried. Otherwise the batch is halved until the bad message is
    found.
    """
    batches = [messages]
    while batches:
        if not (messages := batches.pop()):
            continue
        indices = list(messages)
        try:
            structs = reader.layout.convert(pa.array(list(messages.values()), pa.binary()))
        except UnfitValues as error:
            for position, reason in error.reasons.items():
                rows.reject(indices[position], ValueError(reason))
                del messages[indices[position]]
            batches.append(messages)
        except ValueError as error:
            if not (half := len(indices) // 2):
                rows.reject(indices[0], error)
                continue
            if isinstance(error, TooManyItems):
                rows.end_before(indices[half])
            batches += [{index: messages[index] for index in subset} for subset in (indices[half:], indices[:half])]
        else:
            table = pa.Table.from_arrays(structs.flatten(), names=reader.columns.names)
            try:
                rows.add_table(indices, table)
            except CONVERSION_ERRORS:  # the table has other types
                rows.add_objects(dict(zip(indices, structs.to_pylist(), strict=True)), infers=False)


@contextlib.contextmanager
def _reporting_unusable_schema() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ValueError(f"unusable Protobuf schema: {error}") from None


@functools.lru_cache(256)
def _compile_registered_schema(sources: tuple[tuple[str, str], ...]) -> schemas.ProtobufSchema | str:
    """A schema or the reason why it is unusable, so that neither is compiled for every batch."""
    try:
        return schemas.from_registry(sources)
    except ValueError as error:
        return str(error)


@functools.lru_cache(256)
def _load_stored_message(proto: str, message: str | None) -> Any:
    """Returns a message type from the schema that a pipe has stored.

    Raises StoreError, which delays the pipe: the schema was checked when it was stored, so no record is at fault.
    """
    try:
        return schemas.from_text(proto).message_by_name(message)
    except ValueError as error:
        raise StoreError(f"this process cannot load the Protobuf schema ({error}); upgrade protobuf") from None


def _parse_indexes(data: bytes) -> tuple[list[int], int]:
    """Returns the message indexes that follow a value's schema ID, and the position after them.

    They are zigzag varints, preceded by their count. A count of zero is short for the indexes [0].
    """
    if (start := len(prefix_of(data))) < PREFIX_BYTES or data[0]:
        raise ValueError(_NO_ID)
    numbers = []
    number = 0
    shift = 0
    for end, byte in enumerate(data[start : start + 2 * _MAX_INDEXES], start + 1):
        number = number | (byte & 0x7F) << shift
        shift = shift + 7
        # An odd zigzag value is negative, which no count or index can be.
        if number & 1:
            break
        if byte < 0x80:
            numbers.append(number >> 1)
            if len(numbers) > numbers[0]:
                return numbers[1:] or [0], end
            number = shift = 0
    raise ValueError("invalid Protobuf: no valid message indexes follow the schema ID")


def _unknown_field_text(reader: MessageReader, path: str) -> str:
    return f"the schema of {reader.name} does not describe the field {path}"


def _unknown_fields(message: Any, with_positions: bool = True, path: str = "") -> dict[str, Any]:
    """Returns the raw values of a message's unknown fields by their path, such as `stops[0].#7`.

    Without `with_positions`, paths omit list indexes and map keys.
    """
    values_by_path = _values_by_number(UnknownFieldSet(message), path)
    for field, value in message.ListFields():
        items: Any = enumerate(value) if field.is_repeated else [(None, value)]
        if schemas.is_map_entry(kind := field.message_type):
            # Field 2 of a map entry is its value. `kind` is None if the values are not messages.
            kind = kind.fields_by_number[2].message_type
            items = sorted(value.items())
        for position, item in items if kind else ():
            step = f"[{json_text(position)}]" if with_positions and field.is_repeated else ""
            values_by_path |= _unknown_fields(item, with_positions, f"{path}{field.name}{step}.")
    return values_by_path


def _values_by_number(fields: Any, path: str = "") -> dict[str, Any]:
    values_by_path: dict[str, Any] = {}
    for field in fields:
        value = field.data if isinstance(field.data, int | bytes) else _values_by_number(field.data)
        values_by_path.setdefault(f"{path}#{field.field_number}", []).append(value)
    return values_by_path
