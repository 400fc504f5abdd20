"""Avro values in Confluent's framing: a zero byte, the schema's ID in four bytes, and the encoded value."""

import contextlib
import io
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pyarrow as pa
lazy import fastavro

from jjq.base.extras import MissingExtra
from jjq.base.imports import hide_lazy_imports
from jjq.columns.coercion import CONVERSION_ERRORS
from jjq.columns.schema import check_schema
from jjq.decoding.avro_aliases import Alias, FieldNamer
from jjq.decoding.avro_schemas import translate
from jjq.decoding.declared import AS_IS, NewFieldMode, top_level_columns
from jjq.decoding.extras import require_extra
from jjq.decoding.framing import SchemaName, prefix_of, schema_name
from jjq.decoding.names import NO_COLUMNS, column_name
from jjq.decoding.registry import SchemaRegistry
from jjq.decoding.rows import RECORD_ERRORS, RowCollector

__dir__ = hide_lazy_imports(globals())

_READ_ERRORS = (*RECORD_ERRORS, EOFError, IndexError, StopIteration, MemoryError)
_MAX_READERS = 1000


class _AvroReader:
    """Reads the values of one schema. Raises ValueError if that is invalid or has no form as columns."""

    def __init__(
        self,
        schemas: list[Any],
        table: pa.Schema,
        has_epoch_unit: bool,
        new_field_mode: NewFieldMode,
        names: FieldNamer | None,
    ) -> None:
        require_extra("avro")
        self.table = table
        try:
            plain_schema, (self.type, self._convert), self.unions = translate(
                schemas, pa.struct(table), has_epoch_unit, new_field_mode, names
            )
            self._parsed_schema = fastavro.parse_schema(plain_schema)
            columns: dict[str, pa.Field] = {}
            for field in top_level_columns(self.type):  # of names that differ only in case, the first gets the column
                columns.setdefault(field.name.lower(), field)
            self.columns = check_schema(pa.schema(columns.values()))
        except (*RECORD_ERRORS, TypeError, LookupError, AttributeError, fastavro.schema.SchemaParseException) as error:
            raise ValueError(f"unusable Avro schema: {error}") from None
        self.warnings = [] if names is None else names.warnings
        self._read_schemaless: Callable[[io.BytesIO, Any], Any] = fastavro.schemaless_reader

    def read(self, data: bytes, is_plain: bool = False) -> Any:
        source = io.BytesIO(data)
        source.seek(len(prefix_of(data)))
        try:
            value = self._read_schemaless(source, self._parsed_schema)
        except _READ_ERRORS as error:
            raise ValueError(f"invalid Avro: {str(error) or 'the value is incomplete'}") from None
        if extra_bytes := len(data) - source.tell():  # fastavro ignores them
            raise ValueError(f"invalid Avro: {extra_bytes:,} bytes follow the value")
        return value if is_plain or self._convert is AS_IS else self._convert(value)

    def to_array(self, values: list[Any]) -> pa.Array:
        array = pa.array(values, self.type)
        array.validate(full=True)  # times of day and decimals may be out of range
        return array

    def for_column(self, value: Any, kind: pa.DataType, column: pa.DataType | None) -> Any:
        """Adapts a value of type `kind` to the table's type `column`, at any depth.

        If the column is older than the Avro union and so has a plain type, the union is replaced with its branch's
        value. Bytes for a string column become text, as they do when a whole batch is cast.
        """
        is_ = pa.types
        if value is None or column is None or kind == column:
            return value
        if is_.is_binary(kind) and is_.is_string(column):
            with contextlib.suppress(UnicodeDecodeError):
                return value.decode()
        if kind in self.unions and not is_.is_struct(column):
            return next((self.for_column(v, kind[k].type, column) for k, v in value.items() if v is not None), None)
        if is_.is_struct(kind) and is_.is_struct(column):
            types = {field.name.lower(): field.type for field in column}
            # A field with a reserved name is stored under the prefixed name that `column_name` gives.
            types |= {k.lower(): types.get(column_name(k).lower()) for k in value if k.lower() not in types}
            return {k: self.for_column(v, kind[k].type, types.get(k.lower())) for k, v in value.items()}
        if is_.is_list(kind) and is_.is_list(column):
            return [self.for_column(element, kind.value_type, column.value_type) for element in value]
        if is_.is_map(kind) and is_.is_map(column):
            return [(k, self.for_column(v, kind.item_type, column.item_type)) for k, v in value]
        return value


class AvroFormat:
    def __init__(self, registry: SchemaRegistry, has_epoch_unit: bool, ignore_new: bool = False) -> None:
        self._new_field_mode = NewFieldMode.IGNORED if ignore_new else NewFieldMode.TYPED
        self._registry = registry
        self._has_epoch_unit = has_epoch_unit
        self._readers: dict[tuple[SchemaName | None, NewFieldMode], _AvroReader] = {}
        self.aliases: set[Alias] = set()

    def _fetch_schemas(self, name: SchemaName | None) -> list[Any]:
        if name is None:
            raise ValueError("invalid Avro: the value does not start with a zero byte and a schema ID")
        return self._registry.avro_schemas(name)

    def _get_reader(
        self,
        name: SchemaName | None,
        table: pa.Schema,
        new_field_mode: NewFieldMode = NewFieldMode.TYPED,
        before_rebuild: pa.Schema = NO_COLUMNS,
    ) -> _AvroReader:
        """Return the cached reader for a registered schema, or build one if the table's columns have changed."""
        reader = self._readers.get((name, new_field_mode))
        if reader is None or reader.table != table:
            alias_count = len(self.aliases)
            names = FieldNamer(self.aliases, before_rebuild)
            reader = _AvroReader(self._fetch_schemas(name), table, self._has_epoch_unit, new_field_mode, names)
            # A newly learned alias can change the column names that the cached readers chose.
            if len(self._readers) >= _MAX_READERS or len(self.aliases) > alias_count:
                self._readers.clear()
            self._readers[name, new_field_mode] = reader
        return reader

    def columns(self, prefix: bytes, subject: str | None, table: pa.Schema) -> pa.Schema:
        """The columns of a schema, in which a renamed field has its own name."""
        schemas = self._fetch_schemas(schema_name(prefix, subject))
        return _AvroReader(schemas, table, self._has_epoch_unit, NewFieldMode.TYPED, names=None).columns

    def plain_value(self, data: bytes, subject: str | None) -> Any:
        """A value without its logical types. Raises ValueError."""
        return self._get_reader(schema_name(data, subject), NO_COLUMNS).read(data, True)

    def value(self, data: bytes, subject: str | None) -> Any:
        """A value with its logical types, such as decimals and times. Raises ValueError."""
        reader = self._get_reader(schema_name(data, subject), NO_COLUMNS)
        return reader.to_array([reader.read(data)])[0].as_py()

    def key(self, data: bytes, subject: str | None, columns: Sequence[pa.Field]) -> Any:
        """The value of a key that has this format. Raises ValueError."""
        reader = self._get_reader(schema_name(data, subject), pa.schema([*columns, columns[0].with_name("value")]))
        value = reader.for_column(reader.to_array([reader.read(data)])[0].as_py(), reader.type, pa.struct(reader.table))
        return value["value"] if list(value) == ["value"] else value

    def _collect_aliases(self, prefixes: Iterable[tuple[bytes, str | None]], rows: RowCollector) -> None:
        """Load all schemas of a batch, because only a later version links an older field to its new name."""
        for prefix, subject in prefixes:
            with contextlib.suppress(ValueError):  # `read` rejects the records of that schema
                self._get_reader(schema_name(prefix, subject), rows.schema, self._new_field_mode, rows.before_rebuild)

    def read(self, values: pa.Array, indices: pa.Array, rows: RowCollector, subjects: Sequence[str | None]) -> None:
        """Decode Avro values into `rows`, grouped by their schema. `indices` has each value's position in the batch."""
        by_schema: dict[tuple[bytes, str | None], dict[int, bytes]] = {}
        for index, data in zip(indices.to_pylist(), values.to_pylist(), strict=True):
            by_schema.setdefault((prefix_of(data), subjects[index]), {})[index] = data
        self._registry.expect_schemas(by_schema)
        if len(by_schema) > 1:
            self._collect_aliases(by_schema, rows)
        for name, records in by_schema.items():
            try:
                reader = self._get_reader(schema_name(*name), rows.schema, self._new_field_mode, rows.before_rebuild)
            except MissingExtra:
                raise
            except ValueError as error:
                for index in records:
                    rows.reject(index, error)
            else:
                _read_version(reader, records, rows)
                # A new field's logical type may have rejected these records, so retry with plain types for new fields.
                if rows.rescues_new_fields and (misfits := rows.take_rejected(records)):
                    reader = self._get_reader(schema_name(*name), rows.schema, NewFieldMode.PLAIN, rows.before_rebuild)
                    _read_version(reader, misfits, rows)


def _read_version(reader: _AvroReader, records: dict[int, bytes], rows: RowCollector) -> None:
    """Decode records that share one Avro schema into `rows`, in bulk if possible and otherwise one by one."""
    values = {}
    for index, data in records.items():
        try:
            values[index] = reader.read(data)
        except RECORD_ERRORS as error:
            rows.reject(index, error)
    if not values:
        return
    rows.declare(reader.columns)
    rows.warnings += reader.warnings
    with contextlib.suppress(*CONVERSION_ERRORS):
        table = pa.Table.from_arrays(reader.to_array(list(values.values())).flatten(), names=reader.columns.names)
        rows.add_table(list(values), table)
        return
    # The bulk conversion failed, because some values are invalid or the table has other types.
    objects = {}
    table_type = pa.struct(rows.schema)
    for index, value in values.items():
        try:
            objects[index] = reader.for_column(reader.to_array([value])[0].as_py(), reader.type, table_type)
        except CONVERSION_ERRORS as error:
            rows.reject(index, error)
    rows.add_objects(objects)
