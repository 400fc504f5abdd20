"""The forms in which callers name a key: its value, a tuple of values, or a row with at least the key columns."""

import contextlib
import functools
from collections.abc import Iterable, Mapping, Sequence, ValuesView
from typing import Any

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.base.checks import short_repr
from jjq.base.single_columns import is_frame, unwrap_column
from jjq.columns.buffers import binary_array, integer_array, key_to_bytes
from jjq.columns.coercion import as_mapping
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.frames import to_table
from jjq.columns.json_rows import decode_json, fit_row
from jjq.columns.json_values import decode_base64
from jjq.columns.row_format import RowFormat
from jjq.columns.schema import match_names
from jjq.errors import InvalidArgument

_BULK_KEYS = 16  # fewer keys are encoded faster one by one


def list_keys(topic: TopicState, keys: Any, method_name: str) -> Iterable[Any]:
    """Returns the argument of `get_many` or `delete_many` as an iterable of keys.

    `method_name` is "get" or "delete", for the error message.
    """
    if topic.key and (is_frame(keys) or isinstance(keys, pa.RecordBatchReader)):
        return list(to_table(keys, topic.schema, only_keys=True).to_pylist())
    expectation = f"{method_name}_many takes a list of keys"
    keys = unwrap_column(keys, expectation)
    if isinstance(keys, (str, bytes, Mapping, tuple)) or not isinstance(keys, Iterable):
        raise InvalidArgument(f"{expectation}, not {type(keys).__name__}; use {method_name} for one")
    return keys


def as_row(topic: TopicState, key: Any) -> Mapping[str, Any]:
    """Converts a key, given as a value, a tuple of values or a row, to a mapping from column names to values."""
    assert topic.key
    row = as_mapping(key)
    if row is not None:
        return {topic.key[0]: row} if _is_struct_key(topic, row) else row
    values = key if isinstance(key, (tuple, list)) else (key,)
    if len(values) != len(topic.key):
        raise InvalidArgument(
            f"the key of topic {topic.name!r} is {', '.join(topic.key)}, which {short_repr(key)} does not match"
        )
    return dict(zip(topic.key, values, strict=True))


def from_text(topic: TopicState, text: str) -> Any:
    """Parses a key that a person has entered.

    If the key is a single column of bytes, text or times, `text` is its literal value. Other keys are given as JSON.
    """
    key_bytes = text.encode(errors="surrogateescape")
    if not topic.key or topic.schema is None:
        return _parse_binary_key(key_bytes)
    is_literal = False
    if len(topic.key) == 1:
        key_type = topic.schema.field(topic.key[0]).type
        if key_type == pa.binary():
            return _parse_binary_key(key_bytes)
        is_integer = text.lstrip("-").isdecimal()
        is_literal = key_type == pa.string() or (pa.types.is_temporal(key_type) and not is_integer)
    try:
        key = text if is_literal else decode_json(key_bytes, exact=True)
        return fit_row(dict(as_row(topic, key)), topic.schema)
    except ValueError as error:
        advice = "; give the values as a JSON array" if len(topic.key) > 1 else ""
        raise InvalidArgument(
            f"{short_repr(text)} is not a key of topic {topic.name!r} ({', '.join(topic.key)}): {error}{advice}"
        ) from error


def _parse_binary_key(key_bytes: bytes) -> bytes:
    """Returns the entered bytes, but decodes the base64 JSON in which jjq prints a key that is not UTF-8."""
    with contextlib.suppress(ValueError):
        if key_bytes.startswith(b"{"):
            decoded_key = decode_base64(decode_json(key_bytes))
            is_utf8 = decoded_key.decode(errors="ignore").encode() == decoded_key
            if not is_utf8:
                return decoded_key
    return key_bytes


def _is_struct_key(topic: TopicState, row: Mapping[str, Any]) -> bool:
    """Whether a mapping is the value of the only key column, rather than a row that has this column."""
    assert topic.key
    assert topic.schema is not None
    name, *other_names = topic.key
    if other_names or not pa.types.is_struct(topic.schema.field(name).type):
        return False
    return name.lower() not in (str(column).lower() for column in row)


def record_keys(topic: TopicState, keys: Iterable[Any]) -> list[bytes]:
    """The distinct record keys, in order of first appearance. Raises SchemaMismatch for a value of the wrong type."""
    return list(dict.fromkeys(_encode_one_by_one(topic, keys)))


def encode_each(topic: TopicState, keys: list[Any]) -> list[bytes]:
    """Returns the record key of each key, with any repeats."""
    columns = _exact_columns(topic, keys)
    if columns is None:
        return _encode_one_by_one(topic, keys)
    return list(encode_columns(topic, columns).to_pylist())


def _encode_one_by_one(topic: TopicState, keys: Iterable[Any]) -> list[bytes]:
    names = topic.key
    if not names:
        return list(map(key_to_bytes, keys))
    rows = [_key_columns(as_row(topic, key), names) for key in keys]

    def encode() -> list[bytes]:
        assert topic.schema is not None
        fields = tuple(topic.schema.field(name).remove_metadata() for name in (*names, DELETED))
        key_format = _key_format(fields, names)
        assert key_format.key_format is not None
        return [key_format.key_format.key_of_row(row) for row, _size in map(key_format.check_types, rows)]

    encoded_keys: list[bytes] = topic.retry_schema(encode)
    return encoded_keys


def distinct_keys(topic: TopicState, keys: Any) -> pa.Array:
    """`record_keys` as an array, for any argument of `get_many`. Keys of exactly the right types are encoded in bulk."""
    columns = _exact_columns(topic, keys)
    if columns is not None:
        encoded_keys = encode_columns(topic, columns)
        if not encoded_keys.null_count:
            return encoded_keys.unique()
    return binary_array(record_keys(topic, list_keys(topic, keys, "get")))


def encode_columns(topic: TopicState, keys: pa.Table) -> pa.Array:
    """The record key of each row of a table that has the key columns in their own types, or null if it has a null."""
    assert topic.key
    keys = keys.select(topic.key)
    return KeyFormat(keys.schema, topic.key).keys_of_columns(keys.columns).combine_chunks()


def _exact_columns(topic: TopicState, keys: Any) -> pa.Table | None:
    """Returns many keys as the key columns, or None if their values need conversions or checks."""
    is_sized = isinstance(keys, (list, range, set, ValuesView, pa.Array, pa.ChunkedArray, pa.Table, pa.RecordBatch))
    if not topic.key or not is_sized or len(keys) < _BULK_KEYS:
        return None
    schema = topic.select(topic.key)
    if KeyFormat(schema, topic.key).has_fixed_lengths:
        return None
    if isinstance(keys, (pa.Table, pa.RecordBatch)):
        columns = [keys[name] for name in topic.key if keys.schema.names.count(name) == 1]
    elif isinstance(keys, (pa.Array, pa.ChunkedArray)):
        columns = [keys]
    else:
        column = _plain_column(keys, schema.types[0])
        columns = [] if column is None else [column]
    if [column.type for column in columns] != schema.types:
        return None
    return pa.Table.from_arrays(columns, schema.names)


def _plain_column(values: Iterable[Any], column_type: pa.DataType) -> pa.Array | None:
    """Converts Python's integers or strings. Returns None for other values, and for any that do not fit."""
    classes = set(map(type, values))
    with contextlib.suppress(OverflowError, ValueError):
        if classes == {int} and pa.types.is_integer(column_type):
            return integer_array(values, pa.int64()).cast(column_type)
        if classes == {str} and column_type == pa.string():
            return binary_array(list(map(str.encode, values)), column_type)
    return None


def _key_columns(row: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Returns only the columns `names` of a row, allowing for other spellings. A missing one is None."""
    if not all(name in row for name in names):
        matched_names = match_names(list(map(str, row)), names)
        row = dict(zip(matched_names, row.values(), strict=True))
    return {name: row.get(name) for name in names}


@functools.lru_cache(256)
def _key_format(fields: tuple[pa.Field, ...], names: tuple[str, ...]) -> RowFormat:
    return RowFormat(pa.schema(fields), 0, names)
