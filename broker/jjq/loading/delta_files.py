"""Lists the data files of a Delta table, and reads one with the table's current columns, as Spark does.

A file keeps the columns that the table had when it was written. At every depth, a field is found by its name in any
case, or under column mapping by its physical name or ID. A field that the file lacks is null.
"""

from __future__ import annotations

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
            partition=_struct(action, "partition"),
            minimum=_struct(action, "min"),
            maximum=_struct(action, "max"),
            deletion_vector=_struct(action, "deletion_vector"),
        )
        for action in pa.table(actions).to_struct_array()
    ]


def _struct(action: pa.StructScalar, name: str) -> Any:
    if action.type.get_field_index(name) < 0 or not action[name].is_valid:
        return {}
    return action[name]


def plain_schema(schema: pa.Schema) -> pa.Schema:
    return pa.schema([(column.name, plain_type(column.type)) for column in schema])


class FileReader:
    """Reads some columns of one file. `mapping` is the table's mode of column mapping. Close it after use."""

    def __init__(self, folder: TableFolder, file: DataFile, schema: pa.Schema, mapping: str = "none") -> None:
        self._name = f"{folder.name}/{file.path}"
        self._partition = dict(file.partition)
        self._schema = schema
        self._mapping = mapping
        self._parquet = open_parquet(folder.open(file.path))
        self.calendar = LegacyCalendar(self._parquet, self._name)
        self._may_reject_values = bool(self.calendar.columns)
        stored = list(self._parquet.schema_arrow)
        wanted = [column for column in schema if column.name not in self._partition]
        self._stored_names = {name: stored[index].name for name, index in self._match(wanted, stored).items()}

    def close(self) -> None:
        self._parquet.close(force=True)

    def check(self, batch_bytes: int) -> None:
        """Raise now if a column cannot be converted. It reads the rows only if that depends on their values."""
        stored = self._parquet.schema_arrow
        self._convert(pa.record_batch([pa.nulls(0, kind) for kind in stored.types], schema=stored))
        if self._may_reject_values:
            for _ in self.batches(batch_bytes):
                pass

    def batches(self, batch_bytes: int) -> Iterator[pa.RecordBatch]:
        """Yield the rows with the types of `plain_schema`."""
        if not self._parquet.num_row_groups:
            return
        columns = list(self._stored_names.values())
        rows = rows_in_a_batch(self._parquet, batch_bytes, columns)
        for batch in self._parquet.iter_batches(rows, columns=columns, use_threads=False):
            yield self._convert(batch)

    def _convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        stored = batch.schema  # with the IDs of nested fields
        batch = self.calendar.convert(batch)
        columns = []
        for column in self._schema:
            if column.name in self._partition:
                columns.append(pa.repeat(self._partition[column.name], len(batch)).cast(column.type))
            elif column.name in self._stored_names:
                name = self._stored_names[column.name]
                columns.append(self._conform(batch[name], stored.field(name).type, column.type, column.name))
            else:
                columns.append(pa.nulls(len(batch), plain_type(column.type)))
        return pa.record_batch(columns, self._schema.names)

    def _conform(self, values: pa.Array, stored: pa.DataType, wanted: pa.DataType, path: str) -> pa.Array:
        if pa.types.is_null(stored):
            return pa.nulls(len(values), plain_type(wanted))
        if _family(stored) != _family(wanted):
            raise InputError(
                f"{self._name}: {path!r} is {stored} in this file, but {wanted} in the table; --drop omits a column"
            )
        wanted_fields = child_fields(wanted)
        if not wanted_fields:
            only_zones_differ = pa.types.is_timestamp(stored) and stored.unit == getattr(wanted, "unit", None)
            if stored != wanted and not only_zones_differ:
                self._may_reject_values = True
            return values.cast(wanted)
        stored_fields = child_fields(stored)
        if pa.types.is_struct(wanted):
            indexes = self._match(wanted_fields, stored_fields)
        else:
            indexes = {child.name: index for index, child in enumerate(wanted_fields)}
        arrays = child_arrays(values)
        children = []
        for child in wanted_fields:
            index = indexes.get(child.name)
            if index is None:
                children.append(pa.nulls(len(values), plain_type(child.type)))
            else:
                child_path = f"{path}.{child.name}"
                children.append(self._conform(arrays[index], stored_fields[index].type, child.type, child_path))
        return with_children(values, wanted_fields, children)

    def _match(self, wanted: Sequence[pa.Field], stored: Sequence[pa.Field]) -> dict[str, int]:
        """Return the index in `stored` of each wanted field that the file has."""
        uses_ids = self._mapping == "id" and any(_metadata(child, _STORED_ID) for child in stored)
        indexes: dict[str, list[int]] = {}
        for index, child in enumerate(stored):
            label = _metadata(child, _STORED_ID) if uses_ids else child.name
            indexes.setdefault(label.lower(), []).append(index)
        found = {}
        for child in wanted:
            label = child.name
            if self._mapping != "none":
                label = _metadata(child, _MAPPED_ID if uses_ids else PHYSICAL_NAME) or label
            candidates = indexes.get(label.lower(), [])
            if len(candidates) > 1:
                candidates = [index for index in candidates if stored[index].name == label]
                if len(candidates) != 1:
                    raise InputError(f"{self._name} has several fields that could be {child.name!r}")
            if candidates:
                found[child.name] = candidates[0]
        return found


def _metadata(child: pa.Field, key: bytes) -> str:
    return bytes((child.metadata or {}).get(key, b"")).decode()


def _family(kind: pa.DataType) -> str:
    """Name the group of types between which a checked cast keeps a value's meaning."""
    if pa.types.is_dictionary(kind):
        return _family(kind.value_type)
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
