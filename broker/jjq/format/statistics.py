"""Min/max statistics that let readers skip sealed batches.

A sealed file's footer holds one row of statistics per batch. A bound may be wider than the values but never narrower,
and is null if unknown.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.format.fields import leaves, path_of, values_at

KEY = b"jjq-bounds"  # in the footer's custom metadata
TEXT_BYTES = 64  # text and binary bounds are truncated to this; columns longer on average get none

_PLAIN = (pa.types.is_boolean, pa.types.is_integer, pa.types.is_decimal128, pa.types.is_date32, pa.types.is_timestamp)


class Bounds(NamedTuple):
    """One column's minimum, maximum, null count and row count.

    Text bounds are bytes. A bound is None if it is unknown, Python cannot represent it, or the column has NaN.
    """

    low: Any
    high: Any
    nulls: int
    rows: int


class Test(Protocol):
    """A condition on one column's values."""

    @property
    def column(self) -> str: ...

    def may_hold(self, bounds: Bounds) -> bool:
        """Return False only if no value within the bounds can meet the condition."""


def of_column(column: pa.Array) -> tuple[Any, Any, int] | None:
    """(low, high, nulls), the bounds as Arrow scalars or None; None for a column that has no bounds."""
    kind = column.type
    if pa.types.is_floating(kind):
        # Spark orders NaN above all other numbers, whereas Arrow ignores it.
        low, high = (None, None) if pc.any(pc.is_nan(column)).as_py() else _min_max(column)
    elif pa.types.is_string(kind) or pa.types.is_binary(kind):
        found = _of_text(column)
        if found is None:
            return None
        low, high = found
    elif any(is_one(kind) for is_one in _PLAIN):
        low, high = _min_max(column)
    else:
        return None
    return low, high, column.null_count


def of_record_times(low_us: int, high_us: int, rows: int) -> Bounds:
    low, high = pa.array([low_us, high_us], pa.timestamp("us", "UTC"))
    return Bounds(_value(low), _value(high), 0, rows)


def _min_max(column: pa.Array) -> tuple[Any, Any]:
    low, high = (column[0],) * 2 if len(column) == 1 else pc.min_max(column).values()
    return (low, high) if low.is_valid else (None, None)


def _of_text(column: pa.Array) -> tuple[Any, Any] | None:
    limit = (len(column) - column.null_count) * TEXT_BYTES
    if column.get_total_buffer_size() > limit and (pc.sum(pc.binary_length(column)).as_py() or 0) > limit:
        return None
    low, high = _min_max(column.view(pa.binary()))
    if low is None:
        return None, None
    least = low.as_py()[:TEXT_BYTES]
    most = above(high.as_py())
    return pa.scalar(least, pa.binary()), None if most is None else pa.scalar(most, pa.binary())


def above(value: bytes) -> bytes | None:
    """An upper bound for a value that fits in `TEXT_BYTES`, or None if none exists."""
    if len(value) <= TEXT_BYTES:
        return value
    cut = value[:TEXT_BYTES].rstrip(b"\xff")
    return cut[:-1] + bytes([cut[-1] + 1]) if cut else None


def _form(kind: pa.DataType) -> pa.DataType:
    """The type of a column's statistics. Text bounds are binary because truncation may split a character."""
    bound = pa.binary() if pa.types.is_string(kind) else kind
    return pa.struct([("low", bound), ("high", bound), ("nulls", pa.int64())])


class Collected:
    """Collects statistics while a file is written."""

    def __init__(self, schema: pa.Schema) -> None:
        # The values of a topic without a schema are opaque, so they get no statistics.
        self._fields = [field.with_name(name) for name, field in leaves(list(schema)[SYSTEM_COLUMNS:]).items()]
        if [field.name for field in self._fields] == ["value"] and pa.types.is_binary(self._fields[0].type):
            self._fields = []
        self._found: list[list[tuple[Any, Any, int] | None]] = [[] for _ in self._fields]

    def add(self, batch: pa.RecordBatch) -> None:
        for found, field in zip(self._found, self._fields, strict=True):
            found.append(of_column(values_at(batch, path_of(field.name))))

    def metadata(self) -> dict[bytes, bytes] | None:
        """The footer metadata: an Arrow stream with a struct of `low`, `high` and `nulls` per column."""
        columns = []
        fields = []
        for field, found in zip(self._fields, self._found, strict=True):
            if any(each is not None for each in found):
                columns.append([one or (None, None, None) for one in found])
                fields.append(pa.field(field.name, _form(field.type)))
        if not columns:
            return None
        batch = pa.RecordBatch.from_struct_array(pa.array(list(zip(*columns, strict=True)), pa.struct(fields)))
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, batch.schema) as writer:
            writer.write_batch(batch)
        return {KEY: base64.b64encode(sink.getvalue().to_pybytes())}


def read(metadata: Mapping[bytes, bytes] | None, batches: int) -> pa.RecordBatch | None:
    """Decode a footer's statistics. Returns None if they are absent or not recognised."""
    text = None if metadata is None else metadata.get(KEY)
    if text is None:
        return None
    try:
        found = pa.ipc.open_stream(base64.b64decode(text, validate=True)).read_next_batch()
    except (ValueError, pa.ArrowException, StopIteration):  # the last: a stream without a batch
        return None
    return found if found.num_rows == batches else None


def bounds_of(found: pa.RecordBatch | None, field: pa.Field, rows: Sequence[int]) -> list[Bounds | None]:
    """A column's statistics per batch, with None for unknown. `rows` holds the batches' row counts."""
    parts = _parts(found, field)
    if parts is None:
        return [None] * len(rows)
    lows, highs, nulls = parts
    return [
        None if not nulls[i].is_valid else Bounds(_value(lows[i]), _value(highs[i]), nulls[i].as_py(), count)
        for i, count in enumerate(rows)
    ]


def bounds_of_all(found: pa.RecordBatch | None, field: pa.Field, rows: int) -> Bounds | None:
    """A column's statistics over all batches, or None if any batch has none."""
    parts = _parts(found, field)
    if parts is None or parts[2].null_count:
        return None
    lows, highs, nulls = parts
    # If any batch lacks a bound, even an all-null batch, the file lacks it too.
    low, high = (None if each.null_count else _value(pc.min_max(each)[i]) for i, each in enumerate((lows, highs)))
    return Bounds(low, high, pc.sum(nulls, min_count=0).as_py(), rows)


def _parts(found: pa.RecordBatch | None, field: pa.Field) -> tuple[pa.Array, pa.Array, pa.Array] | None:
    """A column's minimums, maximums and null counts, or None if absent or in an unknown format."""
    if found is None or field.name not in found.schema.names:
        return None
    column = found.column(found.schema.names.index(field.name))
    if column.type != _form(field.type):
        return None
    lows, highs, nulls = column.flatten()  # also applies the struct's own nulls
    return lows, highs, nulls


def _value(scalar: Any) -> Any:
    try:
        return scalar.as_py()
    except (ValueError, OverflowError):  # a time outside Python's range
        return None


def hold(found: Bounds, column: pa.Array) -> bool:
    """Check statistics against every value, independently of how they were computed."""
    if (found.nulls, found.rows) != (column.null_count, len(column)):
        return False
    text = pa.types.is_string(column.type) or pa.types.is_binary(column.type)
    values = column.cast(pa.binary()) if text else column
    kind = values.type
    outside = [
        compare(values, limit)
        for compare, bound in ((pc.less, found.low), (pc.greater, found.high))
        if bound is not None and (limit := _scalar(bound, kind)) is not None
    ]
    if pa.types.is_floating(kind) and found.high is not None:
        outside.append(pc.is_nan(values))
    return not any(pc.any(each).as_py() for each in outside)


def _scalar(value: Any, kind: pa.DataType) -> Any:
    try:
        return pa.scalar(value, kind)
    except pa.ArrowInvalid:  # unvalidated Arrow data may hold a decimal that exceeds its precision
        return None


Outline = list[tuple[int, int, list[Bounds | None]]]  # of each batch of a snapshot: first offset, rows, statistics
