"""The records and columns that a redaction erases. This module does no I/O."""

import copy
import functools
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.evolution import can_represent, can_represent_fields, merge_schemas
from jjq.columns.schema import METADATA_TYPES
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.engine.redaction.json_escapes import in_any_spelling
from jjq.engine.redaction.own_headers import keep_own_headers
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.filters.language import MAX_REDACTION_CHARACTERS, parse_where
from jjq.filters.predicates import column_paths
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema
from jjq.model import TopicRow, Where
from jjq.plans.moved_offsets import check_offsets_unmoved
from jjq.plans.preconditions import check_may_change

_METADATA = ("_key", "_headers")
# Without its rows' positions in the source, a pipe would write those rows again.
_PROTECTED_NAMES = {*METADATA_TYPES, *SOURCE_COLUMNS.names}.difference(_METADATA)
POSITION_COLUMNS = frozenset({"_partition", "_offset"})

type FieldPath = tuple[str, ...]  # a column, and the struct fields within it


class RedactionSelection:
    """What a redaction erases. Raises InvalidArgument for a topic, condition or column that cannot be redacted."""

    def __init__(self, topic: Topic, where: Where, columns: Sequence[str] | None) -> None:
        check_topic(topic)
        self._where = where
        self._schema = topic.select(None)
        self._parse_condition()
        check_offsets_unmoved(topic.row, self.filter)
        self._chosen_paths = None if columns is None else {_path_of(name, self._schema) for name in columns}
        self._choose_columns(topic)
        topic.select(sorted(self.erased_columns.difference(_METADATA)))

    def _parse_condition(self) -> None:
        fields = {field.name: field for field in output_schema(self._schema, tuple(METADATA_TYPES))}
        predicate = parse_where(self._where, fields, strict=True, exact=True, max_characters=MAX_REDACTION_CHARACTERS)
        self._tested_paths = column_paths(predicate)
        self.tested_columns = {path[0] for path in self._tested_paths}
        self.tests_location = bool(self.tested_columns & {*POSITION_COLUMNS, "_topic"})  # which no file contains
        self.filter = Filter(in_any_spelling(predicate), {name: name for name in self.tested_columns})

    def _choose_columns(self, topic: Topic) -> None:
        erasable_paths: set[FieldPath] = {
            (name,) for name in (*self._schema.names, *_METADATA) if name not in _PROTECTED_NAMES
        }
        self._paths = self._chosen_paths or erasable_paths
        self.erased_columns = {path[0] for path in self._paths}  # the top-level columns that change
        self.is_everything = erasable_paths <= self._paths
        if refused_names := sorted(self.erased_columns & _PROTECTED_NAMES):
            raise InvalidArgument(
                f"a redacted record keeps its position and time; leave out {', '.join(refused_names)}"
            )
        if topic.schema is None and "value" in self.erased_columns and not self.erased_columns.issuperset(_METADATA):
            raise InvalidArgument(
                "a record with a key or headers but no value is read as a delete; omit the columns to erase all three"
            )

    def for_copy(self, topic: Topic, *, is_missing_null: bool = False) -> RedactionSelection:
        """Returns the same selection for a topic that has copies of the records, and may have other columns.

        Raises InvalidArgument, whose message is the reason, if a column that the copy lacks may hide a match or a value.
        With `is_missing_null`, the caller knows that the originals have only nulls in such a column.
        """
        stored_schema = topic.select(None)
        selection = copy.copy(self)
        if stored_schema != self._schema:
            selection._schema = self._merged_schema(stored_schema, is_missing_null)
            selection._parse_condition()
        selection._choose_columns(topic)
        return selection

    def _merged_schema(self, stored_schema: pa.Schema, is_missing_null: bool) -> pa.Schema:
        """Returns a copy's schema, with the columns and wider types that this selection needs. Raises InvalidArgument."""
        used_paths = self._tested_paths.union(self._chosen_paths or ())
        used_names = {path[0] for path in used_paths}
        used_fields = [field for field in self._schema if field.name in used_names]
        try:
            schema = merge_schemas(stored_schema, pa.schema(used_fields)) if used_fields else stored_schema
        except SchemaMismatch as error:
            raise InvalidArgument(error.message) from None
        stored_types = dict(_all_paths(stored_schema))
        merged_types = dict(_all_paths(schema))
        # If the topic has only gained columns, none of them can be one of the copy's under another name.
        has_only_gained_columns = can_represent_fields(self._schema, stored_schema)
        for path, kind in _all_paths(used_fields):
            if path not in used_paths:
                continue
            name = ".".join(path)
            is_tested = path in self._tested_paths
            may_be_missing = is_missing_null or (has_only_gained_columns and not is_tested)
            if path not in (merged_types if may_be_missing else stored_types):
                raise InvalidArgument(f"there is no column {name!r}")
            if is_tested and not can_represent(merged_types[path], kind):
                raise InvalidArgument(f"column {name!r} has the type {merged_types[path]} instead of {kind}")
        return schema

    def time_columns(self) -> list[str]:
        """The erased columns that are times or may have one as a field."""
        erased_fields = ((path, kind) for path, kind in _all_paths(self._schema) if path in self._paths)
        return sorted(
            {path[0] for path, kind in erased_fields if pa.types.is_temporal(kind) or pa.types.is_struct(kind)}
        )

    def projection(self, extra_columns: Collection[str] = ()) -> tuple[pa.Schema, list[str]]:
        """The columns and metadata columns to read for `matches`."""
        names = {*self.tested_columns, *extra_columns, "_offset"}
        user_schema = pa.schema([field for field in self._schema if field.name in names])
        return user_schema, [name for name in METADATA_TYPES if name in names]

    def rule_for(self, file_schema: pa.Schema) -> Hashable:
        """Returns a value that is equal for the selections of a redaction that change a file in the same way."""
        erased_paths = frozenset(path for path in self._paths if path[0] in file_schema.names)
        tested_schema, _ = self.projection()
        return tested_schema.serialize().to_pybytes(), erased_paths, self.is_everything

    def matches(self, batch: pa.RecordBatch) -> pa.Array:
        return self.filter.predicate.mask(batch).fill_null(False)

    def has_values(self, batch: pa.RecordBatch) -> pa.Array:
        """Marks the rows that have something to erase in the columns of this batch."""
        masks = (self._is_set(batch[path[0]], path) for path in self._paths if path[0] in batch.schema.names)
        return functools.reduce(pc.or_, masks, pa.repeat(False, len(batch)))

    def _is_set(self, column: pa.Array, path: FieldPath) -> pa.Array:
        if path == ("_headers",) and not self.is_everything:
            return keep_own_headers(column)[1]
        for name in path[1:]:
            if not pa.types.is_struct(column.type) or (index := column.type.get_field_index(name)) < 0:
                return pa.repeat(False, len(column))  # the segment is older than the field
            column = column.flatten()[index]
        return column.is_valid()

    def erase(self, batch: pa.RecordBatch, rows: pa.Array) -> pa.RecordBatch:
        """Sets the erased columns to null in the marked rows.

        It builds new buffers even if no row is marked, because the old ones may have later rows' values as padding.
        """
        indices = pc.if_else(rows, None, pa.arange(0, len(batch)))
        columns = [self._erase_in_column(batch[name], (name,), indices) for name in batch.schema.names]
        return pa.RecordBatch.from_arrays(columns, schema=batch.schema)

    def _erase_in_column(self, column: pa.Array, path: FieldPath, indices: pa.Array) -> pa.Array:
        """Returns the column with nulls for the erased values. `indices` has each row's index, or null to erase it."""
        if path in self._paths:
            if path != ("_headers",) or self.is_everything or not indices.null_count:
                return column.take(indices)
            candidates = pa.concat_arrays([column, keep_own_headers(column)[0]])
            return candidates.take(pc.coalesce(indices, pa.arange(len(column), len(candidates))))
        if not (pa.types.is_struct(column.type) and any(other[: len(path)] == path for other in self._paths)):
            return column
        fields = list(column.type)
        children = [
            self._erase_in_column(column.field(i), (*path, field.name), indices) for i, field in enumerate(fields)
        ]
        return pa.StructArray.from_arrays(children, fields=fields, mask=column.is_null())


def _all_paths(fields: Iterable[pa.Field], parent: FieldPath = ()) -> Iterator[tuple[FieldPath, pa.DataType]]:
    for field in fields:
        yield (path := (*parent, field.name)), field.type
        if pa.types.is_struct(field.type):
            yield from _all_paths(field.type, path)


def _path_of(name: str, schema: pa.Schema) -> FieldPath:
    """Returns the path of a column or struct field. The caller reports unknown columns.

    A column whose name has dots takes precedence over a struct's field.
    """
    if name in schema.names:
        return (name,)
    field_paths = [path for path, _ in _all_paths(schema) if name.startswith(f"{path[0]}.")]
    matching_paths = [path for path in field_paths if ".".join(path) == name]
    if field_paths and len(matching_paths) != 1:
        raise InvalidArgument(
            f"{name!r} does not name one field of a struct, and a list or map is erased as a whole; "
            f"choose from {', '.join(map('.'.join, field_paths))}"
        )
    return matching_paths[0] if matching_paths else (name,)


def is_redactable(topic: TopicRow) -> bool:
    """Whether all of a topic's rows are in its log, and none needs its key to replace another."""
    return not (topic.settings.key or topic.settings.cleanup_policy == "compact" or topic.has_bases)


def check_topic(topic: Topic) -> None:
    if not is_redactable(topic.row):
        if topic.key:
            remedy = "remove the rows with delete_rows (`jjq topic delete-rows`)"
        elif topic.schema is None:
            remedy = "push a null value for each key, as Topic.delete does"
        else:
            remedy = "push a record without the values for each key"
        raise InvalidArgument(
            f"topic {topic.name!r} {'has a key' if topic.key else 'is or was compacted'}, so it cannot be redacted; "
            f"{remedy}, and then erase the earlier records with vacuum (`jjq topic vacuum {topic.name} --hours 0`)"
        )
    check_may_change(topic)
