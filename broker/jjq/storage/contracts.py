"""The protocols that a storage backend implements. `directory/` and `postgres/` are the two backends.

An operation names all its partitions, ranges or files, so that a remote database can answer in one statement and a
bucket can work concurrently. Unless a method says otherwise, it is thread-safe, raises TopicDeleted if its topic is gone,
and raises StoreError if the store cannot be reached.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, NamedTuple, Protocol

import pyarrow as pa

from jjq.base.shared_calls import RetryPolicy
from jjq.catalog.base import Catalog
from jjq.catalog.rows import Positions, Statements
from jjq.errors import DamagedSegment
from jjq.format.requests import Append, TopicAppend
from jjq.format.sealed import SealedReader, SealedWriter
from jjq.format.stream import StreamReader
from jjq.history.failovers import Failover
from jjq.history.versions import Change
from jjq.model import PartitionOffsets, Segment, Slice, StagedFile, TableSnapshot, TopicOffsets, TopicRow
from jjq.reports import VerifyReport
from jjq.storage.bucket.cold import ColdStore
from jjq.storage.cluster import Cluster
from jjq.storage.coordinator import Coordinator
from jjq.storage.lifecycle import Lifecycle
from jjq.storage.objects import ObjectUpload
from jjq.storage.reused_files import SegmentCopier
from jjq.storage.space import Space, StoreUsage
from jjq.storage.statistics import StoreFigures
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import Batches, Housekeeping, Inspection, MaintenanceRun, PartitionSegments, Rewrite

# Appending


class PartitionAppender(Protocol):
    """The shortest path for a push to one partition. See `Appender.append` for durability and errors."""

    def append(self, request: Append) -> None: ...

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
        """Appends one value without headers, at the store's time. Returns its offset and timestamp."""


class Appender(Protocol):
    @property
    def partitions(self) -> Mapping[tuple[str, int], PartitionAppender]:
        """By topic ID and partition. A lookup raises StoreClosed or StoreReadOnly."""

    def append(self, topic_id: str, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        """Appends (partition, request) pairs, in order within each partition, and sets their offsets and timestamps.

        The records are as durable on return as the topic promises. Raises MorePartitions, having written nothing, if
        the topic has more than `partition_count` partitions; 0 skips that check.

        Each request is atomic, but the set is not. After an error, the requests with an offset were written, those with
        an `error` took part in the write that failed, and the others were not attempted.
        """

    def append_topics(self, writes: Sequence[TopicAppend]) -> None:
        """`append` for different topics, which share syncs or round trips. Each gets its own error."""

    def roll(self, topic: TopicRow, now: int) -> int:
        """Closes the active segments that are past their age. Returns their number."""

    def roll_early(self, topic: TopicRow, partitions: Sequence[int], now: int) -> int:
        """Closes the active segments of at least these partitions, unless they are empty. Returns their number."""

    def forget(self, topic_ids: Collection[str]) -> None:
        """Frees what this process holds for deleted topics."""


class TopicLock(Protocol):
    """Excludes appends, commits and other changes of one topic."""

    def close_active(self, reason: str) -> None:
        """Closes the active segments and adds them to the catalog."""

    def save(self, row: TopicRow, also: Callable[[Statements], None] | None = None) -> None:
        """Stores a new definition after `close_active`, also in any copy that is kept outside the catalog.

        `also` runs first in the same transaction.
        """

    def renaming(self) -> AbstractContextManager[None]:
        """Surrounds a transaction that may rename the topic, and updates any copy that is kept outside the catalog."""

    def drop(self, due_at: int) -> None:
        """Deletes the topic, even if it is damaged. Its files stay until `due_at`."""


class TopicAdmin(Protocol):
    """Changes to topics. Each is durable when its call or block ends."""

    def create(self, row: TopicRow) -> bool:
        """Creates a topic. Returns False, without changes, if the name or ID is taken."""

    def lock(self, topic_id: str, *, deleting: bool = False) -> AbstractContextManager[TopicLock]:
        """Waits for running writes, and wakes the topic's readers afterwards. Run the block under `Catalog.retry`."""

    def lock_versions(self, topic_id: str) -> AbstractContextManager[object]:
        """Excludes whatever records a version of the topic. Unlike `lock`, it need not hold up any push."""

    def lock_all(self, topic_ids: Iterable[str]) -> AbstractContextManager[Mapping[str, TopicLock]]:
        """`lock` for several topics, by ID."""

    def save_copy(self, topic_id: str) -> None:
        """Updates any copy of a topic's metadata that is kept outside the catalog. Maintenance repeats a failed call."""

    def offsets(self, names: Sequence[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]:
        """See `Store.offsets`."""

    def used_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        """The space that each topic takes outside a cold store, including files that are staged but not committed."""

    def modified_us(self, topic_id: str) -> int:
        """When any partition was last written."""


# Reading


class OffsetRange(NamedTuple):
    partition: int
    start: int
    end: int


class StreamRange(NamedTuple):
    segment: Segment
    start: int
    end: int


class Coverage(NamedTuple):
    """The segments that overlap a range, including the active one, and the partition's offsets at the same moment.

    `offsets.end` may be too low if the range ends before it or has lost its start.
    """

    offsets: PartitionOffsets
    segments: list[Segment]


class SegmentLocation(NamedTuple):
    """See `SegmentInfo`."""

    path: str | None
    local: bool
    cold_path: str | None


# Returns a segment's cached stream reader, and calls its argument to open one if there is none.
type StreamCache = Callable[[Callable[[], StreamReader]], StreamReader]


class LiveSegments(Protocol):
    """Reads the active segments that this process has open, without the catalog. A backend need not keep any."""

    def mapped_bytes(self, partition: int, uuid: str) -> int | None:
        """The mapped bytes of a segment, or None if it is not the last known active one."""

    def segments(self, partition: int) -> list[Segment]:
        """A list with the last known active segment, if any. Only its ID and base offset are filled in."""

    def tail(
        self, partition: int, offset: int, rows: int, user_schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> pa.RecordBatch | None:
        """Up to `rows` records at `offset`. After None there may still be records, which a planned read finds."""

    def read_single_rows(
        self, partition: int, offset: int
    ) -> tuple[list[tuple[int, bytes | None, bytes | None]], bool]:
        """See `StreamReader.read_single_rows`. If it returns no records, use `tail`."""


class BulkReads(Protocol):
    """Answers for any number of topics and partitions in one round trip. Ranges come with their topics' IDs."""

    def cover(self, ranges: Sequence[tuple[str, OffsetRange]]) -> tuple[list[Coverage | None], dict[str, str]]:
        """Like `SegmentSource.cover`, at one moment and with exact ends. A deleted topic gives None.

        Also returns the current names by topic ID.
        """

    def scan(self, ranges: Sequence[tuple[str, StreamRange]]) -> list[Batches]:
        """Fetches the ranges now. Each result is like that of `scan_stream`, and raises its own errors when read."""

    def seek(self, topic_id: str, segments: Sequence[Segment], ts: int) -> dict[str, int]:
        """The results of `seek_stream` by segment ID, without the segments that are gone."""


class ReadAhead(NamedTuple):
    """How far consumers read ahead, which depends on what a read costs."""

    max_bytes: int  # across all partitions
    recheck_s: float  # how long buffered records may delay a check of the other partitions
    ordered_surplus: int  # how many times the wanted records an ordered channel reads, to find enough keys


class TopicEndOffsets(NamedTuple):
    definition: TopicRow
    offsets: dict[int, PartitionOffsets]  # by partition, in ascending order


class SegmentSource(Protocol):
    """Finds and opens the segments of one topic. A *stream* is an active or rolled segment.

    Opening or reading a segment raises FileNotFoundError if it is gone, and DamagedSegment if it fails a check.
    """

    @property
    def live(self) -> LiveSegments: ...

    @property
    def bulk(self) -> BulkReads | None:
        """The same for all topics of a store. None unless each call is a round trip."""

    @property
    def read_ahead(self) -> ReadAhead: ...

    @property
    def planned_on(self) -> str:
        """The value of `Slice.planned_on`."""

    def offsets(self, partitions: Sequence[int]) -> list[PartitionOffsets]:
        """The current offsets and lineage of each partition."""

    def state(self, partitions: Sequence[int]) -> TopicEndOffsets:
        """Like `offsets` for one or more ascending partitions, with the topic's definition from the same query."""

    def cover(self, ranges: Sequence[OffsetRange]) -> list[Coverage]:
        """The segments of each range."""

    def lineage(self, partition: int, offset: int) -> int:
        """The current lineage. An `offset` beyond the end is a reason to check for a failover first."""

    def first_segments_since(self, partitions: Sequence[int], ts: int, *, closed: bool) -> list[Segment | None]:
        """The first segment of each partition that may have a timestamp of at least `ts`. `closed` skips the active."""

    def await_writes(self, partitions: Sequence[int], ts: int) -> None:
        """Waits until the store's clock has passed `ts`, and every write that read it earlier is visible or has failed.

        Returns at once if `ts` is more than a moment ahead. Works without the right to write.
        """

    def active_bytes(self, partitions: Sequence[int]) -> list[int | None]:
        """The visible size of each partition's active segment, or None if it has none."""

    def list_segments(self, partitions: Sequence[int]) -> list[tuple[list[Segment], str | None]]:
        """All segments of each partition, and the ID of the one that still takes appends."""

    def find_dropped(self, partition: int, offset: int) -> Segment | None:
        """The newest rewritten segment with an offset that has left the log, if its file still awaits deletion."""

    def open_sealed(self, partition: int, segment: Segment) -> SealedReader: ...

    def scan_stream(self, log_slice: Slice, segment: Segment, start: int, end: int, cache: StreamCache) -> Batches:
        """Verified, untrimmed batches that cover `[start, end)`, which lies within `log_slice`."""

    def preload_stream(self, partition: int, segment: Segment, cache: StreamCache) -> None:
        """Prepares a later `scan_stream`, if that makes it faster."""

    def seek_stream(self, partition: int, segment: Segment, ts: int) -> int | None:
        """The first offset of a stream with a timestamp of at least `ts`."""

    def stream_appended_at(self, log_slice: Slice, segment: Segment) -> int | None:
        """When the first record of `log_slice` was appended to its stream, or None if that is not recorded."""

    def stream_ranges(self, log_slice: Slice, segment: Segment, since: int, until: int) -> list[tuple[int, int]]:
        """The offset ranges of `log_slice` that may have a timestamp in `[since, until)`."""

    def find_append(self, partition: int, producer: bytes, sequence: int, since: int) -> tuple[int, int] | None:
        """The first offset and timestamp of a tagged append at or after `since`. Raises InconclusiveSearch."""

    def locate(self, partition: int, segment: Segment) -> SegmentLocation: ...

    def missing_error(self, partition: int, segment: Segment, start: int, end: int) -> DamagedSegment:
        """The error for offsets that the catalog lists in a segment, but that are not there."""

    def close(self) -> None:
        """Closes open files. The next read reopens them."""

    def after_fork(self) -> None: ...


class InconclusiveSearch(Exception):
    """Part of the searched range is gone, or no longer carries producer IDs."""


# Writing sealed files


class CommitBatch(NamedTuple):
    """The arguments of one commit. `also` runs in its transaction, and rolls it back by raising.

    It receives the offsets of the committed records. `scope` names what `also` changes, as in `Driver.scoped`.
    `check` runs before any change, while the written partitions are locked. It may read them, and refuses by raising.
    """

    staged: Sequence[StagedFile]
    writer: tuple[str, int, str | None] | None  # writer ID, batch ID, query ID
    run_id: str | None
    also: Callable[[Statements, Positions], None] | None
    scope: str | None
    check: Callable[[], None] | None = None
    changes: Mapping[str, Change] = frozendict()  # by the ID of each topic that gets a version
    is_checked: bool = False  # the caller has passed the files to `SegmentSink.check`

    def rows_by_partition(self, topic_id: str) -> Counter[int]:
        """The number of records for each partition of a topic."""
        counts = Counter[int]()
        for file in self.staged:
            if file.topic_id == topic_id:
                counts[file.partition] += file.rows
        return counts


class CommitResult(NamedTuple):
    """The assigned offsets. Without a `transaction`, they are those of an earlier commit of the writer's batch."""

    positions: Positions
    transaction: str | None


class FileOwner(NamedTuple):
    """The write that a staged file belongs to. Once that is over, the file may be removed unless it was committed."""

    batch: tuple[str, int] | None = None  # the writer's ID and the batch's number
    statement_id: str | None = None  # see `plans/statements.py`


NO_OWNER = FileOwner()


class SegmentSink(Protocol):
    """Writes sealed files, which stay invisible until a commit or `Catalog.swap` adds them."""

    @property
    def takes_rows(self) -> bool:
        """Whether a commit also accepts `StagedRows`."""

    def location(self, topic_id: str, partition: int) -> Path:
        """Where files are written, for errors."""

    def create(
        self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None, owner: FileOwner
    ) -> SealedWriter:
        """Starts a staged file. Maintenance removes it if it is never committed. Raises OSError."""

    def abandon(self, file: SealedWriter) -> None:
        """Removes an unfinished file."""

    def offload(self, staged: Sequence[StagedFile], owner: FileOwner) -> None:
        """Frees the temporary space of finished files ahead of `persist`, if they use any."""

    def persist(self, staged: Sequence[StagedFile], owner: FileOwner = NO_OWNER) -> list[StagedFile]:
        """Makes finished files durable, so that any process can commit them. Returns them, perhaps with new IDs."""

    def local_copy(self, file: StagedFile) -> AbstractContextManager[Path]:
        """A persisted file on this machine's disk. Raises FileNotFoundError."""

    def open_staged(self, file: StagedFile, schema: pa.Schema) -> SealedReader:
        """A reader of a persisted file, whose offsets start at 0. Raises FileNotFoundError or DamagedSegment."""

    def check(self, staged: Sequence[StagedFile]) -> None:
        """Checks staged files early, so that a commit under a lock skips this slow step. Raises StagedFileMissing."""

    def commit(self, batch: CommitBatch) -> CommitResult:
        """Durably appends all files in order, applies the schemas that they propose, and records the writer's batch.

        Raises StagedFileMissing, WriterConflict or SchemaMismatch without changing anything.
        """

    def are_committed(self, staged: Sequence[StagedFile]) -> bool:
        """Whether all these files are known to have been committed."""

    def discard(self, staged: Sequence[StagedFile]) -> None:
        """Removes the files that no commit has taken."""

    def discard_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        """Removes a statement's files that no commit has taken, at least in these topics. They may be unfinished."""

    def create_rewrite(self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None) -> SealedWriter:
        """Starts a file that will replace segments. The caller runs maintenance or repair. Raises OSError."""

    def persist_rewrites(self, rewrites: Sequence[Rewrite]) -> list[list[Segment]]:
        """Makes finished outputs durable, and returns them as the catalog must record them. Raises OSError."""

    def persist_snapshots(self, snapshots: Sequence[TableSnapshot]) -> list[TableSnapshot]:
        """`persist_rewrites` for the snapshots of one topic, in files from `create_rewrite`. Raises StoreError."""

    def discard_rewrite(self, topic_id: str, partition: int, uuids: Sequence[str]) -> None:
        """Removes outputs that the catalog has not taken. Raises OSError."""

    def share_rewrite(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> list[Rewrite]:
        """Durably makes the only output of each of `rewrites` another name of the persisted output of `source`.

        Returns the rewrites as the catalog must record them, without those that cannot share the file.
        """

    def discard_shared(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> None:
        """Removes the names from `share_rewrite` that the catalog has not taken. Raises OSError."""


class LargeObjects(Protocol):
    """Large objects, by SHA-256."""

    @property
    def keeps_local_copy(self) -> bool:
        """Whether a new object is on local disk until maintenance archives it."""

    def location(self, digest: str) -> str | Path: ...

    def upload(self) -> AbstractContextManager[ObjectUpload]:
        """A new object, which is discarded at the end of the block unless it was kept."""

    def open(self, digest: str) -> IO[bytes]:
        """Verifies and opens an object. Raises InvalidArgument if it is missing, or DamagedSegment."""

    def remove(self, digest: str) -> None:
        """Removes an object. It runs in the transaction that drops the object's row, so it makes no request."""

    def has_unfinished(self) -> bool:
        """Whether `remove_unfinished` may find anything."""

    def remove_unfinished(self) -> None:
        """Removes interrupted uploads. The caller holds the objects lock exclusively."""


# The store


class WatchedTopic(Protocol):
    @property
    def row(self) -> TopicRow: ...


class Storage(Protocol):
    """An open store. It is usable in a forked child after `after_fork`."""

    id: str
    identity: str  # equal for all handles of one store in a process
    boot_id: str  # ephemeral topics end when it changes
    lifecycle: Lifecycle
    catalog: Catalog
    metadata: TopicCache
    cold: ColdStore
    tail_caches: TailCaches

    @property
    def coordinator(self) -> Coordinator: ...
    @property
    def cluster(self) -> Cluster | None:
        """The brokers, if the store can have several."""

    @property
    def retry_policy(self) -> RetryPolicy | None:
        """How long calls wait in an outage, if they do."""

    @property
    def topics(self) -> TopicAdmin: ...
    @property
    def appender(self) -> Appender: ...
    @property
    def sink(self) -> SegmentSink: ...
    @property
    def copier(self) -> SegmentCopier: ...
    @property
    def objects(self) -> LargeObjects: ...

    def source(self, topic_id: str, name: str) -> SegmentSource:
        """A new source, which the caller closes."""

    def now_us(self) -> int:
        """The time on the clock that all users of the store share. Every decision about time uses it."""

    def segments(self, topic: TopicRow, partition: int) -> PartitionSegments: ...

    def housekeeping(self, run: MaintenanceRun) -> Housekeeping: ...

    def inspection(self, report: VerifyReport) -> Inspection: ...

    def figures(self, topic_id: str | None) -> StoreFigures | None:
        """The statistics of one topic or of all, or None if the caller has to visit each topic and consumer."""

    def failovers(self) -> list[Failover]:
        """Returns the periods in which a shared store's database may have lost writes."""

    def is_unwritten_copy(self) -> bool:
        """Whether this is a backup, or a store restored from one, that has no records of its own."""

    def set_maintainer(self, maintain: Callable[[], list[str]], is_scheduled: Callable[[], bool]) -> None:
        """Lets a writer run maintenance, which returns its errors, when records are waiting for compaction."""

    def set_cold_store(self, url: object, *, adopt: bool) -> None:
        """See `Store.set_cold_store`."""

    def partition_dir(self, topic_id: str, partition: int) -> Path:
        """Returns a partition's directory. Raises InvalidArgument if the store has none."""

    def counted_bytes(self, topic_id: str, partition: int, segments: Sequence[Segment]) -> list[int]:
        """The sizes by which reads and merges of some ordered segments are planned.

        A directory counts bytes before compression. A shared store counts stored bytes, because its cost is the transfer.
        """

    def usage(self) -> StoreUsage:
        """The space that the store takes."""

    @property
    def space(self) -> Space | None:
        """The free space on the store's disks, if it has a directory."""

    def free_bytes(self) -> int:
        """How much more can be pushed before pushes fail for lack of room."""

    def temporary_file(self) -> IO[bytes]:
        """An unnamed file with room for a large object. Raises OSError."""

    def probe(self) -> None:
        """Checks that the store is usable. Raises JjqError or OSError."""

    def begin_close(self) -> None:
        """Stops waiting out failures, so that consumers and background work can end."""

    def close(self) -> None:
        """Waits for running appends, makes them durable and releases the store."""

    def after_fork(self) -> None:
        """Recreates locks and connections in a forked child, without releasing the parent's."""
