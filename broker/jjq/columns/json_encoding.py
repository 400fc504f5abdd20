"""Encodes rows as JSON objects, in the forms of `jsonable` except that maps are objects. Needs msgspec."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec.json
import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.iso_texts import quoted_iso_texts
from jjq.columns.json_values import jsonable
from jjq.columns.records import python_value

_BULK_ROWS = 64  # fewer are encoded faster row by row
_ESCAPED_BYTES = bytes(range(0x20)) + b'"\\'
_EMPTY, _QUOTE = binary_array([b"", b'"'])


def columns_to_json(names: Sequence[str], columns: Sequence[pa.Array]) -> pa.Array:
    """A binary array with the text of each row."""
    if len(columns[0]) < _BULK_ROWS:
        rows = zip(*map(_json_values, columns), strict=True)
        return binary_array(list(map(msgspec.json.encode, map(dict, map(zip, itertools.repeat(names), rows)))))
    labels = [b"%b%b:" % (b"," if index else b"{", msgspec.json.encode(name)) for index, name in enumerate(names)]
    *prefixes, brace = binary_array([*labels, b"}"])
    texts = itertools.chain.from_iterable(zip(prefixes, map(_encode_column, columns), strict=True))
    return pc.binary_join_element_wise(*texts, brace, _EMPTY, null_handling="replace", null_replacement="null")


def row_to_json(row: Mapping[str, Any], types: Mapping[str, pa.DataType]) -> bytes:
    """Encode a row of Python values as `columns_to_json` would."""
    return msgspec.json.encode({name: _maps_to_objects(jsonable(value), types[name]) for name, value in row.items()})


def _encode_column(column: pa.Array) -> pa.Array:
    """Return a binary array with the JSON text of each value. A null value may stay null."""
    is_ = pa.types
    kind = column.type
    if is_.is_integer(kind) or is_.is_boolean(kind):
        return column.cast(pa.string()).view(pa.binary())
    if kind == pa.string():
        strings = _add_quotes(column)
        text = strings.buffers()[2][: pc.sum(pc.binary_length(strings), min_count=0).as_py()].to_pybytes()
        # Quoting is enough if the only bytes that would need an escape are the two quotes added to each value.
        special_byte_count = len(text) - len(text.translate(None, _ESCAPED_BYTES))
        if special_byte_count == 2 * (len(column) - column.null_count):
            return strings
    if (times := quoted_iso_texts(column)) is not None:
        return times.view(pa.binary())
    lines = msgspec.json.Encoder().encode_lines(_json_values(column))  # no JSON text has a line break
    return pc.split_pattern(binary_array([lines]), "\n").values[:-1]


def _add_quotes(texts: pa.Array) -> pa.Array:
    return pc.binary_join_element_wise(_QUOTE, texts.view(pa.binary()), _QUOTE, _EMPTY)


def _json_values(column: pa.Array) -> list[Any]:
    """Return a column's values as Python objects that JSON can encode."""
    kind = column.type
    is_finite = pa.types.is_floating(kind) and pc.all(pc.is_finite(column)).as_py()
    if is_finite or pa.types.is_integer(kind) or kind in (pa.string(), pa.bool_()):
        return list(column.to_pylist())
    try:
        values = list(map(jsonable, column.to_pylist()))
    except OverflowError:
        values = [jsonable(python_value(scalar)) for scalar in column]
    return [_maps_to_objects(value, kind) for value in values] if _has_map(kind) else values


def _has_map(kind: pa.DataType) -> bool:
    return pa.types.is_map(kind) or any(_has_map(kind.field(i).type) for i in range(kind.num_fields))


def _maps_to_objects(value: Any, kind: pa.DataType) -> Any:
    """Turn maps with text or integer keys into dicts. A map that repeats a key remains a list of pairs."""
    if not isinstance(value, (dict, list)) or not pa.types.is_nested(kind):
        return value
    if pa.types.is_struct(kind):
        return {field.name: _maps_to_objects(value[field.name], field.type) for field in kind}
    if not pa.types.is_map(kind):
        return [_maps_to_objects(item, kind.value_type) for item in value]
    pairs = [(key, _maps_to_objects(item, kind.item_type)) for key, item in value]
    if pa.types.is_string(kind.key_type) or pa.types.is_integer(kind.key_type):
        as_object = dict(pairs)
        if len(as_object) == len(pairs):
            return as_object
    return pairs
