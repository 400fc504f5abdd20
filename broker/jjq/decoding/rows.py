"""Collects the rows of one batch, and extends their schema within a limit."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import integers
from jjq.columns.casting import conform, convert
from jjq.columns.declared_key import check_keeps_keys
from jjq.columns.evolution import merge_schemas
from jjq.columns.schema import is_reserved
from jjq.decoding.inference import grown_fields
from jjq.decoding.values import Converters, NewField, Outgrown, reason_of
from jjq.errors import SchemaMismatch

SOURCE = pa.schema({"_source_topic": pa.string(), "_source_partition": pa.int32(), "_source_offset": pa.int64()})
RECORD_ERRORS = (ValueError, ArithmeticError, RecursionError)  # what an invalid record raises


class Decoded(NamedTuple):
    """The `columns` of the records at `indices`, in order, and the reason for each rejected record."""

    schema: pa.Schema
    columns: list[pa.Array]
    indices: pa.Array
    rejected: dict[int, str]

    def only(self, keep: pa.Array, reason: str | None) -> Decoded:
        """Leaves out the rows for which a boolean array is false, and with a `reason` rejects their records."""
        if not keep.false_count:
            return self
        rejected = self.rejected
        if reason is not None:
            rejected = rejected | dict.fromkeys(self.indices.filter(pc.invert(keep)).to_pylist(), reason)
        return Decoded(self.schema, [each.filter(keep) for each in self.columns], self.indices.filter(keep), rejected)


@functools.lru_cache(4096)
def column_name(field: str) -> str:
    """The column for a top-level field. Names that jjq uses itself get a prefix."""
    return f"value{field}" if not field or is_reserved(field) or field.lower() in SOURCE.names else field


def width(fields: Iterable[pa.Field]) -> int:
    """The number of columns, counting each nested field."""
    return sum(width(each.type.field(i) for i in range(each.type.num_fields)) or 1 for each in fields)


class Rows:
    """`schema` may have no columns. It grows to at most `max_columns`, and with 0 it does not change at all."""

    def __init__(self, schema: pa.Schema, key: Sequence[str], max_columns: int, converters: Converters) -> None:
        self.schema, self.converters = schema, converters
        self._key, self._limit = [name for name in key if name in schema.names], max_columns
        self.rejected: dict[int, str] = {}
        self.deletes: list[int] = []
        self._parts: list[tuple[pa.Array, pa.Table]] = []

    def reject(self, index: int, error: Exception) -> None:
        self.rejected[index] = reason_of(error)

    def declare(self, given: pa.Schema) -> None:
        """Adds the columns that a writer's schema declares, if they are within the limit."""
        with contextlib.suppress(SchemaMismatch):  # the records that need them are rejected
            self.schema = self._merged(given)

    def _merged(self, given: pa.Schema) -> pa.Schema:
        if not len(given) or not self._limit:
            return self.schema
        schema = merge_schemas(self.schema, given)
        check_keeps_keys(self.schema, schema, self._key)
        if width(schema) > max(self._limit, width(self.schema)):
            raise self._too_wide()
        return schema

    def add_table(self, indices: Sequence[int] | pa.Array, table: pa.Table) -> None:
        """Adds the typed rows of the records at ascending `indices`. Raises SchemaMismatch, and adds none, unless all fit the schema."""
        table = table if table.schema == self.schema else conform(table, self.schema)
        self._parts.append((indices if isinstance(indices, pa.Array) else integers(indices, pa.int64()), table))

    def add_objects(self, objects: Mapping[int, dict[str, Any]]) -> None:
        """Adds the objects that fit, if necessary after extending the schema, and rejects the others."""
        names = set().union(*objects.values())
        if any(column_name(name) != name for name in names):
            objects = self._renamed(objects)
        rows, errors = self._converted(objects, self.schema)
        if self._limit and (outgrown := {i: objects[i] for i in errors if isinstance(errors[i], Outgrown)}):
            before, refused = self.schema, self._grow(outgrown)
            if self.schema != before:
                rows, errors = self._converted(objects, self.schema)
            errors |= {index: error for index, error in refused.items() if index in errors}
        for index, error in errors.items():
            self.reject(index, error)
        if rows:
            columns = pa.array(rows.values(), pa.struct(self.schema), size=len(rows)).flatten()
            self.add_table(list(rows), pa.Table.from_arrays(columns, schema=self.schema))

    def _renamed(self, objects: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        renamed = {}
        for index, each in objects.items():
            if len(row := {column_name(name): value for name, value in each.items()}) == len(each):
                renamed[index] = row
            else:
                self.reject(index, ValueError("a field has a reserved name, and another has the name that replaces it"))
        return renamed

    def _converted(
        self, objects: Mapping[int, dict[str, Any]], schema: pa.Schema
    ) -> tuple[dict[int, Any], dict[int, Exception]]:
        convert_row, rows, errors = self.converters.of(pa.struct(schema)), {}, dict[int, Exception]()
        for index, each in objects.items():
            try:
                rows[index] = convert_row(each)
            except RECORD_ERRORS as error:
                errors[index] = error.with_traceback(None)
        return rows, errors

    def _grow(self, objects: dict[int, dict[str, Any]]) -> dict[int, Exception]:
        """Extends the schema for the objects that then fit. Returns why the others do not."""
        refused: dict[int, Exception] = {}
        with contextlib.suppress(*RECORD_ERRORS):
            schema = self._holding(objects)
            if refused := self._converted(objects, schema)[1]:
                schema = self._holding({index: each for index, each in objects.items() if index not in refused})
            self.schema = schema
            return refused
        convert_row, is_full = None, False
        for index, each in objects.items():  # some exceed a limit, which must not keep the others out
            if convert_row is None:
                convert_row, is_full = self.converters.of(pa.struct(self.schema)), width(self.schema) >= self._limit
            try:
                try:
                    convert_row(each)
                except Outgrown as error:
                    if is_full and isinstance(error, NewField):
                        raise self._too_wide() from None
                    schema = self._holding({index: each})
                    self.converters.of(pa.struct(schema))(each)
                    self.schema, convert_row = schema, None
            except RECORD_ERRORS as error:
                refused[index] = error.with_traceback(None)
        return refused

    def _too_wide(self) -> SchemaMismatch:
        return SchemaMismatch(f"its new fields would exceed the limit of {self._limit:,} columns")

    def _holding(self, objects: dict[int, dict[str, Any]]) -> pa.Schema:
        fields = grown_fields(self.schema, list(objects.values()))
        if len(fields) > max(self._limit, len(self.schema)):  # spares the work of merging
            raise self._too_wide()
        return self._merged(pa.schema(fields))

    def finish(self) -> Decoded:
        indices = pa.concat_arrays([integers([], pa.int64()), *(each for each, _ in self._parts)])
        columns = [self._column(field) for field in self.schema]
        if len(self._parts) > 1:
            order = pc.sort_indices(indices)
            indices, columns = indices.take(order), [each.take(order) for each in columns]
        return Decoded(self.schema, columns, indices, self.rejected)

    def _column(self, field: pa.Field) -> pa.Array:
        chunks: list[pa.Array] = []
        for indices, table in self._parts:
            has_column = table.schema.get_field_index(field.name) >= 0
            chunks += table[field.name].chunks if has_column else [pa.nulls(len(indices))]
        chunks = [convert(each, field.type) for each in chunks]
        return chunks[0] if len(chunks) == 1 else pa.concat_arrays([pa.nulls(0, field.type), *chunks])
