"""The types that a writer's schema declares, each with the function that gives a parsed value that type."""

import enum
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns.provisional import apply_replacements, innermost_type, leaves_by_path, with_inferred_flag
from jjq.decoding.names import column_name
from jjq.decoding.values import Convert, json_text, map_entries_of


class DeclaredType(NamedTuple):
    """A column type, and the function that converts a parsed value to it. `convert` is not called for None."""

    type: pa.DataType
    convert: Convert

    def decode(self, value: Any) -> Any:
        return None if value is None else self.convert(value)


class NewFieldMode(enum.Enum):
    """How a reader treats the fields for which the table has no column."""

    TYPED = enum.auto()  # like all others
    IGNORED = enum.auto()
    PLAIN = enum.auto()  # without logical types such as dates, which do not hold every value


def _unchanged(value: Any) -> Any:
    return value


AS_IS: Convert = _unchanged  # nested types skip the parts that have this function
AS_JSON = DeclaredType(pa.string(), json_text)
NEW_COLUMN = pa.null()  # the type of a column that the table does not have yet


def struct_of(fields: dict[str, DeclaredType]) -> DeclaredType:
    """Returns a struct type whose converter converts each field in place. An empty struct becomes JSON text."""
    converters = {name: field.convert for name, field in fields.items() if field.convert is not AS_IS}

    def convert(value: dict[str, Any]) -> dict[str, Any]:
        for name, convert_field in converters.items():
            if (field_value := value.get(name)) is not None:
                value[name] = convert_field(field_value)
        return value

    if not fields:
        return AS_JSON
    return DeclaredType(
        pa.struct([(name, field.type) for name, field in fields.items()]), convert if converters else AS_IS
    )


def list_of(item: DeclaredType) -> DeclaredType:
    def convert(value: Any) -> Any:
        return (
            [None if element is None else item.convert(element) for element in value] if type(value) is list else value
        )

    return DeclaredType(pa.list_(item.type), AS_IS if item.convert is AS_IS else convert)


def map_of(key: DeclaredType, item: DeclaredType) -> DeclaredType:
    def convert(value: Any) -> Any:
        pairs = map_entries_of(value)
        return value if pairs is None else [(key.convert(k), None if v is None else item.convert(v)) for k, v in pairs]

    return DeclaredType(pa.map_(key.type, item.type), AS_IS if key.convert is item.convert is AS_IS else convert)


def field_type(column: pa.DataType, name: str) -> pa.DataType:
    """Returns the type that a column has for a nested field, or `NEW_COLUMN` if it lacks the field.

    A column that is not a struct stores the whole value, so its own type also applies to each field.
    """
    if not pa.types.is_struct(column):
        return column
    spellings = name.lower(), column_name(name).lower()
    return (
        column[name].type
        if column.get_field_index(name) >= 0
        else next((field.type for field in column if field.name.lower() in spellings), NEW_COLUMN)
    )


def decimal_from_bytes(data: bytes, scale: int) -> Decimal:
    """The decimal whose digits are a big-endian two's complement integer."""
    return Decimal(f"{int.from_bytes(data, signed=True)}e{-scale}")


def top_level_columns(kind: pa.StructType) -> pa.Schema:
    """The columns of a record. Its integers are provisional, since a later version may make them doubles."""
    fields = [field.with_name(column_name(field.name)) for field in kind]
    integers = {
        path: leaf for path, leaf in leaves_by_path(fields).items() if pa.types.is_integer(innermost_type(leaf.type))
    }
    return apply_replacements(fields, {path: with_inferred_flag(leaf, True) for path, leaf in integers.items()})
