"""Decides whether a scan hands Spark whole columns, which `MessageVector.java` reads in place, or rows."""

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


def _is_supported(spark_type: DataType) -> bool:
    if isinstance(spark_type, StructType):
        return all(_is_supported(field.dataType) for field in spark_type)
    if isinstance(spark_type, ArrayType):
        return _is_supported(spark_type.elementType)
    if isinstance(spark_type, MapType):
        return _is_supported(spark_type.keyType) and _is_supported(spark_type.valueType)
    return spark_type.typeName() in _SCALARS
