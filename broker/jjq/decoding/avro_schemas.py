"""Translates an Avro schema to column types, and to the plain schema with which fastavro reads its values.

The plain schema has the same encoding. It has no logical types, because fastavro rounds decimals and durations and is
slow for times. Each branch of a union is wrapped in a record, because fastavro does not say which one it has read.
"""

import itertools
import struct
import uuid
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jjq.columns.provisional import innermost_type
from jjq.columns.schema import MAX_COLUMNS, MAX_DIGITS, TIME, TIMESTAMP
from jjq.decoding.avro_aliases import FieldNamer
from jjq.decoding.connect_types import VARIABLE_DECIMAL, named_time, variable_decimal
from jjq.decoding.declared import (
    AS_IS,
    AS_JSON,
    NEW_COLUMN,
    DeclaredType,
    NewFieldMode,
    decimal_from_bytes,
    field_type,
    list_of,
    map_of,
    struct_of,
)

_PRIMITIVES = {
    "null": pa.string(),
    "boolean": pa.bool_(),
    "int": pa.int32(),
    "long": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "bytes": pa.binary(),
    "string": pa.string(),
}
_DURATION = pa.struct([(name, pa.int64()) for name in ("months", "days", "milliseconds")])
_LOGICAL_TYPES = {
    ("int", "date"): DeclaredType(pa.date32(), AS_IS),
    ("int", "time-millis"): DeclaredType(pa.time32("ms"), AS_IS),
    ("long", "time-micros"): DeclaredType(TIME, AS_IS),
    ("long", "timestamp-millis"): DeclaredType(pa.timestamp("ms", "UTC"), AS_IS),
    ("long", "timestamp-micros"): DeclaredType(TIMESTAMP, AS_IS),
    ("long", "timestamp-nanos"): DeclaredType(TIMESTAMP, lambda count: count // 1000),
    ("long", "local-timestamp-millis"): DeclaredType(pa.timestamp("ms"), AS_IS),
    ("long", "local-timestamp-micros"): DeclaredType(pa.timestamp("us"), AS_IS),
    ("long", "local-timestamp-nanos"): DeclaredType(pa.timestamp("us"), lambda count: count // 1000),
    (16, "uuid"): DeclaredType(pa.string(), lambda data: str(uuid.UUID(bytes=data))),  # by the size of a `fixed`
    (12, "duration"): DeclaredType(
        _DURATION, lambda data: dict(zip(_DURATION.names, struct.unpack("<III", data), strict=True))
    ),
}
_NUMERIC_UNIONS = {frozenset(("int", "long")): pa.int64(), frozenset(("float", "double")): pa.float64()}
_RECORD = b"jjq.avro_record"  # metadata of the first field of a nested record, with the record's name


def translate(
    schemas: Sequence[Any],
    table: pa.StructType,
    has_epoch_unit: bool,
    new_field_mode: NewFieldMode,
    names: FieldNamer | None,
) -> tuple[dict[str, Any], DeclaredType, set[pa.DataType]]:
    """Translate the last of the Avro `schemas`, which may refer to the earlier ones.

    Return its plain schema (without logical types) for fastavro, its column type and converter, and the struct types
    that stand for unions. A schema that is not a record becomes a single field, `value`. Values keep the form that they
    already have in `table`. With `names`, a renamed field also keeps its column.
    """
    translator = _SchemaTranslator(has_epoch_unit, new_field_mode, names)
    main_schema = schemas[-1]
    for reference in schemas[:-1]:
        translator.walk(reference, "", NEW_COLUMN)
    if names is not None:
        translator.old_column = pa.struct(names.before_rebuild)
    if translator.record_fields(main_schema, ""):
        return *translator.walk(main_schema, "", table, is_nested=False), translator.unions
    translator.old_column = field_type(translator.old_column, "value")
    plain_schema, declared_type = translator.walk(main_schema, "", field_type(table, "value"))
    return translator.record({"value": plain_schema}), struct_of({"value": declared_type}), translator.unions


class _SchemaTranslator:
    """Translates Avro types to plain schemas and column types.

    A named type is translated anew at each use, except inside itself, where it is JSON text.

    In each method, `column` is the type that the table has for the value.
    """

    def __init__(self, has_epoch_unit: bool, new_field_mode: NewFieldMode, names: FieldNamer | None) -> None:
        self._field_namer = names
        self.old_column = NEW_COLUMN  # the type of the current field in the table that a rebuild will replace
        self._new_field_mode = new_field_mode
        self._named_types: dict[str, tuple[dict[str, Any], str]] = {}  # with the namespace around the definition
        self._enclosing_records: dict[str, str] = {}  # the plain name of each record that is being translated
        self._name_counter = itertools.count()
        self._has_epoch_unit = has_epoch_unit
        self.unions: set[pa.DataType] = set()

    def _new_name(self) -> str:
        if (number := next(self._name_counter)) > 4 * MAX_COLUMNS:
            raise ValueError("it has too many nested types")
        return f"T{number}"

    def record(self, fields: dict[str, Any], name: str | None = None) -> dict[str, Any]:
        definitions = [{"name": field, "type": schema} for field, schema in fields.items()]
        return {"type": "record", "name": name or self._new_name(), "fields": definitions}

    def _full_name(self, name: str, namespace: str) -> str | None:
        return next((candidate for candidate in (f"{namespace}.{name}", name) if candidate in self._named_types), None)

    def record_fields(self, schema: Any, namespace: str) -> list[str]:
        """Return the field names of an Avro record. Other types and recursive references give an empty list."""
        if isinstance(schema, str):
            name = self._full_name(schema, namespace)
            return (
                [] if name is None or name in self._enclosing_records else self.record_fields(*self._named_types[name])
            )
        if isinstance(schema, list):
            return []
        is_record = schema["type"] in ("record", "error")
        return (
            [field["name"] for field in schema["fields"]]
            if is_record
            else self.record_fields(schema["type"], namespace)
        )

    def walk(
        self, schema: Any, namespace: str, column: pa.DataType, is_nested: bool = True
    ) -> tuple[Any, DeclaredType]:
        """Translate an Avro type to a plain schema for fastavro, and to a column type with its converter.

        `column` is the type that the table already has for the value. A record inside itself becomes JSON text.
        """
        if isinstance(schema, list):
            return self._walk_union(schema, namespace, column)
        if isinstance(schema, str):
            if schema in _PRIMITIVES:
                return schema, DeclaredType(_PRIMITIVES[schema], AS_IS)
            if (name := self._full_name(schema, namespace)) is None:
                raise ValueError(f"it uses the undefined type {schema!r}")
            return (
                (self._enclosing_records[name], AS_JSON)
                if name in self._enclosing_records
                else self.walk(*self._named_types[name], column, is_nested)
            )
        kind = schema["type"]
        if kind in ("record", "error") and is_nested and schema["fields"]:
            return self._walk_nested_record(schema, namespace, column)
        if kind in ("record", "error", "enum", "fixed"):
            plain_schema, declared_type = self._define_named_type(schema, namespace, column)
        elif kind == "array":
            item_schema, item_type = self.walk(schema["items"], namespace, getattr(column, "value_type", column))
            if _is_empty(item_schema):  # a few bytes could then claim billions of items
                raise ValueError("it has an array of items without any content")
            return {"type": kind, "items": item_schema}, list_of(item_type)
        elif kind == "map":
            item_schema, item_type = self.walk(schema["values"], namespace, getattr(column, "item_type", column))
            return {"type": kind, "values": item_schema}, map_of(DeclaredType(pa.string(), AS_IS), item_type)
        else:
            plain_schema, declared_type = self.walk(kind, namespace, column, is_nested)
        if self._is_plain(column):
            return plain_schema, declared_type
        return plain_schema, _find_logical_type(schema) or self._connect_time(schema, column) or declared_type

    def _is_plain(self, column: pa.DataType) -> bool:
        """Whether a value has no column to fill, and so needs no logical type, which might reject it."""
        return bool(column == NEW_COLUMN and self._new_field_mode is not NewFieldMode.TYPED)

    def _connect_time(self, schema: dict[str, Any], column: pa.DataType) -> DeclaredType | None:
        """Return the time type that a Kafka Connect name declares, or None.

        A column that already takes the plain numbers or text keeps getting those.
        """
        time = named_time(schema.get("connect.name"))
        is_time = pa.types.is_timestamp(column) and not self._has_epoch_unit
        return time if time and (is_time or column in (NEW_COLUMN, time.type)) else None

    def _walk_nested_record(
        self, schema: dict[str, Any], namespace: str, column: pa.DataType
    ) -> tuple[Any, DeclaredType]:
        """Translate a record that becomes a struct inside the row.

        If the column was created for a union with this record, the record goes to its branch.
        """
        name = _branch_name(schema)
        is_branch = _has_branch(column, name) and name not in self.record_fields(schema, namespace)
        plain_schema, (kind, convert) = self._define_named_type(
            schema, namespace, field_type(column, name) if is_branch else column
        )
        is_decimal = schema.get("connect.name") == VARIABLE_DECIMAL and not self._is_plain(column)
        if is_decimal and (number := variable_decimal(column)):
            return plain_schema, number
        # Store the record's name, so that its column can be recognised if the field later becomes a union.
        first_field, *other_fields = kind
        declared_type = DeclaredType(pa.struct([first_field.with_metadata({_RECORD: name}), *other_fields]), convert)
        return (
            (self.record({name: plain_schema}), struct_of({name: declared_type}))
            if is_branch
            else (plain_schema, declared_type)
        )

    def _define_named_type(
        self, schema: dict[str, Any], outer_namespace: str, column: pa.DataType
    ) -> tuple[Any, DeclaredType]:
        """Register a named Avro type (record, enum or fixed), and return its plain schema and column type."""
        name = schema["name"]
        namespace = schema.get("namespace", outer_namespace)
        name = name if "." in name or not namespace else f"{namespace}.{name}"
        self._named_types[name] = schema, outer_namespace
        plain_schema = {"type": schema["type"], "name": self._new_name()}
        if schema["type"] == "enum":
            return plain_schema | {"symbols": schema["symbols"]}, DeclaredType(pa.string(), AS_IS)
        if schema["type"] == "fixed":
            return plain_schema | {"size": schema["size"]}, DeclaredType(pa.binary(), AS_IS)
        self._enclosing_records[name] = plain_schema["name"]
        fields = self._walk_fields(schema, name.rpartition(".")[0], column)
        if len(fields) != len(schema["fields"]):
            raise ValueError(f"the record {name} repeats a field")
        record = self.record({field: pair[0] for field, pair in fields.items()}, self._enclosing_records.pop(name))
        return record, struct_of({field: pair[1] for field, pair in fields.items()})

    def _walk_fields(
        self, record: dict[str, Any], namespace: str, column: pa.DataType
    ) -> dict[str, tuple[Any, DeclaredType]]:
        """Translate a record's fields, under the names that they have in the table."""
        field_names = [field["name"] for field in record["fields"]]
        # `self.old_column` follows the walk through the table that a rebuild will replace, and is restored afterwards.
        old_column = self.old_column
        old_struct = innermost_type(old_column)
        branch = _branch_name(record)
        if _has_branch(old_struct, branch) and branch not in field_names:
            old_struct = old_struct[branch].type
        if self._field_namer is not None:
            field_names = self._field_namer.choose(record, column, old_struct)
        fields = {}
        for name, field in zip(field_names, record["fields"], strict=True):
            self.old_column = field_type(old_struct, name)
            fields[name] = self.walk(field["type"], namespace, field_type(column, name))
        self.old_column = old_column
        return fields

    def _walk_union(self, schemas: list[Any], namespace: str, column: pa.DataType) -> tuple[Any, DeclaredType]:
        """Translate an Avro union to a plain schema and a column type.

        A nullable type stays that type, and int/long or float/double becomes the wider type. Any other union becomes a
        struct with one field per branch. If the column began as one of the union's records, that record is "inline":
        its fields stay directly in the struct.
        """
        branches = {index: schema for index, schema in enumerate(schemas) if _branch_name(schema) != "null"}
        plain_schema: list[Any] = ["null"] * len(schemas)
        if len(branches) <= 1:
            index = min(branches, default=0)
            plain_schema[index], declared_type = self.walk(schemas[index], namespace, column)
            return plain_schema, declared_type
        names = frozenset(schema for schema in branches.values() if isinstance(schema, str))
        if len(branches) == 2 and names in _NUMERIC_UNIONS:
            return schemas, DeclaredType(_NUMERIC_UNIONS[names], AS_IS)
        inline_index = self._find_inline_branch(branches, namespace, column)
        inline_fields = (
            []
            if inline_index is None
            else [field.lower() for field in self.record_fields(schemas[inline_index], namespace)]
        )
        fields = dict[str, DeclaredType]()
        inline_name = None
        for index, schema in branches.items():
            name = _branch_name(schema)
            name = f"{name}_{index}" if name in fields or name.lower() in inline_fields else name
            branch, fields[name] = self.walk(
                schema, namespace, column if index == inline_index else field_type(column, name)
            )
            # Wrap the branch in a record, because fastavro does not say which branch it has read.
            plain_schema[index], inline_name = (
                self.record({name: branch}),
                name if index == inline_index else inline_name,
            )
        union = struct_of(fields)
        if inline_name is None:
            self.unions.add(union.type)
            return plain_schema, union
        kind = pa.struct([*fields[inline_name].type, *(field for field in union.type if field.name != inline_name)])
        return plain_schema, DeclaredType(kind, lambda value: union.convert(value).get(inline_name, value))

    def _find_inline_branch(self, branches: dict[int, Any], namespace: str, column: pa.DataType) -> int | None:
        """Return the index of the union branch whose fields are stored directly in `column`, or None.

        Such a branch is the record for which the column was created, before the field became a union. It is found by
        the record name in the column's metadata or, if there is none, by the largest share of common field names.
        """
        if not pa.types.is_struct(column):
            return None
        record_name = (column.field(0).metadata or {}).get(_RECORD)
        stored_names = {name.lower() for name in column.names}
        if record_name is None and any(column.field(0).name == _branch_name(branch) for branch in branches.values()):
            return None
        scores = {}
        for index, branch in branches.items():
            name = _branch_name(branch)
            fields = {field.lower() for field in self.record_fields(branch, namespace)}
            if fields and name.encode() == record_name:
                return index
            # These scores are used only if the column's metadata names no record.
            if fields & stored_names and not _has_branch(column, name):
                scores[index] = len(fields & stored_names) / len(fields | stored_names)
        return max(scores, key=scores.__getitem__, default=None) if record_name is None else None


def _branch_name(schema: Any) -> str:
    return schema.rpartition(".")[2] if isinstance(schema, str) else _branch_name(schema.get("name") or schema["type"])


def _has_branch(column: pa.DataType, name: str) -> bool:
    return bool(pa.types.is_struct(column) and name in column.names and pa.types.is_struct(column[name].type))


def _is_empty(plain_schema: Any) -> bool:
    if isinstance(plain_schema, dict) and plain_schema["type"] == "record":
        return all(_is_empty(field["type"]) for field in plain_schema["fields"])
    return bool(plain_schema == "null" or (isinstance(plain_schema, dict) and plain_schema.get("size") == 0))


def _find_logical_type(schema: dict[str, Any]) -> DeclaredType | None:
    """Return a schema's logical type, or None. An unknown or invalid one is ignored, as the specification requires."""
    kind = schema["type"]
    name = schema.get("logicalType")
    if name != "decimal":
        return _LOGICAL_TYPES.get((schema["size"] if kind == "fixed" else str(kind), str(name)))
    digits = schema.get("precision")
    scale = schema.get("scale", 0)
    if kind not in ("bytes", "fixed") or type(digits) is not int or type(scale) is not int or not 0 <= scale <= digits:
        return None
    if digits > MAX_DIGITS:
        return DeclaredType(pa.string(), lambda data: f"{decimal_from_bytes(data, scale):f}")
    return DeclaredType(pa.decimal128(digits, scale), lambda data: decimal_from_bytes(data, scale))
