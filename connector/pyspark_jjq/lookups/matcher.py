"""The work of a lookup's tasks: Arrow keys in, and one row of the current table out for each."""

import functools
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import cast

import pyarrow as pa
from pyspark.sql import types
from pyspark.sql.types import BooleanType, StructField, StructType

from jjq import SchemaMismatch
from jjq.access.by_name import across_replacements
from jjq.columns import compute
from jjq.columns.evolution import can_represent, convert_to_version, merge_schemas
from jjq.scans.lookups import aligned_rows
from pyspark_jjq import versions
from pyspark_jjq.errors import message_first
from pyspark_jjq.lookups.table import TableAddress, TableDefinition, leaf_fields
from pyspark_jjq.schemas import check_details, spark_field
from pyspark_jjq.stores import with_retries

IS_FOUND = "is_found"
_RESULT_BYTES = 16 << 20  # Spark limits only the batches of keys, whose matches can be far larger
_ANY_NUMBER = pa.decimal256(76, 38)  # holds every integer and decimal of Spark


def value_name(index: int) -> str:
    """Return the field of a match that holds an added column. The columns' own names could clash with IS_FOUND."""
    return f"value_{index}"


@dataclass(frozen=True)
class Matcher:
    """One call of `lookup`. It holds the table's key and columns as they were then."""

    address: TableAddress
    key_names: Sequence[str]  # of the key's innermost fields, in lower case
    columns: Sequence[pa.Field]
    spark_columns: Sequence[StructField]
    # Spark compares pickled functions. Without an ID, it would answer a new lookup from the cache of an earlier one.
    id: uuid.UUID = field(default_factory=uuid.uuid4)

    @classmethod
    def of(cls, address: TableAddress, table: TableDefinition, columns: Sequence[pa.Field]) -> Matcher:
        return cls(address, _key_names(table), columns, [spark_field(column) for column in columns])

    @property
    def match_type(self) -> StructType:
        values = [StructField(value_name(index), column.dataType) for index, column in enumerate(self.spark_columns)]
        return StructType([*values, StructField(IS_FOUND, BooleanType())])

    @property
    def udf_type(self) -> StructType:
        """The form of `match_type` that a UDF can return."""
        return cast(StructType, _plain_type(self.match_type))

    def match(self, keys: Sequence[pa.Array]) -> Iterator[pa.StructArray]:
        """Yield a value of `udf_type` for each key, in arrays of bounded size. `keys` has an array for each of `key_names`."""
        with message_first():
            yield from with_retries(lambda: across_replacements(lambda: self._match_once(keys)))

    def _match_once(self, keys: Sequence[pa.Array]) -> Iterator[pa.StructArray]:
        """Look up the keys in the current table now. The results are built as they are taken."""
        topic = self.address.open()
        table = TableDefinition.of(topic)
        stored_names = [self._stored_name(table, column) for column in self.columns]
        matches = aligned_rows(topic, self._key_table(table, keys), list(dict.fromkeys(stored_names)))
        return (
            self._to_struct(share.rows.select(stored_names), share.is_found) for share in matches.split(_RESULT_BYTES)
        )

    def _to_struct(self, rows: pa.Table, is_found: pa.BooleanArray) -> pa.StructArray:
        match_fields = list(versions.arrow_type(self.udf_type))
        values = [
            convert_to_version(column.combine_chunks(), match_field.with_name(name))
            for name, column, match_field in zip(rows.column_names, rows.columns, match_fields, strict=False)
        ]
        return pa.StructArray.from_arrays([*values, is_found], fields=match_fields)

    def _stored_name(self, table: TableDefinition, column: pa.Field) -> str:
        """Return the current spelling of a column. Raises SchemaMismatch if a replacement dropped or retyped it."""
        stored_field = table.find_column(column.name)
        if stored_field is None:
            raise _changed_error(table, f"no longer has the column {column.name!r}")
        if stored_field.type != column.type:
            merged_field = merge_schemas(pa.schema([column]), pa.schema([stored_field])).field(0)
            if not can_represent(merged_field.type, stored_field.type):
                raise _changed_error(
                    table, f"now has {stored_field.type} instead of {column.type} in column {column.name!r}"
                )
        check_details(stored_field, column)
        return str(stored_field.name)

    def _key_table(self, table: TableDefinition, keys: Sequence[pa.Array]) -> pa.Table:
        """Give the keys the table's current types. One that does not fit becomes null, and so has no match."""
        if sorted(_key_names(table)) != sorted(self.key_names):
            raise _changed_error(table, f"now has the key {_key_names(table)} instead of {self.key_names}")
        keys_by_name = dict(zip(self.key_names, keys, strict=True))
        return pa.table({column.name: _key_column(table, column, keys_by_name) for column in table.key_fields})


def _plain_type(data_type: types.DataType) -> types.DataType:
    """Remove collations, interval fields and time precision, because Spark compares a UDF's type with its Arrow type."""
    if isinstance(data_type, StructType):
        return StructType([StructField(child.name, _plain_type(child.dataType)) for child in data_type])
    if isinstance(data_type, types.ArrayType):
        return types.ArrayType(_plain_type(data_type.elementType))
    if isinstance(data_type, types.MapType):
        return types.MapType(_plain_type(data_type.keyType), _plain_type(data_type.valueType))
    if isinstance(data_type, types.UserDefinedType | types.VariantType):
        return data_type
    return spark_field(pa.field("plain", versions.arrow_type(data_type))).dataType


def _key_names(table: TableDefinition) -> list[str]:
    return [leaf.name.lower() for column in table.key_fields for leaf in leaf_fields(column)]


def _key_column(table: TableDefinition, column: pa.Field, keys_by_name: Mapping[str, pa.Array]) -> pa.Array:
    """Return the lookup's values for one key column, in its stored type. A value that does not fit becomes null."""
    if pa.types.is_struct(column.type):
        children = [_key_column(table, child, keys_by_name) for child in column.flatten()]
        has_null = functools.reduce(compute.or_, [child.is_null() for child in children])
        return pa.StructArray.from_arrays(children, fields=list(column.type), mask=has_null)
    values = keys_by_name[column.name.lower()]
    if values.type == column.type:
        return values
    if _is_number(values.type) and _is_number(column.type):
        return _fit_numbers(values, column.type)
    if values.type == versions.arrow_type(spark_field(column).dataType):  # a time in another unit
        keys = values.cast(column.type, safe=False)
        return compute.if_else(compute.equal(keys.cast(values.type), values), keys, None)
    raise _changed_error(table, f"now has {column.type} instead of {values.type} in key column {column.name!r}")


def _is_number(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_integer(data_type) or pa.types.is_decimal(data_type))


def _fit_numbers(values: pa.Array, key_type: pa.DataType) -> pa.Array:
    """Convert integers or decimals, with null for each one that is out of range or would be rounded."""
    if pa.types.is_integer(values.type) and pa.types.is_integer(key_type):
        keys = values.cast(key_type, safe=False)
        return compute.if_else(compute.equal(keys, values), keys, None)
    if pa.types.is_integer(key_type):
        minimum = Decimal(-(2 ** (key_type.bit_width - 1)))
        maximum = Decimal(2 ** (key_type.bit_width - 1) - 1)
    else:
        maximum = Decimal(f"{'9' * key_type.precision}e{-key_type.scale}")
        minimum = maximum.copy_negate()
    numbers = values.cast(_ANY_NUMBER)
    is_in_range = compute.and_(
        compute.greater_equal(numbers, pa.scalar(minimum, _ANY_NUMBER)),
        compute.less_equal(numbers, pa.scalar(maximum, _ANY_NUMBER)),
    )
    keys = compute.if_else(is_in_range, numbers, None).cast(key_type, safe=False)
    return compute.if_else(compute.equal(keys.cast(_ANY_NUMBER), numbers), keys, None)


def _changed_error(table: TableDefinition, change: str) -> SchemaMismatch:
    return SchemaMismatch(
        f"topic {table.name!r} {change}; call lookup again to use its current schema, and restart the query",
        topic=table.name,
    )
