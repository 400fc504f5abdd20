"""The rule that a frame, series or array of one column stands for its values wherever a call takes a list.

Iterating over such an object is not enough: a pandas frame yields its column names, and other tables yield columns or
batches. The libraries are recognised without importing them.
"""

from collections.abc import Collection, Iterator
from typing import Any

lazy import pyarrow as pa

from jjq.base.imports import hide_lazy_imports
from jjq.errors import InvalidArgument

__dir__ = hide_lazy_imports(globals())

_PLAIN_COLLECTIONS = frozenset({list, tuple, set, frozenset, range, dict, str, bytes})


def is_frame(data: object) -> bool:
    """Return whether a value is a table or DataFrame."""
    return hasattr(type(data), "columns") and not isinstance(data, Iterator)  # database cursors also have columns


def is_instance_of(data: object, package: str, *class_names: str) -> bool:
    """Return whether a value is an instance of one of a package's classes."""
    return any(
        cls.__name__ in class_names and cls.__module__.partition(".")[0] == package for cls in type(data).__mro__
    )


def known_length(data: Any) -> int:
    """Return the number of values in a collection, frame or array, or 0 if only reading them would tell."""
    if not (isinstance(data, Collection) or is_instance_of(data, "pyarrow", "Array", "ChunkedArray", "_Tabular")):
        return 0  # the length of a DuckDB relation would run its query, and could use up its source
    return 0 if isinstance(data, (str, bytes)) or getattr(data, "ndim", 1) == 0 else len(data)


def unwrap_column(data: Any, expectation: str) -> Any:
    """Return the values of a frame, series or array as a list, and any other argument as it is.

    Raises InvalidArgument unless there is exactly one column. The message begins with `expectation`.
    """
    if type(data) in _PLAIN_COLLECTIONS:
        return data
    try:
        return _unwrap(data, expectation)
    except InvalidArgument:
        raise
    except (OverflowError, ValueError) as error:  # such as a date after the year 9999
        raise InvalidArgument(f"{expectation}, but this {type(data).__name__} cannot be read: {error}") from error


def _unwrap(data: Any, expectation: str) -> Any:
    if is_instance_of(data, "pandas", "DataFrame"):
        _check_width(len(data.columns), expectation)
        return _pandas_values(data.iloc[:, 0])
    if is_instance_of(data, "pandas", "Series", "Index", "ExtensionArray"):
        return _pandas_values(data)
    if is_instance_of(data, "polars", "DataFrame"):
        _check_width(data.width, expectation)
        return _polars_values(data.to_series())
    if is_instance_of(data, "polars", "Series"):
        return _polars_values(data)
    if is_instance_of(data, "polars", "LazyFrame"):
        raise InvalidArgument(f"{expectation}, not a LazyFrame; call collect() first")
    if is_instance_of(data, "numpy", "ndarray"):
        return _numpy_values(data, expectation)
    if is_instance_of(data, "pyarrow", "Array", "ChunkedArray"):
        return data.to_pylist()
    if is_instance_of(data, "pyarrow", "RecordBatchReader"):  # once used, it would silently be an empty list
        raise InvalidArgument(f"{expectation}, not a reader; call read_all() first")
    if is_frame(data):
        return _stream_values(data, expectation)
    return data


def _check_width(column_count: int, expectation: str) -> None:
    if column_count != 1:
        raise InvalidArgument(f"{expectation}, not a frame or array of {column_count} columns; select one column")


def _pandas_values(series: Any) -> list[Any]:
    """Return the values, with None for each that pandas takes as missing, as in a pushed frame."""
    values = series.tolist()
    if is_instance_of(series, "pandas", "MultiIndex"):  # its values are tuples
        return list(values)
    return [None if is_missing else value for value, is_missing in zip(values, series.isna().tolist(), strict=True)]


def _polars_values(series: Any) -> list[Any]:
    if getattr(series.dtype, "time_unit", None) == "ns":  # `to_list` would drop the nanoseconds
        return list(series.to_arrow().to_pylist())
    return list(series.to_list())


def _numpy_values(array: Any, expectation: str) -> list[Any]:
    if array.ndim == 0:
        raise InvalidArgument(f"{expectation}, not one value")
    if array.ndim > 1:
        _check_width(array.shape[1], expectation)
        array = array[:, 0]
    if array.dtype.kind in "mM":  # `tolist` can turn times and durations into plain numbers
        return list(array)
    return list(array.tolist())


def _stream_values(table: Any, expectation: str) -> list[Any]:
    """Return the values of an Arrow table or batch, or of any frame with Arrow's C stream."""
    if not hasattr(type(table), "__arrow_c_stream__"):
        raise InvalidArgument(f"{expectation}, not a {type(table).__name__}; collect one of its columns into a list")
    reader = pa.RecordBatchReader.from_stream(table)
    _check_width(len(reader.schema), expectation)
    return list(reader.read_all().column(0).to_pylist())
