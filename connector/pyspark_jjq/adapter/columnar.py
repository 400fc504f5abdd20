"""Decides whether a scan hands Spark whole columns, which `MessageVector.java` reads in place, or rows."""

from __future__ import annotations

from pyspark.sql.types import ArrayType, DataType, MapType, StructType

from jjq import InvalidArgument

# The types that `MessageVector.java` reads.
_SCALARS = frozenset(
    {"boolean", "byte", "short", "integer", "long", "float", "double", "decimal", "string", "binary"}
    | {"date", "timestamp", "timestamp_ntz"}
)


def is_used(setting: str, schema: StructType) -> bool:
    """Return whether a scan hands Spark columns. `setting` is the session's `spark.jjq.columnarReads`."""
    if setting.lower() not in ("true", "false"):
        raise InvalidArgument(f"spark.jjq.columnarReads must be true or false, not {setting!r}")
    return setting.lower() == "true" and _is_supported(schema)


def _is_supported(kind: DataType) -> bool:
    if isinstance(kind, StructType):
        return all(_is_supported(each.dataType) for each in kind)
    if isinstance(kind, ArrayType):
        return _is_supported(kind.elementType)
    if isinstance(kind, MapType):
        return _is_supported(kind.keyType) and _is_supported(kind.valueType)
    return kind.typeName() in _SCALARS
