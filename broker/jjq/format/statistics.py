"""Min/max statistics that let readers skip sealed batches.

A sealed file's footer holds one row of statistics per batch. A bound may be wider than the values but never narrower,
and is null if unknown.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.format.fields import leaves_by_name, path_of, values_at

KEY = b"jjq-bounds"  # in the footer's custom metadata
TEXT_BYTES = 64  # text and binary bounds are truncated to this; columns longer on average get none

_PLAIN_TYPE_TESTS = (
    pa.types.is_boolean,
    pa.types.is_integer,
    pa.types.is_decimal128,
    pa.types.is_date32,
    pa.types.is_timestamp,
)


class Bounds(NamedTuple):
    """One column's minimum, maximum, null count and row count.

    Text bounds are bytes. A bound is None if it is unknown, Python cannot represent it, or the column has NaN.
    """

    low: Any
    high: Any
    nulls: int
    rows: int


class ColumnTest(Protocol):
    """A condition on one column's values."""

    @property
    def column(self) -> str: ...

    def may_match(self, bounds: Bounds) -> bool:
        """Return False only if no value within the bounds can meet the condition."""


def of_column(column: pa.Array) -> tuple[Any, Any, int] | None:
    """Return a column's lower bound, upper bound and null count, or None if it gets no statistics.

    Each bound is an Arrow scalar, or None if it is unknown.
    """
    kind = column.type
    if pa.types.is_floating(kind):
        # Spark orders NaN above all other numbers, whereas Arrow ignores it.
        low, high = (None, None) if pc.any(pc.is_nan(column)).as_py() else _min_max(column)
    elif pa.types.is_string(kind) or pa.types.is_binary(kind):
        text_bounds = _text_bounds(column)
        if text_bounds is None:
            return None
        low, high = text_bounds
    elif any(is_plain(kind) for is_plain in _PLAIN_TYPE_TESTS):
        low, high = _min_max(column)
    else:
        return None
    return low, high, column.null_count


def of_record_times(low_us: int, high_us: int, rows: int) -> Bounds:
    low, high = pa.array([low_us, high_us], pa.timestamp("us", "UTC"))
    return Bounds(_python_value(low), _python_value(high), 0, rows)


def _min_max(column: pa.Array) -> tuple[Any, Any]:
    low, high = (column[0],) * 2 if len(column) == 1 else pc.min_max(column).values()
    return (low, high) if low.is_valid else (None, None)


def _text_bounds(column: pa.Array) -> tuple[Any, Any] | None:
    """Return truncated lower and upper bounds for a text or binary column, or None if its values are too long."""
    limit = (len(column) - column.null_count) * TEXT_BYTES
    if column.get_total_buffer_size() > limit and (pc.sum(pc.binary_length(column)).as_py() or 0) > limit:
        return None
    low, high = _min_max(column.view(pa.binary()))
    if low is None:
        return None, None
    lower_bound = low.as_py()[:TEXT_BYTES]
    upper_bound = truncate_upper_bound(high.as_py())
    return pa.scalar(lower_bound, pa.binary()), None if upper_bound is None else pa.scalar(upper_bound, pa.binary())


def truncate_upper_bound(value: bytes) -> bytes | None:
    """An upper bound for a value that fits in `TEXT_BYTES`, or None if none exists."""
    if len(value) <= TEXT_BYTES:
        return value
    prefix = value[:TEXT_BYTES].rstrip(b"\xff")
    return prefix[:-1] + bytes([prefix[-1] + 1]) if prefix else None


def _statistics_type(kind: pa.DataType) -> pa.DataType:
    """The type of a column's statistics. Text bounds are binary because truncation may split a character."""
    bound = pa.binary() if pa.types.is_string(kind) else kind
    return pa.struct([("low", bound), ("high", bound), ("nulls", pa.int64())])


class BoundsCollector:
    """Collects statistics while a file is written."""

    def __init__(self, schema: pa.Schema) -> None:
        # The values of a topic without a schema are opaque, so they get no statistics.
        self._fields = [field.with_name(name) for name, field in leaves_by_name(list(schema)[SYSTEM_COLUMNS:]).items()]
        if [field.name for field in self._fields] == ["value"] and pa.types.is_binary(self._fields[0].type):
            self._fields = []
        self._bounds_by_field: list[list[tuple[Any, Any, int] | None]] = [[] for _ in self._fields]

    def add(self, batch: pa.RecordBatch) -> None:
        for field_bounds, field in zip(self._bounds_by_field, self._fields, strict=True):
            field_bounds.append(of_column(values_at(batch, path_of(field.name))))

    def metadata(self) -> dict[bytes, bytes] | None:
        """The footer metadata: an Arrow stream with a struct of `low`, `high` and `nulls` per column."""
        columns = []
        fields = []
        for field, field_bounds in zip(self._fields, self._bounds_by_field, strict=True):
            if any(bounds is not None for bounds in field_bounds):
                columns.append([bounds or (None, None, None) for bounds in field_bounds])
                fields.append(pa.field(field.name, _statistics_type(field.type)))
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
        statistics = pa.ipc.open_stream(base64.b64decode(text, validate=True)).read_next_batch()
    # StopIteration means that the stream has no batch.
    except ValueError, pa.ArrowException, StopIteration:
        return None
    return statistics if statistics.num_rows == batches else None


def bounds_of(statistics: pa.RecordBatch | None, field: pa.Field, rows: Sequence[int]) -> list[Bounds | None]:
    """A column's statistics per batch, with None for unknown. `rows` holds the batches' row counts."""
    columns = _statistics_columns(statistics, field)
    if columns is None:
        return [None] * len(rows)
    lows, highs, nulls = columns
    return [
        None
        if not nulls[i].is_valid
        else Bounds(_python_value(lows[i]), _python_value(highs[i]), nulls[i].as_py(), count)
        for i, count in enumerate(rows)
    ]


def bounds_of_all(statistics: pa.RecordBatch | None, field: pa.Field, rows: int) -> Bounds | None:
    """A column's statistics over all batches, or None if any batch has none."""
    columns = _statistics_columns(statistics, field)
    if columns is None or columns[2].null_count:
        return None
    lows, highs, nulls = columns
    # If any batch lacks a bound, even an all-null batch, the file lacks it too.
    low, high = (
        None if array.null_count else _python_value(pc.min_max(array)[i]) for i, array in enumerate((lows, highs))
    )
    return Bounds(low, high, pc.sum(nulls, min_count=0).as_py(), rows)


def _statistics_columns(
    statistics: pa.RecordBatch | None, field: pa.Field
) -> tuple[pa.Array, pa.Array, pa.Array] | None:
    """A column's minimums, maximums and null counts, or None if absent or in an unknown format."""
    if statistics is None or field.name not in statistics.schema.names:
        return None
    column = statistics.column(statistics.schema.names.index(field.name))
    if column.type != _statistics_type(field.type):
        return None
    lows, highs, nulls = column.flatten()  # also applies the struct's own nulls
    return lows, highs, nulls


def _python_value(scalar: Any) -> Any:
    try:
        return scalar.as_py()
    except ValueError, OverflowError:  # a time outside Python's range
        return None


def bounds_match(bounds: Bounds, column: pa.Array) -> bool:
    """Check statistics against every value, independently of how they were computed."""
    if (bounds.nulls, bounds.rows) != (column.null_count, len(column)):
        return False
    is_text = pa.types.is_string(column.type) or pa.types.is_binary(column.type)
    values = column.cast(pa.binary()) if is_text else column
    kind = values.type
    outlier_masks = [
        compare(values, limit)
        for compare, bound in ((pc.less, bounds.low), (pc.greater, bounds.high))
        if bound is not None and (limit := _arrow_scalar(bound, kind)) is not None
    ]
    if pa.types.is_floating(kind) and bounds.high is not None:
        outlier_masks.append(pc.is_nan(values))
    return not any(pc.any(mask).as_py() for mask in outlier_masks)


def _arrow_scalar(value: Any, kind: pa.DataType) -> Any:
    try:
        return pa.scalar(value, kind)
    except pa.ArrowInvalid:  # unvalidated Arrow data may hold a decimal that exceeds its precision
        return None


type Outline = list[tuple[int, int, list[Bounds | None]]]  # of each batch of a snapshot: first offset, rows, statistics
