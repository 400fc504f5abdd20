"""`Decoder`, which turns a batch of keys and values into rows, deletes and rejected records."""

import contextlib
import functools
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.extras import MissingExtra
from jjq.base.imports import hide_lazy_imports
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.provisional import apply_replacements, innermost_type, leaves_by_path
from jjq.columns.schema import match_names
from jjq.decoding.avro_aliases import Alias
from jjq.decoding.avro_format import AvroFormat
from jjq.decoding.connect import struct_fields
from jjq.decoding.extras import require_extra
from jjq.decoding.framing import KEY_HEADER, PREFIX_BYTES, VALUE_HEADER, prefix_of, prepend_schema_ids, schema_name
from jjq.decoding.inference import common_schema, count_columns
from jjq.decoding.json_format import JsonFormat
from jjq.decoding.json_schema_finder import JsonSchemaFinder
from jjq.decoding.json_schemas import Subschema
from jjq.decoding.names import NO_COLUMNS, RESCUED, TableRules, column_name
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.registry import SchemaRegistry
from jjq.decoding.rows import RECORD_ERRORS, DecodedBatch, RowCollector, select_leaves
from jjq.decoding.sizes import SizeLimit
from jjq.decoding.values import Converters
from jjq.errors import InvalidArgument
from jjq.pipe_settings import PROTOBUF, Decoding
lazy from jjq.decoding.protobuf_format import ProtobufFormat

__dir__ = hide_lazy_imports(globals())

_MAX_PREFIX_BYTES = 100
_INFERENCE_PASSES = 4  # enough for a field to go from dates through both kinds of time to text


class Decoder:
    """Decodes batches of JSON, Avro or Protobuf records to rows.

    For one thread at a time. See `Converters` for `ignore_new`, and `SchemaRegistry` for `wait_s` and `retry_s`.

    `subject` is that of the values' schemas in the registry. By default it is named after each record's topic.
    `field_names` has the columns of Protobuf's field numbers, which the caller keeps from one decoder to the next.
    It keeps `avro_aliases` likewise, and after `subject_columns` also `history`.
    """

    def __init__(
        self,
        settings: Decoding,
        *,
        rescue: bool = False,
        ignore_new: bool = False,
        subject: str | None = None,
        wait_s: float | None = None,
        retry_s: float = 0,
    ) -> None:
        self._max_columns = settings.max_columns
        self._rescue = rescue
        self._subject = subject
        self._converters = Converters(settings.epoch_unit, settings.timezone, ignore_new, bool(settings.max_columns))
        self._json = JsonFormat()
        self._is_json = settings.format == "json"
        self._registry = None if settings.registry is None else SchemaRegistry(settings.registry, wait_s, retry_s)
        self._schema_finder: JsonSchemaFinder | None = None
        if self._is_json and settings.registry is not None and settings.max_columns:
            self._schema_finder = JsonSchemaFinder(settings.registry, wait_s)
        has_epoch_unit = settings.epoch_unit is not None
        self._avro = None if self._registry is None else AvroFormat(self._registry, has_epoch_unit, ignore_new)
        self.avro_aliases: set[Alias] = set() if self._avro is None else self._avro.aliases
        self._settings = settings
        self._ignore_new = ignore_new
        self.field_names: dict[str, str] = {}
        self.history = FieldHistory()

    @cached_property
    def _protobuf(self) -> ProtobufFormat:
        require_extra(PROTOBUF)
        return ProtobufFormat(self._settings, self._registry, self.field_names, self.history, self._ignore_new)

    @property
    def _binary_format(self) -> AvroFormat | ProtobufFormat:
        return self._protobuf if self._avro is None or self._settings.format == PROTOBUF else self._avro

    def decode(
        self,
        values: pa.Array,
        schema: pa.Schema = NO_COLUMNS,
        key: Sequence[str] | TableRules = (),
        keys: pa.Array | None = None,
        *,
        topics: pa.Array | None = None,
        headers: pa.Array | None = None,
        max_bytes: int | None = None,
    ) -> DecodedBatch:
        """Decodes binary `values` to rows. The result's schema is `schema`, extended as the values require.

        `key` names the table's key columns, and `keys` has the records' keys. In a keyed table, a null value becomes a
        row that deletes its key. If the key columns do not exist yet, that record is skipped. With `topics`, new JSON
        columns follow their registered schemas. Raises RegistryUnavailable or DecodedBatchTooLarge.
        """
        rules = key if isinstance(key, TableRules) else TableRules(key)
        size_limit = None if max_bytes is None else SizeLimit(values, max_bytes)
        rows = RowCollector(schema, rules, self._max_columns, self._converters, self._rescue, size_limit)
        indices = pa.arange(0, len(values))
        if self._schema_finder is not None and topics is not None:
            rows.find_json_schemas = functools.partial(self._find_json_schemas, values, headers, topics, rows.warnings)
        topics = pa.nulls(len(values), pa.string()) if topics is None else topics
        headers = headers if self._registry else None
        values = values if self._is_json else prepend_schema_ids(values, headers, VALUE_HEADER)
        if values.null_count:
            rows.deletes += indices.filter(values.is_null()).to_pylist()
            values, indices = values.drop_null(), indices.filter(values.is_valid())
        if self._is_json:
            self._json.read(values, indices, rows)
        else:
            self._binary_format.read(values, indices, rows, _subjects_of(topics, "value", self._subject))
        if rules.key and keys is not None:
            keys = prepend_schema_ids(keys, headers, KEY_HEADER) if rows.deletes else keys
            self._add_deletes(rows, match_names(rules.key, rows.schema.names), keys, topics)
            return _reject_null_keys(rows.finish(), match_names(rules.key, rows.schema.names))
        rows.rejected |= dict.fromkeys(rows.deletes, "a null value is a delete, but the table has no key")
        return rows.finish()

    def _find_json_schemas(
        self, values: pa.Array, headers: pa.Array | None, topics: pa.Array, warnings: list[str], indices: list[int]
    ) -> list[Subschema]:
        """Returns the JSON Schemas of the records at some indices, and adds a warning if one is unusable."""
        assert self._schema_finder is not None
        prefixes = self.prefixes(values.take(indices), None if headers is None else headers.take(indices))
        subjects = _subjects_of(topics.take(indices), "value", self._subject)
        distinct_prefixes = set(zip(prefixes.to_pylist(), subjects, strict=True))
        return self._schema_finder.find(distinct_prefixes, warnings)

    def value(self, data: bytes, subject: str) -> Any:
        """One Avro or Protobuf value, for display. Raises ValueError or RegistryUnavailable."""
        return self._binary_format.value(data, subject)

    def end_batch(self) -> None:
        """Forgets which schemas the registry lacked. Until then, decoding a batch again treats them as still unknown."""
        if self._registry is not None:
            self._registry.forget_missing()
        if self._schema_finder is not None:
            self._schema_finder.end_batch()

    def infer(self, values: pa.Array, schema: pa.Schema, rules: TableRules) -> pa.Schema:
        """Returns `schema` extended to hold the values, for a table that has no stored rows yet.

        Because nothing is stored, a date or time column can still be widened, even to text. Each pass infers types from
        the records that did not fit, and widens those columns to match.
        """
        for _ in range(_INFERENCE_PASSES):
            decoded_batch = self.decode(values, schema, rules)
            schema = decoded_batch.schema
            misfits = list(decoded_batch.rejected)
            if self._rescue:
                # The last column is `_rescued`, which is set in rows that had a value that did not fit.
                misfits += decoded_batch.indices.filter(decoded_batch.columns[-1].is_valid()).to_pylist()
            if not misfits:
                break
            values = values.take(sorted(misfits))
            schemas = [schema, self.decode(values, NO_COLUMNS, rules).schema]
            wider_leaves = leaves_by_path(common_schema(schemas, exact_names=self._rescue, to_text=False))
            time_paths = [
                path for path, leaf in leaves_by_path(schema).items() if pa.types.is_temporal(innermost_type(leaf.type))
            ]
            schema = apply_replacements(
                schema, {path: wider_leaves[path] for path in time_paths if path in wider_leaves}
            )
            if schema == decoded_batch.schema:
                break
        return schema

    def common_columns(self, schemas: Sequence[pa.Schema]) -> pa.Schema:
        """Combines the results of `infer`. With `rescue`, earlier schemas have priority under the column limit."""
        if not self._rescue:
            return common_schema(schemas)
        schemas = [pa.schema(field for field in schema if field.name != RESCUED.name) for schema in schemas]
        merged_schema = common_schema(schemas, exact_names=True)
        merged_leaves = leaves_by_path(merged_schema)
        paths = [path for schema in schemas for path in leaves_by_path(schema) if path in merged_leaves]
        limit = max([self._max_columns, *map(count_columns, schemas)])  # a key may exceed the limit
        paths_within_limit = set(list(dict.fromkeys(paths))[:limit])
        return pa.schema(select_leaves(merged_schema, paths_within_limit))

    def subject_columns(self, subject: str, schema: pa.Schema = NO_COLUMNS) -> pa.Schema:
        """Returns the columns of all versions of a registry subject. Raises InvalidArgument or RegistryUnavailable."""
        assert self._registry is not None
        try:
            schema_ids = self._registry.subject_ids(subject)
            prefixes = [(schema_id.to_bytes(PREFIX_BYTES), subject) for schema_id in schema_ids]
            if self._settings.format == PROTOBUF:
                self._registry.expect_schemas(prefixes)
                self._protobuf.learn_versions(subject, schema_ids)
            return self._columns_of(prefixes, schema)
        except ValueError as error:
            raise InvalidArgument(f"subject {subject!r}: {error}") from None

    def prefixes(self, values: pa.Array, headers: pa.Array | None) -> pa.Array:
        """Returns each value's leading bytes, which identify its schema and message type, or b'' if invalid."""
        cut_prefix = self._protobuf.frame_of if self._settings.format == PROTOBUF else prefix_of
        prefixes = []
        leading_bytes = pc.binary_slice(prepend_schema_ids(values, headers, VALUE_HEADER), 0, _MAX_PREFIX_BYTES)
        for data in leading_bytes.fill_null(b"").to_pylist():
            try:
                prefixes.append(cut_prefix(data))
            except ValueError:
                prefixes.append(b"")
        return pa.array(prefixes, pa.binary())

    def prefix_columns(self, prefixes: Sequence[bytes], topics: pa.Array) -> pa.Schema:
        """The columns of the values that start with these bytes, ignoring those that name no usable schema."""
        return self._columns_of(list(zip(prefixes, _subjects_of(topics, "value"), strict=True)), NO_COLUMNS)

    def _columns_of(self, prefixes: Sequence[tuple[bytes, str | None]], schema: pa.Schema) -> pa.Schema:
        """Returns the columns of the registered schemas that some (value prefix, subject) pairs identify.

        If `schema` already has columns, none are added. The call then only records, in `field_names`, which Protobuf
        fields belong to those columns.
        """
        require_extra(self._settings.format)
        limit = 0 if len(schema) else self._max_columns
        rows = RowCollector(schema, TableRules(), limit, self._converters, self._rescue)
        problem = None
        if self._registry is not None:
            self._registry.expect_schemas(prefixes)
        declare = rows.declare_within_limit if self._settings.format == PROTOBUF else rows.declare
        for prefix, subject in prefixes:
            try:
                if len(schema) and self._settings.format == PROTOBUF and self._registry is not None:
                    self._protobuf.learn_names(prefix, subject, schema)
                declare(self._binary_format.columns(prefix, subject, rows.schema))
            except ValueError as error:
                problem = error
        if problem and not len(rows.schema):
            raise InvalidArgument(f"no {self._settings.format} values to infer columns from: {problem}")
        return rows.schema

    def _add_deletes(self, rows: RowCollector, key: list[str], keys: pa.Array, topics: pa.Array) -> None:
        """Adds a delete row for each null value, by decoding its record key into the columns named in `key`."""
        if not rows.deletes or not set(key).issubset(rows.schema.names):
            return
        from_text = functools.partial(KeyFormat(rows.schema, key).decode_key, schema=rows.schema)
        deletes = {}
        indices = sorted(rows.deletes)
        keys_and_subjects = list(
            zip(keys.take(indices).to_pylist(), _subjects_of(topics.take(indices), "key"), strict=True)
        )
        if self._registry is not None:
            self._registry.expect_schemas(pair for pair in keys_and_subjects if pair[0])
        for index, (data, subject) in zip(indices, keys_and_subjects, strict=True):
            try:
                if data is None:
                    raise ValueError("the record has no key")
                deletes[index] = self._decode_key(data, subject, key, rows.schema, from_text) | {DELETED: True}
            except MissingExtra:
                raise
            except RECORD_ERRORS as error:
                rows.reject(index, ValueError(f"cannot delete {short_repr(data)} by {', '.join(key)}: {error}"))
        if deletes and DELETED not in rows.schema.names:
            rows.schema = rows.schema.append(pa.field(DELETED, pa.bool_()))
        declared_integers = {field.name.lower() for field in rows.declared_columns if pa.types.is_integer(field.type)}
        keeps_key_types = self._settings.format == PROTOBUF and any(name.lower() in declared_integers for name in key)
        rows.add_objects(deletes, infers=not keeps_key_types)

    def _decode_framed_key(self, data: bytes, subject: str | None, columns: list[pa.Field]) -> Any:
        """Decode a key that has a schema ID. The registry gives its format, which may differ from the values'."""
        if self._registry is not None and self._avro is not None:
            try:
                name = schema_name(data, subject)
                kind = self._registry.fetch_schema(name).kind if name else None
                if kind == "PROTOBUF":
                    return self._protobuf.key(data, subject, columns)
                if kind != "JSON":
                    return self._avro.key(data, subject, columns)
            except ValueError as error:
                if not self._is_json or isinstance(error, MissingExtra):
                    raise
        prefix_bytes = len(prefix_of(data))
        if prefix_bytes > PREFIX_BYTES:
            data = data[prefix_bytes:]
        return self._json.key(data)

    def _decode_key(
        self, data: bytes, subject: str | None, key: list[str], schema: pa.Schema, from_text: Any
    ) -> dict[str, Any]:
        """Decodes a record key into the values of the columns named in `key`. Raises ValueError.

        The key may start with a schema ID, or be JSON, Connect's `Struct{...}` or plain text. `from_text` parses jjq's
        own text form of a key.
        """
        kind = schema.field(key[0]).type
        value = None
        if data[:1] == b"\0" and (self._avro is not None or kind != pa.binary()):
            value = self._decode_framed_key(data, subject, list(map(schema.field, key)))
        elif self._settings.format == PROTOBUF and kind != pa.binary() and b"" < data[:1] < b" ":
            raise ValueError("it looks like a Protobuf message, which needs a schema ID to be a key")
        elif data[:1] in (b"{", b'"'):
            with contextlib.suppress(ValueError):
                value = self._json.key(data)
        elif data.startswith(b"Struct{") and data.endswith(b"}"):
            value = struct_fields(data.decode())
        if value is None:
            if len(key) == 1 and not (pa.types.is_struct(kind) or kind == pa.binary()):
                return {key[0]: data.decode() if kind != pa.bool_() else from_text(data)[key[0]]}
            return dict(from_text(data))
        if type(value) is dict:
            key_values = dict(zip(match_names(list(map(column_name, value)), key), value.values(), strict=True))
            if key_values.keys() >= set(key):
                return {name: key_values[name] for name in key}
        if len(key) > 1 or (type(value) is dict) != pa.types.is_struct(kind):
            raise ValueError("it does not have these fields")
        return {key[0]: value}


def _subjects_of(topics: pa.Array, suffix: str, fixed_subject: str | None = None) -> list[str | None]:
    """The subject of each record's key or value, as Confluent's serializers name it by default."""
    names = {topic: fixed_subject or (topic and f"{topic}-{suffix}") for topic in topics.unique().to_pylist()}
    return [*names.values()] * len(topics) if len(names) == 1 else list(map(names.get, topics.to_pylist()))


def _reject_null_keys(batch: DecodedBatch, key: list[str]) -> DecodedBatch:
    """Rejects the rows whose key is null or has a null field."""
    is_envelope = {"op", "source"} <= set(batch.schema.names) and {"before", "after"} & set(batch.schema.names)
    advice = "; for Debezium's envelope, use a pipe with the format debezium" if is_envelope else ""
    for name in key:
        index = batch.schema.get_field_index(name)
        has_key = _is_complete(batch.columns[index] if index >= 0 else pa.nulls(len(batch.indices)))
        batch = batch.filter_rows(has_key, f"key column {name!r} is null or missing{advice}")
    return batch


def _is_complete(column: pa.Array) -> pa.Array:
    children = column.flatten() if pa.types.is_struct(column.type) else []
    return functools.reduce(pc.and_, map(_is_complete, children), column.is_valid())
