"""Converts assigned values as Delta Lake does, where Spark would refuse them."""

from collections.abc import Sequence

from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sf
from pyspark.sql.types import (
    ArrayType,
    AtomicType,
    CharType,
    DataType,
    MapType,
    StringType,
    StructField,
    StructType,
    VarcharType,
)

from pyspark_jjq.tables.assignments import Assignments, Expression, find_field, target_path, to_column
from pyspark_jjq.tables.sql_text import type_sql

_TEXT_TYPES = (StringType, CharType, VarcharType)


class Converter:
    """Casts text to dates, numbers and other simple types, at any depth.

    With `fills_fields`, it also completes a struct that lacks some of the column's fields.
    """

    def __init__(self, spark: SparkSession, *, fills_fields: bool = False) -> None:
        self._spark = spark
        self._fills_fields = fills_fields

    def convert_all(
        self, assignments: Assignments, frame: DataFrame, schema: StructType, qualifier: Sequence[str]
    ) -> dict[str, Expression]:
        """Return the converted assignments. `frame` has the columns that they can use, and `schema` the table's."""
        converted_assignments = dict(assignments)
        kinds = _value_types(frame, list(assignments.values())) if assignments else []
        for (name, value), kind in zip(assignments.items(), kinds, strict=True):
            field = find_field(schema, target_path(name, schema, qualifier))
            if field is None or kind is None or not self.changes(kind, field.dataType):
                continue
            if isinstance(value, str) and _is_text(kind) and self._is_ansi():
                converted_assignments[name] = f"CAST(({value}\n) AS {type_sql(field.dataType)})"
            else:
                converted_assignments[name] = self.convert(to_column(value), kind, field)
        return converted_assignments

    def changes(self, kind: DataType, target: DataType) -> bool:
        """Return whether a value of one type needs a conversion before it is assigned to another."""
        if isinstance(kind, ArrayType) and isinstance(target, ArrayType):
            return self.changes(kind.elementType, target.elementType)
        if isinstance(kind, MapType) and isinstance(target, MapType):
            return self.changes(kind.keyType, target.keyType) or self.changes(kind.valueType, target.valueType)
        if isinstance(kind, StructType) and isinstance(target, StructType):
            return self._changes_struct(kind, target)
        return _is_text(kind) and isinstance(target, AtomicType) and not _is_text(target)

    def _changes_struct(self, kind: StructType, target: StructType) -> bool:
        pairs = [(find_field(kind, [field.name]), field) for field in target]
        type_pairs = [(value_field.dataType, field.dataType) for value_field, field in pairs if value_field is not None]
        if len(type_pairs) < len(kind):
            return False  # Spark refuses the extra fields
        if len(type_pairs) < len(target):
            return self._fills_fields
        return any(self.changes(*pair) for pair in type_pairs)

    def convert(self, value: Column, kind: DataType, field: StructField, old_value: Column | None = None) -> Column:
        """Convert a value for a field. A struct takes the fields that it lacks from `old_value`, or else gets nulls."""
        target = field.dataType
        if not self.changes(kind, target):
            return value
        if isinstance(kind, ArrayType) and isinstance(target, ArrayType):
            element_field = StructField(field.name, target.elementType)
            return sf.transform(value, lambda element: self.convert(element, kind.elementType, element_field))
        if isinstance(kind, MapType) and isinstance(target, MapType):
            item_field = StructField(field.name, target.valueType)
            key_field = StructField(field.name, target.keyType)
            with_keys = sf.transform_keys(value, lambda key, _: self.convert(key, kind.keyType, key_field))
            return sf.transform_values(with_keys, lambda _, item: self.convert(item, kind.valueType, item_field))
        if isinstance(kind, StructType) and isinstance(target, StructType):
            return self._convert_struct(value, kind, target, old_value)
        return self._cast_text(value, field)

    def _convert_struct(self, value: Column, kind: StructType, target: StructType, old_value: Column | None) -> Column:
        has_value = value.isNotNull()
        if old_value is not None and _lacks_fields(kind, target):
            has_value |= old_value.isNotNull()
        members = []
        for field in target:
            value_field = find_field(kind, [field.name])
            old_member = None if old_value is None else old_value[field.name]
            if value_field is not None:
                member = self.convert(value[value_field.name], value_field.dataType, field, old_member)
            else:
                member = sf.lit(None).cast(field.dataType) if old_member is None else old_member
            members.append(member.alias(field.name))
        return sf.when(has_value, sf.struct(*members))

    def _cast_text(self, text: Column, field: StructField) -> Column:
        """Invalid text is an error, even in a session whose casts would give null."""
        target = field.dataType
        if self._is_ansi():
            return text.cast(target)
        value = text.try_cast(target)
        message = sf.concat(sf.lit(f"{field.name!r} needs {target.simpleString()}, not the text '"), text, sf.lit("'"))
        return sf.when(text.isNotNull() & value.isNull(), sf.raise_error(message)).otherwise(value)

    def _is_ansi(self) -> bool:
        return (self._spark.conf.get("spark.sql.ansi.enabled") or "").strip().lower() == "true"


def _lacks_fields(kind: DataType, target: DataType) -> bool:
    """Return whether a struct, or one among its fields, lacks a field of the target."""
    if not (isinstance(kind, StructType) and isinstance(target, StructType)):
        return False
    pairs = [(find_field(kind, [field.name]), field) for field in target]
    return any(own_field is None or _lacks_fields(own_field.dataType, field.dataType) for own_field, field in pairs)


def _is_text(kind: DataType) -> bool:
    return isinstance(kind, _TEXT_TYPES)


def _value_types(frame: DataFrame, values: Sequence[Expression]) -> list[DataType | None]:
    """Return the type of each value in a frame, or None if it has none there. Raises ParseException.

    The statement itself then reports the value, unless only a statement can resolve it, as with DEFAULT.
    """
    try:
        fields = frame.select(*map(to_column, values)).schema.fields
        if len(fields) == len(values):
            return [field.dataType for field in fields]
    except ParseException:
        raise
    except AnalysisException:
        pass
    if len(values) == 1:
        return [None]
    return [*_value_types(frame, [value]) for value in values]
