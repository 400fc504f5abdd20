"""`Decoder`, which turns a batch of keys and values into rows, deletes and rejected records."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.schema import match_names
from jjq.decoding.avro_format import AvroFormat, MissingExtra, require_fastavro
from jjq.decoding.connect import struct_fields
from jjq.decoding.json_format import JsonFormat
from jjq.decoding.registry import PREFIX_BYTES, Registry
from jjq.decoding.rows import RECORD_ERRORS, Decoded, Rows, column_name
from jjq.decoding.values import Converters
from jjq.errors import InvalidArgument
from jjq.pipe_settings import Decoding

NO_COLUMNS = pa.schema([])


class Decoder:
    """For one thread at a time. See `Converters` for `ignore_new`, and `Registry` for `wait_s`."""

    def __init__(self, settings: Decoding, *, ignore_new: bool = False, wait_s: float | None = None) -> None:
        self._max_columns = settings.max_columns
        self._converters = Converters(settings.epoch_unit, settings.timezone, ignore_new)
        self._json = JsonFormat()
        self._registry = None if settings.registry is None else Registry(settings.registry, wait_s)
        self._avro = None if self._registry is None else AvroFormat(self._registry)
        self._format = self._avro if settings.format == "avro" and self._avro else self._json

    def decode(
        self, values: pa.Array, schema: pa.Schema = NO_COLUMNS, key: Sequence[str] = (), keys: pa.Array | None = None
    ) -> Decoded:
        """Fits binary `values` to `schema`, which the result extends. Raises RegistryUnavailable.

        With the `key` columns, a null value becomes a row that deletes the key in `keys`. If there are no such columns
        yet, it has nothing to delete, and is neither a row nor rejected.
        """
        rows, indices = Rows(schema, key, self._max_columns, self._converters), pc.arange(0, len(values))
        if values.null_count:
            rows.deletes += indices.filter(values.is_null()).to_pylist()
            values, indices = values.drop_null(), indices.filter(values.is_valid())
        self._format.read(values, indices, rows)
        if key and keys is not None:
            self._add_deletes(rows, match_names(key, rows.schema.names), keys)
            return _with_keys(rows.finish(), match_names(key, rows.schema.names))
        rows.rejected |= dict.fromkeys(rows.deletes, "a null value is a delete, but the table has no key")
        return rows.finish()

    def subject_columns(self, subject: str) -> pa.Schema:
        """The columns of all versions of a subject in the registry. Raises InvalidArgument or RegistryUnavailable."""
        assert self._registry is not None
        try:
            return self.prefix_columns([each.to_bytes(PREFIX_BYTES) for each in self._registry.subject_ids(subject)])
        except ValueError as error:
            raise InvalidArgument(f"subject {subject!r}: {error}") from None

    def prefix_columns(self, prefixes: Sequence[bytes]) -> pa.Schema:
        """The columns of the Avro values that start with these bytes, ignoring those that name no usable schema."""
        assert self._avro is not None
        require_fastavro()
        rows = Rows(NO_COLUMNS, (), self._max_columns, self._converters)
        for prefix in prefixes:
            with contextlib.suppress(ValueError):
                rows.declare(self._avro.columns(prefix))
        return rows.schema

    def _add_deletes(self, rows: Rows, key: list[str], keys: pa.Array) -> None:
        if not rows.deletes or not set(key).issubset(rows.schema.names):
            return
        from_text = functools.partial(KeyFormat(rows.schema, key).columns_of, schema=rows.schema)
        deletes = {}
        for index in sorted(rows.deletes):
            data = keys[index].as_py()
            try:
                if data is None:
                    raise ValueError("the record has no key")
                deletes[index] = self._key_columns(data, key, rows.schema, from_text) | {DELETED: True}
            except MissingExtra:
                raise
            except RECORD_ERRORS as error:
                rows.reject(index, ValueError(f"cannot delete {short_repr(data)} by {', '.join(key)}: {error}"))
        if deletes and DELETED not in rows.schema.names:
            rows.schema = rows.schema.append(pa.field(DELETED, pa.bool_()))
        rows.add_objects(deletes)

    def _key_columns(self, data: bytes, key: list[str], schema: pa.Schema, from_text: Any) -> dict[str, Any]:
        """Reads a key as Avro, as JSON, as Connect's struct, or else as text."""
        kind, value = schema.field(key[0]).type, None
        if data[:1] == b"\0" and (self._avro is not None or kind != pa.binary()):
            try:
                value = (self._avro or self._json).key(data)
            except ValueError as error:
                if self._format is not self._json or isinstance(error, MissingExtra):
                    raise
                value = self._json.key(data)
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
            named = dict(zip(match_names(list(map(column_name, value)), key), value.values(), strict=True))
            if named.keys() >= set(key):
                return {name: named[name] for name in key}
        if len(key) > 1 or (type(value) is dict) != pa.types.is_struct(kind):
            raise ValueError("it does not have these fields")
        return {key[0]: value}


def _with_keys(decoded: Decoded, key: list[str]) -> Decoded:
    """Rejects the rows whose key is null or has a null field."""
    for name in key:
        index = decoded.schema.get_field_index(name)
        present = _is_complete(decoded.columns[index] if index >= 0 else pa.nulls(len(decoded.indices)))
        decoded = decoded.only(present, f"key column {name!r} is null or missing")
    return decoded


def _is_complete(column: pa.Array) -> pa.Array:
    parts = column.flatten() if pa.types.is_struct(column.type) else []
    return functools.reduce(pc.and_, map(_is_complete, parts), column.is_valid())
