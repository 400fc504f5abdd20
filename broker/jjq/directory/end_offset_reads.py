"""Reads the end offsets of several partitions as one state of the store, without locks.

One read of the catalog gives whole commits. Pushes are only in the indexes, which are read one after another, so that
pass could see a push and miss an earlier write. If it finds a push that began during the pass, a second pass leaves out
the pushes that begin during that one. It keeps whatever the first pass saw, so a wrong clock cannot hide a record.
"""

from collections.abc import Callable, Sequence

from jjq.base.clock import now_us
from jjq.catalog.rows import PartitionRow
from jjq.format.codec import IndexEntry
from jjq.model import PartitionOffsets

# The last index entry of a row's active file, or the last up to a time. None means that the row is out of date.
type LastEntry = Callable[[PartitionRow, int | None], IndexEntry | None]


def consistent_end_offsets(
    read_rows: Callable[[], Sequence[PartitionRow]], last_entry: LastEntry
) -> list[tuple[str, PartitionOffsets]]:
    """Returns the topic ID and offsets of each partition, as one consistent state of the store, without locks.

    `read_rows` must read the partitions from one snapshot of the catalog. `last_entry` returns an active file's last
    index entry, optionally up to a time, or None if the row is stale; the read then starts again.

    If the first pass sees a push that began during that pass, it may have missed an earlier push elsewhere. A second
    pass then reads each index up to its own start time, but never returns less than the first pass saw.
    """
    first_pass_offsets: dict[str | None, int] = {}  # the ends of the active files in the first pass
    while True:
        started_at = now_us()
        rows = read_rows()
        end_offsets = dict[str | None, int]()
        is_settled = True
        is_stale = False
        for row in (row for row in rows if row.active is not None):
            if (entry := last_entry(row, None)) is None:
                is_stale = True
            elif entry.appended_at <= started_at or len(rows) == 1:
                end_offsets[row.active] = entry.end
            elif not first_pass_offsets:
                end_offsets[row.active] = entry.end
                is_settled = False
            elif earlier_entry := last_entry(row, started_at):
                end_offsets[row.active] = min(entry.end, max(earlier_entry.end, first_pass_offsets.get(row.active, 0)))
            else:
                is_stale = True
        if is_settled and not is_stale:
            return [(row.topic_id, _offsets(row, end_offsets.get(row.active, row.end_offset))) for row in rows]
        first_pass_offsets = {} if is_stale else end_offsets


def _offsets(row: PartitionRow, end: int) -> PartitionOffsets:
    return PartitionOffsets(row.partition, row.start_offset, end, row.lineage)
