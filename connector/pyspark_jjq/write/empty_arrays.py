"""Repairs the empty arrays of Arrow's Java library before version 19, which Spark 4.0 and 4.1 use.

That library gives an empty array no offsets, as for the maps in an ARRAY<MAP> column of nulls. PyArrow reads the first
offset all the same when it measures or copies the column, which can crash the process.
"""

import pyarrow as pa


def repair_empty_arrays(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Return a batch that Spark has sent, with new arrays for the empty ones within its columns."""
    if not any(_has_empty_array(column) for column in batch.columns):
        return batch
    return pa.record_batch([_repair(column) for column in batch.columns], batch.schema)


def _children(array: pa.Array) -> list[pa.Array]:
    if isinstance(array, pa.StructArray):
        return [array.field(index) for index in range(array.type.num_fields)]
    return [array.values] if isinstance(array, pa.ListArray | pa.LargeListArray) else []  # a map is a list


def _has_empty_array(array: pa.Array) -> bool:
    return not len(array) or any(_has_empty_array(child) for child in _children(array))


def _repair(array: pa.Array) -> pa.Array:
    if not len(array):
        return pa.nulls(0, array.type)
    if array.offset or not _has_empty_array(array):  # Spark sends no slices
        return array
    own_buffers = array.buffers()[: array.type.num_buffers]
    children = [_repair(child) for child in _children(array)]
    return pa.Array.from_buffers(array.type, len(array), own_buffers, array.null_count, children=children)
