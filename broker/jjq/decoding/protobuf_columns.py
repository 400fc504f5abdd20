"""Turns messages that Google's parser has normalised into columns.

ptars only splits one level of messages into numbers and bytes, with a flat descriptor that is built here. Given the real
one, it would drop extensions and defaults, alter some dates, and panic on editions. Everything else is done on arrays.
"""

import functools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, time
from decimal import Decimal
from typing import Any, NamedTuple

import ptars
import pyarrow as pa
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.descriptor import FieldDescriptor as Field
from google.protobuf.message_factory import GetMessageClass

from jjq.base.clock import EARLIEST_US, LATEST_US
from jjq.columns import compute as pc
from jjq.columns.coercion import decimal_rescaler
from jjq.columns.evolution import can_represent
from jjq.columns.provisional import innermost_type
from jjq.columns.schema import MAX_COLUMNS, MAX_DEPTH, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.declared import NEW_COLUMN, NewFieldMode, decimal_from_bytes, field_type
from jjq.decoding.names import column_name
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.protobuf_json import as_dict
from jjq.decoding.protobuf_schemas import is_map_entry
from jjq.decoding.rows import RECORD_ERRORS
from jjq.decoding.sizes import fixed_bytes
from jjq.decoding.values import json_text

_TAG = b"jjq.protobuf"  # field metadata; see `MessageLayout`
_MAX_ITEM_BYTES = 256 << 20  # two bytes of a message can stand for a list item with hundreds of nulls
_MAX_DURATION_S = 315_576_000_000
_NANOS = 999_999_999
_SCALARS = {
    Field.CPPTYPE_INT32: pa.int32(),
    Field.CPPTYPE_INT64: pa.int64(),
    Field.CPPTYPE_UINT32: pa.int64(),
    Field.CPPTYPE_UINT64: pa.decimal128(20, 0),
    Field.CPPTYPE_FLOAT: pa.float32(),
    Field.CPPTYPE_DOUBLE: pa.float64(),
    Field.CPPTYPE_BOOL: pa.bool_(),
    Field.CPPTYPE_STRING: pa.binary(),
}
_PLAIN_TYPES = {
    Field.TYPE_MESSAGE: Field.TYPE_BYTES,
    Field.TYPE_STRING: Field.TYPE_BYTES,
    Field.TYPE_ENUM: Field.TYPE_INT32,
}
# The letter for a field's kind in its tag. Integers, booleans and enums have none.
_FAMILIES = {Field.CPPTYPE_MESSAGE: "m", Field.CPPTYPE_STRING: "s", Field.CPPTYPE_FLOAT: "f", Field.CPPTYPE_DOUBLE: "f"}


class UnfitValues(Exception):
    """Some values of an array cannot be converted. `reasons` says why, by their position."""

    def __init__(self, reasons: Mapping[int, str]) -> None:
        self.reasons = reasons


class TooManyItems(ValueError):
    """The lists of the messages would take too much memory."""


class _Column(NamedTuple):
    """A field's type as a column. `convert` takes the non-null values that ptars has read, and raises UnfitValues."""

    type: pa.DataType
    convert: Callable[[pa.Array], pa.Array]


class _MappedField(NamedTuple):
    tag: str
    full_name: str
    column: str


class MessageLayout:
    """The columns of a message type in a table. Raises ValueError if the type has no such form.

    A field's *tag*, such as `shop.Order/2m/1s`, has the numbers and kinds of the fields that lead to it. `names` has the
    column name for each tag that earlier versions had, and gains the new tags. This lets a renamed field keep its column.
    A reused number has a `+` for each earlier generation in the `history`, and a repeated field has a `*`.
    In each method, `column` is the type that the table has for the value.
    """

    def __init__(
        self, message: Any, table: pa.Schema, names: dict[str, str], history: FieldHistory, new_field_mode: NewFieldMode
    ) -> None:
        self._history = history
        self._new_field_mode = new_field_mode
        self._names_by_tag = dict(names)
        self._enclosing_types: list[Any] = []  # the message types around the current field
        self._field_count = 0
        self._item_bytes = 0
        self.warnings: list[str] = []
        # These are the tags of the columns that this type does not fill, by `_number_path`.
        self._absent_tags: dict[str, list[str]] = {}
        self._mapped_fields: list[_MappedField] = []
        if not _all_fields(message):
            raise ValueError(f"the message {message.full_name} has no fields")
        self.type, self._convert = self._lay_out_struct(message, pa.struct(table), message.full_name)
        names.update(self._names_by_tag)
        self._report_splits(message)

    def _report_splits(self, message: Any) -> None:
        """Warns where a renamed field may have ended up with two columns.

        A rename is not recognised if the field's type or the message's name changed too. Possible renames of the
        message are not reported for each field, since a topic may mix many unrelated types.
        """
        type_warnings: list[str] = []
        other_types = {_root_type(tag) for tag in self._names_by_tag} - {message.full_name}
        for other_type in sorted(other_types):
            _, _, short_name = other_type.rpartition(".")
            if short_name == message.name:
                type_names = " and ".join(sorted([other_type, message.full_name]))
                type_warnings.append(f"{type_names} are different types, so a renamed field may have two columns")
        for tag, field, name in self._mapped_fields:
            for old_tag in self._absent_tags.get(_number_path(tag), ()):
                other_type = _root_type(old_tag)
                prefix = f"{field} has the number that {self._names_by_tag[old_tag]!r} had"
                # A `+` in a tag only marks a reused field number.
                differs_beyond_generation = old_tag.replace("+", "") != tag.replace("+", "")
                if other_type == message.full_name and differs_beyond_generation:
                    self.warnings.append(f"{prefix} with another type; its values are in {name!r}")
                elif not type_warnings and not _has_type(message.file.pool, other_type):
                    type_warnings.append(
                        f"{prefix} in {other_type}; if that type was renamed, each renamed field has two columns"
                    )
        self.warnings += type_warnings

    def convert(self, messages: pa.Array) -> pa.Array:
        self._item_bytes = 0
        return self._convert(messages)

    def _lay_out_struct(self, message: Any, column: pa.DataType, parent: str) -> _Column:
        """Return the struct type and converter for a Protobuf message type.

        `column` is the type that the table has for the message. `parent` is the tag (path of field numbers) that leads
        to it.
        """
        fields = _all_fields(message)
        read_fields = []
        child_columns = []
        arrow_fields: list[pa.Field] = []
        assigned_names: set[str] = set()
        taken_names = {field.name.lower() for field in fields}
        self._learn_stored_names(column)
        self._enclosing_types.append(message)
        for field in fields:
            tag = self._build_tag(field, parent)
            preferred_name = self._choose_column_name(field, tag, column, taken_names)
            name = preferred_name
            while name.lower() in assigned_names:
                name += f"_{field.number}"
            taken_names.add(name.lower())
            assigned_names.add(name.lower())
            self._mapped_fields.append(_MappedField(tag, field.full_name, name))
            if self._new_field_mode is NewFieldMode.IGNORED and field_type(column, name) == NEW_COLUMN:
                continue
            read_fields.append(field)
            child_column = self._lay_out_field(field, innermost_type(field_type(column, name)), tag)
            child_columns.append(child_column)
            metadata = {_TAG: tag} if name == preferred_name else None
            arrow_fields.append(pa.field(name, child_column.type, metadata=metadata))
        self._enclosing_types.pop()
        self._record_absent_fields(column, parent, taken_names)
        if not read_fields:
            return _empty_struct_column(column)
        split = _build_splitter(read_fields)

        def convert(messages: pa.Array) -> pa.Array:
            children = list(map(_convert_nullable, child_columns, split(messages), strict=False))
            return pa.StructArray.from_arrays(children, fields=arrow_fields)

        return _Column(pa.struct(arrow_fields), convert)

    def _learn_stored_names(self, column: pa.DataType) -> None:
        """Add the tags of a stored struct's fields, since another pipe may have created the table."""
        if not pa.types.is_struct(column):
            return
        for field in column:
            if field.metadata and _TAG in field.metadata:
                self._names_by_tag.setdefault(field.metadata[_TAG].decode(), field.name)

    def _build_tag(self, field: Any, parent: str) -> str:
        kind = _FAMILIES.get(field.cpp_type, "")
        generations = "+" * self._history.generation(field)
        repeated = "*" if field.is_repeated else ""
        return f"{parent}/{field.number}{kind}{generations}{repeated}"

    def _record_absent_fields(self, column: pa.DataType, parent: str, taken_names: set[str]) -> None:
        """Record the tags of a stored struct's fields that the message does not fill."""
        if not pa.types.is_struct(column):
            return
        stored_names = {field.name.lower() for field in column}
        absent_names = stored_names - taken_names - {column_name(name).lower() for name in taken_names}
        if not absent_names:
            return
        for tag, name in self._names_by_tag.items():
            if name.lower() in absent_names and _number_path(_parent_tag(tag)) == _number_path(parent):
                self._absent_tags.setdefault(_number_path(tag), []).append(tag)

    def _choose_column_name(self, field: Any, tag: str, column: pa.DataType, taken_names: set[str]) -> str:
        """Choose the column name for a Protobuf field, whose `tag` is the path of field numbers that leads to it.

        If the tag had another name earlier, the field was renamed and keeps its old column. But if the old or the new
        name is in use elsewhere, the fields were renumbered instead, as Kafka Connect does, and the field keeps its own
        name.
        """
        name: str = field.name
        old_name = self._names_by_tag.setdefault(tag, name)
        has_column = field_type(column, name) != NEW_COLUMN
        if old_name.lower() == name.lower() or old_name == column_name(name):
            return name
        # A trailing `*` marks a repeated field.
        tag_with_other_label = tag.removesuffix("*") if field.is_repeated else f"{tag}*"
        if has_column and field_type(column, old_name) == NEW_COLUMN:
            self._names_by_tag[tag] = name
        elif self._names_by_tag.get(tag_with_other_label) == name:
            # The column of this name belongs to the repeated form of a single field, or the reverse.
            has_column = False
        is_renumbered = has_column or old_name.lower() in taken_names or self._had_another_number(name, tag)
        new_name = name if is_renumbered else old_name
        self.warnings.append(f"{field.full_name} has the number that {old_name!r} had; its values are in {new_name!r}")
        return new_name

    def _had_another_number(self, name: str, tag: str) -> bool:
        parent = _parent_tag(tag)
        namesakes = [old_tag for old_tag, old_name in self._names_by_tag.items() if old_name.lower() == name.lower()]
        return any(
            _parent_tag(old_tag) == parent and _number_path(old_tag) != _number_path(tag) for old_tag in namesakes
        )

    def _lay_out_field(self, field: Any, column: pa.DataType, tag: str) -> _Column:
        """Return the column type and converter for a Protobuf field: a single value, a list or a map."""
        self._field_count += 1
        if self._field_count > MAX_COLUMNS or len(self._enclosing_types) > MAX_DEPTH // 2:
            raise ValueError(
                f"at {field.full_name}, it exceeds {MAX_COLUMNS:,} fields or {MAX_DEPTH // 2} levels; "
                "declare a large message's column as string, to get it as JSON"
            )
        if field.type == Field.TYPE_GROUP or field.containing_type.GetOptions().message_set_wire_format:
            raise ValueError(f"the field {field.full_name} is encoded as a group, which is not supported")
        if not field.is_repeated:
            return self._lay_out_value(field, column, tag)
        if not is_map_entry(field.message_type):
            return self._lay_out_repeated([self._lay_out_value(field, column, tag)], lambda items: [items])
        pair = sorted(field.message_type.fields, key=lambda child: child.number)
        return self._lay_out_repeated(
            [self._lay_out_field(child, column, tag) for child in pair], _build_splitter(pair)
        )

    def _lay_out_repeated(self, children: list[_Column], split: Callable[[pa.Array], list[pa.Array]]) -> _Column:
        """Return the list or map type and converter for a repeated field.

        `children` describes a list's item, or a map's key and value, and `split` extracts their arrays from the raw
        items. Map entries are sorted by key, because Google's library orders them differently in each process.
        """
        is_list = len(children) == 1
        types = [child.type for child in children]
        kind = pa.list_(*types) if is_list else pa.map_(*types)
        item_bytes, _ = fixed_bytes([kind.field(0)])

        def convert(lists: pa.Array) -> pa.Array:
            owners = pc.list_parent_indices(lists)
            self._item_bytes += item_bytes * len(owners)
            if self._item_bytes > _MAX_ITEM_BYTES:
                raise TooManyItems(f"its lists would take more than {_MAX_ITEM_BYTES >> 20} MiB as columns")
            items = [
                _convert_children(child, values, owners)
                for child, values in zip(children, split(lists.values), strict=True)
            ]
            if is_list:
                return pa.ListArray.from_arrays(lists.offsets, *items, kind)
            keys, values = items
            entries = pa.table([owners, keys], ["owner", "key"])
            order = pc.sort_indices(entries, [("owner", "ascending"), ("key", "ascending")])
            return pa.MapArray.from_arrays(lists.offsets, keys.take(order), values.take(order), kind)

        return _Column(kind, convert)

    def _lay_out_value(self, field: Any, column: pa.DataType, tag: str) -> _Column:
        """Lay out a single value of a field: a scalar, a well-known type, JSON text or a struct."""
        message = field.message_type
        if message is None:
            return _scalar_column(field, column)
        keeps_fields = pa.types.is_struct(column) or (
            column == NEW_COLUMN and self._new_field_mode is NewFieldMode.PLAIN
        )
        if not keeps_fields and (value_column := _well_known_column(field, column)):
            return value_column
        is_json = message.file.name == "google/protobuf/struct.proto" or column == pa.string()
        is_recursive = message in self._enclosing_types
        if is_json or is_recursive or not _all_fields(message):
            return _map_messages(field, pa.string(), lambda value: _to_json(as_dict(value)))
        return self._lay_out_struct(message, column, tag)


_to_json = json.JSONEncoder(ensure_ascii=False, sort_keys=True, separators=(",", ":")).encode


def _empty_struct_column(column: pa.StructType) -> _Column:
    """Return the form of a message that has none of a struct column's fields."""
    fields = [column.field(0)]  # a struct needs one

    def convert(messages: pa.Array) -> pa.Array:
        return pa.StructArray.from_arrays([pa.nulls(len(messages), field.type) for field in fields], fields=fields)

    return _Column(pa.struct(fields), convert)


def _root_type(tag: str) -> str:
    """Return the message type at which a tag starts, such as `shop.Order`."""
    return tag.partition("/")[0]


def _parent_tag(tag: str) -> str:
    """Return a tag without its last field."""
    return tag.rpartition("/")[0]


def _number_path(tag: str) -> str:
    """A tag without its message type and kinds, such as `/2/1`."""
    return "".join(re.findall(r"/\d+", tag))


def _has_type(pool: Any, name: str) -> bool:
    try:
        pool.FindMessageTypeByName(name)
    except KeyError:
        return False
    return True


def _all_fields(message: Any) -> list[Any]:
    extensions = sorted(message.file.pool.FindAllExtensions(message), key=lambda field: field.number)
    return [*message.fields, *extensions]


@functools.lru_cache(1024)
def _build_flat_reader(shape: tuple[tuple[int, int, bool], ...]) -> Any:
    """Return the ptars reader of a flat message. `shape` has each field's number, type and whether it is repeated."""
    file = descriptor_pb2.FileDescriptorProto(name="flat.proto")
    pool = descriptor_pool.DescriptorPool()
    fields = file.message_type.add(name="Flat").field
    for number, kind, is_repeated in shape:
        label = Field.LABEL_REPEATED if is_repeated else Field.LABEL_OPTIONAL
        fields.add(name=f"f{number}", number=number, type=kind, label=label)
    pool.Add(file)
    flat_message = pool.FindMessageTypeByName("Flat")
    return ptars.HandlerPool([flat_message.file]).get_for_message(flat_message)


def _build_splitter(fields: Sequence[Any]) -> Callable[[pa.Array], list[pa.Array]]:
    """Builds a function that returns the plain values of each field of some messages."""
    shape = tuple((field.number, _PLAIN_TYPES.get(field.type, field.type), field.is_repeated) for field in fields)
    handler = _build_flat_reader(shape)
    defaults = {f"f{field.number}": _default_value(field) for field in fields}

    def split(messages: pa.Array) -> list[pa.Array]:
        try:
            batch = handler.array_to_record_batch(messages)
        except KeyboardInterrupt, SystemExit, MemoryError:
            raise
        except BaseException as error:  # noqa: BLE001 - a Rust panic is no Exception
            raise ValueError(f"invalid Protobuf: {error}") from None
        columns = []
        for name, default in defaults.items():
            values = batch.column(name)
            if default is not None and values.null_count:
                values = values.fill_null(pa.scalar(default, values.type))
            columns.append(values)
        return columns

    return split


def _default_value(field: Any) -> Any:
    """Return the value of an absent field. That is null if the field tracks its presence and declares no default."""
    if is_map_entry(field.containing_type):
        return b"" if field.message_type else field.default_value
    is_null = field.is_repeated or field.containing_oneof or (field.has_presence and not field.has_default_value)
    return None if is_null else field.default_value


def _convert_children(column: _Column, values: pa.Array, owners: pa.Array) -> pa.Array:
    """Converts values, and reports a misfit at its owner's position."""
    try:
        return column.convert(values) if len(values) else pa.array([], column.type)
    except UnfitValues as error:
        raise UnfitValues({owners[index].as_py(): reason for index, reason in error.reasons.items()}) from None


def _convert_nullable(column: _Column, values: pa.Array) -> pa.Array:
    """Convert the values that are present, and keep the nulls between them."""
    if not values.null_count:
        return column.convert(values)
    is_valid = values.is_valid()
    valid_values = _convert_children(column, values.filter(is_valid), pc.indices_nonzero(is_valid))
    positions = pc.replace_with_mask(pa.nulls(len(values), pa.int64()), is_valid, pa.arange(0, len(valid_values)))
    return valid_values.take(positions)


def _map_values(field: Any, kind: pa.DataType, function: Callable[[Any], Any]) -> _Column:
    """Builds a converter that calls `function` once for each distinct value.

    If a call fails, the converter raises UnfitValues with the position of every affected value.
    """

    def convert(values: pa.Array) -> pa.Array:
        dictionary_array = values.dictionary_encode()
        converted_values = []
        reasons = {}
        for code, value in enumerate(dictionary_array.dictionary.to_pylist()):
            try:
                converted_values.append(function(value))
            except (*RECORD_ERRORS, AttributeError, TypeError) as error:
                reasons[code] = f"field {field.full_name} does not fit {kind}: {error}"
        if reasons:
            raise UnfitValues(
                {
                    index: reasons[code]
                    for index, code in enumerate(dictionary_array.indices.to_pylist())
                    if code in reasons
                }
            )
        return pa.array(converted_values, kind).take(dictionary_array.indices)

    return _Column(kind, convert)


def _map_messages(field: Any, kind: pa.DataType, function: Callable[[Any], Any]) -> _Column:
    parse = GetMessageClass(field.message_type).FromString
    return _map_values(field, kind, lambda data: function(parse(data)))


def bytes_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return json_text(data)


def _scalar_column(field: Any, column: pa.DataType) -> _Column:
    """Return the column type and converter for a scalar field. `column` is the table's existing type."""
    if field.type == Field.TYPE_BYTES and column == pa.string():
        return _map_values(field, column, bytes_text)
    if field.enum_type:
        # Iterate in reverse, so that the first name wins if a number has aliases.
        names = {value.number: value.name for value in reversed(field.enum_type.values)}
        return _map_values(field, pa.string(), lambda number: names.get(number) or str(number))
    kind = pa.string() if field.type == Field.TYPE_STRING else _SCALARS[field.cpp_type]

    def convert(values: pa.Array) -> pa.Array:
        try:
            return values.cast(kind)
        except pa.ArrowInvalid:  # proto2's parser lets invalid UTF-8 pass
            return _map_values(field, kind, bytes.decode).convert(values)

    return _Column(kind, convert)


def _well_known_column(field: Any, column: pa.DataType) -> _Column | None:
    """Return the column for a message that stands for one value, such as a timestamp, or None for any other."""
    message = field.message_type
    name = message.full_name if message.full_name == "confluent.type.Decimal" else message.file.name
    match name:
        case "google/protobuf/timestamp.proto":
            return _time_column(field, TIMESTAMP, (EARLIEST_US // 10**6, LATEST_US // 10**6), (0, _NANOS))
        case "google/protobuf/duration.proto":
            return _time_column(field, pa.duration("us"), (-_MAX_DURATION_S, _MAX_DURATION_S), (-_NANOS, _NANOS))
        case "google/protobuf/wrappers.proto":
            wrapped_column = _scalar_column(message.fields[0], column)
            split = _build_splitter(message.fields)
            return _Column(wrapped_column.type, lambda messages: wrapped_column.convert(*split(messages)))
        case "google/type/date.proto":
            return _map_messages(field, pa.date32(), lambda day: date(day.year, day.month, day.day))
        case "google/type/timeofday.proto":
            return _map_messages(field, TIME, lambda t: time(t.hours, t.minutes, t.seconds, t.nanos // 1000))
        case "google/type/decimal.proto":
            return _decimal_column(field, column, lambda number: Decimal(number.value or 0))
        case "confluent.type.Decimal":
            return _decimal_column(field, column, lambda number: decimal_from_bytes(number.value, number.scale))
    return None


def _time_column(field: Any, kind: pa.DataType, *ranges: tuple[int, int]) -> _Column:
    """Build the converter from messages with seconds and nanoseconds to microseconds of type `kind`.

    `ranges` has the allowed (minimum, maximum) of the seconds, and then of the nanoseconds.
    """
    split = _build_splitter(field.message_type.fields)
    million, thousand = pa.array([10**6, 1000], pa.int64())

    def convert(messages: pa.Array) -> pa.Array:
        components = split(messages)
        seconds, nanos = components
        for component, limits in zip(components, ranges, strict=True):
            low, high = pa.array(limits, component.type)
            is_outside = pc.or_(pc.less(component, low), pc.greater(component, high))
            misfit_indices = pc.indices_nonzero(is_outside).to_pylist()
            if misfit_indices:
                raise UnfitValues(
                    dict.fromkeys(misfit_indices, f"field {field.full_name} is outside the range of its type")
                )
        return pc.add(pc.multiply(seconds, million), pc.divide(nanos, thousand)).cast(kind)

    return _Column(kind, convert)


def _decimal_column(field: Any, column: pa.DataType, number_of: Callable[[Any], Decimal]) -> _Column:
    """Return the type and converter for a decimal message, whose value `number_of` extracts.

    Each value has its own scale, so the column's type comes from the table or from Confluent's field option.
    """
    kind = _declared_decimal(field)
    fits_column = pa.types.is_decimal(column) and (kind is None or can_represent(column, kind))
    if fits_column or column == pa.string():
        kind = column
    elif kind is None:
        kind = pa.decimal128(MAX_DIGITS, 18)
    fit: Callable[[Decimal], Any] = str if kind == pa.string() else decimal_rescaler(kind)
    return _map_messages(field, kind, lambda message: fit(number_of(message)))


def _declared_decimal(field: Any) -> pa.DataType | None:
    """Return the type that Confluent's field option declares for a decimal, or None if there is none."""
    try:
        meta = field.file.pool.FindExtensionByName("confluent.field_meta")
        options = GetMessageClass(meta.containing_type).FromString(field.GetOptions().SerializeToString())
        parameters = dict(options.Extensions[meta].params)
        digits = int(parameters.get("precision", MAX_DIGITS))
        scale = int(parameters["scale"])
        return pa.decimal128(digits, scale) if 0 <= scale <= digits <= MAX_DIGITS else pa.string()
    except Exception:  # noqa: BLE001 - the option is missing, or has another form than Confluent's
        return None
