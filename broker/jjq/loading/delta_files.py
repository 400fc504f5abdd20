"""Lists the data files of a Delta table, and reads one with the table's current columns, as Spark does.

A file keeps the columns that the table had when it was written. At every depth, a field is found by its name in any
case, or under column mapping by its physical name or ID. A field that the file lacks is null.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from jjq.loading.delta_folder import TableFolder
from jjq.loading.legacy_calendar import LegacyCalendar
from jjq.loading.nested_arrays import child_arrays, child_fields, plain_type, with_children
from jjq.loading.options import InputError
from jjq.loading.parquet_batches import open_parquet, rows_in_a_batch

MAPPING_PROPERTY = "delta.columnMapping.mode"
PHYSICAL_NAME = b"delta.columnMapping.physicalName"
_MAPPED_ID = b"delta.columnMapping.id"
_STORED_ID = b"PARQUET:field_id"


@dataclass(frozen=True)
class DataFile:
    """A current file of a table. `rows` is None if the log does not count them."""

    path: str
    logged_path: str  # a URI, which writers encode in different ways
    size: int
    modified_ms: int
    rows: int | None
    partition: Mapping[str, pa.Scalar] = field(compare=False)
    # The log's statistics, by column.
    minimum: Mapping[str, pa.Scalar] = field(compare=False)
    maximum: Mapping[str, pa.Scalar] = field(compare=False)
    deletion_vector: Mapping[str, pa.Scalar] = field(compare=False)

    @property
    def has_deleted_rows(self) -> bool:
        return bool(self.deletion_vector)


def list_files(table: Any) -> list[DataFile]:
    """Return the files of a `DeltaTable`, in no particular order."""
    actions = table.get_add_actions()
    if not actions.num_rows:
        return []
    return [
        DataFile(
            path=unquote(action["path"].as_py()),
            logged_path=action["path"].as_py(),
            size=action["size_bytes"].as_py(),
            modified_ms=action["modification_time"].as_py(),
            rows=action["num_records"].as_py(),
            partition=_struct_or_empty(action, "partition"),
            minimum=_struct_or_empty(action, "min"),
            maximum=_struct_or_empty(action, "max"),
            deletion_vector=_struct_or_empty(action, "deletion_vector"),
        )
        for action in pa.table(actions).to_struct_array()
    ]


def _struct_or_empty(action: pa.StructScalar, name: str) -> Any:
    if action.type.get_field_index(name) < 0 or not action[name].is_valid:
        return {}
    return action[name]


def plain_schema(schema: pa.Schema) -> pa.Schema:
    return pa.schema([(column.name, plain_type(column.type)) for column in schema])


class DataFileReader:
    """Reads some columns of one file. `mapping` is the table's mode of column mapping. Close it after use."""

    def __init__(self, folder: TableFolder, file: DataFile, schema: pa.Schema, mapping: str = "none") -> None:
        self._name = f"{folder.name}/{file.path}"
        self._partition = dict(file.partition)
        self._schema = schema
        self._mapping_mode = mapping
        self._parquet = open_parquet(folder.open(file.path))
        self.calendar = LegacyCalendar(self._parquet, self._name)
        self._may_reject_values = bool(self.calendar.columns)
        stored_fields = list(self._parquet.schema_arrow)
        table_fields = [column for column in schema if column.name not in self._partition]
        self._stored_names = {
            name: stored_fields[index].name for name, index in self._match_fields(table_fields, stored_fields).items()
        }

    def close(self) -> None:
        self._parquet.close(force=True)

    def check(self, batch_bytes: int) -> None:
        """Raise now if a column cannot be converted. It reads the rows only if that depends on their values."""
        stored_schema = self._parquet.schema_arrow
        self._convert_batch(pa.record_batch([pa.nulls(0, kind) for kind in stored_schema.types], schema=stored_schema))
        if self._may_reject_values:
            for _ in self.batches(batch_bytes):
                pass

    def batches(self, batch_bytes: int) -> Iterator[pa.RecordBatch]:
        """Yield the rows with the types of `plain_schema`."""
        if not self._parquet.num_row_groups:
            return
        columns = list(self._stored_names.values())
        batch_rows = rows_in_a_batch(self._parquet, batch_bytes, columns)
        for batch in self._parquet.iter_batches(batch_rows, columns=columns, use_threads=False):
            yield self._convert_batch(batch)

    def _convert_batch(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Convert a stored batch to the table's columns, adding partition values, and nulls for missing columns."""
        # Save the schema first, because the calendar conversion drops the IDs of nested fields.
        stored_schema = batch.schema
        batch = self.calendar.convert(batch)
        columns = []
        for column in self._schema:
            if column.name in self._partition:
                columns.append(pa.repeat(self._partition[column.name], len(batch)).cast(column.type))
            elif column.name in self._stored_names:
                name = self._stored_names[column.name]
                columns.append(
                    self._conform_array(batch[name], stored_schema.field(name).type, column.type, column.name)
                )
            else:
                columns.append(pa.nulls(len(batch), plain_type(column.type)))
        return pa.record_batch(columns, self._schema.names)

    def _conform_array(
        self, values: pa.Array, stored_type: pa.DataType, table_type: pa.DataType, path: str
    ) -> pa.Array:
        """Convert an array from its type in the file to its type in the table. `path` names it in errors."""
        if pa.types.is_null(stored_type):
            return pa.nulls(len(values), plain_type(table_type))
        if _type_family(stored_type) != _type_family(table_type):
            raise InputError(
                f"{self._name}: {path!r} is {stored_type} in this file, but {table_type} in the table; --drop omits a column"
            )
        table_fields = child_fields(table_type)
        if not table_fields:
            table_unit = getattr(table_type, "unit", None)
            only_zones_differ = pa.types.is_timestamp(stored_type) and stored_type.unit == table_unit
            if stored_type != table_type and not only_zones_differ:
                # This cast can fail for some values, so `check` has to read all rows.
                self._may_reject_values = True
            return values.cast(table_type)
        stored_fields = child_fields(stored_type)
        if pa.types.is_struct(table_type):
            indexes = self._match_fields(table_fields, stored_fields)
        else:
            indexes = {child.name: index for index, child in enumerate(table_fields)}
        arrays = child_arrays(values)
        children = []
        for child in table_fields:
            index = indexes.get(child.name)
            if index is None:
                children.append(pa.nulls(len(values), plain_type(child.type)))
            else:
                child_path = f"{path}.{child.name}"
                children.append(self._conform_array(arrays[index], stored_fields[index].type, child.type, child_path))
        return with_children(values, table_fields, children)

    def _match_fields(self, table_fields: Sequence[pa.Field], stored_fields: Sequence[pa.Field]) -> dict[str, int]:
        """Return the index in `stored_fields` of each of the table's fields that the file has."""
        uses_ids = self._mapping_mode == "id" and any(_metadata_text(child, _STORED_ID) for child in stored_fields)
        indexes_by_label: dict[str, list[int]] = {}
        for index, child in enumerate(stored_fields):
            label = _metadata_text(child, _STORED_ID) if uses_ids else child.name
            indexes_by_label.setdefault(label.lower(), []).append(index)
        index_by_name = {}
        for child in table_fields:
            label = child.name
            if self._mapping_mode != "none":
                label = _metadata_text(child, _MAPPED_ID if uses_ids else PHYSICAL_NAME) or label
            candidates = indexes_by_label.get(label.lower(), [])
            if len(candidates) > 1:
                candidates = [index for index in candidates if stored_fields[index].name == label]
                if len(candidates) != 1:
                    raise InputError(f"{self._name} has several fields that could be {child.name!r}")
            if candidates:
                index_by_name[child.name] = candidates[0]
        return index_by_name


def _metadata_text(child: pa.Field, key: bytes) -> str:
    return bytes((child.metadata or {}).get(key, b"")).decode()


def _type_family(kind: pa.DataType) -> str:
    """Name the group of types between which a checked cast keeps a value's meaning."""
    if pa.types.is_dictionary(kind):
        return _type_family(kind.value_type)
    if pa.types.is_struct(kind):
        return "struct"
    if pa.types.is_map(kind):
        return "map"
    if kind.num_fields:
        return "list"
    if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return "number"
    if pa.types.is_temporal(kind):
        return "time"
    if pa.types.is_boolean(kind):
        return "boolean"
    return "bytes"
