"""Collects the rows of one batch, and extends their schema within a limit."""

import bisect
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import integer_array
from jjq.columns.casting import conform, convert
from jjq.columns.declared_key import DELETED, check_keeps_keys
from jjq.columns.evolution import merge_schemas
from jjq.columns.provisional import (
    FieldPath,
    adopt_replacements,
    apply_replacements,
    can_replace,
    find_replacements,
    innermost_type,
    leaves_by_path,
    with_innermost_type,
)
from jjq.columns.schema import check_limits
from jjq.decoding.inference import InferenceOptions, count_columns, grow_fields
from jjq.decoding.json_schemas import Subschema, with_registered_types
from jjq.decoding.names import RESCUED, SOURCE_COLUMNS, TableRules, column_name
from jjq.decoding.rescue import Rescuer, admit_fields
from jjq.decoding.sizes import DecodedBatchTooLarge, SizeLimit
from jjq.decoding.values import Converters, NewField, SchemaOutgrown, json_text, reason_of
from jjq.errors import SchemaMismatch

_RESCUE_ADVICE = "; with on_error=rescue, such a record becomes a row"
RECORD_ERRORS = (ValueError, ArithmeticError, RecursionError)  # what an invalid record raises


class DecodedBatch(NamedTuple):
    """The `columns` of the records at `indices`, in order, and the reason for each rejected record."""

    schema: pa.Schema
    columns: list[pa.Array]
    indices: pa.Array
    rejected: dict[int, str]
    warnings: Sequence[str] = ()

    def filter_rows(self, mask: pa.Array, reason: str | None) -> DecodedBatch:
        """Leaves out the rows for which a boolean array is false, and with a `reason` rejects their records."""
        if not mask.false_count:
            return self
        rejected = self.rejected
        if reason is not None:
            rejected = rejected | dict.fromkeys(self.indices.filter(pc.invert(mask)).to_pylist(), reason)
        columns = [column.filter(mask) for column in self.columns]
        return self._replace(columns=columns, indices=self.indices.filter(mask), rejected=rejected)


class RowCollector:
    """Collects the rows and rejected records of one batch.

    `schema` may have no columns. It grows to at most `max_columns`, and with 0 it does not change at all.

    With `rescue`, the result also has the column `RESCUED`, which `schema` leaves out until then.
    `find_json_schemas` returns the registered schemas of the records at some indices, when those need new columns.
    """

    def __init__(
        self,
        schema: pa.Schema,
        rules: TableRules,
        max_columns: int,
        converters: Converters,
        rescue: bool = False,
        size_limit: SizeLimit | None = None,
    ) -> None:
        self.converters = converters
        self._rules = rules
        self._max_columns = max_columns
        self.rescue = rescue
        self._size_limit = size_limit
        self._key = [name for name in rules.key if name in schema.names]
        self.rejected: dict[int, str] = {}
        self.before_rebuild = rules.before_rebuild
        self.deletes: list[int] = []
        self.warnings: list[str] = []
        self.rescued_values: dict[int, dict[str, Any]] = {}  # by record, the values to rescue that no column could hold
        self.find_json_schemas: Callable[[list[int]], list[Subschema]] = lambda _: []
        self._json_schemas: list[Subschema] = []
        self._tables: list[tuple[pa.Array, pa.Table]] = []
        self._adopt_schema(pa.schema([field for field in schema if not (rescue and field.name == RESCUED.name)]))

    def _adopt_schema(self, schema: pa.Schema) -> None:
        """Makes `schema` the current one, and checks the size limit.

        The integers of a key or a sequence must stay exact, so their types are never provisional.
        """
        required_names = {name.lower() for name in self._rules.required_names}
        required_leaves = leaves_by_path(field for field in schema if field.name.lower() in required_names)
        final_paths = [path for path, leaf in required_leaves.items() if pa.types.is_integer(innermost_type(leaf.type))]
        self.schema: pa.Schema = apply_replacements(schema, dict.fromkeys(final_paths)) if final_paths else schema
        if self._size_limit is not None:
            self._size_limit.check(schema)

    @property
    def declared_columns(self) -> pa.Schema:
        """The columns whose types a user chose."""
        return self._rules.declared_columns

    @property
    def rescues_new_fields(self) -> bool:
        """Whether every field that has no column yet is set aside."""
        return self.rescue and not self._max_columns

    def reject(self, index: int, error: Exception) -> None:
        self.rejected[index] = reason_of(error)

    def take_rejected(self, records: Mapping[int, bytes]) -> dict[int, bytes]:
        """Returns the rejected ones of some records for another attempt, and forgets their reasons."""
        rejected_records = {index: records[index] for index in sorted(self.rejected) if index in records}
        for index in rejected_records:
            del self.rejected[index]
        return rejected_records

    def end_before(self, index: int) -> None:
        """Raises DecodedBatchTooLarge, if the caller can decode a shorter batch."""
        if self._size_limit is not None:
            raise DecodedBatchTooLarge(index)

    def declare(self, columns: pa.Schema) -> bool:
        """Adds the columns that a writer's schema declares. Returns False, and adds none, if they exceed a limit."""
        columns = pa.schema([field for field in columns if not (self.rescue and field.name.lower() == RESCUED.name)])
        if not len(columns) or not self._max_columns:
            return True
        # If the columns cannot be added, the values that need them are later rejected or rescued.
        with contextlib.suppress(SchemaMismatch):
            self._keep_used_types(columns)
            self._adopt_schema(
                self._check_schema(merge_schemas(adopt_replacements(self.schema, columns), columns), self._max_columns)
            )
            return True
        return False

    def declare_within_limit(self, columns: pa.Schema) -> bool:
        """Adds as many of a writer's columns as the limit allows, key columns first. Returns whether all fit."""
        if self.declare(columns):
            return True
        old_paths = leaves_by_path(self.schema)
        key_names = {name.lower() for name in self._rules.required_names}
        paths = sorted(
            leaves_by_path(columns), key=lambda path: (path not in old_paths, path[0].lower() not in key_names)
        )

        def exceeds_limit(count: int) -> bool:
            return not self.declare(pa.schema(select_leaves(columns, set(paths[:count]))))

        # Each successful probe of this binary search adds its columns, so the largest count that fits remains.
        bisect.bisect_left(range(len(paths)), True, key=exceeds_limit)
        return False

    def _keep_used_types(self, schema: pa.Schema) -> bool:
        """Keeps the provisional types that `schema` would replace but that rows already collected depend on.

        Such types are marked as final. Returns whether there were any.
        """
        batches = [*table.to_batches() for _, table in self._tables]
        paths = find_replacements(self.schema, schema)
        used_paths = [
            path for path in paths if not all(can_replace(batch.to_struct_array(), path) for batch in batches)
        ]
        if used_paths:
            self.schema = apply_replacements(self.schema, dict.fromkeys(used_paths))
        return bool(used_paths)

    def _check_schema(self, schema: pa.Schema, limit: int | None) -> pa.Schema:
        if limit is not None and count_columns(schema) > max(limit, count_columns(self.schema)):
            raise self._too_wide_error()
        check_limits([*schema, *SOURCE_COLUMNS, RESCUED, pa.field(DELETED, pa.bool_())])
        check_keeps_keys(self.schema, schema, self._key)
        return schema

    def add_table(self, indices: Sequence[int] | pa.Array, table: pa.Table) -> None:
        """Adds the rows of the records at ascending `indices`. Raises SchemaMismatch, and adds none, unless all fit."""
        table = table if table.schema == self.schema else conform(table, self.schema)
        self._tables.append((indices if isinstance(indices, pa.Array) else integer_array(indices, pa.int64()), table))

    def add_objects(self, objects: Mapping[int, dict[str, Any]], infers: bool = True) -> None:
        """Adds the objects that fit, and rejects the others. With `infers`, the schema may grow to hold them."""
        infers = infers and bool(self._max_columns)
        names = set().union(*objects.values())
        if any(column_name(name) != name for name in names):
            objects = self._rename_reserved_fields(objects)
        rows, errors = self._convert_objects(objects, self.schema, may_grow=infers)
        self._add_rows(rows)
        if infers and (misfits := {i: objects[i] for i in errors if isinstance(errors[i], SchemaOutgrown)}):
            errors = {index: error for index, error in errors.items() if index not in misfits}
            errors |= self._grow_schema(misfits)
        for index, error in errors.items():
            self.reject(index, error)
        # Suggest on_error=rescue only for the records that it would have saved.
        if errors and not self.rescue:
            rescuer = self._create_rescuer(self.schema)
            required_names = {name.lower() for name in self._rules.required_names} - {DELETED}
            for index in errors:
                with contextlib.suppress(*RECORD_ERRORS):
                    rescuer(objects[index])
                    if required_names <= {name.lower() for name, value in objects[index].items() if value is not None}:
                        self.rejected[index] += _RESCUE_ADVICE

    def _add_rows(self, rows: dict[int, Any]) -> None:
        if rows:
            schema = self._full_schema()
            columns = pa.array(rows.values(), pa.struct(schema), size=len(rows)).flatten()
            self._tables.append((integer_array(list(rows), pa.int64()), pa.Table.from_arrays(columns, schema=schema)))

    def _full_schema(self) -> pa.Schema:
        return self.schema.append(RESCUED) if self.rescue else self.schema

    def _rename_reserved_fields(self, objects: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        rows = {}
        for index, fields in objects.items():
            row = {name if column_name(name) in fields else column_name(name): value for name, value in fields.items()}
            if self.rescue or all(column_name(name) == name for name in row):
                rows[index] = row
            else:
                self.reject(index, ValueError("a field has a reserved name, and another has the name that replaces it"))
        return rows

    def _create_rescuer(self, schema: pa.Schema) -> Rescuer:
        return Rescuer(self.converters, schema, self._rules.declared_columns, self._rules.required_names)

    def _convert_objects(
        self, objects: Mapping[int, dict[str, Any]], schema: pa.Schema, may_grow: bool = False
    ) -> tuple[dict[int, Any], dict[int, Exception]]:
        """Returns the rows of the objects that fit the schema, and the errors of the others, both by index.

        With `may_grow`, an object that a wider schema might hold gets the error SchemaOutgrown instead of being
        rescued.
        """
        rescuer = self._create_rescuer(schema) if self.rescue else None
        convert_row = rescuer or self.converters.for_type(pa.struct(schema))
        rows = {}
        errors = dict[int, Exception]()
        for index, fields in objects.items():
            try:
                rows[index] = convert_row(fields)
            except RECORD_ERRORS as error:
                errors[index] = error.with_traceback(None)
            else:
                if may_grow and rescuer and rescuer.is_outgrown:
                    del rows[index]
                    errors[index] = SchemaOutgrown("it needs a wider schema")
        return rows, errors

    def _grow_schema(self, objects: dict[int, dict[str, Any]]) -> dict[int, Exception]:
        """Extends the schema for objects that did not fit, and adds them. Returns the errors of those that fail."""
        self._json_schemas = self.find_json_schemas(list(objects))
        # Whether an object becomes a map depends on the batch, so try maps only if structs exceed the column limit.
        for infers_maps in (False, True):
            with contextlib.suppress(*RECORD_ERRORS):
                return self._grow_for_all(objects, infers_maps)
        errors: dict[int, Exception] = {}
        pending_rows: dict[int, Any] = {}
        convert_row = None
        is_full = False
        # Together the objects exceed a limit. Add them one by one, so that only the offenders are rejected.
        for index, fields in objects.items():
            if convert_row is None:
                convert_row = self.converters.for_type(pa.struct(self.schema))
                is_full = count_columns(self.schema) >= self._max_columns
            try:
                if not self.rescue:
                    try:
                        pending_rows[index] = convert_row(fields)
                        continue
                    except SchemaOutgrown as error:
                        if is_full and isinstance(error, NewField):
                            raise self._too_wide_error() from None
                self._add_rows(pending_rows)
                pending_rows = {}
                convert_row = None
                errors |= self._grow_for_all({index: fields}, False)
            except RECORD_ERRORS as error:
                errors[index] = error.with_traceback(None)
        self._add_rows(pending_rows)
        return errors

    def _grow_for_all(self, objects: dict[int, dict[str, Any]], infers_maps: bool) -> dict[int, Exception]:
        """Extends the schema for all objects at once, adds those that fit, and returns the others' errors.

        Raises SchemaMismatch, and adds nothing, if the objects together exceed a limit.
        """
        schema = self._infer_schema(objects.values(), infers_maps)
        rows, errors = self._convert_objects(objects, schema)
        # Infer again without the rejected objects, so that they add no columns.
        if errors:
            schema = self._infer_schema([objects[index] for index in rows], infers_maps)
            rows, retry_errors = self._convert_objects(objects, schema)
            errors = {index: errors.get(index, error) for index, error in retry_errors.items()}
        self._adopt_schema(schema)
        self._add_rows(rows)
        return errors

    def _too_wide_error(self) -> SchemaMismatch:
        return SchemaMismatch(f"its new fields would exceed the limit of {self._max_columns:,} columns")

    def _infer_schema(self, objects: Collection[dict[str, Any]], infers_maps: bool) -> pa.Schema:
        """Returns the schema extended for the objects. Raises SchemaMismatch if it exceeds a limit.

        With `rescue`, it first retries with fewer new columns, since the remaining fields can be rescued.
        """
        free_columns = self._max_columns - count_columns(self.schema)
        rules = self._rules
        options = InferenceOptions(infers_maps and not self.rescue, self.converters.zone is not None)
        while True:
            samples = (
                admit_fields(self.schema, objects, free_columns, rules.required_names, rules.declared_columns.names)
                if self.rescue
                else objects
            )
            schema = pa.schema(grow_fields(self.schema, list(samples), options))
            if self._json_schemas:
                schema = with_registered_types(schema, self.schema, self._json_schemas, objects, rules, self.rescue)
            # If earlier rows depend on a type that would be replaced, that type is now final, so infer again.
            if self._keep_used_types(schema):
                continue
            try:
                return self._check_schema(schema, None if self.rescue else self._max_columns)
            except SchemaMismatch:  # a topic's own limit also counts lists and structs
                if not self.rescue:
                    raise
                if free_columns <= 0:
                    if len(objects) > 1:
                        raise
                    return self.schema
                free_columns //= 2

    def finish(self) -> DecodedBatch:
        """Returns the collected rows as one batch, in the order of their records."""
        indices = pa.concat_arrays([integer_array([], pa.int64()), *(chunk for chunk, _ in self._tables)])
        columns = [self._assemble_column(field) for field in self._full_schema()]
        if len(self._tables) > 1:
            order = pc.sort_indices(indices)
            indices = indices.take(order)
            columns = [column.take(order) for column in columns]
        if self.rescued_values:
            texts = columns[-1].to_pylist()
            for row, index in enumerate(indices.to_pylist()):
                if extras := self.rescued_values.get(index):
                    # Merge the two JSON objects as text, by dropping the braces between them.
                    texts[row] = f"{texts[row][:-1]},{json_text(extras)[1:]}" if texts[row] else json_text(extras)
            columns[-1] = pa.array(texts, pa.string())
        return DecodedBatch(self._full_schema(), columns, indices, self.rejected, list(dict.fromkeys(self.warnings)))

    def _assemble_column(self, field: pa.Field) -> pa.Array:
        chunks: list[pa.Array] = []
        for indices, table in self._tables:
            has_column = table.schema.get_field_index(field.name) >= 0
            chunks += table[field.name].chunks if has_column else [pa.nulls(len(indices))]
        chunks = [convert(chunk, field.type) for chunk in chunks]
        return chunks[0] if len(chunks) == 1 else pa.concat_arrays([pa.nulls(0, field.type), *chunks])


def select_leaves(fields: Iterable[pa.Field], paths: set[FieldPath], parent: FieldPath = ()) -> Iterator[pa.Field]:
    for field in fields:
        leaf_type = innermost_type(field.type)
        path = (*parent, field.name)
        if path in paths:
            yield field
        elif pa.types.is_struct(leaf_type) and (children := list(select_leaves(leaf_type, paths, path))):
            yield field.with_type(with_innermost_type(field.type, pa.struct(children)))
