"""Opens Parquet files for reading in bounded memory."""

from typing import Any

import pyarrow as pa

from jjq.base.imports import late_import
from jjq.columns.frames import decoded_size


def open_parquet(file: Any, int96_unit: str = "us") -> Any:
    """Return a `ParquetFile` that reads a stream of pages, since a row group can have any size.

    INT96 timestamps default to microseconds, because nanoseconds overflow outside the years 1677 to 2262.
    """
    with late_import():
        from pyarrow import parquet  # noqa: PLC0415

    return parquet.ParquetFile(file, pre_buffer=False, buffer_size=1 << 20, coerce_int96_timestamp_unit=int96_unit)


def rows_in_a_batch(file: Any, batch_bytes: int, columns: list[str] | None = None) -> int:
    """Estimate how many rows of a `ParquetFile` take `batch_bytes` in memory."""
    groups = map(file.metadata.row_group, range(file.num_row_groups))
    stored_sizes = [group.total_byte_size // group.num_rows for group in groups if group.num_rows]
    if not stored_sizes:
        return 1
    stored_bytes = max(1, *stored_sizes)
    # Dictionary encoding can make the stored size far smaller than the size in memory.
    sampled_rows = max(1, min(64, batch_bytes // stored_bytes))
    sample = pa.Table.from_batches([next(file.iter_batches(sampled_rows, columns=columns, use_threads=False))])
    row_bytes: int = max(stored_bytes, decoded_size(sample) // max(1, len(sample)))
    return max(1, min(1 << 20, batch_bytes // row_bytes))
