"""Schema changes. A topic's newest schema holds every value of its earlier ones, so files are never rewritten."""

from __future__ import annotations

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
    plain_type,
    unwrapped,
)
from jjq.errors import InvalidArgument, SchemaMismatch

_INTEGER_DIGITS = {8: 3, 16: 5, 32: 10, 64: 19}  # by bit width
_NO_SCHEMA = "cannot add columns because the topic has no schema; create a topic with one and replay into it"


def add_columns(old: pa.Schema | None, added: pa.Schema) -> pa.Schema:
    """The schema with columns added at the end. Raises SchemaMismatch for any other change."""
    by_name = {field.name.lower(): field for field in old or ()}
    for field in added:
        known = by_name.get(field.name.lower(), field)
        if known.name != field.name or known.type != field.type:
            raise SchemaMismatch(
                f"column {known.name!r} is {known.type} and cannot become {field.name!r} of {field.type}; this change "
                "can only add columns. To widen a type, write data with merge_schema"
            )
    return merge_schemas(old, added)


def change_columns(old: pa.Schema | None, changed: pa.Schema) -> pa.Schema:
    """The schema with wider types and new metadata for existing columns. Raises SchemaMismatch for other changes."""
    fields = {field.name: field for field in old or ()}
    for name, field in zip(match_names(changed.names, list(fields)), changed, strict=True):
        if (known := fields.get(name)) is None:
            raise SchemaMismatch(f"the topic has no column {name!r} to change; add it instead")
        wanted = plain_type(field.type, name)
        merged = keep_key_form(known, _merge_field(known, field))
        if not (holds(wanted, merged.type) and holds(merged.type, wanted)):
            raise SchemaMismatch(
                f"column {name!r} is {known.type} and cannot become {field.type}; a type can only be widened. For other "
                "changes, replace the topic with a converted copy"
            )
        if field.metadata is not None and _is_opaque(field) == _is_opaque(known):
            form = {key: value for key, value in (merged.metadata or {}).items() if key == KEY_FORM}
            merged = merged.with_metadata(
                {key: value for key, value in field.metadata.items() if key != KEY_FORM} | form
            )
        fields[name] = merged
    return check_schema(pa.schema(fields.values()))


def merge_schemas(old: pa.Schema | None, given: pa.Schema) -> pa.Schema:
    """Add the columns and nested fields that `old` lacks, and widen its types to hold those of `given`.

    Existing fields keep their spelling, order and metadata. Where no type holds both, the old one stays, and `cast`
    decides whether the data fits it. Raises SchemaMismatch for invalid new fields.
    """
    if old is None:
        raise SchemaMismatch(_NO_SCHEMA)
    check_limits(given)
    merged = _merge_fields(old, given)
    return check_schema(pa.schema([*map(keep_key_form, old, merged), *merged[len(old) :]]))


def _merge_fields(old: Iterable[pa.Field], given: pa.Schema | pa.StructType) -> list[pa.Field]:
    fields = {field.name: field for field in old}
    for name, field in zip(match_names(given.names, list(fields)), given, strict=True):
        fields[name] = _merge_field(fields[name], field) if name in fields else field
    return list(fields.values())


def _is_opaque(field: pa.Field) -> bool:
    """Whether the field stores a Spark type such as variant, whose layout must not change."""
    try:
        return not {"type", "udt"}.isdisjoint(json.loads((field.metadata or {}).get(b"jjq.spark", b"{}")))
    except (ValueError, TypeError):
        return False


def _merge_field(field: pa.Field, other: pa.Field) -> pa.Field:
    """Widen a field's type to hold the values of `other` too. A type that cannot be widened stays as it is."""
    old = field.type
    given = unwrapped(other.type)
    if _is_opaque(field) or (pa.types.is_struct(given) and _is_opaque(other)):
        return field
    if pa.types.is_struct(old) and pa.types.is_struct(given):
        return field.with_type(pa.struct(_merge_fields(old, given)))
    if pa.types.is_map(old) and pa.types.is_map(given):
        key = _merge_field(old.key_field, given.key_field)
        item = _merge_field(old.item_field, given.item_field)
        return field.with_type(pa.map_(key, item))
    if pa.types.is_list(old) and is_list(given):
        return field.with_type(pa.list_(_merge_field(old.value_field, given.value_field)))
    if not (pa.types.is_integer(given) or pa.types.is_floating(given) or pa.types.is_decimal(given)):
        return field
    given = plain_type(given, field.name)
    candidates = [old, given, pa.float64()]
    if (old_digits := _digits(old)) and (given_digits := _digits(given)):
        whole, scale = map(max, old_digits, given_digits)
        candidates.append(pa.decimal128(min(whole + scale, MAX_DIGITS), scale))
    for candidate in candidates:
        if holds(candidate, old) and holds(candidate, given):
            return field.with_type(candidate)
    return field.with_type(old)


def _digits(kind: pa.DataType) -> tuple[int, int] | None:
    """The digits of an exact numeric type before and after the decimal point."""
    if pa.types.is_signed_integer(kind):
        return _INTEGER_DIGITS[kind.bit_width], 0
    return (kind.precision - kind.scale, kind.scale) if pa.types.is_decimal128(kind) else None


def holds(wide: pa.DataType, narrow: pa.DataType) -> bool:
    """Whether one stored type can represent every value of another exactly."""
    is_ = pa.types
    if wide == narrow:
        return True
    if is_.is_struct(wide) and is_.is_struct(narrow):
        return holds_fields(wide, narrow)
    if (is_.is_list(wide) or is_.is_map(wide)) and wide.id == narrow.id:
        return holds(wide.field(0).type, narrow.field(0).type)
    if is_.is_decimal128(wide) and (digits := _digits(narrow)):
        return bool(digits[0] <= wide.precision - wide.scale and digits[1] <= wide.scale)
    if is_.is_signed_integer(narrow) and (is_.is_signed_integer(wide) or is_.is_floating(wide)):
        return bool(narrow.bit_width < wide.bit_width)
    return bool(is_.is_float32(narrow) and is_.is_float64(wide))


def holds_fields(wide: Iterable[pa.Field], narrow: Iterable[pa.Field]) -> bool:
    """`holds` for schemas and structs."""
    types = {field.name: field.type for field in wide}
    return all(field.name in types and holds(types.pop(field.name), field.type) for field in narrow)


def has_fields(actual: Iterable[pa.Field], wanted: Iterable[pa.Field]) -> bool:
    """Whether every wanted field exists with the same type. Order and other fields do not matter, at any depth."""
    types = {field.name: field.type for field in actual}
    return all(field.name in types and has_type(types[field.name], field.type) for field in wanted)


def has_type(actual: pa.DataType, wanted: pa.DataType) -> bool:
    """`has_fields` for one type."""
    if actual.id != wanted.id or not pa.types.is_nested(actual):
        return bool(actual == wanted)
    if pa.types.is_struct(actual):
        return has_fields(actual, wanted)
    return has_type(actual.field(0).type, wanted.field(0).type)


def reordered_structs(actual: Iterable[pa.Field], wanted: Iterable[pa.Field]) -> Iterator[pa.StructType]:
    """The actual structs, at any depth, that have exactly the wanted fields but in another order."""
    types = {field.name: field.type for field in actual}
    for field in wanted:
        own = types.get(field.name, pa.null())
        other = field.type
        while own.id == other.id and pa.types.is_nested(own) and not pa.types.is_struct(own):
            own = own.field(0).type
            other = other.field(0).type
        if pa.types.is_struct(own) and pa.types.is_struct(other):
            if own.names != other.names and own.num_fields == other.num_fields:
                yield own
            yield from reordered_structs(own, other)


def extends(new: pa.Schema, old: pa.Schema) -> bool:
    """Whether `new` is `old`, or could have resulted from changes to it."""
    return new.names[: len(old)] == old.names and holds_fields(new, old)


def with_doubles(kind: pa.DataType, newer: pa.DataType | None = None) -> pa.DataType:
    """Replace `float` with `double` at any depth: everywhere, or only where a `newer` version of the type does."""
    if pa.types.is_float32(kind):
        return pa.float64() if newer is None else newer
    if pa.types.is_struct(kind):
        types = {field.name: field.type for field in newer or ()}
        return pa.struct([field.with_type(with_doubles(field.type, types.get(field.name))) for field in kind])
    if not pa.types.is_nested(kind):
        return kind
    item = with_doubles(kind.field(0).type, None if newer is None else newer.field(0).type)
    return pa.map_(*item) if pa.types.is_map(kind) else pa.list_(kind.value_field.with_type(item))


def as_version(column: pa.Array, field: pa.Field) -> pa.Array:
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
