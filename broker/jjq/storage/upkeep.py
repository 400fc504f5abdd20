"""The protocols through which maintenance and verification use a storage backend."""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import pyarrow as pa

from jjq.catalog.rows import PartitionRow
from jjq.config import DAY_US, TopicConfig
from jjq.format.sealed import SealedReader
from jjq.model import ChannelRow, Segment, TopicRow
from jjq.reports import MaintenanceReport, Progress

FAN_IN = 8  # how many small sealed neighbours are worth merging
URGENT_BACKLOG = 1 / 16  # above this fraction of its limit, the backlog does not wait for the next run
_MAX_PERIODS = 1000
SYNC_BYTES = 16 << 20  # of outputs that share their syncs in a directory. A writer's sync may have to wait for them.
STAGED_US = 7 * 86_400_000_000  # how long a staged file waits for its commit
Batches = Iterator[tuple[int, pa.RecordBatch]]  # verified batches with their base offsets


def merge_period_us(config: TopicConfig) -> int | None:
    """The length of the periods whose records compaction keeps apart, if the topic's records expire with age."""
    if config.history_us is not None:
        return config.history_step_us
    if config.retention_us is None:
        return None
    # A segment age of a minute, chosen to archive records soon, must not leave a file for each minute of a year.
    return max(config.roll_age_us, min(DAY_US, config.retention_us // _MAX_PERIODS))


@dataclass(frozen=True, slots=True)
class ActiveEnd:
    """The end of an active segment, and whether it is closed or awaits recovery."""

    offset: int
    position: int
    closed: bool
    unrecovered: bool


class Rewrite(NamedTuple):
    """Adjacent segments, and the finished files that will replace them."""

    topic_id: str
    partition: int
    inputs: Sequence[Segment]
    outputs: Sequence[Segment]


class ExpiredSegments(NamedTuple):
    """The oldest segments of a partition that exceed a retention limit: their number, and where the first and last end."""

    topic_id: str
    partition: int
    segments: int
    first_end: int
    end: int


class CompactableSegments(NamedTuple):
    """Consecutive segments that compaction should consider, and the IDs of those that it must leave alone."""

    row: PartitionRow
    segments: list[Segment]
    skipped_ids: set[str]


class PartitionSegments(Protocol):
    """Reads and checks entire segments of one partition. Reads and checks raise DamagedSegment or OSError."""

    topic: TopicRow
    partition: int

    def location(self, segment: Segment) -> str:
        """Names a segment's file for messages."""

    def active_location(self, row: PartitionRow) -> str: ...

    def scan(self, segment: Segment) -> Batches: ...

    def opener(self, segment: Segment) -> Callable[[], SealedReader] | None:
        """A call that opens a segment in object storage, or None if the segment is not there.

        That call and later checks of the segment do not use the catalog, so they may run in `ObjectStore.map`.
        """

    def check_exists(self, segment: Segment) -> None: ...

    def check(self, segment: Segment, on_bytes: Callable[[int], None]) -> None:
        """Reads every copy of a closed segment in full and compares it with its catalog row."""

    def check_active(self, row: PartitionRow, on_bytes: Callable[[int], None]) -> ActiveEnd: ...

    def active_warnings(self, row: PartitionRow, end: ActiveEnd) -> Iterator[str]:
        """Describes harmless irregularities of an active segment that passed its check."""


class MaintenanceRun(NamedTuple):
    """The settings of one run, and the report in which it counts its work."""

    report: MaintenanceReport
    progress: Progress | None
    grace_us: int | None  # how long files outlive their rows, if not the default
    now: Callable[[], int]
    stop: threading.Event | None  # given in background runs
    release_files: Callable[[str], object]  # closes this process's cached copy of a segment, given by ID
    active_bytes: Callable[[TopicRow, PartitionRow], int | None]  # None for a segment without records
    may_remove: Callable[[str], bool] | None = None  # a vacuum removes only the obsolete files with these paths or keys


class PendingUpload(NamedTuple):
    key: str
    began_at: int
    is_rewrite: bool  # of a topic's own files, such as a merge or a base snapshot
    has_writer: bool  # it is part of an exactly-once writer's batch, such as a stream's micro-batch


class Housekeeping(Protocol):
    """The backend's part of one maintenance run. The caller holds the maintenance lock while it removes files.

    The first methods say what is due. Except for `find_expired`, they may name more than that if checking it is cheap.
    """

    writes_to_bucket: bool  # whether each compaction output costs requests

    def backlog(self) -> float:
        """The size of the rolled segments, as a fraction of the limit at which writes are refused, if there is one."""

    def topics_to_roll(self, topics: Sequence[TopicRow]) -> Sequence[TopicRow]:
        """The topics with an active segment that is past its age."""

    def find_expired(self, topics: Sequence[tuple[TopicRow, TopicConfig]]) -> Iterable[ExpiredSegments]:
        """Applies the rules of `storage.retention.find_expired` to every partition, topic by topic."""

    def find_compactable(
        self, partitions: Sequence[tuple[PartitionRow, TopicConfig]], *, bucket_is_down: bool
    ) -> Iterable[CompactableSegments]:
        """The partitions with segments to compact below the given rows' ends."""

    def unused_topics(self, written_before: int) -> list[str]:
        """The names of the ephemeral topics without a holder, a consumer or a recent write."""

    def unused_channels(self) -> list[ChannelRow]:
        """The ephemeral channels whose consumers have all died. One that has never had a consumer is not among them."""

    def save_topic(self, topic: TopicRow) -> None:
        """Updates any copy of a topic's definition that is kept outside the catalog."""

    def finish_replaced(self, topic: TopicRow, now: int) -> int | None:
        """Tidies a sealed, replaced topic after `steps`. Returns when it next needs maintenance, or None for never."""

    def was_staged(self, key: str) -> bool:
        """Whether a garbage row names a local file that a writer has committed, and that still exists."""

    def begin_collection(self) -> None:
        """Prepares for `remove_garbage`. Call it for each new list of rows, because topics may have changed."""

    def remove_garbage(self, key: str) -> bool:
        """Removes the files of a due garbage row. Returns False if the row must stay. Raises StoreError."""

    def pending_uploads(self) -> list[PendingUpload]:
        """The unfinished uploads that `steps` leaves alone, because their processes may still be running."""

    def abort_uploads(self, keys: Sequence[str]) -> None:
        """Gives up some of the `pending_uploads`, so that `steps` deletes their objects."""

    def steps(self, topics: list[TopicRow], *, thorough: bool) -> Iterator[tuple[str, Callable[[], None]]]:
        """Independent final steps, with labels for their errors. Only a `thorough` run scans storage."""


class Inspection(Protocol):
    """The backend's part of a verification. It adds its findings to the report and changes nothing."""

    catalog_location: str
    catalog_advice: str  # what to do about a damaged catalog

    def check_catalog(self) -> bool:
        """Returns False if the catalog was removed or replaced after the store was opened."""

    def check_topic(self, topic: TopicRow, rows: Sequence[PartitionRow]) -> None: ...

    def check_inventory(self) -> None:
        """Looks for local files that the catalog does not know."""
