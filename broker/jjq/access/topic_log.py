"""What a backend provides for one topic. `Topic` checks the arguments before it calls these interfaces."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.access.objects import ObjectRecord, ObjectSource
from jjq.access.stage import CommitRequest, Stage
from jjq.access.topic_state import DefinitionSource, TopicState
from jjq.base.shared_calls import SharedCalls
from jjq.errors import JjqError
from jjq.filters.probe import Probe
from jjq.format.changed_offsets import ChangedBlock, ChangedRange
from jjq.format.requests import Append, TopicAppend
from jjq.format.statistics import Bounds, ColumnTest, Outline
from jjq.history.continuation import CopiedPartition
from jjq.history.failovers import Failover
from jjq.history.stream_state import StreamState
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import FeedPage, ReplacedBy, Version, WriteDetails
from jjq.model import (
    Commit,
    PartitionOffsets,
    PastState,
    Position,
    SegmentInfo,
    Slice,
    TableRead,
    TableSnapshot,
    TopicRow,
)


class KeyRead(NamedTuple):
    """A lookup of at least one key in a keyed topic. `skip` is the policy for data loss."""

    definition: TopicRow  # from which `user_schema` was chosen
    keys: pa.Array  # distinct record keys
    user_schema: pa.Schema
    metadata: tuple[str, ...]
    skip: bool


class ValueAppender(Protocol):
    def append_value(
        self,
        version: int,
        value: bytes,
        partition_count: int,
        key: bytes | None,
        push_id: tuple[bytes, int],
        topic_name: str,
        /,
    ) -> tuple[int, int]:
        """The fast path of `TopicLog.append` for one plain value. Returns its offset and timestamp.

        A broker passes `push_id`, the producer ID and sequence by which it recognises a resent push.
        """


class TopicReader(Protocol):
    """Plans and reads the records of one topic."""

    def offsets(self, partition: int) -> PartitionOffsets:
        """The partition's current offsets and lineage."""

    def plan(
        self, partition: int, start: int, end: int, *, lineage: int | None = None, skip_lost: bool = False
    ) -> list[Slice]:
        """Ordered slices that cover `[start, end)`. Raises DataLoss for missing records unless `skip_lost` is set."""

    def plan_all(self, ranges: Sequence[Sequence[int]]) -> list[list[Slice] | None]:
        """Plans each `(partition, start, lineage, end, lineage)`. None means missing records or reused offsets."""

    def read(
        self, slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]:
        """Verified batches of about `target_bytes`, with the `user` columns followed by `metadata`."""

    def seek_time(self, partition: int, ts: int) -> int | None:
        """The first offset whose timestamp is at least `ts` microseconds, if any."""

    def check_lineage(self, partition: int, offset: int, lineage: int) -> int | None:
        """The first reused offset if a later lineage began before `offset`, otherwise None."""

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        """Prunes the parts that have no timestamp in `[since, until)`. Other records may remain."""

    def where(self, slices: Sequence[Slice], tests: Sequence[ColumnTest]) -> list[Slice]:
        """Prunes the parts whose min/max statistics fail a test. Other records may remain."""

    def matching(self, slices: Sequence[Slice], probe: Probe) -> list[Slice]:
        """Prunes the batches without a match by reading a filter's columns, where that saves work."""

    def bounds(
        self, slices: Sequence[Slice], names: Sequence[str], *, batches: bool
    ) -> Iterator[tuple[int, int, int, tuple[Bounds | None, ...]]]:
        """Yields the partition, start, end and column statistics of each sealed file, or of each of its batches."""

    def close(self) -> None:
        """Closes open files. The next read reopens them."""


class TopicLog(DefinitionSource, Protocol):
    """The operations behind one `Topic` handle."""

    append_bytes: int = 32 << 20  # a larger table is staged, which holds no lock while it is written
    is_remote: bool = False  # a broker does the work
    shared_calls: SharedCalls  # of the whole store

    @property
    def reader(self) -> TopicReader:
        """The topic's reader. Raises StoreClosed."""

    def appender(self, partition: int) -> ValueAppender:
        """The partition's writer. It bypasses the bound of an ephemeral topic."""

    def append(self, partition: int, request: Append) -> None:
        """Appends atomically, as durably as `sync` promises, and sets the request's offset and timestamp.

        Raises MorePartitions, without appending, if `request.partition_count` is no longer the partition count.
        """

    def append_all(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        """Appends (partition, request) pairs, in one commit if the backend can. See `Appender.append`."""
        for partition, request in requests:
            request.partition_count = partition_count
            try:
                self.append(partition, request)
            except JjqError as error:
                request.error = error
                raise
            # 0 skips the check of the partition count, so that new partitions cannot fail a partly written push.
            partition_count = 0

    def append_topics(self, writes: Mapping[TopicLog, TopicAppend]) -> None:
        """`append_all` for several topics of this store, in one message and one round of syncs where possible."""
        for log, write in writes.items():
            with write.recording_error():
                log.append_all(write.requests, write.partition_count)

    def stage(self, default_partition: int) -> Stage:
        """See `Store.stage`."""

    def commit(self, request: CommitRequest) -> Commit:
        """See `Store.commit`."""

    def push_file(self, source: ObjectSource, record: ObjectRecord, push: Callable[..., Position]) -> Position:
        """Stores an object and then its record, for which the backend may use `push`, the handle's `Topic.push`."""

    def offsets(self, topic: TopicState) -> list[PartitionOffsets]:
        """See `Topic.offsets`."""

    def offset_for_timestamp(self, topic: TopicState, ts_us: int) -> dict[int, int | None]:
        """See `Topic.offset_for_timestamp`."""

    def resolve(
        self, topic: TopicState, position: Any, end: bool, partitions: Sequence[int] | None, closed: bool
    ) -> dict[int, int]:
        """See `Topic.resolve`."""

    def past_state(self, topic: TopicState, ts_us: int) -> PastState:
        """The topic just before a time, once the writes that were running then have ended."""

    def versions(self, count: int | None = None, newest: int | None = None) -> list[Version]:
        """The last `count` versions of the topic's table up to a number, newest first.

        Without `newest`, it first records a version for any pushes since the last one, if it may write.
        """

    def find_replaced(self, by: ReplacedBy, value: str | int) -> list[str]:
        """Returns the IDs of the table's retained replaced topics that match a value.

        By "id", their IDs begin with the value. By "original", a revert has made them as copies of the topic with that
        ID, and the newest comes first. By "time", the result is the topic that had the table's rows then, which may
        also be this one.
        """

    def version_details(self, oldest: int = 0, statement_id: str | None = None) -> dict[int, WriteDetails]:
        """The details of the table's versions from the number `oldest` on, or of the one that a statement wrote."""

    def feed_versions(
        self, after: int | Mapping[int, int], count: int, *, record: bool = False, with_times: bool = False
    ) -> FeedPage:
        """This topic's last version up to a number or to offsets, and `count` later ones, even if they are not listed.

        With `record`, it first records a version for any pushes since the last one, unless the store is read-only.
        If `after` has all partitions and lies among those pushes, that version ends there.
        """

    def visible_ends(self, ts_us: int) -> tuple[list[int], bool]:
        """Returns the end offsets of the records visible before a time, and whether they are known to be exact."""

    def failovers(self) -> list[Failover]:
        """See `Storage.failovers`."""

    def for_topic(self, row: TopicRow) -> TopicLog:
        """The log of another topic in the same store."""

    def current_row(self) -> TopicRow | None:
        """The topic that now has this one's name, if any."""
        return None

    def wake_readers(self) -> None:
        """Wakes this process's waiting consumers of the topic, so that they listen to its successor."""
        return

    def begin_copy(
        self,
        copied_partitions: Sequence[CopiedPartition],
        removed: int | None,
        is_strict: bool,
        block_count: int | None = None,
        blocks: Sequence[ChangedBlock] = (),
    ) -> None:
        """Tells the empty draft of a correction what it will hold. `removed` is that of the read point.

        `block_count` is the number of all blocks of its bitmaps, or None if it has no bitmaps. `blocks` are those that
        `add_changed_blocks` has not stored.
        """

    def add_changed_blocks(self, blocks: Sequence[ChangedBlock]) -> None:
        """Stores some of a correction's bitmaps with its draft, before `begin_copy`."""

    def changed_ranges(self) -> list[ChangedRange] | None:
        """The ordered ranges of the replaced topic in which the correction that created this topic changed records.

        None means that the topic has no bitmaps: it is no such correction, or is from an earlier release, or they were
        lost in a repair or deleted with the replaced topic. A correction that changed no record has an empty list.
        """

    def changed_blocks(self, ranges: Sequence[ChangedRange]) -> list[ChangedBlock]:
        """The block of each of some `changed_ranges`, in one round trip. Raises DataLoss if one is gone.

        The store reads all blocks from the lowest range to the highest, so ask for neighbours.
        """

    def note_backdated(self, offset_ranges: Sequence[BackdatedRange], if_carried: bool) -> None:
        """Tells a draft which of its rows will be backdated. The offsets count back from its ends at the swap.

        With `if_carried`, a partition's range applies only if the swap carries over records, which go before it.
        """

    def set_following(self, subscriber: str, follows: bool, stream: StreamState | None) -> None:
        """Lets a replacement move a subscriber to the new topic, instead of raising TopicInUse.

        `stream` describes the Spark stream that moves the subscriber.
        """

    def read_range(self, start: Any, end: Any, **selection: Any) -> tuple[dict[int, int], pa.RecordBatchReader] | None:
        """Lets a backend plan a whole `Topic.read` in one round trip. None leaves the planning to `Topic`.

        Returns the first offset of each partition that has rows, and the rows.
        """
        return None

    def plan_intact(self, ranges: Mapping[int, tuple[int, int]]) -> dict[int, list[Slice]]:
        """Lets a backend plan `[start, end)` of several partitions together. It may omit any, and omits any with a gap."""
        return {}

    def reads_tables(self, *, skip: bool) -> bool:
        """Whether to use the next methods rather than scan the log, given the policy for data loss."""
        return True

    def snapshots(self) -> list[TableSnapshot]:
        """The current snapshots."""

    def sized_snapshots(self) -> list[tuple[TableSnapshot, int]]:
        """The current snapshots, each with the size by which its reads are planned."""

    def read_table(self, topic: Any, request: TableRead) -> Iterator[pa.RecordBatch]:
        """The rows of each part in offset order, whichever snapshots exist. `topic` is the refreshed `Topic`.

        It plans before it returns, and raises DataLoss then.
        """

    def read_keys(self, topic: Any, request: KeyRead) -> list[pa.RecordBatch] | None:
        """The current rows of the keys in any order, checking the definition and the log's ends in one round trip.

        None means that the caller must refresh `topic` and use `read_table`.
        """
        return None

    def outlines(self, topic: Any, snapshots: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
        """The batches of snapshots by ID, for splitting and pruning a read. Those that are unusable have none."""

    def segments(self, topic: TopicState, partition: int | None) -> list[SegmentInfo]:
        """See `Topic.segments`."""

    def describe(self, topic: TopicState) -> dict[str, Any]:
        """See `Topic.describe`."""

    def directory(self, partition: int) -> Path:
        """Returns a partition's local directory. Raises InvalidArgument if it has none."""

    def is_paused(self) -> bool:
        """See `Topic.paused`."""

    def set_paused(self, paused: bool) -> None:
        """See `Topic.pause`."""

    def empty(self, topic: TopicState) -> None:
        """See `Topic.empty`."""

    def trim(self, topic: TopicState, offsets: Mapping[int, int]) -> dict[int, int]:
        """See `Topic.trim`. The offsets are not beyond the ends of their partitions."""

    def is_short_of_space(self) -> bool:
        """Whether the store's disk is nearly full. Through a broker, it needs the right to trim the topic."""

    def delete_backdated(self, topic: TopicState, times: Mapping[int, str]) -> None:
        """Deletes the backdated rows that are older than their partition's time but follow a newer record.

        This is a correction, so the topic gets a successor.
        """
