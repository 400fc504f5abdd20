"""Fields that were declared as `dict[str, Any]`. They hold JSON text, and a push may give them dicts.

The field's metadata marks it, so that any other text field still refuses a dict.
"""

import json
import pickle
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns.coercion import as_row_for, to_array

_MARKER = b"jjq.json"
_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


class PickledValue(bytes):
    """The copy of a JSON column's dict or list, which costs far less than copying or encoding it in Python."""

    __slots__ = ()


def json_field(name: str) -> pa.Field:
    return pa.field(name, pa.string(), metadata={_MARKER: b"object"})


def has_json(field: pa.Field) -> bool:
    """Return whether a field is a JSON field, or has one at any depth."""
    kind = field.type
    if pa.types.is_string(kind):
        return _MARKER in (field.metadata or ())
    return any(has_json(kind.field(index)) for index in range(kind.num_fields))


def json_column_names(schema: pa.Schema) -> tuple[str, ...]:
    """Return the names of the columns for which `has_json` is true."""
    if _MARKER not in schema.serialize().to_pybytes():  # spares most schemas a Python call for each field
        return ()
    return tuple(field.name for field in schema if has_json(field))


def to_column(values: Sequence[Any], field: pa.Field, unencoded: list[Any] | None = None) -> Any:
    """Convert values as `to_array` does, and encode the dicts in JSON fields.

    Any other values in JSON fields are added to `unencoded`. If there are none, all the text is known to be objects.
    """
    kind = field.type
    if has_json(field):
        unencoded = [] if unencoded is None else unencoded
        values = [_encode_value(value, kind, unencoded) for value in values]
    return to_array(values, kind)


def encode_fields(row: Any, json_fields: Mapping[str, pa.Field], unencoded: list[Any]) -> dict[Any, Any]:
    """Copy a row or struct with JSON text in place of dicts. `json_fields` is from `find_json_fields`."""
    encoded_row = dict(row)
    for name, value in row.items():
        field = json_fields.get(str(name).lower())
        if field is not None:
            encoded_row[name] = _encode_value(value, field.type, unencoded)
    return encoded_row


def find_json_fields(fields: Iterable[pa.Field]) -> dict[str, pa.Field]:
    """Return the fields for which `has_json` is true, by their names in lower case."""
    return {field.name.lower(): field for field in fields if has_json(field)}


def _encode_value(value: Any, kind: pa.DataType, unencoded: list[Any]) -> Any:
    """Encode the value of a field that has JSON. A value of the wrong shape is left for `to_array` to refuse."""
    if type(value) is PickledValue:
        value = pickle.loads(value)  # noqa: S301 - this process has just pickled it
    if pa.types.is_string(kind) and isinstance(value, Mapping):
        return _to_json(dict(value))
    if pa.types.is_list(kind) and isinstance(value, list | tuple):
        return [_encode_value(item, kind.value_type, unencoded) for item in value]
    if pa.types.is_map(kind) and isinstance(value, Mapping):
        return {key: _encode_value(item, kind.item_type, unencoded) for key, item in value.items()}
    if pa.types.is_struct(kind):
        is_positional = type(value) is tuple and len(value) == kind.num_fields
        row = dict(zip(kind.names, value, strict=True)) if is_positional else as_row_for(value, kind)
        if row is not None:
            return encode_fields(row, find_json_fields(kind), unencoded)
    if value is not None:
        unencoded.append(value)
    return value


def _to_json(mapping: dict[Any, Any]) -> str:
    """Return compact JSON. Raises ValueError unless parsing it gives an equal dict."""
    advice = "use text as keys, and only text, finite numbers, booleans, None, lists and dicts as values"
    try:
        text = _encode(mapping)
        is_unchanged = json.loads(text) == mapping
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"the dict cannot be stored as JSON ({error}); {advice}") from None
    if not is_unchanged:
        raise ValueError(f"JSON would change a key or a tuple in {short_repr(mapping)}; {advice}")
    return text
