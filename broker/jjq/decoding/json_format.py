"""JSON values, optionally in Kafka Connect's envelope or after a schema registry's prefix."""

import contextlib
import functools
import json
from typing import Any

import pyarrow as pa

from jjq.base.checks import reject_duplicate_keys, short_repr
from jjq.columns import compute as pc
from jjq.columns.iso_times import OFFSET_OR_RANGE, cast_times
from jjq.columns.json_bulk import parse_objects
from jjq.columns.json_values import json_number
from jjq.columns.provisional import can_replace, innermost_type, is_inferred, leaves_by_path
from jjq.decoding.connect import ConnectSchemas, is_envelope
from jjq.decoding.framing import PREFIX_BYTES
from jjq.decoding.rescue import NANOSECONDS
from jjq.decoding.rows import RECORD_ERRORS, RowCollector
from jjq.decoding.values import Converters
from jjq.errors import SchemaMismatch

_PARSER = json.JSONDecoder(parse_float=json_number, object_pairs_hook=reject_duplicate_keys)
_FIRST_ROWS = 10_000  # from which a new schema is inferred
_CHUNK_ROWS = 500  # that are converted one by one because of an unusual record
_BULK_BYTES = 4096  # a smaller batch is converted row by row, because the bulk parser is slow to start
_MAX_NULL_FIELDS = 1000
# Matches each fraction that an inferred double may refuse: one with over 17 digits, or a large or tiny one.
_LONG_FRACTION = r"[:,\[]\s*-?(?:{})".format(
    "|".join(
        [rf"[1-9]\d{{{whole - 1}}}\.\d{{{18 - whole}}}" for whole in range(1, 14)]
        + [r"0\.0*[1-9]\d{17}", r"\d{14,}[.eE]", r"[\d.]{16,}[eE]\+?\d", r"[\d.]+[eE]-\d{3}", r"0\.0{20}"]
    )
)


class JsonFormat:
    def __init__(self) -> None:
        self._connect_schemas = ConnectSchemas()
        self._null_fields: set[str] = set()  # fields that have no column because they have always been null

    def key(self, data: bytes) -> Any:
        """The value of a key that has this format. Raises ValueError."""
        if data.startswith(bytes(PREFIX_BYTES)):  # no schema has the ID 0, and a number's last bytes may be digits
            raise ValueError("it is binary, not text or JSON")
        value = _parse_json(data)
        return self._connect_schemas.unwrap(value)[1] if is_envelope(value) else value

    def read(self, values: pa.Array, indices: pa.Array, rows: RowCollector) -> None:
        """Decodes JSON values into `rows`. It tries the whole batch in bulk, then chunks, then single records."""
        self._connect_schemas.use_table(rows.schema)
        if values.nbytes >= _BULK_BYTES and self._read_in_bulk(values, indices, rows):
            return
        start = 0
        while start < len(values):
            size = _CHUNK_ROWS if len(rows.schema) else _FIRST_ROWS
            chunk = values.slice(start, size), indices.slice(start, size), rows
            if len(values) <= size or not self._read_in_bulk(*chunk):
                self._read_each(*chunk)
            start += size

    def _read_each(self, values: pa.Array, indices: pa.Array, rows: RowCollector) -> None:
        """Parses JSON values one by one, and adds each to `rows` as a row, a delete or a rejection."""
        objects = {}
        declared_schemas = list[pa.Schema]()
        for index, data in zip(indices.to_pylist(), values.to_pylist(), strict=True):
            try:
                value = _parse_json(data)
                if is_envelope(value):
                    schema, value = self._connect_schemas.unwrap(value)
                    if schema is not None and not any(schema is seen_schema for seen_schema in declared_schemas):
                        declared_schemas.append(schema)
                        rows.declare(schema)
                if type(value) is dict:
                    objects[index] = value
                elif value is None:
                    rows.deletes.append(index)
                else:
                    raise ValueError(f"expected a JSON object, not {short_repr(data)}")
            except RECORD_ERRORS as error:
                rows.reject(index, error)
        rows.add_objects(objects)
        # Fields that have always been null have no column. Remember them, so that the bulk parser can accept them.
        null_names = self._null_fields.union(*objects.values()).difference(rows.schema.names)
        if len(null_names) <= _MAX_NULL_FIELDS:
            self._null_fields = {name for name in null_names if name.isprintable()}

    def _read_in_bulk(self, values: pa.Array, indices: pa.Array, rows: RowCollector) -> bool:
        """Tries to parse all values at once into the existing columns. Returns whether it added them to `rows`."""
        schema = rows.schema
        converters = rows.converters
        # With columns named `schema` and `payload`, a Kafka Connect envelope could be mistaken for a row.
        if not len(schema) or not len(values) or {"schema", "payload"}.issubset(schema.names):
            return False
        inferred_types = {
            path: innermost_type(leaf.type) for path, leaf in leaves_by_path(schema).items() if is_inferred(leaf)
        }
        placeholders = [path for path, kind in inferred_types.items() if kind == pa.string()]
        may_lose_digits = (
            pa.float64() in inferred_types.values() and pc.any(pc.match_substring_regex(values, _LONG_FRACTION)).as_py()
        )
        if may_lose_digits:
            return False
        have_schema_ids = pc.all(pc.starts_with(values, "\0")).as_py()
        if have_schema_ids:
            values = pc.binary_replace_slice(values, 0, PREFIX_BYTES, b"")
        if values[0].as_py().endswith(b"\n"):
            values = pc.ascii_rtrim(values.view(pa.string()), "\r\n").view(pa.binary())
        null_fields = [pa.field(name, pa.null()) for name in self._null_fields.difference(schema.names)]
        epoch_fields = [field.with_type(pa.int64()) if pa.types.is_timestamp(field.type) else field for field in schema]
        needs_zones = any(map(pa.types.is_timestamp, inferred_types.values()))
        # If an epoch unit is set, first try to read the timestamps as numbers, and then as text.
        for fields in [epoch_fields] * (converters.epoch_unit is not None) + [list(schema)]:
            columns = parse_objects(
                values, pa.schema(fields + null_fields), functools.partial(_parse_times, rows, needs_zones)
            )
            if columns is not None:
                with contextlib.suppress(SchemaMismatch, *RECORD_ERRORS):
                    typed_columns = [
                        column if column.type == field.type else _from_epoch(column, field.type, converters)
                        for column, field in zip(columns, schema, strict=False)
                    ]
                    # A placeholder is a list or map that has had no items so far. Its first items need type inference.
                    placeholders_are_empty = all(
                        can_replace(typed_columns[schema.names.index(path[0])], path[1:]) for path in placeholders
                    )
                    if not placeholders_are_empty:
                        return False
                    rows.add_table(indices, pa.Table.from_arrays(typed_columns, schema=schema))
                    return True
        return False


def _parse_json(data: bytes) -> Any:
    try:
        return _PARSER.decode((data[PREFIX_BYTES:] if data[:1] == b"\0" else data).decode().removeprefix("\ufeff"))
    except (ValueError, ArithmeticError) as error:
        raise ValueError(f"invalid JSON: {error}") from None


def _parse_times(rows: RowCollector, needs_zones: bool, texts: pa.Array, kind: pa.DataType) -> pa.Array:
    """Parses a column of dates or times in bulk, or else value by value. Raises ValueError.

    With `needs_zones`, a time without a zone is not assumed to be UTC.
    """
    converters = rows.converters
    if rows.rescue and getattr(kind, "tz", None) and _may_have_ranges(texts):
        raise ValueError("possible ranges of times are rescued one by one")
    assumes_utc = getattr(kind, "tz", None) and converters.zone is None and not needs_zones
    types = [kind, pa.timestamp("us")] if assumes_utc else [kind]
    for cuts_nanoseconds in (False, True):
        if cuts_nanoseconds:
            if rows.rescue and pc.any(pc.match_substring_regex(texts, NANOSECONDS)).as_py():
                raise ValueError("times with nanoseconds are rescued one by one")
            texts = pc.replace_substring_regex(texts, r"(:\d\d\.\d{6})\d+", r"\1", max_replacements=1)
        for parse_type in types:
            with contextlib.suppress(ValueError):
                # Try a sample first, because a cast of many bad values is slow to fail.
                texts.slice(0, 16).cast(parse_type)
                return cast_times(texts, parse_type).cast(kind)
    convert = converters.for_type(kind, needs_zones)
    return pa.array([None if text is None else convert(text) for text in texts.to_pylist()], kind)


def _may_have_ranges(texts: pa.Array) -> bool:
    """Returns whether any text may be a range of times.

    A time with seconds is no range. Testing for that first is much faster than the pattern.
    """
    have_seconds = pc.all(pc.starts_with(pc.binary_slice(texts.cast(pa.binary()), 16, 17), ":")).as_py()
    return not have_seconds and bool(pc.any(pc.match_substring_regex(texts, OFFSET_OR_RANGE)).as_py())


def _from_epoch(numbers: pa.Array, kind: pa.DataType, converters: Converters) -> pa.Array:
    times = numbers.cast(pa.timestamp(converters.epoch_unit, kind.tz))
    return cast_times(pc.floor_temporal(times, unit="microsecond") if converters.epoch_unit == "ns" else times, kind)
