"""Lets reads by key pass over the records whose keys a redaction has erased."""

import functools
from collections.abc import Sequence

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.columns import compute as pc
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.model import Slice
from jjq.scans import latest


def report_keyless(
    topic: TopicState, slices: Sequence[Slice], read: latest.ReadSlices, offsets: pa.Array, *, skip: bool
) -> None:
    """Raises InvalidArgument for the keyless records at `offsets` in one partition or, with `skip`, logs a warning.

    Fully redacted records are ignored. A record of which only the key was redacted looks as if it never had a key, so
    keyless records up to the last redacted key cause only a warning, even without `skip`.
    """
    partition = slices[0].partition
    erased_end = topic.row.state.redacted.keys_end.get(partition, 0)
    columns = pa.schema([field for field in topic.select(None) if field.name not in SOURCE_COLUMNS.names])
    skipped_offsets = []
    for rows in latest.records_at(offsets, slices, read, columns, ["_offset"]):
        validity_masks = (rows[name].is_valid() for name in columns.names)
        filled_offsets = rows["_offset"].filter(functools.reduce(pc.or_, validity_masks, pa.repeat(False, len(rows))))
        if not skip and len(later_offsets := filled_offsets.filter(pc.greater_equal(filled_offsets, erased_end))):
            latest.report_keyless(topic, partition, later_offsets, skip=False)
        skipped_offsets.append(filled_offsets)
    if any(map(len, skipped_offsets)):
        latest.report_keyless(topic, partition, pa.concat_arrays(skipped_offsets), skip=True)
