"""Edits a stopped query's checkpoint, so that Spark repeats micro-batches."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path


class Checkpoint:
    """A local checkpoint. Spark logs a micro-batch in `offsets` before it runs, and in `commits` afterwards."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def query_id(self) -> str:
        return str(json.loads((self._path / "metadata").read_bytes())["id"])

    def last_finished(self) -> int | None:
        return max(self._entries("commits"), default=None)

    def forget_commit(self, batch: int) -> None:
        _remove(self._entries("commits")[batch])

    def last_with_records(self, last: int) -> int:
        """Return the last micro-batch up to `last` that read records, or `last` if the log no longer shows one."""
        logged = self._entries("offsets")
        for batch in range(last, 0, -1):
            if batch - 1 not in logged:
                return last
            if _source_offsets(logged[batch]) != _source_offsets(logged[batch - 1]):
                return batch
        return 0

    @contextlib.contextmanager
    def interrupted_in(self, batch: int) -> Iterator[None]:
        """Make a micro-batch the unfinished last one during the block."""
        later = [file for number, file in self._entries("offsets").items() if number > batch]
        later += [file for number, file in self._entries("commits").items() if number >= batch]
        contents = {file: file.read_bytes() for file in later}
        for file in later:
            _remove(file)
        try:
            yield
        finally:
            for file, content in contents.items():
                if not file.exists():  # a new commit names the state that was written again
                    file.write_bytes(content)

    def _entries(self, log: str) -> dict[int, Path]:
        return {int(file.name): file for file in (self._path / log).glob("*") if file.name.isdigit()}


def _source_offsets(entry: Path) -> list[bytes]:
    """Return the lines after the entry's version and settings."""
    return entry.read_bytes().splitlines()[2:]


def _remove(entry: Path) -> None:
    entry.unlink()
    entry.with_name(f".{entry.name}.crc").unlink(missing_ok=True)
