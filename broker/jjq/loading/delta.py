"""Reads the current rows of a Delta table. The `deltalake` package reads its log, and pyarrow its files."""

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from jjq.base.extras import install_advice
from jjq.base.imports import late_import
from jjq.errors import InvalidArgument, JjqError
from jjq.loading.delta_files import MAPPING_PROPERTY, DataFile, DataFileReader, list_files, plain_schema
from jjq.loading.delta_folder import TableFolder, read_ahead
from jjq.loading.delta_order import WriteOrder
from jjq.loading.options import InputError

DAY_OF = b"jjq.dayOf"  # the metadata of an export's partition column that holds the day of another column
GRACE_PROPERTY = "jjq.export.graceHours"  # it also marks a table as an export
# Any other reader feature is refused, even if a later `deltalake` opens the table.
_FEATURES = {"timestampNtz", "columnMapping", "deletionVectors", "v2Checkpoint", "vacuumProtocolCheck"}


def require_deltalake() -> Any:
    try:
        with late_import():
            import deltalake  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise InvalidArgument(f"a Delta table needs the `delta` extra; {install_advice('delta')}") from error
    return deltalake


class DeltaInput:
    """One version of a table, so that every pass reads the same rows. `size` is that of its files."""

    current_file: DataFile  # the file of the rows that `tables` yielded last

    def __init__(self, folder: TableFolder) -> None:
        deltalake = require_deltalake()
        self._folder = folder
        self.name = folder.name
        self._checked_schema: pa.Schema | None = None
        with self._translate_errors():
            self._table = deltalake.DeltaTable(folder.uri, storage_options=folder.options or None)
            if unknown_features := set(self._table.protocol().reader_features or ()) - _FEATURES:
                raise self._read_error(
                    f"it uses the feature {min(unknown_features)}; write its rows to Parquet and load that"
                )
            self.schema = pa.schema(self._table.schema().to_arrow())
            self.order = WriteOrder(folder, self._table.version(), list_files(self._table))
            self._live_row_masks = self._read_deletion_vectors()
        properties = self._table.metadata().configuration
        self._mapping_mode = properties.get(MAPPING_PROPERTY, "none").lower()
        self.is_export = GRACE_PROPERTY in properties
        self.size = sum(file.size for file in self.order.files)
        self.rows = sum(file.rows or 0 for file in self.order.files)

    def tables(
        self, omitted_names: Collection[str], batch_bytes: int, notify: Callable[[str], None]
    ) -> Iterator[pa.Table]:
        """Check every file, yield an empty table with the columns, and then yield the rows in their write order."""
        schema = pa.schema([column for column in self.schema if column.name not in omitted_names])

        def open_file(file: DataFile) -> DataFileReader:
            return DataFileReader(self._folder, file, schema, self._mapping_mode)

        with self._translate_errors():
            if self._checked_schema != schema:
                for reader in read_ahead(open_file, self.order.files):
                    with contextlib.closing(reader):
                        reader.check(batch_bytes)
                    if reader.calendar.assumption:
                        notify(reader.calendar.assumption)
                self._checked_schema = schema
            yield plain_schema(schema).empty_table()
            for file, reader in zip(self.order.files, read_ahead(open_file, self.order.files), strict=True):
                self.current_file = file
                with contextlib.closing(reader):
                    yield from self._without_deleted_rows(file, reader.batches(batch_bytes))

    def _without_deleted_rows(self, file: DataFile, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.Table]:
        live_mask = self._live_row_masks.get(file.path)
        start = 0
        for batch in batches:
            rows = pa.Table.from_batches([batch])
            if live_mask is not None:
                # The mask may end at the last deleted row, so pad it with True for the rows after that.
                batch_mask = live_mask[start : start + len(batch)]
                rows = rows.filter(pa.concat_arrays([batch_mask, pa.repeat(True, len(batch) - len(batch_mask))]))
            start += len(batch)
            yield rows

    def _read_deletion_vectors(self) -> dict[str, pa.Array]:
        """Return a mask of the remaining rows for each path that has deleted rows."""
        paths = [file.path for file in self.order.files if file.has_deleted_rows]
        if not paths:
            return {}
        root = unquote(self._table.table_uri).rstrip("/") + "/"

        def relative_path(url: str) -> str:
            return _with_single_slash(url).removeprefix(_with_single_slash(root))

        masks = {}
        for batch in pa.RecordBatchReader.from_stream(self._table.deletion_vectors()):
            for url, mask in zip(batch["filepath"].to_pylist(), batch["selection_vector"], strict=True):
                masks[relative_path(unquote(url))] = mask.values
        return {path: masks[relative_path(path)] for path in paths}

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except JjqError:
            raise
        except Exception as error:  # the package raises plain exceptions too
            raise self._read_error(self._folder.describe(error)) from error

    def _read_error(self, cause: str) -> InputError:
        return InputError(f"cannot read the Delta table {self.name}: {cause}")


def _with_single_slash(url: str) -> str:
    """Spell a file's URL as Spark does."""
    return url.replace("file:///", "file:/", 1)
