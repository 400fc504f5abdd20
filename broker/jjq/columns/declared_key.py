"""The declared key of a keyed topic: its encoding as a record key, and the column that marks deletes.

The encoding is part of the stored format, and is specified in `docs/reference/file-format.md`. It is implemented twice,
for single rows and for columns, and does not change when a key column is widened.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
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
_PART = re.compile(rb"((?:[^\\,]|\\.)*+),?", re.DOTALL)
_ESCAPED = re.compile(rb"\\(.)", re.DOTALL)
_CHAR = re.compile(rb'"__CHAR_VARCHAR_TYPE_STRING": "char\((\d+)\)')  # in the metadata that Spark gives a column


def declare(schema: pa.Schema | None, key: Sequence[str]) -> tuple[pa.Schema, tuple[str, ...]]:
    """The schema of a new keyed topic, and its spelling of the key columns. Raises SchemaMismatch."""
    if schema is None:
        raise SchemaMismatch(
            "a key names columns, so it needs a schema; without one, push each record with its key and read with "
            "latest_by_key"
        )
    names = match_names(key, schema.names)
    if unknown := [name for name in names if name not in schema.names or name == DELETED]:
        raise SchemaMismatch(f"invalid key: the schema has {describe_unknown_columns(unknown, schema.names)}")
    if DELETED not in schema.names:
        schema = check_schema(schema.append(pa.field(DELETED, pa.bool_())))
    elif (kind := schema.field(DELETED).type) != pa.bool_():
        raise SchemaMismatch(f"in a keyed topic, the column {DELETED} marks deletes and cannot be {kind}; rename it")
    for name, _, kind in _parts(schema, names):
        if not _is_exact(kind):
            raise SchemaMismatch(
                f"key column {name!r} cannot be {kind}; use an integer, decimal, string, binary, boolean, date or "
                "time type, or a struct of those"
            )
    return schema, tuple(names)


def declare_sequence(schema: pa.Schema, key: Sequence[str], column: str) -> str:
    """The schema's spelling of the `sequence_by` column of a new keyed topic. Raises SchemaMismatch."""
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


def check_keeps_keys(old: pa.Schema, new: pa.Schema, key: Sequence[str]) -> None:
    """Raises SchemaMismatch if a schema change would give existing rows other keys."""
    for name in key:
        parts = _parts(new, [name])
        if len(parts) != len(_parts(old, [name])) or not all(_is_exact(kind) for _, _, kind in parts):
            raise SchemaMismatch(
                f"key column {name!r} is {old.field(name).type} and cannot become {new.field(name).type}, because "
                "keys would change; cast the data first"
            )


def without_deleted(schema: pa.Schema) -> pa.Schema:
    return pa.schema([field for field in schema if field.name != DELETED])


def _is_exact(kind: pa.DataType) -> bool:
    return not (pa.types.is_floating(kind) or pa.types.is_nested(kind))


def _parts(schema: pa.Schema, key: Sequence[str]) -> list[tuple[str, tuple[int, ...], pa.DataType]]:
    """The name, index path and type of each value in a key. A struct contributes its fields."""

    def walk(name: str, path: tuple[int, ...], kind: pa.DataType) -> Iterator[tuple[str, tuple[int, ...], Any]]:
        if pa.types.is_struct(kind):
            for i, field in enumerate(kind):
                yield from walk(f"{name}.{field.name}", (*path, i), field.type)
        else:
            yield name, path, kind

    return [part for name in key for part in walk(name, (schema.get_field_index(name),), schema.field(name).type)]


class KeyFormat:
    """Derives record keys from the rows of one version of a keyed topic's schema, and checks their `sequence_by`."""

    def __init__(self, schema: pa.Schema, key: Sequence[str], sequence_by: str | None = None) -> None:
        self._sequence = None if sequence_by is None else (sequence_by, schema.get_field_index(sequence_by))
        self._key = tuple(key)
        self._parts = _parts(schema, key)
        self.deleted = schema.get_field_index(DELETED)
        # Spark pads CHAR values, so a shorter key would be a second row for the same value. Deletes may remove one.
        self._char_lengths = [
            (name, schema.get_field_index(name), int(found[1]))
            for name in key
            if (found := _CHAR.search((schema.field(name).metadata or {}).get(b"jjq.spark", b"")))
        ]

    def of_row(self, row: Any, given: bytes | None = None) -> bytes:
        """The key of a row from `RowFormat.check`. Raises SchemaMismatch if it is null or differs from `given`."""
        texts = []
        for name, path, _ in self._parts:
            value = row
            for i in path:
                if (value := value[i]) is None:
                    raise _null_key(name, 0, 1)
            texts.append(b"%d" % value if type(value) is int else _text(value))
        key = texts[0] if len(texts) == 1 else _SEPARATOR.join(map(_escaped, texts))
        if given is not None and given != key:
            raise self._other_key(given, key, 0, 1)
        if self._sequence is not None and ((value := row[self._sequence[1]]) is None or value != value):
            raise _no_sequence(self._sequence[0], 0, 1)
        for name, column, length in self._char_lengths:
            if len(_text(row[column]).decode()) != length and not row[self.deleted]:
                raise _unpadded(name, length, 0, 1)
        return key

    def of_columns(self, columns: Sequence[Any]) -> Any:
        """The keys of a topic's columns, without checks. A key is null if any of its values is."""
        texts = []
        for _, path, kind in self._parts:
            texts.append(_texts(_values_at(columns, path)))
            if len(self._parts) > 1 and kind in (pa.string(), pa.binary()):
                for special in (_ESCAPE, _SEPARATOR):
                    texts[-1] = pc.replace_substring(texts[-1], special, _ESCAPE + special)
        return texts[0] if len(texts) == 1 else pc.binary_join_element_wise(*texts, _SEPARATOR)

    @property
    def has_fixed_lengths(self) -> bool:
        return bool(self._char_lengths)

    def apply(self, columns: Sequence[Any], given: Any = None) -> tuple[Any, list[Any]]:
        """The keys of a topic's columns, and those columns with false for a missing `_deleted`.

        Raises SchemaMismatch if a key is null, or differs from a value of the binary array `given`.
        """
        keys = self.of_columns(columns)
        if keys.null_count:
            for name, path, _ in self._parts:
                values = _values_at(columns, path)
                if values.null_count:
                    raise _null_key(name, pc.index(values.is_null(), True).as_py(), len(values))
        if given is not None and (i := pc.index(pc.equal(given, keys), False).as_py()) >= 0:
            raise self._other_key(given[i].as_py(), keys[i].as_py(), i, len(keys))
        if self._sequence is not None:
            missing = pc.is_null(columns[self._sequence[1]], nan_is_null=True)
            if (i := pc.index(missing, True).as_py()) >= 0:
                raise _no_sequence(self._sequence[0], i, len(keys))
        columns = list(columns)
        if columns[self.deleted].null_count:
            columns[self.deleted] = columns[self.deleted].fill_null(False)
        for name, column, length in self._char_lengths:
            fits = pc.or_(pc.equal(pc.utf8_length(columns[column]), length), columns[self.deleted])
            if (i := pc.index(fits, False).as_py()) >= 0:
                raise _unpadded(name, length, i, len(keys))
        return keys, columns

    def columns_of(self, key: bytes, schema: pa.Schema) -> dict[str, Any]:
        """The values of the key columns that give a key. Raises ValueError if it has another form."""
        texts = [key]
        if len(self._parts) > 1:
            texts = [_ESCAPED.sub(rb"\1", each) for each in _PART.findall(key + _SEPARATOR)[:-1]]
        if len(texts) != len(self._parts):
            raise ValueError(f"it has {len(texts)} parts instead of {len(self._parts)}")
        row: dict[str, Any] = {}
        for text, (_, path, kind) in zip(texts, self._parts, strict=True):
            parent = row
            field = schema.field(path[0])
            for i in path[1:]:
                parent = parent.setdefault(field.name, {})
                field = field.type.field(i)
            parent[field.name] = _value(text, kind)
        return row

    def _other_key(self, given: bytes, key: bytes, record: int, rows: int) -> InvalidArgument:
        return SchemaMismatch(
            f"{_prefix(record, rows)}the topic takes its key from {', '.join(self._key)}, which gives "
            f"{short_repr(key)}, not {short_repr(given)}; leave the key out",
            record=record,
        )


def _values_at(columns: Sequence[Any], path: Sequence[int]) -> Any:
    column, *fields = path
    return pc.struct_field(columns[column], fields) if fields else columns[column]


def _prefix(record: int, rows: int) -> str:
    return f"record {record}: " if rows > 1 else ""


def _null_key(name: str, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_prefix(record, rows)}key column {name!r} is null or missing",
        hint=Hint(
            "every record of a keyed topic needs its key",
            spark="a key cannot be null, so give it a placeholder with fillna or coalesce just before the write, or "
            "filter out those rows. To keep an aggregate's null group, use complete mode and toTable, into a table "
            "without a key",
        ),
        record=record,
    )


def _unpadded(name: str, length: int, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_prefix(record, rows)}key column {name!r} is CHAR({length}), so it needs exactly {length} characters; pad "
        "shorter values with spaces, using rpad in Spark or str.ljust in Python",
        record=record,
    )


def _no_sequence(name: str, record: int, rows: int) -> InvalidArgument:
    return SchemaMismatch(
        f"{_prefix(record, rows)}the sequence_by column {name!r} is null, NaN or missing; every record needs a value, "
        f"so give a delete as a row with the key and {name!r}",
        record=record,
    )


def _escaped(text: bytes) -> bytes:
    return text.replace(_ESCAPE, _ESCAPE + _ESCAPE).replace(_SEPARATOR, _ESCAPE + _SEPARATOR)


def _text(value: bytes | str | bool | Decimal) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bool):
        return b"true" if value else b"false"
    whole, _, fraction = f"{value:f}".partition(".")
    return f"{whole}.{fraction.rstrip('0')}".removesuffix(".").encode() if value else b"0"


def _value(text: bytes, kind: pa.DataType) -> Any:
    """The inverse of `_texts` for one value."""
    if kind == pa.binary():
        return text
    value = pa.scalar(text.decode())
    if pa.types.is_temporal(kind):
        value = value.cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    try:
        return value.cast(kind).as_py()
    except OverflowError as error:
        raise ValueError("it is outside the years 1 to 9999") from error


def _texts(values: Any) -> Any:
    """`_text` for a column."""
    kind = values.type
    if pa.types.is_decimal(kind):
        distinct = values.unique().drop_null()
        return pa.array(map(_text, distinct.to_pylist()), pa.binary()).take(pc.index_in(values, distinct))
    if pa.types.is_temporal(kind):
        values = values.cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    return values if kind == pa.binary() else values.cast(pa.string()).cast(pa.binary())
