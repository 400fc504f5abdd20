"""Checks a CSV header before Spark starts, because Spark's own error for a mismatch is pages long."""

import bz2
import contextlib
import csv
import gzip
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from jjq.base import filesystem
from pyspark_jjq.jobs.checks import Refused
from pyspark_jjq.jobs.flags import as_local

_MAX_NAMES = 8  # in a message
_MAX_LINE = 1 << 20  # the file may not be text
_OPENERS: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open}
_OTHER_CODECS = {".deflate", ".lz4", ".snappy", ".xz", ".zst", ".zstd"}


def require_header(files: Path, separator: str, checkpoint: str, columns: Sequence[str], column_source: str) -> None:
    """Raise Refused unless the next file's header has these columns in order.

    `column_source` says in the error where the columns come from. A header that Python cannot read is left to Spark.
    """
    path = next_file(files, checkpoint)
    names = None if path is None else _read_header(path, separator)
    if names is None or [name.lower() for name in names] == [name.lower() for name in columns]:
        return
    is_unsplit = len(names) == 1 < len(columns) and names[0].lower() not in map(str.lower, columns)
    hint = f" (is {separator!r} the --separator?)" if is_unsplit else ""
    raise Refused(
        f"--files: the first line of {path} {_describe_difference(names, columns)}{hint}; the columns of {column_source} are "
        f"{_format_names(columns)}; use files with these columns in this order, or another "
        f"{'--schema' if column_source == '--schema' else '--output'}"
    )


def _describe_difference(names: Sequence[str], columns: Sequence[str]) -> str:
    """Describe how a header differs from the columns. Like Spark, this ignores case."""
    header_names = {name.lower() for name in names}
    expected_names = {column.lower() for column in columns}
    missing_columns = [column for column in columns if column.lower() not in header_names]
    extra_columns = [name for name in names if name.lower() not in expected_names]
    problems = []
    if missing_columns:
        problems.append(f"lacks {_format_names(missing_columns)}")
    if extra_columns:
        problems.append(f"has the extra columns {_format_names(extra_columns)}")
    if problems:
        return " and ".join(problems)
    if len(names) > len(columns):
        return "names a column twice"
    return "has the columns in another order"


def _format_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(name if name and name == name.strip() else repr(name) for name in names[:_MAX_NAMES]) + more


def is_visible(path: Path) -> bool:
    """Return whether Spark's file source lists a file of this name."""
    return not path.name.startswith(("_", ".")) and not path.name.endswith("._COPYING_")


def next_file(files: Path, checkpoint: str) -> Path | None:
    """Return the oldest file that the checkpoint has not recorded, or None if there is no such file to check."""
    recorded_paths = _recorded_files(checkpoint)
    if recorded_paths is None:
        return None
    unread_files = []
    for path in files.iterdir():
        if filesystem.is_dir(path):
            if "=" in path.name:  # the directory's name supplies a column
                return None
        elif is_visible(path) and str(path) not in recorded_paths:
            with contextlib.suppress(FileNotFoundError):
                unread_files.append((path.stat().st_mtime_ns, path))
    return min(unread_files)[1] if unread_files else None


def _recorded_files(checkpoint: str) -> set[str] | None:
    """Return the paths in the file source's log, or None if the checkpoint is remote or unreadable."""
    directory = as_local(checkpoint)
    if directory is None:
        return None
    paths = set()
    try:
        for log in filesystem.entries(directory / "sources" / "0", "[0-9]*"):
            for line in log.read_text(encoding="utf-8").splitlines()[1:]:  # the first line is the version
                paths.add(unquote(urlsplit(json.loads(line)["path"]).path))
    except OSError, ValueError, LookupError, TypeError:
        return None
    return paths


def _read_header(path: Path, separator: str) -> list[str] | None:
    """Return the fields of the first non-blank line, or None if Python cannot read the file as Spark does."""
    separator = {"\\t": "\t"}.get(separator, separator)
    if len(separator) != 1 or path.suffix.lower() in _OTHER_CODECS:
        return None
    opener: Callable[..., Any] = _OPENERS.get(path.suffix.lower(), open)
    with (
        contextlib.suppress(OSError, EOFError, csv.Error),
        opener(path, "rt", encoding="utf-8-sig", errors="replace") as lines,
    ):
        while line := lines.readline(_MAX_LINE):
            if line.strip():
                return next(csv.reader([line], delimiter=separator, escapechar="\\"))
    return None
