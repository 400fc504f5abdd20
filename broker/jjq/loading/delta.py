"""Reads the current rows of a Delta table's folder, with the `deltalake` package."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.base.extras import install_advice
from jjq.base.imports import late_import
from jjq.errors import InvalidArgument
from jjq.loading.options import InputError

GRACE_PROPERTY = "jjq.export.graceHours"  # it also marks a table as an export
# Any other reader feature is refused, even if a later `deltalake` opens the table.
_FEATURES = {"timestampNtz", "columnMapping", "deletionVectors", "v2Checkpoint", "vacuumProtocolCheck"}


def require_deltalake() -> Any:
    try:
        with late_import():
            import deltalake
    except ModuleNotFoundError as error:
        raise InvalidArgument(f"a Delta table needs the `delta` extra; {install_advice('delta')}") from error
    return deltalake


def check_path(path: str) -> None:
    """`deltalake` parses a decoded path as a URL again, and so would use another folder."""
    if found := re.search(r"%[0-9a-fA-F]{2}|[#?\\]", path):
        raise InvalidArgument(f"the path of a Delta table cannot contain {found[0]!r}, as {path} does; rename it")


class DeltaInput:
    """One version of a table, so that every pass reads the same rows. `size` is that of its files."""

    def __init__(self, folder: Path) -> None:
        deltalake, self._folder = require_deltalake(), folder
        check_path(folder.resolve().as_posix())
        try:
            self._table = deltalake.DeltaTable(folder.resolve().as_uri())
            files = self._table.get_add_actions()
        except Exception as error:  # the package raises plain exceptions too
            raise self._unreadable(error) from error
        if unknown := set(self._table.protocol().reader_features or ()) - _FEATURES:
            raise self._unreadable(f"it uses the feature {min(unknown)}; write its rows to Parquet and load that")
        self.is_export = GRACE_PROPERTY in self._table.metadata().configuration
        self.size, self.rows = (
            sum(filter(None, files[name].to_pylist())) if files.num_rows else 0
            for name in ("size_bytes", "num_records")
        )

    def tables(self) -> Iterator[pa.Table]:
        """Yield an empty table with the columns, and then the rows."""
        try:
            schema = pa.schema([field.remove_metadata() for field in pa.schema(self._table.schema().to_arrow())])
            yield schema.empty_table()
            for batch in pa.RecordBatchReader.from_stream(self._table.scan()):
                yield pa.Table.from_batches([batch.select(schema.names).cast(schema)])
        except Exception as error:
            raise self._unreadable(error) from error

    def _unreadable(self, cause: object) -> InputError:
        return InputError(f"cannot read the Delta table {self._folder}: {' '.join(str(cause).split())}")
