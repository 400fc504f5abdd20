"""The columns that have a special meaning in decoding."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa

from jjq.columns.declared_key import DELETED
from jjq.columns.schema import is_reserved

SOURCE_COLUMNS = pa.schema(
    {"_source_topic": pa.string(), "_source_partition": pa.int32(), "_source_offset": pa.int64()}
)
RESCUED = pa.field("_rescued", pa.string())
NO_COLUMNS = pa.schema([])
DECLARED = b"jjq.declared"  # field metadata of a column whose type a user chose


def as_declared(field: pa.Field) -> pa.Field:
    return field.with_metadata({**(field.metadata or {}), DECLARED: b"true"})


def with_declarations(old_schema: pa.Schema, new_schema: pa.Schema) -> pa.Schema:
    """Marks the columns that a user adds to a pipe's table, or widens, so that a rebuild keeps them."""
    if not set(SOURCE_COLUMNS.names) <= set(old_schema.names):
        return new_schema
    old_columns = {(field.name, field.type) for field in old_schema}
    return pa.schema(
        (field if (field.name, field.type) in old_columns else as_declared(field) for field in new_schema),
        new_schema.metadata,
    )


@functools.lru_cache(4096)
def column_name(field: str) -> str:
    """The column for a top-level field. Names that jjq uses itself get a prefix."""
    return f"value{field}" if not field or is_reserved(field) or field.lower() in SOURCE_COLUMNS.names else field


@dataclass(frozen=True, slots=True)
class TableRules:
    """What the table requires of its rows. Values of these columns are never rescued."""

    key: Sequence[str] = ()
    sequence_by: str | None = None
    declared_columns: pa.Schema = NO_COLUMNS
    before_rebuild: pa.Schema = NO_COLUMNS  # the columns of the table that a rebuild will replace

    @property
    def required_names(self) -> list[str]:
        return [*self.key, *filter(None, [self.sequence_by]), DELETED] if self.key else []
