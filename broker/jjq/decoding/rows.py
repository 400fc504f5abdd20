"""Collects the rows of one batch, and extends their schema within a limit."""

from __future__ import annotations

import bisect
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import integers
from jjq.columns.casting import conform, convert
from jjq.columns.declared_key import DELETED, check_keeps_keys
from jjq.columns.evolution import merge_schemas
from jjq.columns.provisional import (
    Path,
    can_replace,
    innermost,
    leaves,
    replaced,
    replacements,
    updated,
    with_innermost,
)
from jjq.columns.schema import check_limits
from jjq.decoding.inference import Choices, grown_fields, width
from jjq.decoding.json_schemas import Subschema, with_registered_types
from jjq.decoding.names import RESCUED, SOURCE, Rules, column_name
from jjq.decoding.rescue import Rescuer, admitted
from jjq.decoding.sizes import SizeLimit, TooLarge
from jjq.decoding.values import Converters, NewField, Outgrown, json_text, reason_of
from jjq.errors import SchemaMismatch

_RESCUE_ADVICE = "; with on_error=rescue, such a record becomes a row"
RECORD_ERRORS = (ValueError, ArithmeticError, RecursionError)  # what an invalid record raises


class Decoded(NamedTuple):
    """The `columns` of the records at `indices`, in order, and the reason for each rejected record."""

    schema: pa.Schema
    columns: list[pa.Array]
    indices: pa.Array
    rejected: dict[int, str]
    warnings: Sequence[str] = ()

    def only(self, keep: pa.Array, reason: str | None) -> Decoded:
        """Leaves out the rows for which a boolean array is false, and with a `reason` rejects their records."""
        if not keep.false_count:
            return self
        rejected = self.rejected
        if reason is not None:
            rejected = rejected | dict.fromkeys(self.indices.filter(pc.invert(keep)).to_pylist(), reason)
        columns = [each.filter(keep) for each in self.columns]
        return self._replace(columns=columns, indices=self.indices.filter(keep), rejected=rejected)


class Rows:
    """`schema` may have no columns. It grows to at most `max_columns`, and with 0 it does not change at all.

    With `rescue`, the result also has the column `RESCUED`, which `schema` leaves out until then.
    `find_json_schemas` returns the registered schemas of the records at some indices, when those need new columns.
    """

    def __init__(
        self,
        schema: pa.Schema,
        rules: Rules,
        max_columns: int,
        converters: Converters,
        rescue: bool = False,
        size: SizeLimit | None = None,
    ) -> None:
        self.converters = converters
        self._rules = rules
        self._limit = max_columns
        self.rescue = rescue
        self._size = size
        self._key = [name for name in rules.key if name in schema.names]
        self.rejected: dict[int, str] = {}
        self.before_rebuild = rules.before_rebuild
        self.deletes: list[int] = []
        self.warnings: list[str] = []
        self.set_aside: dict[int, dict[str, Any]] = {}  # by record, the values to rescue that no column could hold
        self.find_json_schemas: Callable[[list[int]], list[Subschema]] = lambda _: []
        self._json_schemas: list[Subschema] = []
        self._parts: list[tuple[pa.Array, pa.Table]] = []
        self._adopt(pa.schema([each for each in schema if not (rescue and each.name == RESCUED.name)]))

    def _adopt(self, schema: pa.Schema) -> None:
        """The integers of a key or a sequence must stay exact, so their types are never provisional."""
        required = {name.lower() for name in self._rules.required}
        found = leaves(each for each in schema if each.name.lower() in required)
        final = [path for path, each in found.items() if pa.types.is_integer(innermost(each.type))]
        self.schema: pa.Schema = replaced(schema, dict.fromkeys(final)) if final else schema
        if self._size is not None:
            self._size.check(schema)

    @property
    def declared(self) -> pa.Schema:
        """The columns whose types a user chose."""
        return self._rules.declared

    @property
    def rescues_new_fields(self) -> bool:
        """Whether every field that has no column yet is set aside."""
        return self.rescue and not self._limit

    def reject(self, index: int, error: Exception) -> None:
        self.rejected[index] = reason_of(error)

    def take_rejected(self, records: Mapping[int, bytes]) -> dict[int, bytes]:
        """Returns the rejected ones of some records for another attempt, and forgets their reasons."""
        found = {index: records[index] for index in sorted(self.rejected) if index in records}
        for index in found:
            del self.rejected[index]
        return found

    def end_before(self, index: int) -> None:
        """Raises TooLarge, if the caller can decode a shorter batch."""
        if self._size is not None:
            raise TooLarge(index)

    def declare(self, given: pa.Schema) -> bool:
        """Adds the columns that a writer's schema declares. Returns False, and adds none, if they exceed a limit."""
        given = pa.schema([each for each in given if not (self.rescue and each.name.lower() == RESCUED.name)])
        if not len(given) or not self._limit:
            return True
        with contextlib.suppress(SchemaMismatch):  # the values that need them do not fit
            self._keep_used_types(given)
            self._adopt(self._checked(merge_schemas(updated(self.schema, given), given), self._limit))
            return True
        return False

    def declare_first(self, given: pa.Schema) -> bool:
        """Like `declare`, but adds as many as fit, starting with the key."""
        if self.declare(given):
            return True
        present = leaves(self.schema)
        required = {name.lower() for name in self._rules.required}
        paths = sorted(leaves(given), key=lambda path: (path not in present, path[0].lower() not in required))

        def exceeds(count: int) -> bool:
            return not self.declare(pa.schema(only_leaves(given, set(paths[:count]))))

        bisect.bisect_left(range(len(paths)), True, key=exceeds)  # the last count that fits stays declared
        return False

    def _keep_used_types(self, wanted: pa.Schema) -> bool:
        """Makes final each provisional type that `wanted` replaces but earlier rows need. Returns whether it did."""
        batches = [each for _, table in self._parts for each in table.to_batches()]
        paths = replacements(self.schema, wanted)
        if used := [path for path in paths if not all(can_replace(each.to_struct_array(), path) for each in batches)]:
            self.schema = replaced(self.schema, dict.fromkeys(used))
        return bool(used)

    def _checked(self, schema: pa.Schema, limit: int | None) -> pa.Schema:
        if limit is not None and width(schema) > max(limit, width(self.schema)):
            raise self._too_wide()
        check_limits([*schema, *SOURCE, RESCUED, pa.field(DELETED, pa.bool_())])
        check_keeps_keys(self.schema, schema, self._key)
        return schema

    def add_table(self, indices: Sequence[int] | pa.Array, table: pa.Table) -> None:
        """Adds the rows of the records at ascending `indices`. Raises SchemaMismatch, and adds none, unless all fit."""
        table = table if table.schema == self.schema else conform(table, self.schema)
        self._parts.append((indices if isinstance(indices, pa.Array) else integers(indices, pa.int64()), table))

    def add_objects(self, objects: Mapping[int, dict[str, Any]], infers: bool = True) -> None:
        """Adds the objects that fit, and rejects the others. If it `infers`, it extends the schema for them."""
        infers = infers and bool(self._limit)
        names = set().union(*objects.values())
        if any(column_name(name) != name for name in names):
            objects = self._renamed(objects)
        rows, errors = self._converted(objects, self.schema, may_grow=infers)
        self._add_rows(rows)
        if infers and (outgrown := {i: objects[i] for i in errors if isinstance(errors[i], Outgrown)}):
            errors = {index: error for index, error in errors.items() if index not in outgrown} | self._grow(outgrown)
        for index, error in errors.items():
            self.reject(index, error)
        if errors and not self.rescue:
            rescuer = self._rescuer(self.schema)
            required = {name.lower() for name in self._rules.required} - {DELETED}
            for index in errors:
                with contextlib.suppress(*RECORD_ERRORS):
                    rescuer(objects[index])
                    if required <= {name.lower() for name, each in objects[index].items() if each is not None}:
                        self.rejected[index] += _RESCUE_ADVICE

    def _add_rows(self, rows: dict[int, Any]) -> None:
        if rows:
            schema = self._full_schema()
            columns = pa.array(rows.values(), pa.struct(schema), size=len(rows)).flatten()
            self._parts.append((integers(list(rows), pa.int64()), pa.Table.from_arrays(columns, schema=schema)))

    def _full_schema(self) -> pa.Schema:
        return self.schema.append(RESCUED) if self.rescue else self.schema

    def _renamed(self, objects: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        renamed = {}
        for index, each in objects.items():
            row = {name if column_name(name) in each else column_name(name): value for name, value in each.items()}
            if self.rescue or all(column_name(name) == name for name in row):
                renamed[index] = row
            else:
                self.reject(index, ValueError("a field has a reserved name, and another has the name that replaces it"))
        return renamed

    def _rescuer(self, schema: pa.Schema) -> Rescuer:
        return Rescuer(self.converters, schema, self._rules.declared, self._rules.required)

    def _converted(
        self, objects: Mapping[int, dict[str, Any]], schema: pa.Schema, may_grow: bool = False
    ) -> tuple[dict[int, Any], dict[int, Exception]]:
        """If the schema `may_grow`, nothing is rescued that a wider one might hold."""
        rescuer = self._rescuer(schema) if self.rescue else None
        convert_row = rescuer or self.converters.of(pa.struct(schema))
        rows = {}
        errors = dict[int, Exception]()
        for index, each in objects.items():
            try:
                rows[index] = convert_row(each)
            except RECORD_ERRORS as error:
                errors[index] = error.with_traceback(None)
            else:
                if may_grow and rescuer and rescuer.is_outgrown:
                    del rows[index]
                    errors[index] = Outgrown("it needs a wider schema")
        return rows, errors

    def _grow(self, objects: dict[int, dict[str, Any]]) -> dict[int, Exception]:
        """Extends the schema for the objects that then fit, and adds those. Returns why the others do not."""
        self._json_schemas = self.find_json_schemas(list(objects))
        for maps in (False, True):  # maps depend on the batch, so they are only a way to stay within the limit
            with contextlib.suppress(*RECORD_ERRORS):
                return self._grow_for_all(objects, maps)
        refused: dict[int, Exception] = {}
        waiting: dict[int, Any] = {}
        convert_row = None
        is_full = False
        for index, each in objects.items():  # some exceed a limit, which must not keep the others out
            if convert_row is None:
                convert_row = self.converters.of(pa.struct(self.schema))
                is_full = width(self.schema) >= self._limit
            try:
                if not self.rescue:
                    try:
                        waiting[index] = convert_row(each)
                        continue
                    except Outgrown as error:
                        if is_full and isinstance(error, NewField):
                            raise self._too_wide() from None
                self._add_rows(waiting)
                waiting = {}
                convert_row = None
                refused |= self._grow_for_all({index: each}, False)
            except RECORD_ERRORS as error:
                refused[index] = error.with_traceback(None)
        self._add_rows(waiting)
        return refused

    def _grow_for_all(self, objects: dict[int, dict[str, Any]], maps: bool) -> dict[int, Exception]:
        """Like `_grow`, but raises SchemaMismatch, and adds nothing, if the objects together exceed a limit."""
        schema = self._holding(objects.values(), maps)
        rows, refused = self._converted(objects, schema)
        if refused:  # a rejected record adds no columns
            schema = self._holding([objects[index] for index in rows], maps)
            rows, again = self._converted(objects, schema)
            refused = {index: refused.get(index, error) for index, error in again.items()}
        self._adopt(schema)
        self._add_rows(rows)
        return refused

    def _too_wide(self) -> SchemaMismatch:
        return SchemaMismatch(f"its new fields would exceed the limit of {self._limit:,} columns")

    def _holding(self, objects: Collection[dict[str, Any]], maps: bool) -> pa.Schema:
        room = self._limit - width(self.schema)
        rules = self._rules
        choices = Choices(maps and not self.rescue, self.converters.zone is not None)
        while True:
            parts = (
                admitted(self.schema, objects, room, rules.required, rules.declared.names) if self.rescue else objects
            )
            schema = pa.schema(grown_fields(self.schema, list(parts), choices))
            if self._json_schemas:
                schema = with_registered_types(schema, self.schema, self._json_schemas, objects, rules)
            if self._keep_used_types(schema):
                continue
            try:
                return self._checked(schema, None if self.rescue else self._limit)
            except SchemaMismatch:  # a topic's own limit also counts lists and structs
                if not self.rescue:
                    raise
                if room <= 0:
                    if len(objects) > 1:
                        raise
                    return self.schema
                room //= 2

    def finish(self) -> Decoded:
        indices = pa.concat_arrays([integers([], pa.int64()), *(each for each, _ in self._parts)])
        columns = [self._column(field) for field in self._full_schema()]
        if len(self._parts) > 1:
            order = pc.sort_indices(indices)
            indices = indices.take(order)
            columns = [each.take(order) for each in columns]
        if self.set_aside:
            texts = columns[-1].to_pylist()
            for row, index in enumerate(indices.to_pylist()):
                if more := self.set_aside.get(index):
                    texts[row] = f"{texts[row][:-1]},{json_text(more)[1:]}" if texts[row] else json_text(more)
            columns[-1] = pa.array(texts, pa.string())
        return Decoded(self._full_schema(), columns, indices, self.rejected, list(dict.fromkeys(self.warnings)))

    def _column(self, field: pa.Field) -> pa.Array:
        chunks: list[pa.Array] = []
        for indices, table in self._parts:
            has_column = table.schema.get_field_index(field.name) >= 0
            chunks += table[field.name].chunks if has_column else [pa.nulls(len(indices))]
        chunks = [convert(each, field.type) for each in chunks]
        return chunks[0] if len(chunks) == 1 else pa.concat_arrays([pa.nulls(0, field.type), *chunks])


def only_leaves(fields: Iterable[pa.Field], paths: set[Path], parent: Path = ()) -> Iterator[pa.Field]:
    for field in fields:
        inner = innermost(field.type)
        path = (*parent, field.name)
        if path in paths:
            yield field
        elif pa.types.is_struct(inner) and (kept := list(only_leaves(inner, paths, path))):
            yield field.with_type(with_innermost(field.type, pa.struct(kept)))
