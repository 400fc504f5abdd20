"""Finds the columns and nested fields that a merge with schema evolution adds to its table."""

from collections.abc import Iterator, Sequence

from pyspark.sql.types import ArrayType, DataType, MapType, NullType, StructField, StructType

from jjq import InvalidArgument
from pyspark_jjq.tables.assignments import find_field
from pyspark_jjq.tables.sql_text import column_sql


def missing_columns(table: StructType, source: StructType, paths: Sequence[Sequence[str]]) -> list[str]:
    """Return the definitions of the source's fields at `paths`, or within them, that the table lacks."""
    definitions = [*_missing_at(table, source, path) for path in paths]
    return list(dict.fromkeys(definitions))


def _missing_at(table: StructType, source: StructType, path: Sequence[str]) -> Iterator[str]:
    if find_field(source, path) is None:  # Spark reports a column that neither side has
        return
    # If a struct around the field is missing too, the whole struct is added.
    length = next((n for n in range(1, len(path)) if find_field(table, path[:n]) is None), len(path))
    source_field = find_field(source, path[:length])
    assert source_field is not None
    yield from _missing_in(find_field(table, path[:length]), source_field, path[: length - 1])


def _missing_in(table_field: StructField | None, source_field: StructField, parents: Sequence[str]) -> Iterator[str]:
    if table_field is None:
        if isinstance(source_field.dataType, NullType):
            raise InvalidArgument(
                f"the source's column {source_field.name!r} has no type, so it cannot be added to the table; cast it, "
                'as in lit(None).cast("string")'
            )
        yield column_sql(source_field, parents)
    else:
        yield from _missing_within(table_field.dataType, source_field.dataType, [*parents, table_field.name])


def _missing_within(table_type: DataType, source_type: DataType, path: Sequence[str]) -> Iterator[str]:
    if isinstance(table_type, StructType) and isinstance(source_type, StructType):
        for field in source_type:
            yield from _missing_in(find_field(table_type, [field.name]), field, path)
    elif isinstance(table_type, ArrayType) and isinstance(source_type, ArrayType):
        yield from _missing_within(table_type.elementType, source_type.elementType, [*path, "element"])
    elif isinstance(table_type, MapType) and isinstance(source_type, MapType):
        yield from _missing_within(table_type.valueType, source_type.valueType, [*path, "value"])
