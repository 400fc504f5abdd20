"""Spark's columns in the form that the library's predicates take."""

from collections.abc import Iterable, Iterator, Mapping
from typing import cast

import pyarrow as pa
from pyspark.sql.types import StringType, StructField, StructType

from jjq.filters import columns as filter_columns
from jjq.filters.predicates import Column
from pyspark_jjq import versions

type Fields = Mapping[str, StructField]


class ArrowFields(Mapping[str, pa.Field]):
    """Spark's fields as Arrow fields. Types are converted on access, so unread columns cannot fail a query."""

    def __init__(self, fields: Fields) -> None:
        self._fields = fields

    def __getitem__(self, name: str) -> pa.Field:
        return _arrow_field(self._fields[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._fields)

    def __len__(self) -> int:
        return len(self._fields)


def _arrow_field(field: StructField) -> pa.Field:
    spark_type = field.dataType
    if isinstance(spark_type, StructType):
        return pa.field(field.name, pa.struct([_arrow_field(child) for child in spark_type]))
    declared_type = field.metadata.get("__CHAR_VARCHAR_TYPE_STRING", spark_type.simpleString())
    is_collated = isinstance(spark_type, StringType) and spark_type != StringType()
    is_special = declared_type.startswith("char") or is_collated
    metadata = {filter_columns.INCOMPARABLE: declared_type} if is_special else None
    return pa.field(field.name, versions.arrow_type(spark_type), metadata=metadata)


def resolve_column(names: Iterable[str], fields: Fields) -> tuple[Column, StructField]:
    column = filter_columns.resolve_column(names, ArrowFields(fields))[0]
    field = fields[column.path[0]]
    for name in column.path[1:]:
        field = cast(StructType, field.dataType)[name]
    return column, field


def comparable_column(names: Iterable[str], fields: Fields) -> Column:
    return filter_columns.resolve_comparable(names, ArrowFields(fields))
