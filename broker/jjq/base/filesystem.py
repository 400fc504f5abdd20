"""Tests and lists paths without mistaking an error for absence.

`Path.exists`, `os.path.isdir`, `Path.glob`, `os.walk` and their relatives ignore every OSError. A directory that may
not be entered, or a failing disk, then looks empty, and the caller goes on to delete, repair or create. Here only "not
found" means absent, and any other error is raised.

`tests/project/test_ignored_errors.py` allows the standard forms only on a line with a `# best effort` comment.
"""

import errno
import fnmatch
import os
import stat
from collections.abc import Iterator
from pathlib import Path

# Nothing can exist below a regular file, so NotADirectoryError also means "not found".
NOT_FOUND = (FileNotFoundError, NotADirectoryError)


def status(path: str | Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    """Return the status of a path, or None if it does not exist."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks)
    except NOT_FOUND:
        return None
    except OSError as error:
        if error.errno != errno.ELOOP or not follow_symlinks:
            raise
    # A loop of symbolic links exists, but is neither a file nor a directory.
    return status(path, follow_symlinks=False)


def exists(path: str | Path, *, follow_symlinks: bool = True) -> bool:
    return status(path, follow_symlinks=follow_symlinks) is not None


def is_dir(path: str | Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def is_file(path: str | Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_symlink(path: str | Path) -> bool:
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def _mode(path: str | Path, *, follow_symlinks: bool = True) -> int:
    path_status = status(path, follow_symlinks=follow_symlinks)
    return 0 if path_status is None else path_status.st_mode


def entries(directory: Path, pattern: str = "*") -> list[Path]:
    """List the entries of a directory that match a shell pattern, in name order. A missing directory is empty.

    A pattern with slashes, such as `*/*.json`, lists the entries of subdirectories.
    """
    name_pattern, _, child_pattern = pattern.partition("/")
    try:
        names = os.listdir(directory)
    except NOT_FOUND:
        return []
    paths = [directory / name for name in sorted(fnmatch.filter(names, name_pattern))]
    if child_pattern:
        return [*entries(path, child_pattern) for path in paths]
    return paths


def descendants(directory: Path) -> Iterator[Path]:
    """Yield everything below a directory in name order, without following symbolic links."""
    for path in entries(directory):
        yield path
        if stat.S_ISDIR(_mode(path, follow_symlinks=False)):
            yield from descendants(path)
