"""The folders of a partitioned copy, and the values that cannot name one."""

import re
from typing import Any
from urllib.parse import quote

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument
from jjq.loading.delta_files import DataFile

_NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"
_NAME_BYTES = 255  # the limit of most file systems, and of MinIO


def folder_of(column: str, value: str | None) -> str:
    """Return the folder name `column=value` for a partition value.

    Polars reads the value from this name, so it is never truncated. To keep a long name short enough, its non-ASCII
    letters are not escaped.
    """
    # Polars does not decode the column's name, so only the characters that would break a path are escaped.
    name = re.sub(r"[\x00-\x1f/\\%=:#?]", _escape_match, column)
    if value is None:
        return f"{name}={_NULL_FOLDER}"
    escaped_bytes = len(quote(f"{column}={value}", safe="").replace("~", "%7E"))
    if escaped_bytes > _NAME_BYTES:
        return f"{name}=" + re.sub(r"[\x00-\x9f]+", _escape_match, value)
    return f"{name}={quote(value, safe='')}"


def checked_values(column: str, values: pa.Array) -> list[Any]:
    """Return the distinct values. Raises InvalidArgument if one cannot be a partition value."""
    try:
        distinct_values: list[Any] = values.unique().to_pylist()
    except OverflowError, ValueError:
        raise unusable_column_error(column, "a date outside the years 1 to 9999") from None
    for value in distinct_values:
        if value in ("", _NULL_FOLDER):
            raise unusable_column_error(column, f"the value {value!r}, which Delta Lake would read as null")
        if isinstance(value, str) and len(folder_of(column, value).encode()) > _NAME_BYTES:
            raise unusable_column_error(
                column, f"the value {short_repr(value)}, whose folder's name would exceed {_NAME_BYTES} bytes"
            )
    return distinct_values


def as_text(value: pa.Scalar) -> str | None:
    """Return a partition value as the log stores it."""
    text: str | None = value.cast(pa.string()).as_py()
    return text


def partition_of(file: DataFile) -> dict[str, str | None]:
    """Return a file's partition value by column, as the log stores it."""
    return {column: as_text(value) for column, value in file.partition.items()}


def unusable_column_error(column: str, problem: str) -> InvalidArgument:
    return InvalidArgument(
        f"the partition column {column!r} has {problem}; correct the rows, or overwrite the Delta table with another "
        "partition column or without one"
    )


def _escape_match(match: re.Match[str]) -> str:
    return quote(match[0], safe="")
