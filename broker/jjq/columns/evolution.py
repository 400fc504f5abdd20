"""Schema changes. A topic's newest schema holds every value of its earlier ones, so files are never rewritten."""

import base64
import json
from collections.abc import Iterable, Iterator

import pyarrow as pa

from jjq.columns.casting import convert
from jjq.columns.keys import KEY_FORM, keep_key_form
from jjq.columns.schema import (
    MAX_DIGITS,
    check_limits,
    check_schema,
    is_list,
    match_names,
    stored_type_of,
    value_type_of,
)
from jjq.errors import InvalidArgument, SchemaMismatch

_INTEGER_DIGITS = {8: 3, 16: 5, 32: 10, 64: 19}  # by bit width
_NO_SCHEMA = "cannot add columns because the topic has no schema; create a topic with one and replay into it"


def add_columns(schema: pa.Schema | None, new_columns: pa.Schema) -> pa.Schema:
    """Return the schema with columns added at the end. Raises SchemaMismatch for any other change."""
    fields_by_name = {field.name.lower(): field for field in schema or ()}
    for field in new_columns:
        old_field = fields_by_name.get(field.name.lower(), field)
        if old_field.name != field.name or old_field.type != field.type:
            raise SchemaMismatch(
                f"column {old_field.name!r} is {old_field.type} and cannot become {field.name!r} of {field.type}; this change "
                "can only add columns. To widen a type, write data with merge_schema"
            )
    return merge_schemas(schema, new_columns)


def change_columns(schema: pa.Schema | None, changes: pa.Schema) -> pa.Schema:
    """Return the schema with the wider types and new metadata that `changes` gives for existing columns.

    Raises SchemaMismatch for any other change.
    """
    fields = {field.name: field for field in schema or ()}
    for name, field in zip(match_names(changes.names, list(fields)), changes, strict=True):
        if (old_field := fields.get(name)) is None:
            raise SchemaMismatch(f"the topic has no column {name!r} to change; add it instead")
        target_type = stored_type_of(field.type, name)
        new_field = keep_key_form(old_field, _merge_field(old_field, field))
        has_target_type = can_represent(target_type, new_field.type) and can_represent(new_field.type, target_type)
        if not has_target_type:
            raise SchemaMismatch(
                f"column {name!r} is {old_field.type} and cannot become {field.type}; a type can only be widened. For other "
                "changes, replace the topic with a converted copy"
            )
        if field.metadata is not None and _is_opaque(field) == _is_opaque(old_field):
            # Take the caller's metadata, but preserve the key form, which keeps the text of record keys stable.
            key_form = {key: value for key, value in (new_field.metadata or {}).items() if key == KEY_FORM}
            new_field = new_field.with_metadata(
                {key: value for key, value in field.metadata.items() if key != KEY_FORM} | key_form
            )
        fields[name] = new_field
    return check_schema(pa.schema(fields.values()))


def merge_schemas(schema: pa.Schema | None, input_schema: pa.Schema) -> pa.Schema:
    """Add the columns and nested fields that `schema` lacks, and widen its types to hold the input's values.

    Existing fields keep their spelling, order and metadata. If no type can hold both the old and the new values, the
    old type stays, and `cast` later decides whether the data fits. Raises SchemaMismatch for invalid new fields.
    """
    if schema is None:
        raise SchemaMismatch(_NO_SCHEMA)
    check_limits(input_schema)
    fields = _merge_fields(schema, input_schema)
    return check_schema(pa.schema([*map(keep_key_form, schema, fields, strict=False), *fields[len(schema) :]]))


def _merge_fields(old_fields: Iterable[pa.Field], input_fields: pa.Schema | pa.StructType) -> list[pa.Field]:
    fields = {field.name: field for field in old_fields}
    for name, field in zip(match_names(input_fields.names, list(fields)), input_fields, strict=True):
        fields[name] = _merge_field(fields[name], field) if name in fields else field
    return list(fields.values())


def _is_opaque(field: pa.Field) -> bool:
    """Whether the field stores a Spark type such as variant, whose layout must not change."""
    try:
        return not {"type", "udt"}.isdisjoint(json.loads((field.metadata or {}).get(b"jjq.spark", b"{}")))
    except ValueError, TypeError:
        return False


def _merge_field(field: pa.Field, input_field: pa.Field) -> pa.Field:
    """Widen a field's type to hold the values of `input_field` too. A type that cannot be widened stays as it is."""
    old_type = field.type
    input_type = value_type_of(input_field.type)
    if _is_opaque(field) or (pa.types.is_struct(input_type) and _is_opaque(input_field)):
        return field
    if pa.types.is_struct(old_type) and pa.types.is_struct(input_type):
        return field.with_type(pa.struct(_merge_fields(old_type, input_type)))
    if pa.types.is_map(old_type) and pa.types.is_map(input_type):
        key = _merge_field(old_type.key_field, input_type.key_field)
        item = _merge_field(old_type.item_field, input_type.item_field)
        return field.with_type(pa.map_(key, item))
    if pa.types.is_list(old_type) and is_list(input_type):
        return field.with_type(pa.list_(_merge_field(old_type.value_field, input_type.value_field)))
    if not (pa.types.is_integer(input_type) or pa.types.is_floating(input_type) or pa.types.is_decimal(input_type)):
        return field
    input_type = stored_type_of(input_type, field.name)
    candidates = [old_type, input_type, pa.float64()]
    if (old_digits := _digit_counts(old_type)) and (input_digits := _digit_counts(input_type)):
        integer_digits, scale = map(max, old_digits, input_digits, strict=False)
        candidates.append(pa.decimal128(min(integer_digits + scale, MAX_DIGITS), scale))
    for candidate in candidates:
        if can_represent(candidate, old_type) and can_represent(candidate, input_type):
            return field.with_type(candidate)
    return field.with_type(old_type)


def _digit_counts(kind: pa.DataType) -> tuple[int, int] | None:
    """The digits of an exact numeric type before and after the decimal point."""
    if pa.types.is_signed_integer(kind):
        return _INTEGER_DIGITS[kind.bit_width], 0
    return (kind.precision - kind.scale, kind.scale) if pa.types.is_decimal128(kind) else None


def can_represent(wide_type: pa.DataType, narrow_type: pa.DataType) -> bool:
    """Whether one stored type can represent every value of another exactly."""
    is_ = pa.types
    if wide_type == narrow_type:
        return True
    if is_.is_struct(wide_type) and is_.is_struct(narrow_type):
        return can_represent_fields(wide_type, narrow_type)
    if (is_.is_list(wide_type) or is_.is_map(wide_type)) and wide_type.id == narrow_type.id:
        return can_represent(wide_type.field(0).type, narrow_type.field(0).type)
    if is_.is_decimal128(wide_type) and (digits := _digit_counts(narrow_type)):
        return bool(digits[0] <= wide_type.precision - wide_type.scale and digits[1] <= wide_type.scale)
    if is_.is_signed_integer(narrow_type) and (is_.is_signed_integer(wide_type) or is_.is_floating(wide_type)):
        return bool(narrow_type.bit_width < wide_type.bit_width)
    return bool(is_.is_float32(narrow_type) and is_.is_float64(wide_type))


def can_represent_fields(wide_fields: Iterable[pa.Field], narrow_fields: Iterable[pa.Field]) -> bool:
    """Whether each narrow field has a wide field of the same name that can represent all its values."""
    types = {field.name: field.type for field in wide_fields}
    return all(field.name in types and can_represent(types.pop(field.name), field.type) for field in narrow_fields)


def has_fields(fields: Iterable[pa.Field], wanted_fields: Iterable[pa.Field]) -> bool:
    """Whether every wanted field exists with the same type. Order and other fields do not matter, at any depth."""
    types = {field.name: field.type for field in fields}
    return all(field.name in types and has_type(types[field.name], field.type) for field in wanted_fields)


def has_type(actual_type: pa.DataType, wanted_type: pa.DataType) -> bool:
    """Whether a type equals the wanted type, ignoring extra struct fields and the order of fields."""
    if actual_type.id != wanted_type.id or not pa.types.is_nested(actual_type):
        return bool(actual_type == wanted_type)
    if pa.types.is_struct(actual_type):
        return has_fields(actual_type, wanted_type)
    return has_type(actual_type.field(0).type, wanted_type.field(0).type)


def reordered_structs(fields: Iterable[pa.Field], wanted_fields: Iterable[pa.Field]) -> Iterator[pa.StructType]:
    """Yield the struct types in `fields`, at any depth, that have the wanted fields but in another order."""
    types = {field.name: field.type for field in fields}
    for field in wanted_fields:
        actual_type = types.get(field.name, pa.null())
        wanted_type = field.type
        # Unwrap lists and maps to reach the structs inside them.
        while (
            actual_type.id == wanted_type.id and pa.types.is_nested(actual_type) and not pa.types.is_struct(actual_type)
        ):
            actual_type = actual_type.field(0).type
            wanted_type = wanted_type.field(0).type
        if pa.types.is_struct(actual_type) and pa.types.is_struct(wanted_type):
            if actual_type.names != wanted_type.names and actual_type.num_fields == wanted_type.num_fields:
                yield actual_type
            yield from reordered_structs(actual_type, wanted_type)


def extends_schema(new_schema: pa.Schema, old_schema: pa.Schema) -> bool:
    """Whether `new_schema` is `old_schema`, or could have resulted from changes to it."""
    return new_schema.names[: len(old_schema)] == old_schema.names and can_represent_fields(new_schema, old_schema)


def with_doubles(kind: pa.DataType, newer_type: pa.DataType | None = None) -> pa.DataType:
    """Return the type with 32-bit floats replaced by doubles, at any depth.

    `newer_type` is the same column's type in a later schema. If given, only the floats that it widens are replaced.
    """
    if pa.types.is_float32(kind):
        return pa.float64() if newer_type is None else newer_type
    if pa.types.is_struct(kind):
        types = {field.name: field.type for field in newer_type or ()}
        return pa.struct([field.with_type(with_doubles(field.type, types.get(field.name))) for field in kind])
    if not pa.types.is_nested(kind):
        return kind
    item_type = with_doubles(kind.field(0).type, None if newer_type is None else newer_type.field(0).type)
    return pa.map_(*item_type) if pa.types.is_map(kind) else pa.list_(kind.value_field.with_type(item_type))


def convert_to_version(column: pa.Array, field: pa.Field) -> pa.Array:
    """Convert a stored column to its type in another version of the schema.

    A reader with an older version does not see new struct fields, and gets SchemaMismatch for a value that is too wide.
    """
    try:
        return convert(column, field.type)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise SchemaMismatch(
            f"column {field.name!r} is stored as {column.type} and has a value that does not fit {field.type}; "
            "restart the read or query to use the topic's current schema"
        ) from error


def schema_to_text(schema: pa.Schema) -> str:
    return base64.b64encode(schema.serialize()).decode()


def schema_from_text(text: str) -> pa.Schema:
    """Decode and validate the schema of a staged file, which may come from a client."""
    try:
        return check_schema(pa.ipc.read_schema(pa.py_buffer(base64.b64decode(text, validate=True))))
    except (ValueError, TypeError, OSError, pa.ArrowException) as error:
        raise InvalidArgument(f"invalid staged file: malformed schema ({error})") from error
