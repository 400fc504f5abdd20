"""Cheap validation of single rows, so that Arrow conversion is needed only once per batch.

Each schema gets a generated function, as dataclasses do: a call per value would cost more than the checks. It handles
the usual Python type for each column and passes every other value to `to_array`, which defines the rules. Column names
and values never become source text.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Any, cast
from uuid import UUID

import pyarrow as pa

from jjq.columns.coercion import CONVERSION_ERRORS, as_row_for, decimal_rescaler, to_array
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.evolution import with_doubles
from jjq.columns.json_checks import check_json_row
from jjq.columns.json_fields import encode_fields, find_json_fields, json_column_names
from jjq.columns.rows import convert_rows
from jjq.columns.schema import pushed_schema_of

type CheckedRow = tuple[
    Any, ...
]  # a copy of a row's values in column order, with times as integers and floats not rounded
SMALL_BYTES = 16 << 10
_MAX_INLINE_DEPTH = 6  # Python limits the nesting of blocks
_SYSTEM_BYTES = 10  # the offsets and validity bits of a row's key and headers
_GLOBALS = {
    "date": date,
    "datetime": datetime,
    "timedelta": timedelta,
    "Decimal": Decimal,
    "UUID": UUID,
    "MICROSECOND": timedelta(microseconds=1),
}
# By Arrow type: conditions on the value `{v}`, each with the statement that converts and measures it.
_CASES = {
    pa.lib.Type_BOOL: {"type({v}) is bool": "pass"},
    **{
        kind.id: {f"type({{v}}) is int and -2**{kind.bit_width - 1} <= {{v}} < 2**{kind.bit_width - 1}": "pass"}
        for kind in (pa.int8(), pa.int16(), pa.int32(), pa.int64())
    },
    pa.lib.Type_FLOAT: {"type({v}) is float and abs({v}) < 3e38 or type({v}) is int and abs({v}) < 2**24": "pass"},
    pa.lib.Type_DOUBLE: {"type({v}) is float or type({v}) is int and abs({v}) < 2**53": "pass"},
    pa.lib.Type_STRING: {
        "type({v}) is str": "size += len({v} if {v}.isascii() else {v}.encode())",
        "type({v}) is UUID": "{v} = str({v}); size += 36",
    },
    pa.lib.Type_BINARY: {"type({v}) is bytes": "size += len({v})"},
    pa.lib.Type_DATE32: {"type({v}) is date": f"{{v}} = {{v}}.toordinal() - {date(1970, 1, 1).toordinal()}"},
    pa.lib.Type_DURATION: {"type({v}) is timedelta and abs({v}.days) < 10**8": "{v} //= MICROSECOND"},
}


class RowFormat:
    """Checks rows against one version of a topic's schema, and converts checked rows to columns."""

    def __init__(
        self, schema: pa.Schema, version: int, key: Sequence[str] | None = None, sequence_by: str | None = None
    ) -> None:
        self.schema = schema
        self.version = version
        self.key_format = KeyFormat(schema, key, sequence_by) if key else None

    @cached_property
    def pushed_schema(self) -> pa.Schema:
        return pushed_schema_of(self.schema)

    @cached_property
    def types(self) -> dict[str, pa.DataType]:
        return {field.name: field.type for field in self.schema}

    @cached_property
    def json_names(self) -> tuple[str, ...]:
        return json_column_names(self.schema)

    @cached_property
    def max_small_bytes(self) -> int:
        """The most data that is faster to handle as Python values. Lists can hold many values in few bytes."""
        return SMALL_BYTES // 4 if any(map(pa.types.is_nested, self.types.values())) else SMALL_BYTES

    @cached_property
    def _unrounded_schema(self) -> pa.Schema:
        return pa.schema(with_doubles(pa.struct(self.schema)))

    @cached_property
    def has_float32(self) -> bool:
        """Whether the schema has a 32-bit float, which a newer version may have widened."""
        return bool(self._unrounded_schema != self.schema)

    def for_schema(self, new_schema: pa.Schema) -> RowFormat:
        """A format for the same checked rows that rounds only where a newer schema still has `float`."""
        if not self.has_float32:
            return self
        return RowFormat(pa.schema(with_doubles(pa.struct(self.schema), pa.struct(new_schema))), self.version)

    @cached_property
    def _check(self) -> Callable[[Any], tuple[CheckedRow, int]]:
        return _compile(tuple(self.schema), self.key_format is not None)

    @cached_property
    def _json_fields(self) -> dict[str, pa.Field]:
        return find_json_fields(self.schema)

    def check(self, row: Any) -> tuple[CheckedRow, int]:
        """Validates a row, and returns its values in column order and an upper bound on its size in bytes.

        The values are copies, and are certain to convert to Arrow. Raises SchemaMismatch.
        """
        unencoded: list[Any] = []
        checked_row = self.check_types(row, unencoded)
        if unencoded:
            check_json_row(checked_row[0], self.schema, self.json_names)
        return checked_row

    def check_types(self, row: Any, unencoded: list[Any] | None = None) -> tuple[CheckedRow, int]:
        """Does the same as `check`, but accepts any text in a JSON field. `unencoded` is as in `to_column`."""
        try:
            fields = row if type(row) is dict else as_row_for(row, self.schema)
            if self._json_fields:
                fields = encode_fields(fields, self._json_fields, [] if unencoded is None else unencoded)
            return self._check(fields)
        except CONVERSION_ERRORS:
            pass  # the general conversion accepts the row or explains the problem
        columns = convert_rows([row], self.schema, unencoded)
        # Keep floats unrounded, because a newer schema may have widened their column to double.
        exact_columns = convert_rows([row], self._unrounded_schema) if self.has_float32 else columns
        if self.key_format is not None:
            _, exact_columns = self.key_format.apply(exact_columns)
        values = tuple(_to_row_value(column[0]) for column in exact_columns)
        return values, _SYSTEM_BYTES + sum(column.nbytes + 1 for column in columns)

    def to_columns(self, rows: Sequence[Any]) -> list[Any]:
        return list(pa.array(rows, pa.struct(self.schema)).flatten())

    @staticmethod
    def from_columns(columns: Sequence[Any]) -> tuple[CheckedRow, int]:
        """Returns the only row of valid columns, as `check` would."""
        values = tuple(_to_row_value(column[0]) for column in columns)
        return values, _SYSTEM_BYTES + sum(column.nbytes + 1 for column in columns)


@functools.lru_cache(256)
def _compile(fields: tuple[pa.Field, ...], keyed: bool) -> Callable[[Any], tuple[CheckedRow, int]]:
    """Generates the function that validates one row and returns its values and size. `keyed` is for keyed topics."""
    source = _CheckGenerator()
    body = [
        f"size = {_SYSTEM_BYTES + _fixed_bytes(pa.struct(fields))}",
        f"if not {source.constant(frozenset(field.name for field in fields).issuperset)}(row): raise ValueError",
        *source.fields("row", fields, 0, DELETED if keyed else None),
        "return row, size",
    ]
    exec("\n".join(["def check(row):", *_indent(body)]), source.constants)  # noqa: S102 - contains no user text
    return cast(Callable[[Any], tuple[CheckedRow, int]], source.constants["check"])


class _CheckGenerator:
    """Generates statements that check a variable, replace it with its copy, and add its variable bytes to `size`."""

    def __init__(self) -> None:
        self.constants: dict[str, Any] = {**_GLOBALS, "convert": _convert_value, "as_row_for": as_row_for}
        self._names = (f"v{number}" for number in itertools.count())

    def constant(self, value: object) -> str:
        name = next(self._names)
        self.constants[name] = value
        return name

    def fields(self, v: str, fields: Sequence[pa.Field], depth: int, flag_name: str | None = None) -> list[str]:
        """Generates the checks for the fields of the variable `v`. The field `flag_name` is false instead of null."""
        names = [next(self._names) for _ in fields]
        lines = []
        for name, field in zip(names, fields, strict=True):
            lines += [f"{name} = {v}.get({self.constant(field.name)})", *self._value_lines(name, field.type, depth)]
            if field.name == flag_name:
                lines.append(f"{name} = {name} or False")
        return [*lines, f"{v} = {', '.join(names)},"]

    def _value_lines(self, v: str, kind: pa.DataType, depth: int) -> list[str]:
        lines = [f"if {v} is None: pass"]
        cases = self._inline_cases(v, kind, depth + 1) if depth < _MAX_INLINE_DEPTH else {}
        for condition, statements in cases.items():
            lines += [f"elif {condition}:", *_indent(statements)]
        kinds = f"{self.constant(kind)}, {self.constant(with_doubles(kind))}"
        return [*lines, f"else: {v}, extra = convert({v}, {kinds}); size += extra"]

    def _inline_cases(self, v: str, kind: pa.DataType, depth: int) -> dict[str, list[str]]:
        """Generates the fast checks for the variable named `v`, as source text: the statements for each condition."""
        is_ = pa.types
        # The generated subtraction also checks the zone: it fails if only the value or only the epoch has one.
        if is_.is_timestamp(kind):
            epoch = self.constant(datetime(1970, 1, 1, tzinfo=UTC if kind.tz else None))
            return {f"type({v}) is datetime": [f"{v} = ({v} - {epoch}) // MICROSECOND"]}
        if is_.is_decimal(kind):
            return {
                f"type({v}) is Decimal or type({v}) is int": [f"{v} = {self.constant(decimal_rescaler(kind))}({v})"]
            }
        if is_.is_struct(kind):
            has_names = self.constant(frozenset(kind.names).issuperset)
            as_row = f"{v} if type({v}) is dict else as_row_for({v}, {self.constant(kind)})"
            condition = f"(named := {as_row}) is not None and {has_names}(named)"
            return {condition: [f"{v} = named", *self.fields(v, list(kind), depth)]}
        if is_.is_list(kind) or is_.is_map(kind):
            return self._collection_cases(v, kind, depth)
        return {test.format(v=v): [statement.format(v=v)] for test, statement in _CASES.get(kind.id, {}).items()}

    def _collection_cases(self, v: str, kind: pa.DataType, depth: int) -> dict[str, list[str]]:
        """Generates the loop that checks, copies and measures the list or dict in the variable named `v`.

        The result maps the source text of a condition to the statements that run if the condition holds.
        """
        copy, key, item = itertools.islice(self._names, 3)
        if pa.types.is_map(kind):
            condition = f"type({v}) is dict"
            entry = f"({key}, {item})"
            entries = f"{v}.items()"
            checks = [*self._value_lines(key, kind.key_type, depth), f"if {key} is None: raise ValueError"]
            checks += self._value_lines(item, kind.item_type, depth)
        else:
            condition = f"type({v}) is list"
            entry = item
            entries = v
            checks = self._value_lines(item, kind.value_type, depth)
        loop = [f"for {entry} in {entries}:", *_indent([*checks, f"{copy}.append({entry})"])]
        return {
            condition: [
                f"{copy} = []",
                *loop,
                f"{v} = {copy}",
                f"size += {_fixed_bytes(kind.field(0).type)} * len({v})",
            ]
        }


def _indent(lines: list[str]) -> list[str]:
    return [f"    {line}" for line in lines]


def _fixed_bytes(kind: pa.DataType) -> int:
    """The size of a null value, counting a byte for each validity bit."""
    if pa.types.is_struct(kind):
        return 1 + sum(_fixed_bytes(field.type) for field in kind)
    return 1 + (int(kind.bit_width + 7) // 8 if pa.types.is_primitive(kind) or pa.types.is_decimal(kind) else 4)


def _convert_value(value: Any, kind: pa.DataType, unrounded_type: pa.DataType) -> tuple[Any, int]:
    array = to_array([value], kind)
    exact_array = array if unrounded_type == kind else to_array([value], unrounded_type)
    return _to_row_value(exact_array[0]), array.get_total_buffer_size()


def _to_row_value(scalar: pa.Scalar) -> Any:
    """Converts an Arrow scalar to its form in a `CheckedRow`: structs become tuples, and times become integers."""
    is_ = pa.types
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if is_.is_struct(kind):
        return tuple(_to_row_value(scalar[i]) for i in range(kind.num_fields))
    if is_.is_nested(kind):
        return list(map(_to_row_value, scalar.values))
    return scalar.value if is_.is_temporal(kind) else scalar.as_py()
