"""The source of a real-time task, which tails its share of one topic's partitions.

It reads in sweeps. A sweep plans the new records of all its partitions together, and returns them one partition after
another. Spark may end a batch after any row, and that row then determines the position in every partition.

Without a broker, a task that has caught up spends the time between sweeps in the engine's waiting read, which is faster.
"""

import contextlib
import logging
import time
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa

from jjq import InvalidArgument, SchemaMismatch, Slice, Topic, TopicDeleted
from jjq.base.imports import hide_lazy_imports
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.history.stretches import StreamPosition
from jjq.model import LogPosition, TablePart
from jjq.scans.planning import plan_first_batch, retry_for_new_bases
from jjq.scans.reading import read_parts
from pyspark_jjq.options.parse import BrokerUrl, SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.emptied import report_if_emptied
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.reader import prune_slices
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.scans import SparkLog
from pyspark_jjq.read.stream import BaseStreamReader
from pyspark_jjq.stores import DriverPath, TopicView, fetch_views, polled_store, with_retries
lazy from jjq.engine.consume.tail import tail

__dir__ = hide_lazy_imports(globals())

log = logging.getLogger("jjq.spark")

SWEEP_ROWS = 1 << 18  # divided among the partitions, so that all advance through a backlog
_PRUNED_ROWS = 1 << 12  # fewer records are read faster than their statistics
_MAX_AWAITED = 256  # the partitions that a broker watches for one request
_POLL_S = 0.02  # for the others


class _NewColumnError(Exception):
    """The next records have a column at which the query must stop."""


class RealTimeSource(BaseStreamReader):
    """Created on the driver, and pickled for the children. Spark gets the columns in `sent_rows`."""

    def __init__(self, options: SourceOptions, rows: RowFormat, topic: Topic, sent_rows: RowFormat) -> None:
        """Set up the source. `sent_rows` has the columns of `rows` that Spark gets, including partition and offset."""
        super().__init__(options, rows, [topic])
        self._sent_rows = sent_rows
        self._topic_name = topic.name
        self._batch_count = 0
        self._driver_path = DriverPath.of(options.path)

    def begin(self, index: int, count: int, start: dict[str, Any], latest: dict[str, Any]) -> None:
        """Begin a batch as task `index` of `count`, at the offsets `start`.

        `latest` has the offsets at which a micro-batch would end now. They identify the topic to tail, and give the
        start of any partition that `start` lacks.
        """
        if self._driver_path is not None:
            self._driver_path.check_visible(self.options.path)
        start_offsets = StreamOffsets.from_json(start)
        latest_offsets = StreamOffsets.from_json(latest)
        if start_offsets.backlog is not None:
            raise InvalidArgument(
                "the checkpoint is inside a backlog that eventTimeOrder reads; finish that with "
                ".trigger(availableNow=True), and then start real-time mode",
                option="eventTimeOrder",
            )
        self._task_index = index
        self._task_count = count
        self._has_read = False
        self._positions: dict[int, StreamPosition] = {}  # before the sweep
        self._sweep_end_positions: dict[int, StreamPosition] = {}  # of the sweep, in the order of reading
        self._base_end_offsets: dict[int, int] = {}
        self._sweep: Iterator[pa.RecordBatch] = iter(())
        self._last_batch: pa.RecordBatch | None = None  # the sweep's last batch
        self._sent_batch: pa.RecordBatch | None = None  # its rows that passed `where`, until Spark has taken them all
        self._log: SparkLog | None = None
        self._needs_sweep = True
        # If the query has read nothing of the topic yet, an earlier emptying does not matter.
        self._is_new = self._topic_name in latest_offsets.since
        topic = latest_offsets.topics.get(self._topic_name)
        self._topic_id = None if topic is None or topic.is_gone else topic.id
        if topic is not None and not topic.is_gone:
            for saved_topic in (
                start_offsets.with_topic_names({topic.id: self._topic_name}).topics.get(self._topic_name),
                latest_offsets.since.get(self._topic_name),
            ):
                if saved_topic is not None and saved_topic.id == topic.id:
                    self._positions |= {
                        p: position
                        for p, position in saved_topic.partitions.items()
                        if self._owns_partition(p) and p in topic.partitions
                    }

    def _owns_partition(self, partition: int) -> bool:
        return partition % self._task_count == self._task_index

    def next_message(self, seconds: float) -> Any:
        """Return the next rows as an Arrow message, or empty bytes if no rows arrive within `seconds`.

        Return None to end the batch, if the topic has been created, deleted or replaced, or if the query must stop at a
        new column. The driver raises that error before the next batch. A failed batch would be repeated on a restart.
        """
        try:
            return self._next_message(seconds)
        except _NewColumnError:
            return None

    def _next_message(self, seconds: float) -> Any:
        self._has_read = True
        self._sent_batch = None
        deadline = time.monotonic() + seconds
        while True:
            with self._unless_deleted():
                for batch in self._sweep:
                    self._last_batch = batch
                    if len(rows := self._converter.convert(batch)):
                        self._sent_batch = rows
                        return rows.serialize()
                    if time.monotonic() >= deadline:
                        return b""
            self._positions |= self._sweep_end_positions
            self._sweep_end_positions = {}
            self._last_batch = None
            if (remaining_s := deadline - time.monotonic()) <= 0:
                return b""
            if self._log and self._positions and not (self._needs_sweep or isinstance(self.options.path, BrokerUrl)):
                self._sweep = self._tail(self._log.topic, remaining_s)
                self._needs_sweep = True
                continue
            view = with_retries(lambda: self._poll(remaining_s))
            current_topic_id = view and view.id
            if current_topic_id != self._topic_id:
                self._report_change(view)
                return None
            if view is not None:
                self._sweep = self._read_sweep(view)

    def finish(self, taken_rows: int) -> dict[str, Any]:
        """End a batch, and return the position that it has reached in each partition.

        `taken_rows`, at least 1, counts the rows of the last message that Spark has taken. A failure is returned as
        "error" for the driver to raise. If the task raised it, Spark would retry the task after the batch's end, and
        that retry would succeed.
        """
        self._batch_count += 1
        if not self._has_read and self._batch_count > 1:  # the first batch includes the start of Python
            log.warning(
                "a real-time task of topic %r started after its batch was over, and read nothing; every task needs a "
                "free core, so lower minPartitions or add cores",
                self._topic_name,
            )
        positions = dict(self._positions)
        if self._last_batch is not None:
            batch, row = (self._last_batch, -1) if self._sent_batch is None else (self._sent_batch, taken_rows - 1)
            prefix = "_" if "_offset" in batch.schema.names else ""
            partition, offset = (batch[prefix + name][row].as_py() for name in ("partition", "offset"))
            if offset + 1 < self._base_end_offsets.get(partition, 0):
                return {
                    "error": f"a stream must read the base of topic {self._topic_name!r} in one batch, but the batch ended "
                    "first; catch up with .trigger(availableNow=True), and then start real-time mode"
                }
            # Partitions are read in order, so those before the last row's are complete, and later ones are unread.
            for p, end in self._sweep_end_positions.items():
                positions[p] = end if p != partition else StreamPosition(offset + 1, end.lineage)
                if p == partition:
                    break
        self._sweep = iter(())
        return {"partitions": {p: (position.offset, position.lineage) for p, position in positions.items()}}

    def _tail(self, topic: Topic, seconds: float) -> Iterator[pa.RecordBatch]:
        """Yield records as they arrive, waiting up to `seconds`, and track the positions that they reach."""
        positions = {p: LogPosition(position.offset, position.lineage) for p, position in self._positions.items()}
        store = polled_store(self.options.path)
        converter = self._converter
        for partition, end, slices, batch in tail(
            store.context, topic, positions, converter.columns, converter.metadata, seconds
        ):
            self._check_columns(slices)
            self._positions |= self._sweep_end_positions
            self._sweep_end_positions = {partition: StreamPosition(*end)}
            yield batch

    def _check_columns(self, slices: Sequence[Slice]) -> None:
        try:
            self._planner.new_columns.check(slices)
        except SchemaMismatch:
            raise _NewColumnError from None

    def _poll(self, seconds: float) -> TopicView | None:
        """Wait up to `seconds` for records. Return the view of the topic that now has the source's name, if any."""
        if self._topic_id is None or not self._positions:
            time.sleep(seconds)
        elif not self._needs_sweep:
            awaited_offsets = [(self._topic_id, p, position.offset) for p, position in self._positions.items()]
            if len(awaited_offsets) > _MAX_AWAITED:
                awaited_offsets = awaited_offsets[:_MAX_AWAITED]
                seconds = min(seconds, _POLL_S)
            with contextlib.suppress(TopicDeleted):
                polled_store(self.options.path).await_records(awaited_offsets, seconds)
        return fetch_views(self.options.path, self.options.selection).get(self._topic_name)

    def _report_change(self, view: TopicView | None) -> None:
        if view is None:
            self.policy.report_deleted(self._topic_name, self._topic_id)
        elif self._topic_id is not None:
            self.policy.report_recreated(self._topic_name, self._topic_id, view.id)

    @contextlib.contextmanager
    def _unless_deleted(self) -> Iterator[None]:
        try:
            yield
        except TopicDeleted:
            self.policy.report_deleted(self._topic_name)

    def _plan_sweep(self, view: TopicView) -> dict[int, tuple[StreamPosition, StreamPosition]]:
        """Return the offset ranges for a sweep, which is one pass over this task's partitions.

        The partition with the longest backlog comes first, because Spark may end the batch during the sweep.
        """
        owned_offsets = [offsets for p, offsets in view.offsets.items() if self._owns_partition(p)]
        for offsets in owned_offsets:
            self._positions[offsets.partition] = self._checks.resume_position(
                view, offsets, self._positions.get(offsets.partition, StreamPosition(0, 0))
            )
        lags = {
            offsets.partition: lag
            for offsets in owned_offsets
            if (lag := offsets.end - self._positions[offsets.partition].offset)
        }
        sweep_ranges = {}
        for p in sorted(lags, key=lambda p: -lags[p]):
            start = self._positions[p]
            offsets = view.offsets[p]
            end_offset = min(offsets.end, max(start.offset, offsets.start) + SWEEP_ROWS // len(lags))
            sweep_ranges[p] = start, StreamPosition(end_offset, offsets.lineage)
        self._needs_sweep = any(end.offset < view.offsets[p].end for p, (_, end) in sweep_ranges.items())
        return sweep_ranges

    def _read_sweep(self, view: TopicView) -> Iterator[pa.RecordBatch]:
        """Yield the records of one pass over this task's partitions, starting with those that need base snapshots."""
        if self._log is None:
            self._log = SparkLog.of(self.options, view, self.policy)
            self._converter = Converter(self._sent_rows, self._log.topic)
        if not (sweep_ranges := self._plan_sweep(view)):
            return
        topic_log = self._log
        metadata = self._converter.metadata
        if not self._is_new:
            report_if_emptied(self.options, view, self._positions, self.policy)
        self._is_new = False
        early_ranges = [
            TablePart(p, start.offset, end.offset, end.lineage, ((start.offset, end.offset),))
            for p, (start, end) in sweep_ranges.items()
            if start.offset < (view.offsets[p].start or 1)
        ]
        base_scans = (
            retry_for_new_bases(topic_log.topic, lambda: plan_first_batch(topic_log, early_ranges, current=False))
            if early_ranges
            else []
        )
        self._sweep_end_positions = {scan.rows.partition: sweep_ranges[scan.rows.partition][1] for scan in base_scans}
        self._base_end_offsets = {scan.rows.partition: scan.base_end or 0 for scan in base_scans}
        log_ranges = {p: offset_range for p, offset_range in sweep_ranges.items() if p not in self._sweep_end_positions}
        self._sweep_end_positions |= {p: end for p, (_, end) in log_ranges.items()}
        slice_groups = list(with_retries(lambda: ranges.plan_all(view, log_ranges, self.policy)).values())
        if sum(end.offset - start.offset for start, end in log_ranges.values()) >= _PRUNED_ROWS:
            slice_groups = prune_slices(self.options, self.rows, view, slice_groups)
        slices = [*group for group in slice_groups]
        self._check_columns([*slices, *(*(scan.log or ()) for scan in base_scans)])
        if base_scans:
            topic_log.topic.refresh()  # a base may have a widened column
        columns = topic_log.topic.select(self._converter.columns)
        for scan in base_scans:
            yield from filter(len, read_parts(topic_log, [scan], columns, metadata, SEALED_BATCH_BYTES))
        yield from filter(len, topic_log.read(slices, columns, metadata))
