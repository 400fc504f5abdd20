"""Encodes batches as JSON Lines.

`encode_rows` defines the output. `encode_columns` gives the same bytes several times faster, by building the text of
whole columns in Arrow. Unlike `columns/json_encoding.py`, both write maps as pairs, and neither needs msgspec.
"""

import functools
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from jjq.cli.output import escape_controls, jsonable, to_json
from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.iso_texts import quoted_iso_texts
from jjq.columns.records import python_value

_BULK_ROWS = 64  # fewer are encoded faster row by row
_TEXT = pa.large_string()  # escapes and repeated names can make a batch's text larger than 2 GiB
_SEPARATORS = (",", ":")
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=_SEPARATORS)
_UNESCAPED_ASCII = bytes(code for code in range(0x20, 0x7F) if code not in b'"\\')
# Between these, neither Python nor Arrow writes an exponent.
_MIN_PLAIN_FLOAT = 1e-4
_MAX_PLAIN_FLOAT = 1e10
_MAX_PLAIN_SCALE = 6  # a decimal with more places may be written with an exponent


def json_lines(batch: pa.RecordBatch, integer_columns: Sequence[str]) -> bytes:
    """Return a line for each row. `integer_columns` names the decimal columns that are written as integers."""
    if len(batch) >= _BULK_ROWS and _has_distinct_names(batch.schema.names):
        return encode_columns(batch, integer_columns)
    return encode_rows(batch, integer_columns)


def python_values(column: pa.Array) -> list[Any]:
    try:
        return list(column.to_pylist())
    except OverflowError:
        return list(map(python_value, column))


def rows_of(batch: pa.RecordBatch) -> Iterator[dict[str, Any]]:
    names = batch.schema.names
    for row in zip(*map(python_values, batch.columns), strict=True):
        yield dict(zip(names, row, strict=True))


def encode_rows(batch: pa.RecordBatch, integer_columns: Sequence[str] = ()) -> bytes:
    lines = []
    for row in rows_of(batch):
        integers = {name: int(row[name]) for name in integer_columns if row[name] is not None}
        lines.append(to_json(row | integers, separators=_SEPARATORS) + "\n")
    return "".join(lines).encode()


def encode_columns(batch: pa.RecordBatch, integer_columns: Sequence[str] = ()) -> bytes:
    texts_by_name = {}
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if name in integer_columns:
            texts_by_name[name] = _spell_nulls(column.cast(_TEXT))
        else:
            texts_by_name[name] = _encode_values(column)
    return _data_of(_join_objects(texts_by_name, "}\n"))


def _has_distinct_names(names: Sequence[str]) -> bool:
    return 0 < len(set(names)) == len(names)


def _encode_values(column: pa.Array) -> pa.Array:
    """Return the JSON text of each value."""
    if column.null_count == len(column):
        return pa.repeat(_literal("null"), len(column))
    texts = _encode_nested(column) if pa.types.is_nested(column.type) else _encode_scalars(column)
    if texts is None:
        return _encode_in_python(python_values(column))
    if column.null_count > texts.null_count:
        return pc.if_else(column.is_valid(), texts, _literal("null"))
    return _spell_nulls(texts)


def _encode_scalars(column: pa.Array) -> pa.Array | None:
    """Return the JSON text of the values that are not null, or None if they must be encoded one by one."""
    column_type = column.type
    if pa.types.is_integer(column_type) or pa.types.is_boolean(column_type):
        return column.cast(_TEXT)
    if column_type == pa.duration("us"):
        return column.view(pa.int64()).cast(_TEXT)
    if column_type in (pa.float32(), pa.float64()):
        return _encode_floats(column.cast(pa.float64()))
    if pa.types.is_decimal128(column_type) and 0 <= column_type.scale <= _MAX_PLAIN_SCALE:
        return _join('"', column.cast(_TEXT), '"')
    if column_type in (pa.string(), pa.binary(), _TEXT):
        try:
            strings = column.cast(_TEXT)
        except pa.ArrowInvalid:  # bytes that are not UTF-8
            return None
        return _join('"', _escape(strings), '"')
    times = quoted_iso_texts(column)
    return None if times is None else times.cast(_TEXT)


def _encode_floats(doubles: pa.Array) -> pa.Array:
    """Format floats as Python does. Arrow gives the same digits, but omits `.0` and has other rules for exponents."""
    texts = doubles.cast(_TEXT)
    is_whole = pc.equal(pc.trunc(doubles), doubles)
    if is_whole.true_count:
        texts = pc.if_else(is_whole, _join(texts, ".0"), texts)
    magnitudes = pc.abs(doubles)
    is_tiny = pc.and_not(pc.less(magnitudes, _MIN_PLAIN_FLOAT), is_whole)
    is_plain = pc.and_not(pc.less(magnitudes, _MAX_PLAIN_FLOAT), is_tiny)
    needs_python = pc.invert(is_plain).fill_null(False)
    if not needs_python.true_count:
        return texts
    numbers = doubles.filter(needs_python).to_pylist()
    python_texts = [repr(number) if math.isfinite(number) else f'"{number}"' for number in numbers]
    return pc.replace_with_mask(texts, needs_python, pa.array(python_texts, _TEXT))


def _escape(strings: pa.Array) -> pa.Array:
    """Replace each character that occurs in the strings and needs an escape."""
    unusual_bytes = _data_of(strings).translate(None, _UNESCAPED_ASCII)
    characters = set(unusual_bytes.decode(errors="ignore"))  # a null can have any bytes
    # The backslash goes first, because the other escapes contain one.
    for character in sorted(characters, key=lambda character: character != "\\"):
        escape = _escape_of(character)
        if escape != character:
            strings = pc.replace_substring(strings, character, escape)
    return strings


@functools.lru_cache(1 << 16)
def _escape_of(character: str) -> str:
    return to_json(character)[1:-1]


def _encode_nested(column: pa.Array) -> pa.Array | None:
    """Like `_encode_scalars`, for structs, lists and maps. The text of a null is arbitrary."""
    column_type = column.type
    if pa.types.is_struct(column_type) and _has_distinct_names(column_type.names):
        field_texts = map(_encode_values, column.flatten())
        return _join_objects(dict(zip(column_type.names, field_texts, strict=True)), "}")
    if not (pa.types.is_list(column_type) or pa.types.is_map(column_type)):
        return None
    offsets = column.offsets
    items = column.values[offsets[0].as_py() : offsets[-1].as_py()]
    if pa.types.is_map(column_type):
        key_texts, value_texts = map(_encode_values, items.flatten())
        item_texts = _join("[", key_texts, ",", value_texts, "]")
    else:
        item_texts = _encode_values(items)
    text_lists = pa.ListArray.from_arrays(pc.subtract(offsets, offsets[0]), item_texts)
    return _join("[", pc.binary_join(text_lists, _literal(",")), "]")


def _encode_in_python(values: Iterable[Any]) -> pa.Array:
    texts = map(_ENCODER.encode, map(jsonable, values))
    lines = escape_controls("\n".join(texts))  # JSON text has no line breaks of its own
    return pc.split_pattern(pa.array([lines], _TEXT), "\n").values


def _join_objects(texts_by_name: dict[str, pa.Array], suffix: str) -> pa.Array:
    fragments: list[str | pa.Array] = []
    for name, texts in texts_by_name.items():
        prefix = "," if fragments else "{"
        fragments += [f"{prefix}{to_json(name)}:", texts]
    return _join(*fragments, suffix)


def _join(*fragments: str | pa.Array) -> pa.Array:
    """Concatenate constants and columns of text, row by row."""
    arguments = [_literal(fragment) if isinstance(fragment, str) else fragment for fragment in fragments]
    return pc.binary_join_element_wise(*arguments, _literal(""))


def _spell_nulls(texts: pa.Array) -> pa.Array:
    return texts.fill_null(_literal("null")) if texts.null_count else texts


@functools.cache
def _literal(text: str) -> pa.Scalar:
    return binary_array([text.encode()], pa.string()).cast(_TEXT)[0]


def _data_of(texts: pa.Array) -> bytes:
    """Return the bytes of all values, one after another."""
    _, offset_buffer, data = texts.buffers()
    offsets = pa.Array.from_buffers(pa.int64(), len(texts) + 1, [None, offset_buffer], offset=texts.offset)
    return bytes(data[offsets[0].as_py() : offsets[-1].as_py()])
