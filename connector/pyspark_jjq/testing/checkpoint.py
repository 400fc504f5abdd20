"""Edits a stopped query's checkpoint, so that Spark repeats micro-batches."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from jjq.base import filesystem


class Checkpoint:
    """A local checkpoint. Spark logs a micro-batch in `offsets` before it runs, and in `commits` afterwards."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def query_id(self) -> str:
        return str(json.loads((self._path / "metadata").read_bytes())["id"])

    def last_finished(self) -> int | None:
        return max(self._log_files("commits"), default=None)

    def forget_commit(self, batch: int) -> None:
        _remove_entry(self._log_files("commits")[batch])

    def last_with_records(self, last_batch: int) -> int:
        """Return the last micro-batch up to `last_batch` that read records, or `last_batch` if the log no longer shows one."""
        offset_files = self._log_files("offsets")
        for batch in range(last_batch, 0, -1):
            if batch - 1 not in offset_files:
                return last_batch
            if _source_offsets(offset_files[batch]) != _source_offsets(offset_files[batch - 1]):
                return batch
        return 0

    @contextlib.contextmanager
    def interrupted_in(self, batch: int) -> Iterator[None]:
        """During the block, make the checkpoint look as if the query had stopped in the middle of `batch`."""
        later_files = [file for number, file in self._log_files("offsets").items() if number > batch]
        later_files += [file for number, file in self._log_files("commits").items() if number >= batch]
        contents = {file: file.read_bytes() for file in later_files}
        for file in later_files:
            _remove_entry(file)
        try:
            yield
        finally:
            for file, content in contents.items():
                if not filesystem.exists(file):  # keep a rewritten commit file, which refers to the rewritten state
                    file.write_bytes(content)

    def _log_files(self, log: str) -> dict[int, Path]:
        return {int(file.name): file for file in filesystem.entries(self._path / log) if file.name.isdigit()}


def _source_offsets(entry: Path) -> list[bytes]:
    """Return the lines after the entry's version and settings."""
    return entry.read_bytes().splitlines()[2:]


def _remove_entry(entry: Path) -> None:
    entry.unlink()
    entry.with_name(f".{entry.name}.crc").unlink(missing_ok=True)
