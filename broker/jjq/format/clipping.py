"""Keeps other records' bytes out of the message of a sliced batch.

Arrow pads each buffer of a slice with what follows it in the parent array: up to 63 bytes of the next rows. Those may
belong to another segment or partition, so they would outlive their own record.
"""

import pyarrow as pa


def clip_buffers(batch: pa.RecordBatch) -> pa.RecordBatch:
    """The same rows, in buffers that end with the last of them. Only nested columns are copied."""
    if not batch.num_rows or batch.get_total_buffer_size() == batch.nbytes:
        return batch
    return pa.RecordBatch.from_arrays(list(map(_clip_column, batch.columns)), schema=batch.schema)


def _clip_column(column: pa.Array) -> pa.Array:
    """Return a column with the same values, whose data buffer ends with its last row."""
    kind = column.type
    end = column.offset + len(column)
    buffers = column.buffers()
    if pa.types.is_string(kind) or pa.types.is_binary(kind):
        # The int32 offset after the last row is the end of the data.
        size = int.from_bytes(buffers[1].slice(4 * end, 4), "little")
    elif len(buffers) == 2 and not pa.types.is_nested(kind):
        # Round the bits of the fixed-width values up to whole bytes.
        size = -(-end * kind.bit_width // 8)
    elif pa.types.is_list(kind) and not len(column.values):  # a copy of empty headers would only be larger
        return column
    else:
        return column if column.get_total_buffer_size() == column.nbytes else pa.concat_arrays([column])
    if buffers[-1] is None or buffers[-1].size == size:
        return column
    return pa.Array.from_buffers(kind, len(column), [*buffers[:-1], buffers[-1][:size]], offset=column.offset)
