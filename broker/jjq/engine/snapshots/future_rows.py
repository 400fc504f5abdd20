"""Rows that entered a base before the time in their producer timestamp.

A base can be read as of any time after its `max_ts`. That leaves out these rows, or one wrong timestamp would prevent all
such reads. The base has no earlier value of their keys, so a read must report any such row that its tail does not replace.
"""

from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.base.checks import counted, short_repr
from jjq.base.clock import format_iso
from jjq.columns import compute as pc
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.errors import DataLoss, Hint
from jjq.model import Slice, TablePart
from jjq.scans import latest
from jjq.scans.merging import merge_snapshot_and_tail, working_columns


def without_future_rows(
    rows: Iterator[pa.RecordBatch],
    locator: SnapshotLocator,
    part: TablePart,
    file: SnapshotFile | None,
    tail: Sequence[Slice],
    read: latest.ReadSlices,
) -> Iterator[pa.RecordBatch]:
    """Returns a part's merged `rows`, after checking for rows whose timestamp is not before `part.before`.

    The snapshot has no earlier value of such a key. This raises DataLoss, or omits the row if the read skips losses.
    The check also covers rows outside the part's offset ranges, because a filter might have matched the earlier value.
    """
    if file is None or part.before is None or not (offset_ranges := file.ranges_since(part.before)):
        return rows
    topic = locator.topic
    future_batches = []
    for batch in merge_snapshot_and_tail(
        topic, file, tail, read, offset_ranges, *working_columns(topic, pa.schema([]), ("_timestamp",))
    ):
        is_future = pc.greater_equal(batch["_timestamp"].cast(pa.int64()), part.before)
        is_wanted = pc.and_(is_future, pc.greater_equal(batch["_offset"], part.start))
        if part.keys is not None:
            is_wanted = pc.and_(is_wanted, pc.is_in(batch["_key"], pa.array(part.keys, pa.binary())))
        future_batches.append(latest.without_deletes(topic, batch.filter(is_wanted)))
    if not any(map(len, future_batches)):
        return rows
    future_rows = pa.Table.from_batches(future_batches)
    locator.report_loss(_unknown_value_error(topic.name, part, future_rows))
    return (batch.filter(pc.invert(pc.is_in(batch["_offset"], future_rows["_offset"]))) for batch in rows)


def _unknown_value_error(topic: str, part: TablePart, future_rows: pa.Table) -> DataLoss:
    offset = future_rows["_offset"][0].as_py()
    advice = "write such keys again with their right timestamps, or leave them out"
    return DataLoss(
        f"partition {part.partition} of topic {topic!r} has {counted(len(future_rows), 'key')} with a later timestamp and no "
        f"earlier value left in the history; the first is {short_repr(future_rows['_key'][0].as_py())} at "
        f"{format_iso(future_rows['_timestamp'][0].value)}",
        hint=Hint(
            f"{advice} with on_data_loss='skip'",
            cli=f"{advice} with --on-data-loss skip",
            http=f"{advice} with on_data_loss=skip",
            spark=f"{advice} by setting failOnDataLoss to false",
        ),
        topic=topic,
        partition=part.partition,
        asked=part.start,
        earliest=offset,
        lost=len(future_rows),
    )
