"""What a scan needs of a topic, and its access to the log under a policy for data loss."""

import copy
import functools
import logging
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Self

import pyarrow as pa

from jjq.access.data_loss import plan_or_raise, plan_skipping_loss, read_skipping_loss
from jjq.access.offset_translation import check_end_offsets, check_range, resume_at, translate
from jjq.access.topic_log import TopicLog, TopicReader
from jjq.access.topic_state import TopicState
from jjq.base.single_columns import unwrap_column
from jjq.errors import DamagedSegment, DataLoss, JjqError, TopicDeleted
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.format.statistics import Outline
from jjq.history.versions import FeedPage
from jjq.model import PartitionOffsets, PastState, Slice, TablePart, TableRead, TableSnapshot, TopicRow, visible_name

_logger = logging.getLogger("jjq.topic")
_RAW_METADATA = ("_partition", "_offset", "_timestamp", "_key")


class TableSource(TopicState):
    """A topic handle as scans use it. `Topic` implements the abstract members."""

    _log: TopicLog
    _first_row: TopicRow | None = None  # the topic that it was opened on, once it has moved

    @property
    @abstractmethod
    def reader(self) -> TopicReader: ...

    @abstractmethod
    def offsets(self) -> list[PartitionOffsets]: ...

    @abstractmethod
    def resolve(
        self, position: Any, *, end: bool = False, partitions: Sequence[int] | None = None, closed: bool = False
    ) -> dict[int, int]: ...

    def _plan(
        self, partition: int, start: int, end: int, lineage: int | None = None, *, skip_lost: bool = False
    ) -> list[Slice]:
        """`Topic.plan` for offsets that are known to be those of the handle's current topic."""
        return self.reader.plan(self.check_partition(partition), start, end, lineage=lineage, skip_lost=skip_lost)

    def pinned(self, topic_id: str | None = None) -> Self:
        """A handle that can still read after the topic is replaced or renamed. Raises TopicDeleted.

        With `topic_id`, it is for another topic of the same table.
        """
        handle = copy.copy(self)
        row = replace(self.row, id=topic_id or self.id, name=visible_name(self.name))
        handle._is_pinned = True
        handle._first_row = None
        if row.id == self.id:
            handle._row = row
        else:
            handle._log = self._log.for_topic(row)
            TopicState.__init__(handle, handle._log, replace(handle._log.row(), name=row.name))
        return handle

    def successor_row(self) -> TopicRow | None:
        """The current topic of this name, if only corrections lie between the two and it keeps this one's offsets."""
        row = self._log.current_row()
        return row if row and row.continues(self._row) and row.keeps_offsets_of(self.id) else None

    def _channels_log(self) -> TopicLog:
        """Returns the log that has the topic's channels and their pause, which a correction moves to the successor.

        The handle itself does not switch, so its offsets stay valid.
        """
        return self._log.for_topic(row) if (row := self.successor_row()) else self._log

    def _handle_of(self, row: TopicRow) -> Self:
        """Returns a handle like this one for another topic of the store."""
        handle = copy.copy(self)
        handle._log = self._log.for_topic(row)
        TopicState.__init__(handle, handle._log, row)
        return handle

    def _move_to_successor(self) -> None:
        """Switches this handle to the topic that a correction has put in place of its own, if there is one."""
        log = self._log
        old_row = self._row
        if (row := self.successor_row()) is None:
            return
        successor = self._handle_of(row)
        if self._switches == "to write":
            successor._first_row = self._first_row or old_row
        if self._log is log:
            vars(self).update(vars(successor))  # in one step, for other threads
        if self._switches == "to consume":
            log.wake_readers()

    def _check_offsets(self, *positions: Any, partitions: Sequence[int] | None = None) -> None:
        """Raises TopicDeleted for an offset that meant another record before this handle switched to a successor."""
        first_row = self._first_row
        if first_row is None:
            return
        continuation = self._row.continuation
        if continuation is None:
            return
        for position in positions:
            for partition in range(len(continuation.floors)):
                offset = position.get(partition, 0) if isinstance(position, Mapping) else position
                is_used = isinstance(offset, int) and offset > 0 and (partitions is None or partition in partitions)
                if not is_used:
                    continue
                translation = translate(self._row, first_row, partition, offset)
                if not translation.is_past_removals or translation.offset != offset:
                    raise TopicDeleted(
                        f"topic {self.name!r} was corrected after this handle was opened, which changed the record at "
                        f"offset {offset}; to use the new offsets, get a handle with store.topic({self.name!r})",
                        topic_id=first_row.id,
                        topic=self.name,
                    )

    def _check_start(self, start: Any, partitions: Sequence[int] | None = None) -> None:
        """Warns if a read starts before rows that a correction removed, so that records may repeat."""
        continuation = self._row.continuation
        if continuation and (continuation.kept or continuation.lowest):
            if partitions is None:
                partitions = range(len(continuation.floors))
            for partition in partitions:
                offset = start.get(partition) if isinstance(start, Mapping) else start
                if isinstance(offset, int) and offset > 0:
                    resume_at(self._row, None, partition, offset)

    def _check_ranges(self, start: Any, end: Any, partitions: Sequence[int] | None) -> None:
        """Raises OffsetOutOfRange if a correction has moved records of the requested range to later offsets."""
        if not isinstance(end, int | Mapping) or not self._row.continuation:
            return
        offsets = functools.cache(self.offsets)

        def current_end(partition: int) -> int:
            return offsets()[partition].end

        ends_without_start = {}
        for partition in range(self.partitions):
            end_offset = _given_offset(end, partition)
            if end_offset is None:
                continue
            start_offset = _given_offset(start, partition)
            is_read = partitions is None or partition in partitions
            if is_read:
                check_range(self._row, partition, start_offset, end_offset, current_end)
            # The ends of the other partitions also show which topic a mapping was taken from.
            if start_offset is None and (is_read or isinstance(end, Mapping)):
                ends_without_start[partition] = end_offset
        check_end_offsets(self._row, ends_without_start)

    def _fixed_handle(self) -> Self:
        """A handle for a lazy read, which a push through this one cannot move to a successor."""
        return copy.copy(self).stay()

    def stay(self) -> Self:
        """Keeps this handle from switching to a successor. Its offsets are then those of its current topic."""
        self._switches = "never"
        self._first_row = None
        return self

    def _on_one_topic[Result](self, call: Callable[[], Result], *, may_switch: bool = False) -> Result:
        """Runs a read, and repeats it if the handle switches to a successor meanwhile.

        If the read raises TopicDeleted, `may_switch` lets the handle switch. A consumer's handle always tries to switch.
        """
        while True:
            log = self._log
            try:
                result = call()
            except JjqError as error:
                if isinstance(error, TopicDeleted) and (may_switch or self._switches == "to consume"):
                    self._switch(log)
                if self._log is log:
                    raise
            else:
                if self._log is log:
                    return result

    def _with_all_partitions[Result](self, plan: Callable[[], Result]) -> Result:
        """Calls `plan` until the partition count is stable, so that no commit's rows in new partitions are missed."""
        while True:
            count = self.partitions
            result = plan()
            if self.partitions == count:
                return result

    def _metadata_of(self, metadata: Sequence[str] | None) -> tuple[str, ...]:
        metadata = unwrap_column(metadata, "metadata must be a list of names")
        return self.check_metadata(_RAW_METADATA if metadata is None and self.schema is None else metadata or ())

    def uses_snapshots(self, *, skip: bool = False) -> bool:
        """Whether the store merges the table, in `read_table`. Only the store can read a base."""
        return self.row.has_snapshots and self._log.reads_tables(skip=skip and not self.row.has_bases)

    def table_snapshots(self) -> list[TableSnapshot]:
        return self._log.snapshots() if self.uses_snapshots() else []

    def sized_snapshots(self) -> list[tuple[TableSnapshot, int]]:
        return self._log.sized_snapshots() if self.uses_snapshots() else []

    def read_table(self, request: TableRead) -> Iterator[pa.RecordBatch]:
        return self._log.read_table(self, request)

    def snapshot_outlines(self, snapshots: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
        return self._log.outlines(self, snapshots, columns)

    def past_state(self, ts_us: int) -> PastState:
        return self._log.past_state(self, ts_us)

    def feed_versions(self, after: int | Mapping[int, int], count: int, record: bool, with_times: bool) -> FeedPage:
        return self._log.feed_versions(after, count, record=record, with_times=with_times)

    def visible_ends(self, ts_us: int) -> tuple[list[int], bool]:
        return self._log.visible_ends(ts_us)

    def _base_snapshots(self) -> dict[int, TableSnapshot]:
        snapshots = self.table_snapshots() if self.row.has_bases else []
        return {snapshot.partition: snapshot for snapshot in snapshots if snapshot.is_base}


def _given_offset(position: Any, partition: int) -> int | None:
    """Returns a position's value for one partition, if that is a plain offset."""
    offset = position.get(partition) if isinstance(position, Mapping) else position
    return offset if isinstance(offset, int) and offset >= 0 else None


class LogAccess:
    """Plans and reads a topic's records. With `skip`, it logs lost and damaged ones instead of raising an error."""

    def __init__(self, topic: TableSource, skip: bool) -> None:
        self.topic = topic
        self.skip = skip

    def strict(self) -> LogAccess:
        """The same access without `skip`."""
        return LogAccess(self.topic, False)

    def with_store(self) -> LogAccess:
        return self

    def report_loss(self, error: DataLoss) -> None:
        if not self.skip:
            raise error
        _logger.warning("%s", error.message)

    def slices(self, ranges: Sequence[tuple[TablePart, int, int]], /) -> list[list[Slice]]:
        """Returns the log slices of each `(part, start, end)` range. Intact ranges are planned in a single call."""
        intact_slices = self.topic._log.plan_intact(
            {p.partition: (start, end) for p, start, end in ranges if start < end}
        )
        plans = []
        for part, start, end in ranges:
            slices = (
                (intact_slices.get(part.partition) or self._plan_with_loss(part.partition, start, end))
                if start < end
                else []
            )
            if slices and part.lineage is not None and slices[0].lineage > part.lineage:
                # The partition may have lost records since the part was planned. This call only checks for that.
                self.topic._plan(part.partition, slices[0].start, end, part.lineage, skip_lost=True)
            plans.append(slices)
        return plans

    def _plan_with_loss(self, partition: int, start: int, end: int) -> list[Slice]:
        try:
            return plan_or_raise(self.topic, partition, start, end)
        except (DataLoss, DamagedSegment) as error:
            if not self.skip or (isinstance(error, DataLoss) and self._can_recover()):
                raise
        return plan_skipping_loss(self.topic, partition, start, end)

    def _can_recover(self) -> bool:
        """Whether planning again may find the rows of missing records, which must then not be skipped."""
        return False

    def read(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        def read_strictly(slices: Sequence[Slice]) -> Iterator[pa.RecordBatch]:
            return self._read_strictly(slices, user_schema, metadata, SEALED_BATCH_BYTES)

        return (
            read_skipping_loss(self.topic, slices, read_strictly, self._can_recover)
            if self.skip
            else read_strictly(slices)
        )

    def _read_strictly(
        self, slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]:
        return self.topic.reader.read(slices, user_schema, metadata, target_bytes)
