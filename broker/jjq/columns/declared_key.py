"""The declared key of a keyed topic: its encoding as a record key, and the column that marks deletes.

The encoding is part of the stored format, and is specified in `docs/internals/file-format.md`. It is implemented twice,
for single rows and for columns, and does not change when a key column is widened.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.schema import check_schema, describe_unknown_columns, match_names
from jjq.errors import Hint, InvalidArgument, SchemaMismatch

DELETED = "_deleted"
_SEPARATOR = b","
_ESCAPE = b"\\"
_KEY_VALUE = re.compile(rb"((?:[^\\,]|\\.)*+),?", re.DOTALL)
_ESCAPE_SEQUENCE = re.compile(rb"\\(.)", re.DOTALL)
SPARK_DETAILS = b"jjq.spark"  # a field's metadata: JSON with any of "type", "collation", "udt" and "metadata"
_CHAR = re.compile(rb'"__CHAR_VARCHAR_TYPE_STRING": "char\((\d+)\)')  # in the metadata that Spark gives a column


def declare_key(schema: pa.Schema | None, key: Sequence[str]) -> tuple[pa.Schema, tuple[str, ...]]:
    """Validate the key columns of a new keyed topic. Raises SchemaMismatch.

    Return the schema with its `_deleted` column, and the key's column names as the schema spells them.
    """
    if schema is None:
        raise SchemaMismatch(
            "a key names columns, so it needs a schema; without one, push each record with its key and read with "
            "latest_by_key"
        )
    names = match_names(key, schema.names)
    if bad_names := [name for name in names if name not in schema.names or name == DELETED]:
        raise SchemaMismatch(f"invalid key: the schema has {describe_unknown_columns(bad_names, schema.names)}")
    if DELETED not in schema.names:
        schema = check_schema(schema.append(pa.field(DELETED, pa.bool_())))
    elif (kind := schema.field(DELETED).type) != pa.bool_():
        raise SchemaMismatch(f"in a keyed topic, the column {DELETED} marks deletes and cannot be {kind}; rename it")
    for name, _, kind in _key_leaves(schema, names):
        if not _is_exact(kind):
            raise SchemaMismatch(
                f"key column {name!r} cannot be {kind}; use an integer, decimal, string, binary, boolean, date or "
                "time type, or a struct of those"
            )
    return schema, tuple(names)


def inexact_type(field: pa.Field) -> str | None:
    """Describe a Spark type, at any depth of a field, whose equal values can have different bytes."""
    try:
        details = json.loads((field.metadata or {}).get(SPARK_DETAILS, b"{}"))
    except ValueError, RecursionError:
        details = None
    if isinstance(details, dict):
        if details.get("collation", "UTF8_BINARY") != "UTF8_BINARY":
            return f"the collation {details['collation']}"
        if details.get("type") == "variant":
            return "the type variant"
    children = (field.type.field(index) for index in range(field.type.num_fields))
    return next(filter(None, map(inexact_type, children)), None)


def check_exact_key(schema: pa.Schema, key: Sequence[str], earlier_fields: Iterable[pa.Field] = ()) -> None:
    """Raise SchemaMismatch if values that are equal in Spark would be different keys.

    `earlier_fields` are the key columns that the table has or had. It may go on using those.
    """
    inexact_types = {name: kind for name in key if (kind := inexact_type(schema.field(name)))}
    for field in earlier_fields if inexact_types else ():
        if inexact_types.get(field.name) == inexact_type(field):
            inexact_types.pop(field.name, None)
    for name, kind in inexact_types.items():
        replacement = f"lower({name}) COLLATE UTF8_BINARY"
        if kind == "the type variant":
            replacement = f"to_json({name})"
        elif pa.types.is_nested(schema.field(name).type):
            replacement = "its fields, each as lower(field) COLLATE UTF8_BINARY"
        raise SchemaMismatch(
            f"key column {name!r} has {kind}, but keys are compared as bytes, so values that are equal in Spark would "
            f"be different keys; use a normalised column as the key, such as {replacement}"
        )


def declare_sequence(schema: pa.Schema, key: Sequence[str], column: str) -> str:
    """Validate the `sequence_by` column, and return its name as the schema spells it. Raises SchemaMismatch."""
    (name,) = match_names([column], schema.names)
    if name not in schema.names:
        raise SchemaMismatch(f"invalid sequence_by: the schema has {describe_unknown_columns([name], schema.names)}")
    if name in key:
        raise SchemaMismatch(f"sequence_by cannot be the key column {name!r}, which is equal in all changes of a key")
    if pa.types.is_nested(kind := schema.field(name).type) or pa.types.is_boolean(kind):
        raise SchemaMismatch(
            f"sequence_by column {name!r} cannot be {kind}; use a number, time, date, string or binary"
        )
    return name


def check_keeps_keys(old_schema: pa.Schema, new_schema: pa.Schema, key: Sequence[str]) -> None:
    """Raises SchemaMismatch if a schema change would give existing rows other keys."""
    for name in key:
        leaves = _key_leaves(new_schema, [name])
        if len(leaves) != len(_key_leaves(old_schema, [name])) or not all(_is_exact(kind) for _, _, kind in leaves):
            raise SchemaMismatch(
                f"key column {name!r} is {old_schema.field(name).type} and cannot become {new_schema.field(name).type}, because "
                "keys would change; cast the data first"
            )


def without_deleted(schema: pa.Schema) -> pa.Schema:
    for index in sorted(schema.get_all_field_indices(DELETED), reverse=True):
        schema = schema.remove(index)
    return schema.remove_metadata()


def _is_exact(kind: pa.DataType) -> bool:
    return not (pa.types.is_floating(kind) or pa.types.is_nested(kind))


def _key_leaves(schema: pa.Schema, key: Sequence[str]) -> list[tuple[str, tuple[int, ...], pa.DataType]]:
    """The name, index path and type of each value in a key. A struct contributes its fields."""

    def walk(name: str, path: tuple[int, ...], kind: pa.DataType) -> Iterator[tuple[str, tuple[int, ...], Any]]:
        if pa.types.is_struct(kind):
            for i, field in enumerate(kind):
                yield from walk(f"{name}.{field.name}", (*path, i), field.type)
        else:
            yield name, path, kind

    return [*walk(name, (schema.get_field_index(name),), schema.field(name).type) for name in key]


class KeyFormat:
    """Derives record keys from the rows of one version of a keyed topic's schema, and checks their `sequence_by`."""

    def __init__(self, schema: pa.Schema, key: Sequence[str], sequence_by: str | None = None) -> None:
        self._sequence = None if sequence_by is None else (sequence_by, schema.get_field_index(sequence_by))
        self._key = tuple(key)
        self._key_leaves = _key_leaves(schema, key)
        self.deleted_index = schema.get_field_index(DELETED)
        # Spark pads CHAR values with spaces, so an unpadded key would create a second row for the same value. Record
        # the required length of each CHAR key column. Deletes are exempt, so that they can remove such a row.
        self._char_lengths = [
            (name, schema.get_field_index(name), int(match[1]))
            for name in key
            if (match := _CHAR.search((schema.field(name).metadata or {}).get(b"jjq.spark", b"")))
        ]

    def key_of_row(self, row: Any, pushed_key: bytes | None = None) -> bytes:
        """Encode the record key of a row that `RowFormat.check` returned.

        Raises SchemaMismatch if the key is null or differs from `pushed_key`, if the `sequence_by` value is null or
        NaN, or if a CHAR key has the wrong length.
        """
        texts = []
        for name, path, _ in self._key_leaves:
            value = row
            for i in path:
                if (value := value[i]) is None:
                    raise _null_key_error(name, 0, 1)
            texts.append(b"%d" % value if type(value) is int else _encode_value(value))
        key = texts[0] if len(texts) == 1 else _SEPARATOR.join(map(_escape_text, texts))
        if pushed_key is not None and pushed_key != key:
            raise self._key_mismatch_error(pushed_key, key, 0, 1)
        if self._sequence is not None and ((value := row[self._sequence[1]]) is None or value != value):
            raise _no_sequence_error(self._sequence[0], 0, 1)
        for name, column, length in self._char_lengths:
            if len(_encode_value(row[column]).decode()) != length and not row[self.deleted_index]:
                raise _char_length_error(name, length, 0, 1)
        return key

    def keys_of_columns(self, columns: Sequence[Any]) -> Any:
        """The keys of a topic's columns, without checks. A key is null if any of its values is."""
        texts = []
        for _, path, kind in self._key_leaves:
            texts.append(_encode_column(_values_at(columns, path)))
            if len(self._key_leaves) > 1 and kind in (pa.string(), pa.binary()):
                for character in (_ESCAPE, _SEPARATOR):
                    texts[-1] = pc.replace_substring(texts[-1], character, _ESCAPE + character)
        return texts[0] if len(texts) == 1 else pc.binary_join_element_wise(*texts, _SEPARATOR)

    @property
    def has_fixed_lengths(self) -> bool:
        return bool(self._char_lengths)

    def apply(self, columns: Sequence[Any], pushed_keys: Any = None) -> tuple[Any, list[Any]]:
        """Return the record key of each row, and the columns with the nulls in `_deleted` replaced by false.

        Raises SchemaMismatch if a key is null, or differs from a value of the binary array `pushed_keys`.
        """
        keys = self.keys_of_columns(columns)
        if keys.null_count:
            for name, path, _ in self._key_leaves:
                values = _values_at(columns, path)
                if values.null_count:
                    raise _null_key_error(name, pc.index(values.is_null(), True).as_py(), len(values))
        if pushed_keys is not None and (i := pc.index(pc.equal(pushed_keys, keys), False).as_py()) >= 0:
            raise self._key_mismatch_error(pushed_keys[i].as_py(), keys[i].as_py(), i, len(keys))
        if self._sequence is not None:
            is_missing = pc.is_null(columns[self._sequence[1]], nan_is_null=True)
            if (i := pc.index(is_missing, True).as_py()) >= 0:
                raise _no_sequence_error(self._sequence[0], i, len(keys))
        columns = list(columns)
        if columns[self.deleted_index].null_count:
            columns[self.deleted_index] = columns[self.deleted_index].fill_null(False)
        for name, column, length in self._char_lengths:
            fits = pc.or_(pc.equal(pc.utf8_length(columns[column]), length), columns[self.deleted_index])
            if (i := pc.index(fits, False).as_py()) >= 0:
                raise _char_length_error(name, length, i, len(keys))
        return keys, columns

    def decode_key(self, key: bytes, schema: pa.Schema) -> dict[str, Any]:
        """Decode a record key into the values of the key columns. Raises ValueError if the key is malformed."""
        texts = [key]
        if len(self._key_leaves) > 1:
            # Split at unescaped separators. The pattern ends with an empty match, which is dropped.
            texts = [_ESCAPE_SEQUENCE.sub(rb"\1", text) for text in _KEY_VALUE.findall(key + _SEPARATOR)[:-1]]
        if len(texts) != len(self._key_leaves):
            raise ValueError(f"it has {len(texts)} parts instead of {len(self._key_leaves)}")
        row: dict[str, Any] = {}
        for text, (_, path, kind) in zip(texts, self._key_leaves, strict=True):
            parent = row
            field = schema.field(path[0])
            for i in path[1:]:
                parent = parent.setdefault(field.name, {})
                field = field.type.field(i)
            parent[field.name] = _decode_value(text, kind)
        return row

    def _key_mismatch_error(self, pushed_key: bytes, key: bytes, record: int, rows: int) -> InvalidArgument:
        return SchemaMismatch(
            f"{_record_prefix(record, rows)}the topic takes its key from {', '.join(self._key)}, which gives "
            f"{short_repr(key)}, not {short_repr(pushed_key)}; leave the key out",
            record=record,
        )


def _values_at(columns: Sequence[Any], path: Sequence[int]) -> Any:
    column, *fields = path
    return pc.struct_field(columns[column], fields) if fields else columns[column]


def _record_prefix(record: int, rows: int) -> str:
    return f"record {record}: " if rows > 1 else ""


def _null_key_error(name: str, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_record_prefix(record, rows)}key column {name!r} is null or missing",
        hint=Hint(
            "every record of a keyed topic needs its key",
            spark="a key cannot be null, so give it a placeholder with fillna or coalesce just before the write, or "
            "filter out those rows. To keep an aggregate's null group, use complete mode and toTable, into a table "
            "without a key",
        ),
        record=record,
    )


def _char_length_error(name: str, length: int, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_record_prefix(record, rows)}key column {name!r} is CHAR({length}), so it needs exactly {length} characters; pad "
        "shorter values with spaces, using rpad in Spark or str.ljust in Python",
        record=record,
    )


def _no_sequence_error(name: str, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_record_prefix(record, rows)}the sequence_by column {name!r} is null, NaN or missing; every record needs a value, "
        f"so give a delete as a row with the key and {name!r}",
        record=record,
    )


def _escape_text(text: bytes) -> bytes:
    return text.replace(_ESCAPE, _ESCAPE + _ESCAPE).replace(_SEPARATOR, _ESCAPE + _SEPARATOR)


def _encode_value(value: bytes | str | bool | Decimal) -> bytes:
    """Encode one value of a key as text. A decimal loses its trailing zeros, so its scale does not matter."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bool):
        return b"true" if value else b"false"
    integer_digits, _, fraction = f"{value:f}".partition(".")
    return f"{integer_digits}.{fraction.rstrip('0')}".removesuffix(".").encode() if value else b"0"


def _decode_value(text: bytes, kind: pa.DataType) -> Any:
    """Parse the text of one key value into the Python value for a column of type `kind`."""
    if kind == pa.binary():
        return text
    value = pa.scalar(text.decode())
    if pa.types.is_temporal(kind):
        value = value.cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    try:
        return value.cast(kind).as_py()
    except OverflowError as error:
        raise ValueError("it is outside the years 1 to 9999") from error


def _encode_column(values: Any) -> Any:
    """Encode each value of a key column as text, and return a binary array."""
    kind = values.type
    if pa.types.is_decimal(kind):
        decimals = values.unique().drop_null()
        return pa.array(map(_encode_value, decimals.to_pylist()), pa.binary()).take(pc.index_in(values, decimals))
    if pa.types.is_temporal(kind):
        values = values.cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    return values if kind == pa.binary() else values.cast(pa.string()).cast(pa.binary())
