"""Everything that the broker needs from a store beyond the public API.

No other module of the server imports the engine or storage, or reads `Store.engine` or `Store.context`. To give the
servers a new operation, implement it in `Engine` and declare it in `Internals`.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import IO, Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.access.objects import HeaderPairs
from jjq.access.stage import Stage
from jjq.access.topic_state import Timestamp
from jjq.api.backend import RedactionStep
from jjq.api.damage import DamageReports, describe_existing
from jjq.api.jobs import Jobs, MaySee
from jjq.api.topic import Topic
from jjq.api.views import Views
from jjq.api.writer_positions import WriterPositions
from jjq.base.shared_calls import SharedCalls
from jjq.catalog.continuations import successor
from jjq.catalog.groups import GroupCatalog, GroupState, Membership, SavedMember
from jjq.catalog.meta_keys import Meta
from jjq.catalog.transactions import Phase, TransactionConflict, TransactionRow
from jjq.engine.background import BackgroundWork
from jjq.engine.bases import base_snapshots_of, first_records, highest_times, may_have_bases
from jjq.engine.channels import dead_letter_topics
from jjq.engine.channels.admin import ACK_TIMEOUT_US
from jjq.engine.channels.channel import EngineChannel
from jjq.engine.channels.dead_letter_topics import AppendOnlyName
from jjq.engine.channels.leaser import Receive
from jjq.engine.consume.fetcher import Fetcher
from jjq.engine.consume.groups import plan_reset
from jjq.engine.consume.live import LiveRecords
from jjq.engine.consume.subscriber import EngineSubscriber
from jjq.engine.event_search import read_matching
from jjq.engine.jobs.failures import QueryFailures
from jjq.engine.jobs.queries import record_progress
from jjq.engine.maintenance.scheduler import MaintenanceScheduler
from jjq.engine.pipes.admin import EnginePipes
from jjq.engine.read import PartitionRead, PartitionRequest, ReadLoss, WaitingRead, batches_of, read, rewind_loss
from jjq.engine.redaction_state import RedactionWatch
from jjq.engine.stats import save_small_batches
from jjq.engine.topic_log import context_of, log_reader
from jjq.engine.transactions.chunks import SpilledChunk
from jjq.engine.transactions.pending_transactions import PendingTransactions, StaleGeneration, StaleSpill
from jjq.engine.write.ephemeral import TopicHolder
from jjq.engine.write.kafka_routing import record_kafka_routing
from jjq.format.requests import Append
from jjq.format.statistics import Bounds
from jjq.history.epochs import TopicLineages
from jjq.history.failovers import Failover
from jjq.model import GroupOffset, Position, Slice, StagedFile, TopicRow, Where
from jjq.reports import MaintenanceReport, VacuumReport
from jjq.storage.bucket.object_store import OWNER
from jjq.storage.bucket.packs import file_of
from jjq.storage.bucket.range_cache import CACHE
from jjq.storage.cluster import Cluster, PipeShare, owner_of
from jjq.storage.contracts import InconclusiveSearch
from jjq.storage.coordinator import Lock, Registration
from jjq.storage.objects import ObjectUpload
from jjq.storage.tailing.recent import RecentBatch
from jjq.storage.tailing.tail_cache import PartitionKey, ReaderPosition, Tail, TailCache, UnreadTail, Wait
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.tailing.waiting import WaitLoop, wait_for_records
from jjq.store import Store
from jjq.system.notification import Listener

__all__ = [
    "ACK_TIMEOUT_US",
    "CACHE",
    "AppendOnlyName",
    "BackgroundWork",
    "DamageReports",
    "EngineChannel",
    "EngineSubscriber",
    "Fetcher",
    "GroupState",
    "InconclusiveSearch",
    "Internals",
    "LiveRecords",
    "Lock",
    "Membership",
    "PartitionRead",
    "PartitionRequest",
    "Phase",
    "PipeShare",
    "ReadLoss",
    "ReaderPosition",
    "Receive",
    "RecentBatch",
    "RedactionWatch",
    "SavedMember",
    "SpilledChunk",
    "StaleGeneration",
    "StaleSpill",
    "StoredTokens",
    "Tail",
    "TailCache",
    "TopicHolder",
    "TransactionConflict",
    "TransactionRow",
    "UnreadTail",
    "Wait",
    "WaitLoop",
    "WaitingRead",
    "background_work",
    "base_snapshots_of",
    "batches_of",
    "cluster_of",
    "dead_letter_use",
    "describe_existing",
    "file_of",
    "find_resent",
    "first_records",
    "highest_times",
    "internals",
    "listen_to",
    "lock_address",
    "may_have_bases",
    "owner_of",
    "read",
    "read_matching",
    "report_small_batches",
    "rewind_loss",
    "store_failovers",
    "store_time_us",
    "tail_caches_of",
    "wait_for_records",
]


class Internals(Protocol):
    """The operations of an embedded store that only a broker uses. All are thread-safe."""

    default_partitions: int  # of topics that are created on first use

    def listen(
        self, topics: Callable[[], Iterable[Topic]], *, channel: int | None = None, topic_list: bool = False
    ) -> Listener:
        """A listener woken by changes to the topics, to a channel, or to the list of topics. The caller closes it."""

    def stats(self, topic: str | None, *, with_space: bool = True) -> dict[str, Any]:
        """See `Backend.stats`."""

    def topic_ids(self) -> dict[str, str]:
        """The name of each topic, by ID."""

    def topics_named(self, names: Collection[str]) -> list[Topic]:
        """Those of the topics that exist, in one query."""

    def topic_rows(self, topic_ids: Collection[str]) -> list[TopicRow]:
        """Those of the topics that exist, including hidden ones, in one query."""

    def redact(
        self,
        name: str,
        where: Where,
        columns: list[str] | None,
        only_count: bool,
        authorize: Callable[[TopicRow], object],
    ) -> Iterator[RedactionStep]:
        """The steps of `Store.redact`, unless `authorize` raises for a replaced topic or a dead-letter topic."""

    def revert_topic(self, store: Store, name: str, force: bool, authorize: Callable[[TopicRow], object]) -> Topic:
        """`Store.revert_topic`, unless `authorize` raises for the replaced topic."""

    def vacuum(self, name: str, hours: float | None, force: bool, may_see: MaySee) -> VacuumReport:
        """`Store.vacuum`, whose error and report name only the readers and copies that `may_see` accepts."""

    def waiting_read(self, seconds: float) -> WaitingRead:
        """A `read` that can wait this long for records."""

    def column_bounds(
        self, topic: Topic, slices: Sequence[Slice], names: Sequence[str], *, batches: bool
    ) -> Iterable[tuple[int, int, int, tuple[Bounds | None, ...]]]:
        """The partition, start, end and min/max statistics of each sealed file or batch."""

    def lineages(self, names: Sequence[str] | None) -> dict[str, TopicLineages]:
        """The named topics that exist, or all topics, by name. It reads no file, so it includes damaged topics."""

    def append(self, topic: Topic, requests: Sequence[tuple[int, Append]]) -> None:
        """Append to the given partitions with as few commits as possible. After an error, some may have offsets."""

    @property
    def groups(self) -> GroupCatalog:
        """The offsets and generations of Kafka's consumer groups."""

    @property
    def pipes(self) -> EnginePipes:
        """The pipes, which a broker runs."""

    def hold_topic(self, topic: Topic) -> TopicHolder:
        """Keep an ephemeral topic alive until the holder is released."""

    def subscription(self) -> Registration:
        """Let a caller that reads topics by itself count as a subscription."""

    def last_run(self, writer_id: str) -> str | None:
        """The run ID of a writer's last batch, or None if there is no such writer."""

    def writer_topics(self, writer_id: str) -> Iterable[str]:
        """The names of the topics that a writer has committed to."""

    def check_staged(self, file: StagedFile) -> None:
        """Raise StagedFileMissing unless a client's description matches the staged file."""

    def object_topics(self, digest: str) -> list[str]:
        """The IDs of the topics whose records refer to an object."""

    def temporary_file(self) -> IO[bytes]:
        """An unnamed file on the store's disk. Raises OSError."""

    def upload(self) -> contextlib.AbstractContextManager[ObjectUpload]:
        """Receive an object in chunks. Call `push_upload` inside the block to keep it."""

    def push_upload(
        self,
        topic: Topic,
        upload: ObjectUpload,
        value: Any,
        pairs: HeaderPairs,
        key: bytes | str | None,
        timestamp: Timestamp,
        partition: int | None,
    ) -> Position:
        """Keep an uploaded object, and push a record that refers to it."""

    def stage_upload(self, topic_id: str, upload: ObjectUpload) -> None:
        """Keep an uploaded object for a record that a commit will add."""

    def probe(self) -> None:
        """Check that the catalog can be read and the disk written. Raises JjqError or OSError."""

    def cold_warning(self) -> str | None:
        """Why the last maintenance of the cold store failed, if it did."""

    def fill_draft(
        self,
        draft_id: str,
        source_id: str,
        contents: Sequence[StagedFile | Slice],
        source_end_offsets: Mapping[str, int] | None = None,
    ) -> None: ...
    def read_staged_keys(self, staged: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]: ...
    def begin_serving(self) -> None: ...
    def maintain(self, progress: None, grace_us: int | None, optimized_id: str | None) -> MaintenanceReport: ...

    def warm(self) -> None:
        """Start to load the archived segments at which subscribers are waiting."""


def internals(store: Store) -> Internals:
    return store.engine


def store_id(store: Store) -> str:
    return store.context.id


def cluster_of(store: Store) -> Cluster | None:
    """The brokers of a shared store, or None for a directory."""
    return store.context.cluster


def new_shared_calls(store: Store) -> SharedCalls:
    """Queues with senders of their own, in which each call waits out an outage of the store only once."""
    return SharedCalls(store.context.storage.retry_policy)


def reaches_bucket(store: Store) -> bool:
    """Whether the bucket has the store's objects. It needs no shared database. Raises ObjectStoreUnavailable."""
    cold = store.context.cold
    return cold.is_set() and cold.recent_objects().size(OWNER) is not None


def background_work(store: Store, *, pipes: bool) -> BackgroundWork:
    """Return the store's background maintenance, with its pipes if `pipes` is set."""
    return BackgroundWork(store.context, pipes=pipes)


def start_maintenance(store: Store) -> Callable[[], bool]:
    """Start background maintenance, and return a function that tells whether it is still running."""
    store.engine.begin_serving()
    store.begin_maintenance()
    scheduler = store.context.scheduler
    return lambda: isinstance(scheduler, MaintenanceScheduler) and scheduler.is_alive()


def lock_address(store: Store, node_id: int) -> Lock | None:
    """Lock the right to coordinate Kafka's groups at an advertised address. Returns None if another broker has it."""
    return store.context.coordinator.lock_subscriber(f"kafka-{node_id}")  # never a subscriber's ID


def store_time_us(store: Store) -> int:
    """The time on the clock that all users of the store have in common."""
    return store.context.now_us()


def is_short_of_space(store: Store) -> bool:
    """See `TopicLog.is_short_of_space`."""
    space = store.context.storage.space
    return space is not None and space.is_short()


def store_failovers(store: Store) -> list[Failover]:
    """See `Storage.failovers`."""
    return store.context.storage.failovers()


def lineage_numbers(store: Store, topic_id: str) -> dict[int, list[int]]:
    """The lineages after the first, by partition."""
    numbers: dict[int, list[int]] = {}
    for partition, number, _ in store.context.catalog.driver.rows("topic_lineage_starts", topic_id=topic_id):
        numbers.setdefault(partition, []).append(number)
    return numbers


def plan_group_reset(store: Store, name: str, start: Any, topic: str | None) -> list[GroupOffset]:
    """Return the offsets that `Store.reset_group` would store."""
    return plan_reset(store.context, name, start, topic)


def set_group_offsets(store: Store, name: str, offsets: list[GroupOffset]) -> None:
    """Store offsets from `plan_group_reset` in one transaction."""
    store.context.check_open(write=True)
    store.context.catalog.groups.reset(name, offsets, create=False)


def transactions_of(store: Store) -> PendingTransactions:
    return PendingTransactions(store.context)


def tail_caches_of(store: Store) -> TailCaches:
    return store.context.tail_caches


def listen_to(store: Store, partitions: Callable[[], Collection[PartitionKey]]) -> Listener:
    """Like `Internals.listen`, for pairs of topic ID and partition."""
    return store.context.listen_to(partitions)


def physical_schema(topic: Topic, version: int) -> Any:
    """The stored columns of one of a topic's schema versions."""
    return context_of(topic).metadata(topic.id).physical_schema(version)


def mark_kafka_routed(topic: Topic) -> None:
    """Store that Kafka's producers choose the partitions of the topic's keys."""
    record_kafka_routing(context_of(topic), topic)


def statement_stage(store: Store, owner: tuple[str, int] | None, inline_bytes: int, statement_id: str | None) -> Stage:
    """Create a stage. With a `statement_id`, its uncommitted files are removed when that statement ends."""
    return store.backend.stage(0, owner, inline_bytes, statement_id)


def remove_statement_files(store: Store, statement_id: str, topic_ids: Sequence[str]) -> None:
    """End a statement, and remove its uncommitted files from these topics."""
    store.backend.end_statement(statement_id, topic_ids)


def report_small_batches(store: Store, rates: Mapping[str, int]) -> None:
    save_small_batches(store.context, rates)


def successor_of(store: Store, file: StagedFile) -> TopicRow | None:
    """Return the successor of the topic for which a file was staged, if that topic was corrected."""
    return successor(store.context.catalog.driver, file.topic_id, file.topic)


def find_resent(topic: Topic, partition: int, producer: bytes, sequence: int, since: int) -> tuple[int, int] | None:
    """The first offset and timestamp of a message appended at or after `since`, or None. Raises InconclusiveSearch."""
    return log_reader(topic).source.find_append(partition, producer, sequence, since)


class DeadLetterUse(NamedTuple):
    topic: str
    is_default: bool  # it has a default name for the channel
    is_own: Callable[[], bool]  # no pipe or other channel names it, and it is missing, unused or created for this one


def dead_letter_use(
    store: Store, topic: str, channel: str, create: bool, settings: Mapping[str, Any]
) -> DeadLetterUse | None:
    """Describe the dead-letter topic that `Store.channel` would start to use with these arguments, or return None."""
    context = store.context
    source = context.catalog.topic(topic)
    channel_row = None if source is None else context.catalog.channel(source.id, channel)
    if channel_row is None and not create:
        return None
    dead_name = dead_letter_topics.newly_used_topic(context, topic, channel, channel_row, settings)
    if dead_name is None:
        return None

    def is_own() -> bool:
        """Whether no pipe or other channel names the topic, and it is missing, unused or created for this channel."""
        if any(row.dead_letter == dead_name and row != channel_row for row in context.catalog.channels()):
            return False
        if dead_name in dead_letter_topics.topics_named_by_pipes(context):
            return False
        dead_topic = context.catalog.topic(dead_name)
        # Only a channel with a limit on attempts uses its dead-letter topic. A new channel has a limit by default.
        is_used = settings.get("max_attempts", 1 if channel_row is None else channel_row.max_attempts) is not None
        return (
            dead_topic is None
            or not is_used
            or dead_letter_topics.find_owning_channel(context, dead_topic) == (topic, channel)
        )

    return DeadLetterUse(dead_name, dead_letter_topics.is_default_name(dead_name, topic, channel), is_own)


class StoredTokens:
    """The text of a token file in the catalog, which all brokers of a shared store see."""

    def __init__(self, store: Store) -> None:
        self._context = store.context
        self._key = Meta.TOKENS.key()

    @property
    def closed(self) -> bool:
        return self._context.closed

    def read(self) -> str | None:
        return self._context.catalog.meta(self._key)

    @contextlib.contextmanager
    def edit(self) -> Iterator[tuple[str | None, Callable[[str], object]]]:
        """Yield the text and a function that replaces it. The block is one durable transaction."""
        with self._context.catalog.driver.write(durable=True) as tx:
            text = next((value for (value,) in tx.rows("meta", key=self._key)), None)
            yield text, lambda value: tx.run("set_meta", key=self._key, value=value)


def writer_positions(store: Store) -> WriterPositions:
    return store.backend.writer_positions()


def stored_jobs(store: Store) -> Jobs:
    return store.backend.jobs()


def record_query_progress(
    store: Store, query_id: str, checkpoint: str, source_offsets: list[str], check_target: Callable[[str | None], None]
) -> None:
    record_progress(store.context, query_id, checkpoint, source_offsets, check_target)


def query_failures(store: Store, check_target: Callable[[str | None], None]) -> QueryFailures:
    return QueryFailures(store.context, check_target)


def stored_views(store: Store) -> Views:
    return store.backend.views()
