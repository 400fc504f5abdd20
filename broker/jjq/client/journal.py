"""A private copy of a stage's writes, since the caller may reuse its buffers once a write returns."""

import tempfile
import weakref
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from jjq.system import files

_IN_MEMORY_BYTES = 32 << 20  # a larger journal moves to a temporary file


class StageJournal:
    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES)  # noqa: SIM115 - lives as long as the journal
        weakref.finalize(self, self._file.close)
        self._writes: list[tuple[dict[str, Any], int]] = []  # the arguments and file position of each

    def add(self, arguments: dict[str, Any], table: pa.Table) -> None:
        with files.translate_errors("keep staged rows in", "the temporary directory"):
            position = self._file.seek(0, 2)
            with pa.ipc.new_stream(pa.PythonFile(self._file, "w"), table.schema) as writer:
                writer.write_table(table)
        self._writes.append((arguments, position))

    def __iter__(self) -> Iterator[tuple[dict[str, Any], pa.Table]]:
        for arguments, position in self._writes:
            with files.translate_errors("read staged rows from", "the temporary directory"):
                self._file.seek(position)
                table = pa.ipc.open_stream(pa.PythonFile(self._file, "r")).read_all()
            yield arguments, table
