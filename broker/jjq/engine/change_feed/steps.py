"""Reads a feed in steps of bounded size. A step can span partitions, because a key is in only one."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.engine.change_feed.earlier_records import EarlierRecords
from jjq.engine.change_feed.images import build_images, split_into_batches
from jjq.engine.snapshots.files import UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.errors import DataLoss, Hint
from jjq.format.sealed import rebatch
from jjq.model import TablePart, TableRead
from jjq.scans import history, latest, merging
from jjq.scans.change_feed import feed_schema
from jjq.scans.source import LogAccess
from jjq.storage.context import Context

STEP_BYTES = 16 << 20  # of the records
EARLIER_BYTES = 48 << 20  # of the rows that they replace, which can be far larger


class FeedRead:
    """`TopicLog.read_table` with `changes`. Batches may be empty, so that a broker notices a cancelled read."""

    def __init__(self, context: Context, topic: Topic, request: TableRead) -> None:
        self._topic = topic = copy.copy(topic)  # another thread may refresh the caller's handle
        self._request = request
        self._locator = SnapshotLocator(context, topic, request.skip)
        self._parts = {part.partition: part for part in request.parts if part.spans}
        self._columns = merging.working_columns(topic, request.user, (*request.metadata, "_partition"))
        self._earlier_records = EarlierRecords(self._locator, *self._columns)

    def batches(self) -> Iterator[pa.RecordBatch]:
        log = LogAccess(self._topic, self._request.skip)
        plans = log.slices([(part, part.spans[0][0], part.end) for part in self._parts.values()])
        steps = rebatch(log.read([log_slice for plan in plans for log_slice in plan], *self._columns), STEP_BYTES)
        return (batch for records in steps for batch in self._read_step(records))

    def _read_step(self, records: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Yields the change feed of `records`, and halves the step if the rows that they replace are too large."""
        try:
            rows = self._prepend_earlier_records(records)
        except DataLoss as error:
            self._locator.report_loss(_earlier_values_lost(error))
            # A base snapshot has replaced some of the records since they were planned. Retry without them.
            runs = latest.partition_runs(records)
            remaining_runs = [run if p != error.partition else _records_from(run, error.earliest) for p, run in runs]
            if sum(map(len, remaining_runs)) == len(records):
                raise
            smaller_steps = [pa.concat_batches(remaining_runs)]
        else:
            if rows is not None:
                schema = feed_schema(self._request.user, self._request.metadata)
                first_change = len(rows) - len(records)
                rows = build_images(
                    rows, first_change, self._earlier_records.key_column, self._topic.config.sequence_by, schema
                )
                yield from split_into_batches(rows, self._request.target_bytes)
                return
            smaller_steps = [records[: len(records) // 2], records[len(records) // 2 :]]
        for step in filter(len, smaller_steps):
            yield from self._read_step(step)

    def _prepend_earlier_records(self, records: pa.RecordBatch) -> pa.RecordBatch | None:
        """Returns the earlier records of the same keys, followed by `records`.

        Returns None if the earlier records exceed `EARLIER_BYTES` and the caller can still split `records`.
        """
        runs = dict(latest.partition_runs(records))
        parts = [self._table_before(p, run["_offset"][0].as_py()) for p, run in runs.items()]
        while True:
            batches = []
            free_bytes = EARLIER_BYTES
            try:
                for rows in self._earlier_records.find(parts, runs):
                    # Copy the rows, because a slice would hold its whole batch.
                    batches.append(pa.concat_batches([rows]))
                    if (free_bytes := free_bytes - batches[-1].get_total_buffer_size()) < 0 and len(records) > 1:
                        return None
                return pa.concat_batches([*batches, records])
            except (UnusableSnapshot, DataLoss) as error:
                self._locator.recover(error, parts)

    def _table_before(self, partition: int, offset: int) -> TablePart:
        emptied_at = history.emptied_at(self._topic.row, partition)
        return self._parts[partition]._replace(start=emptied_at if emptied_at <= offset else 0, end=offset)


def _records_from(records: pa.RecordBatch, offset: int) -> pa.RecordBatch:
    return records.filter(pc.greater_equal(records["_offset"], offset))


def _earlier_values_lost(error: DataLoss) -> DataLoss:
    hint = Hint(
        "to treat keys without an earlier value as new, pass on_data_loss='skip'",
        spark="to treat keys without an earlier value as new, set failOnDataLoss to false",
    )
    message = (
        f"the change feed needs earlier values, but partition {error.partition} of topic {error.topic!r} has lost "
        f"records before offset {error.earliest}"
    )
    return DataLoss(message, **error.details | {"hint": hint})
