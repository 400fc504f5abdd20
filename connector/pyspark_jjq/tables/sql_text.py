"""Writes names, text and types as SQL, and parses qualified names."""

import re
from collections.abc import Iterable

from pyspark.sql.types import ArrayType, DataType, MapType, StructField, StructType

_PART = r"`(?:[^`]|``)+`|\w+"
_QUALIFIED_NAME = re.compile(rf"\s*(?:{_PART})(?:\s*\.\s*(?:{_PART}))*\s*")


def parse_name(text: str) -> list[str] | None:
    """Split a name such as ``shop.`daily orders` `` into its parts. Return None if the text is not a name."""
    if not _QUALIFIED_NAME.fullmatch(text):
        return None
    return [part[1:-1].replace("``", "`") if part.startswith("`") else part for part in re.findall(_PART, text)]


def quote_name(*parts: str) -> str:
    return ".".join("`" + part.replace("`", "``") + "`" for part in parts)


def quote_text(text: str) -> str:
    """Return a string literal. `$` is escaped, because Spark substitutes `${...}` even within literals."""
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'").replace("$", "\\u0024") + "'"


def type_sql(kind: DataType) -> str:
    """Return a type in which every value may be null. Unlike `simpleString`, this quotes the names of fields."""
    if isinstance(kind, StructType):
        return f"STRUCT<{columns_sql(kind.fields)}>"
    if isinstance(kind, ArrayType):
        return f"ARRAY<{type_sql(kind.elementType)}>"
    if isinstance(kind, MapType):
        return f"MAP<{type_sql(kind.keyType)}, {type_sql(kind.valueType)}>"
    return kind.simpleString()


def columns_sql(fields: Iterable[StructField]) -> str:
    return ", ".join(column_sql(field) for field in fields)


def column_sql(field: StructField, parents: Iterable[str] = (), *, is_required: bool = False) -> str:
    """Return the definition of a column, or of a field within `parents`."""
    words = [quote_name(*parents, field.name), type_sql(field.dataType)]
    if is_required:
        words.append("NOT NULL")
    if field.metadata.get("comment") is not None:
        words += ["COMMENT", quote_text(str(field.metadata["comment"]))]
    return " ".join(words)
