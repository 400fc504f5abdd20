"""Limits a plan or a reader to its first rows, for `Topic.head`."""

from collections.abc import Sequence

import pyarrow as pa

from jjq.model import Slice


def cut_slices(slices: Sequence[Slice], row_count: int) -> list[Slice]:
    """Returns the slices of the first `row_count` records."""
    first_slices = []
    for log_slice in slices:
        if row_count <= 0:
            break
        end_offset = min(log_slice.end, log_slice.start + row_count)
        first_slices.append(log_slice.part(log_slice.start, end_offset))
        row_count -= end_offset - log_slice.start
    return first_slices


def read(reader: pa.RecordBatchReader, row_count: int) -> pa.Table:
    """Reads up to `row_count` rows, and closes the reader."""
    batches = []
    with reader:
        while row_count > 0:
            batch = next(reader, None)
            if batch is None:
                break
            batches.append(batch[:row_count])
            row_count -= len(batch)
        return pa.Table.from_batches(batches, reader.schema)
