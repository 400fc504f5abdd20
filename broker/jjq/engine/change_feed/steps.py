"""Reads a feed in steps of bounded size. A step can span partitions, because a key is in only one.

Each step looks up the earlier records of its keys. If that scans far more rows than the step has, a `Window` finds them
for the partition's next steps together.
"""

import copy
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.engine.change_feed.earlier_records import EarlierRecords, with_digests, with_plain_keys
from jjq.engine.change_feed.images import build_images, split_into_batches
from jjq.engine.change_feed.windows import Window
from jjq.engine.snapshots.files import UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.errors import DataLoss, Hint, StoreError
from jjq.format.sealed import rebatch
from jjq.model import Slice, TablePart, TableRead
from jjq.scans import history, latest, merging
from jjq.scans.change_feed import feed_schema
from jjq.scans.source import LogAccess
from jjq.storage.context import Context

STEP_BYTES = 16 << 20  # of the records
EARLIER_BYTES = 48 << 20  # of the rows that they replace, which can be far larger
_COSTLY_RATIO = 4  # of the rows that a step scans to its own
_MIN_WINDOW_STEPS = 3
_LONG_READ_ROWS = 2_000_000


class FeedRead:
    """`TopicLog.read_table` with `changes`. Batches may be empty, so that a broker notices a cancelled read."""

    def __init__(self, context: Context, topic: Topic, request: TableRead) -> None:
        self._topic = topic = copy.copy(topic)  # another thread may refresh the caller's handle
        self._request = request
        self._log = LogAccess(topic, request.skip)
        self._schema = feed_schema(request.user, request.metadata)
        self._locator = SnapshotLocator(context, topic, request.skip)
        self._parts = {part.partition: part for part in request.parts if part.spans}
        self._columns = merging.working_columns(topic, request.user, (*request.metadata, "_partition"))
        self._earlier_records = EarlierRecords(self._locator, *self._columns)
        self._row_bytes = 1.0  # of a record and the one that it replaces, in the last step
        self._may_use_windows = True

    def batches(self) -> Iterator[pa.RecordBatch]:
        plans = self._log.slices([(part, part.spans[0][0], part.end) for part in self._parts.values()])
        return self._read_slices([*plan for plan in plans])

    def _read_slices(self, slices: list[Slice]) -> Iterator[pa.RecordBatch]:
        steps = rebatch(self._log.read(slices, *self._columns), STEP_BYTES)
        while (records := next(steps, None)) is not None:
            scanned_before = self._earlier_records.scanned_rows
            yield from self._read_step(records)
            if not self._may_use_windows:
                continue
            partition = records["_partition"][-1].as_py()
            slices = _slices_from(slices, partition, records["_offset"][-1].as_py() + 1)
            unread_slices = [log_slice for log_slice in slices if log_slice.partition == partition]
            window = self._plan_window(unread_slices, records, self._earlier_records.scanned_rows - scanned_before)
            if window is not None:
                yield from self._read_window(window, partition)
                if self._may_use_windows:
                    slices = _slices_from(slices, partition, window.end)
                    steps = rebatch(self._log.read(slices, *self._columns), STEP_BYTES) if slices else iter(())

    def _plan_window(self, slices: list[Slice], last_step: pa.RecordBatch, scanned_rows: int) -> Window | None:
        """Returns a window for the unread slices of a partition, or None if single steps cost less."""
        row_count = sum(log_slice.end - log_slice.start for log_slice in slices)
        step_rows = max(1, int(2 * STEP_BYTES / self._row_bytes))
        if row_count < _MIN_WINDOW_STEPS * step_rows:
            return None
        if scanned_rows <= _COSTLY_RATIO * len(last_step):
            # Indexing the unread keys costs more than a window only if they are most of the log, and need sorting.
            keys = last_step[self._earlier_records.key_column]
            if row_count < max(slices[0].start, _LONG_READ_ROWS) or not pc.less(keys[:-1], keys[1:]).false_count:
                return None
        return Window(self._locator, slices, step_rows)

    def _read_window(self, window: Window, partition: int) -> Iterator[pa.RecordBatch]:
        """Yields the feed of a window. If it cannot be prepared, yields no rows and ends the use of windows."""
        no_rows = pa.RecordBatch.from_pylist([], self._schema)
        try:
            for _ in window.prepare(self._table_before(partition, window.start), *self._columns):
                yield no_rows
        except UnusableSnapshot, DataLoss, StoreError:  # single steps recover from these, or report them
            self._may_use_windows = False
            return
        for slices, earlier_batches in window.steps():
            earlier_rows = _collect(earlier_batches, EARLIER_BYTES)
            batches = self._log.read(slices, *self._columns) if slices else iter(())
            for index, records in enumerate(rebatch(batches, 4 * STEP_BYTES)):
                if index or earlier_rows is None:  # the step's rows are far larger than expected
                    yield from self._read_step(records)
                    continue
                if self._topic.config.sequence_by and any(rows[DELETED].true_count for rows in earlier_rows):
                    keys_and_digests = with_digests(records["_key"].unique())
                    earlier_rows = with_plain_keys(pa.Table.from_batches(earlier_rows), keys_and_digests).to_batches()
                yield from self._feed_of(pa.concat_batches([*earlier_rows, records]), len(records))

    def _feed_of(self, rows: pa.RecordBatch, record_count: int) -> Iterator[pa.RecordBatch]:
        """Returns the feed of the last `record_count` rows, which follow the earlier records of their keys."""
        self._row_bytes = rows.nbytes / record_count
        key_column = self._earlier_records.key_column
        feed = build_images(rows, len(rows) - record_count, key_column, self._topic.config.sequence_by, self._schema)
        return split_into_batches(feed, self._request.target_bytes)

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
                yield from self._feed_of(rows, len(records))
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
            try:
                batches = _collect(
                    self._earlier_records.find(parts, runs), EARLIER_BYTES if len(records) > 1 else math.inf
                )
                return None if batches is None else pa.concat_batches([*batches, records])
            except (UnusableSnapshot, DataLoss) as error:
                self._locator.recover(error, parts)

    def _table_before(self, partition: int, offset: int) -> TablePart:
        emptied_at = history.emptied_at(self._topic.row, partition)
        return self._parts[partition]._replace(start=emptied_at if emptied_at <= offset else 0, end=offset)


def _collect(batches: Iterable[pa.RecordBatch], max_bytes: float) -> list[pa.RecordBatch] | None:
    """Returns copies of the batches, or None if they exceed a size. A slice would hold its whole batch."""
    copies = []
    for rows in batches:
        copies.append(pa.concat_batches([rows]))
        if (max_bytes := max_bytes - copies[-1].get_total_buffer_size()) < 0:
            return None
    return copies


def _slices_from(slices: Sequence[Slice], partition: int, offset: int) -> list[Slice]:
    """Returns a partition's slices from an offset on, and those of the later partitions."""
    later_slices = itertools.dropwhile(lambda log_slice: log_slice.partition != partition, slices)
    return [
        log_slice.part(max(offset, log_slice.start), log_slice.end) if log_slice.partition == partition else log_slice
        for log_slice in later_slices
        if log_slice.partition != partition or log_slice.end > offset
    ]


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
