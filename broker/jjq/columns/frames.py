"""Conversion of frames and streams to Arrow tables, with their validation and sizes."""

import logging
from collections.abc import Iterable, Mapping, ValuesView
from typing import Any

import pyarrow as pa

from jjq.base.single_columns import is_instance_of
from jjq.classes.exclusions import ExcludedField
from jjq.columns import compute as pc
from jjq.columns.coercion import CONVERSION_ERRORS, check_values
from jjq.columns.json_fields import json_column_names, to_column
from jjq.columns.json_structs import encode_structs, has_structs_for_json, matching_fields, warn_of_filled_keys
from jjq.columns.schema import FROM_INDEX, MAX_DEPTH, match_names
from jjq.columns.views import is_view, value_bytes, view_lengths
from jjq.errors import InvalidArgument, SchemaMismatch

_log = logging.getLogger("jjq.pushing")
_MAX_INPUT_DEPTH = 200  # above MAX_DEPTH, because a deeper struct can still become the text of a JSON field


def to_table(data: object, topic_schema: pa.Schema | None = None, *, only_keys: bool = False) -> pa.Table:
    """Convert record batches, an Arrow C stream or a pandas frame (with its named index levels) to a Table.

    `topic_schema` gives the types for columns of Python objects, and the JSON fields whose structs become text.
    An unnamed index that would be lost raises SchemaMismatch, unless the frame has `only_keys`, which are not stored.
    """
    if is_pandas(data) and not only_keys:
        _check_index_is_named(data)
    table = _convert_frame(data, topic_schema)
    if not any(map(pa.types.is_nested, table.schema.types)):
        return table
    _check_type_depth(table.schema.types)
    return table if topic_schema is None else _with_json_text(table, topic_schema)


def _check_type_depth(types: list[pa.DataType]) -> None:
    """Raise SchemaMismatch for a type that the later checks could not walk within Python's recursion limit."""
    for _ in range(_MAX_INPUT_DEPTH):
        types = [kind.field(index).type for kind in types for index in range(kind.num_fields)]
        if not types:
            return
    raise SchemaMismatch(f"a column has more than {_MAX_INPUT_DEPTH} levels of nesting; pass it as JSON text")


def _with_json_text(table: pa.Table, topic_schema: pa.Schema) -> pa.Table:
    """Encode the structs that are meant for JSON fields. Raises SchemaMismatch."""
    if not json_column_names(topic_schema):
        return table
    for index, field in enumerate(matching_fields(table.schema.names, topic_schema)):
        name = table.schema.names[index]
        column = table.column(index)
        if field is None or not has_structs_for_json(column.type, field):
            continue
        check_arrays([name], [column])
        try:
            chunks = [encode_structs(array, field) for array in column.chunks or [pa.nulls(0, column.type)]]
        except CONVERSION_ERRORS as error:
            raise SchemaMismatch(f"column {name!r} takes JSON objects: {error}") from error
        warn_of_filled_keys(column, field)
        table = table.set_column(index, name, pa.chunked_array(chunks))
    return table


def _convert_frame(data: object, topic_schema: pa.Schema | None) -> pa.Table:
    if isinstance(data, pa.Table):
        return data
    if isinstance(data, pa.RecordBatch):
        return pa.Table.from_batches([data])
    if isinstance(data, pa.RecordBatchReader):
        return data.read_all()
    try:
        if is_pandas(data):
            return _from_pandas(data, topic_schema)
        if is_polars(data):
            return _from_polars(data, topic_schema)
        if hasattr(data, "__arrow_c_stream__"):
            return pa.table(data)
        if hasattr(data, "__arrow_c_array__"):
            return pa.Table.from_batches([pa.record_batch(data)])
    except (ValueError, pa.ArrowTypeError, AttributeError) as error:  # pyarrow's ArrowInvalid is a ValueError
        if not _is_column(data):
            raise SchemaMismatch(f"cannot convert the frame to Arrow: {error}") from error
    if isinstance(data, Iterable) and not isinstance(data, (str, bytes, Mapping)):
        batches = list(data)
        if batches and all(isinstance(batch, pa.RecordBatch) for batch in batches):
            return pa.Table.from_batches(batches)
    advice = ""
    if isinstance(data, list):
        advice = "; push_many takes a list of rows"
    elif _is_column(data) or isinstance(data, Mapping):
        advice = "; build a table with pa.table({'name': column})"
    elif type(data).__name__ == "LazyFrame":
        advice = "; call collect() first"
    raise InvalidArgument(
        f"push_table takes Arrow tables or batches, pandas or Polars frames, or anything with the Arrow C stream, "
        f"not {type(data).__name__}{advice}"
    )


def check_arrays(names: Iterable[str], columns: Iterable[Any]) -> None:
    """Raise SchemaMismatch for a malformed column.

    pyarrow does not validate Arrow files or C streams, and bad offsets or invalid UTF-8 would crash or block readers.
    """
    for name, column in zip(names, columns, strict=True):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid as error:
            advice = "; convert the text to UTF-8 or to a binary column first" if "UTF8" in str(error) else ""
            raise SchemaMismatch(f"column {name!r} of type {column.type} is damaged: {error}{advice}") from error


def is_pandas(data: object) -> bool:
    """Return whether a value is a pandas DataFrame, without importing pandas."""
    return is_instance_of(data, "pandas", "DataFrame")


def is_polars(data: object) -> bool:
    """Return whether a value is a Polars DataFrame, without importing Polars."""
    return is_instance_of(data, "polars", "DataFrame")


def _from_pandas(frame: Any, topic_schema: pa.Schema | None) -> pa.Table:
    """Convert a pandas frame and its named index levels to a table. `topic_schema` types the object columns."""
    inputs = {str(name): values for name, values in frame.items()}
    if len(inputs) < len(frame.columns):
        raise ValueError(f"Duplicate column names found: {list(frame.columns)}")
    index = {
        str(name): frame.index.get_level_values(level)
        for level, name in enumerate(frame.index.names)
        if name is not None and str(name) not in inputs
    }
    inputs |= index
    topic_fields = {field.name: field for field in topic_schema or ()}
    columns = []
    fields = []
    for (name, values), column_name in zip(inputs.items(), match_names(list(inputs), list(topic_fields)), strict=True):
        try:
            columns.append(_from_series(values, topic_fields.get(column_name)))
        except CONVERSION_ERRORS as error:
            advice = f"; drop this index with reset_index([{name!r}], drop=True)" if name in index else ""
            raise ValueError(f"column {name!r}: {error}{advice}") from error
        fields.append(pa.field(name, columns[-1].type, metadata=FROM_INDEX if name in index else None))
    return pa.Table.from_arrays(columns, schema=pa.schema(fields))


def _check_index_is_named(frame: Any) -> None:
    """Refuse unnamed levels, which would not be stored. Integer levels are taken to be row numbers."""
    index = frame.index
    for level, name in enumerate(index.names):
        if name is None and len(index) and (labels := index.get_level_values(level)).inferred_type != "integer":
            raise SchemaMismatch(
                f"the frame has an unnamed index of type {labels.dtype}, which no column would keep; name it with "
                "rename_axis, or drop it with reset_index(drop=True)"
            )


def _from_series(series: Any, field: pa.Field | None) -> Any:
    """Convert a pandas column. Python objects get the same checks as the values of rows."""
    if series.dtype.name == "category" and series.dtype.categories.dtype == object:
        categories = _from_series(series.dtype.categories, field)
        codes = series.array.codes
        return pa.DictionaryArray.from_arrays(codes, categories, mask=codes < 0)
    if series.dtype != object:
        return pa.Array.from_pandas(series)
    return _from_objects(series.to_numpy(na_value=None, copy=True).tolist(), field)


def _from_polars(frame: Any, topic_schema: pa.Schema | None) -> pa.Table:
    """Convert a Polars frame. Polars itself would export a column of Python objects as their memory addresses."""
    table = pa.table(frame)
    fields = matching_fields(frame.columns, topic_schema or pa.schema([]))
    for index, (series, field) in enumerate(zip(frame.get_columns(), fields, strict=True)):
        if type(series.dtype).__name__ == "Object":
            try:
                table = table.set_column(index, series.name, _from_objects(series.to_list(), field))
            except CONVERSION_ERRORS as error:
                raise ValueError(f"column {series.name!r}: {error}") from error
    return table


def _from_objects(values: list[Any], field: pa.Field | None) -> Any:
    """Convert a frame's column of Python objects, to the type of the topic's `field` if they fit it."""
    if field is not None:
        try:
            return to_column(values, field)
        except ExcludedField:
            raise
        except CONVERSION_ERRORS:
            pass  # the values may suit a newer or merged schema; if not, the later cast reports them
    _check_depth(values)
    array = pa.array(values, from_pandas=True)
    if field is not None and has_structs_for_json(array.type, field):
        return to_column(values, field)  # raises again; as structs, the dicts would gain keys and change their types
    check_values(_without_nan(values) if pa.types.is_nested(array.type) else values, array.type)
    return array


def _check_depth(values: list[Any]) -> None:
    """Raise ValueError for a value that is too deep for any column. pyarrow's inference would overflow the stack."""
    for _ in range(MAX_DEPTH + 1):
        container_classes = set(filter(_is_container, set(map(type, values))))
        if not container_classes:
            return
        # Visit a container once in each level, or one that contains itself twice would double each level.
        containers = {id(value): value for value in values if type(value) in container_classes}
        values = []
        for container in containers.values():
            values.extend(_items_of(container))
    raise ValueError(f"a value contains itself, or has more than {MAX_DEPTH} levels of nesting")


def _is_container(kind: type) -> bool:
    is_numpy_array = hasattr(kind, "__array_finalize__")
    return is_numpy_array or issubclass(kind, (dict, list, tuple, set, frozenset, ValuesView))


def _items_of(container: Any) -> Iterable[Any]:
    items: Iterable[Any] = container
    if isinstance(container, dict):
        items = container.values()
    elif hasattr(container, "dtype"):
        items = container.flat if container.dtype == object else ()
    return items


def _without_nan(value: Any) -> Any:
    """Replace pandas' markers for missing values with None, at any depth."""
    if isinstance(value, dict):
        return {name: _without_nan(child) for name, child in value.items()}
    if isinstance(value, (list, tuple)):
        return list(map(_without_nan, value))
    is_missing = type(value).__name__ in ("NAType", "NaTType") or (isinstance(value, float) and value != value)
    return None if is_missing else value


def _is_column(data: object) -> bool:
    return isinstance(data, (pa.Array, pa.ChunkedArray)) or type(data).__name__ == "Series"  # pandas' or Polars'


def decoded_size(table: pa.Table) -> int:
    """Estimate a table's size after dictionary decoding, without decoding it."""
    size = 0
    for column in table.columns:
        size += value_bytes(column)
        if pa.types.is_dictionary(column.type):
            for chunk in column.chunks:
                values = chunk.dictionary
                if is_variable_width(values.type) or is_view(values.type):
                    lengths = view_lengths(values) if is_view(values.type) else pc.binary_length(values)
                    size += pc.sum(lengths.take(chunk.indices).cast(pa.int64())).as_py() or 0
    return size


def is_variable_width(kind: pa.DataType) -> bool:
    """Whether `binary_length` tells how long each value is."""
    is_ = pa.types
    return bool(is_.is_binary(kind) or is_.is_string(kind) or is_.is_large_binary(kind) or is_.is_large_string(kind))


def longest_value_bytes(column: Any) -> int:
    """Return the size of the longest value in a text or binary column, or 0 for other types."""
    return int(pc.max(pc.binary_length(column)).as_py() or 0) if is_variable_width(column.type) else 0


def find_oversized_row(rows: pa.Table, limit: int) -> tuple[int, int] | None:
    """Return the index and size of the first row larger than `limit` bytes, or None."""
    if rows.nbytes <= limit:
        return None
    all_rows_fit = (
        not any(pa.types.is_nested(field.type) for field in rows.schema)
        and sum(map(longest_value_bytes, rows.columns)) <= limit
    )
    if all_rows_fit:
        return None
    return _first_larger(rows, limit, 0)


def _first_larger(rows: pa.Table, limit: int, start: int) -> tuple[int, int] | None:
    """Return the index and size of the first row larger than `limit` bytes, or None.

    `start` is the index of the first of `rows`. The search bisects on `nbytes`, which includes nested values.
    """
    size = rows.nbytes
    count = rows.num_rows
    if size <= limit:
        return None
    if count == 1:
        # Exclude Arrow's offset buffers.
        size = sum(
            longest_value_bytes(column) if is_variable_width(column.type) else column.nbytes for column in rows.columns
        )
        return (start, size) if size > limit else None
    half = count // 2
    return _first_larger(rows.slice(0, half), limit, start) or _first_larger(rows.slice(half), limit, start + half)
