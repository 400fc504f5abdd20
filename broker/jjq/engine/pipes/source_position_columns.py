"""The `SOURCE_COLUMNS`, which identify the record from which a pipe decoded a row."""

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.model import TopicRow
from jjq.scans.history import initial_start_offsets

SOURCE_TOPIC, SOURCE_PARTITION, SOURCE_OFFSET = SOURCE_COLUMNS.names
SOURCE_POSITION = [SOURCE_PARTITION, SOURCE_OFFSET]


def with_current_offsets(rows: pa.RecordBatch, source: TopicRow) -> pa.RecordBatch:
    """Converts the source offsets that were stored before a revert of `source` to those of the same records now.

    Each copy follows the end of its original, so an offset shows in which of them a pipe has read the record.
    """
    if not source.revert.copy_of:
        return rows
    partitions = pc.index_in(rows[SOURCE_PARTITION], pa.array(range(source.partitions), pa.int32()))
    stored_offsets = rows[SOURCE_OFFSET]
    offsets = stored_offsets
    copy_starts = pa.array(initial_start_offsets(source), pa.int64())
    padding = pa.nulls(source.partitions - len(copy_starts), pa.int64())  # for partitions added since the revert
    row_copy_starts = pa.concat_arrays([copy_starts, padding]).take(partitions)
    # The last match counts: with the smaller shift of a later original, an earlier offset stays below the copy's start.
    for original in source.revert.copy_of:
        shifts = pa.concat_arrays([pa.array(original.shifts, pa.int64()), padding]).take(partitions)
        moved_offsets = pc.add(stored_offsets, shifts)
        is_from_original = pc.and_(
            pc.less(stored_offsets, row_copy_starts), pc.greater_equal(moved_offsets, row_copy_starts)
        )
        offsets = pc.if_else(is_from_original.fill_null(False), moved_offsets, offsets)
    index = rows.schema.get_field_index(SOURCE_OFFSET)
    return rows.set_column(index, rows.schema.field(index), offsets)
