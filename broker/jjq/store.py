"""`Store`, `jjq.open` and `jjq.connect`. A store checks arguments and passes each call to its backend."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, cast

import pyarrow as pa

from jjq.api import notebook
from jjq.api.async_methods import AsyncClosing
from jjq.api.backend import Backend
from jjq.api.channel import MAX_IN_FLIGHT, NOT_GIVEN, Channel
from jjq.api.continued_reads import across_corrections
from jjq.api.correction_methods import CorrectionMethods
from jjq.api.data_loss import check_on_data_loss
from jjq.api.group_methods import GroupMethods
from jjq.api.handle import HidesInternals
from jjq.api.objects import digest_of
from jjq.api.open_producers import close_all
from jjq.api.pipes import PipeMethods, Pipes
from jjq.api.producer import Producer
from jjq.api.pubsub_methods import PubSubMethods
from jjq.api.read_point import ReadPoint
from jjq.api.redaction import RedactionMethods
from jjq.api.sql.methods import SqlMethods
from jjq.api.stage import Stage, check_commit, check_staged
from jjq.api.subscriber import Subscriber
from jjq.api.topic import Topic
from jjq.api.topic_log import TopicReader
from jjq.api.topic_methods import TopicMethods
from jjq.backends import connect_client, open_engine
from jjq.base.checks import check_int, flag, list_of
from jjq.base.clock import now_us
from jjq.base.suggestions import keywords, suggest_keywords
from jjq.columns.definitions import to_schema
from jjq.columns.evolution import reordered_structs
from jjq.config import HOT_BYTES, Duration, check_partitions
from jjq.errors import InvalidArgument
from jjq.format.sealed import BATCH_BYTES
from jjq.model import (
    Commit,
    ObjectInfo,
    Place,
    Record,
    Slice,
    StagedFile,
    TopicOffsets,
    WriterInfo,
    check_name,
    check_topic,
)
from jjq.reports import BrokerInfo, MaintenanceReport, Progress, VerifyReport

if TYPE_CHECKING:  # each backend loads on first use
    from jjq.engine.backend import Engine
    from jjq.storage.cache import HotStore
    from jjq.storage.context import Context


@keywords("jjq.open")
def open_store(
    path: str | os.PathLike[str],
    *,
    create: bool = True,
    read_only: bool | None = None,
    maintenance: bool = True,
    hot_bytes: int = HOT_BYTES,
    create_topics: bool = True,
    data: str | os.PathLike[str] | None = None,
) -> Store:
    """Opens the store in a directory, creating it unless `create` is false.

    Many processes on one machine may have it open. `read_only=None` follows the directory's permissions. With
    `maintenance`, this process shares the background work of rolling, compacting and expiring segments. `hot_bytes`
    limits the cache of segments near subscribers. With `create_topics`, a producer, a new channel or `publish` creates
    a missing topic.

    A `postgresql://` URL opens a shared store, which many machines may use. Creating one needs `data`, the object
    storage URL for its files.

    Raises StoreNotFound, StoreFormat (not a store, or a newer format) or StoreError.
    """
    flags = {"create": create, "maintenance": maintenance, "create_topics": create_topics}
    for name, value in flags.items() if read_only is None else [*flags.items(), ("read_only", read_only)]:
        flag(value, name)
    store = Store(path, create=create, read_only=read_only, hot_bytes=hot_bytes, create_topics=create_topics, data=data)
    if maintenance and not store.read_only:
        store.begin_maintenance()
    return store


@keywords("jjq.connect")
def connect(
    url: str,
    *,
    token: str | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
    retry_s: float = 30.0,
    on_state: Callable[[str], object] | None = None,
) -> Store:
    """Connects to a broker at `jjq://host:port` or `jjq+tls://host:port`. The store works like one from `jjq.open`.

    For a shared store, list several brokers as `jjq://a:4750,b:4750`. The client discovers the others and fails over.

    After losing the connection, a call retries with backoff for `retry_s` seconds and then raises BrokerUnavailable.
    `on_state` is called with `connected`, `reconnecting` or `closed`, from any thread. `tls_ca` is a PEM file of
    certificates to trust instead of the system's; `tls_cert` and `tls_key` identify the client.

    Raises InvalidArgument, BrokerUnavailable or Unauthorized.
    """
    client = connect_client(
        url,
        token=token,
        tls_ca=tls_ca,
        tls_cert=tls_cert,
        tls_key=tls_key,
        retry_s=retry_s,
        on_state=on_state,
    )
    store = Store.__new__(Store)._attach(client)  # the public constructor opens a directory
    store.url = store.location
    return store


@suggest_keywords("create_subscriber", "channel", "stage", "commit", "verify")
class Store(
    AsyncClosing,
    PubSubMethods,
    HidesInternals,
    GroupMethods,
    TopicMethods,
    CorrectionMethods,
    RedactionMethods,
    PipeMethods,
    SqlMethods,
):
    """An open store. Close it, or use a `with` block.

    It is thread-safe. An embedded store also works in forked children; a remote one does not. `location` is its
    directory or URL.
    """

    _internal = frozenset({
        "backend", "begin_maintenance", "boot_id", "check_open", "context", "engine", "hot", "partition_dir", "segment_files",
    })  # fmt: skip
    url: str  # remote stores only
    _closing = False  # set before the producers are closed, so that no new one is created

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        create: bool = True,
        read_only: bool | None = None,
        lock_fd: int | None = None,
        hot_bytes: int = HOT_BYTES,
        create_topics: bool = True,
        data: str | os.PathLike[str] | None = None,
    ) -> None:
        """Like `jjq.open`, without background maintenance. Repair passes `lock_fd`; see `DirectoryStorage`."""
        self._attach(open_engine(path, create, read_only, lock_fd, hot_bytes, create_topics, data))

    def _attach(self, backend: Backend) -> Store:
        self.backend = backend
        self.id, self.read_only = backend.state.id, backend.state.read_only
        self.location = backend.state.location  # the directory or URL
        self.path = Path(self.location)
        return self

    def _open(self, write: bool = False) -> Backend:
        self.check_open(write)
        return self.backend

    def _pipes(self, write: bool = False) -> Pipes:
        return self._open(write).pipes

    @property
    def create_topics(self) -> bool:
        """Whether missing topics are created on first use."""
        return self.backend.create_topics

    @create_topics.setter
    def create_topics(self, value: bool) -> None:
        self.backend.create_topics = value

    def close(self) -> None:
        """Flushes producers, syncs `interval` topics and closes the store. Closing it again has no effect."""
        try:
            self._closing = True
            close_all(self)
        finally:
            self.backend.close()

    def check_open(self, write: bool = False) -> None:
        self.backend.state.check_open(write)

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "connected" if not hasattr(self, "engine") else "read-only" if self.read_only else "open"
        return f"<Store {self.location!r} {'closed' if self._closing else state}>"

    def _repr_html_(self) -> str:
        return notebook.render(self, lambda: [notebook.topics_table(self.offsets().values())])

    def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        schema: Any = None,
        exist_ok: bool = False,
        **settings: Any,
    ) -> Topic:
        """Creates a topic, by default with one partition.

        `schema` is an Arrow or Polars schema, a frame, a dataclass, a pydantic model or a mapping of names to types.
        `settings` are those of `jjq.TopicConfig`, with `retention` and `segment_age` as durations. `key` names the
        columns that identify a row, and adds the column `_deleted`. With `exist_ok`, an existing topic is returned if
        it has the given partitions, settings and columns. It may have more columns, and in another order.
        Raises TopicExists, InvalidName, SchemaMismatch or InvalidArgument.
        """
        topic = self._open(write=True).create_topic(
            check_name(name, "topic"),
            _optional(check_partitions, partitions),
            wanted := _optional(to_schema, schema),
            flag(exist_ok, "exist_ok"),
            settings,
        )
        for struct in reordered_structs(topic.schema or (), wanted or ()):
            logging.getLogger("jjq").warning(
                "topic %r has nested fields in the order %r, and a plain tuple fills them in that order; "
                "push them as objects or dicts, or declare them in that order",
                name,
                struct.names,
            )
        return topic

    def topic(self, name: str) -> Topic:
        """The topic with this name. Raises TopicNotFound, which suggests a similar name."""
        return self._open().topic(check_topic(name))

    def topic_by_id(self, topic_id: str) -> Topic:
        """A new handle for the topic with this ID. Raises TopicDeleted."""
        return self._open().topic_by_id(topic_id)

    def topic_on_first_use(self, name: str, use: Callable[[Topic], object], **settings: Any) -> Topic:
        """Returns a topic, creating it with `settings` if it is missing and `create_topics` is set.

        Before that, `use` is tried on a stand-in that stores nothing, so an invalid first use creates no topic.
        """
        return self._open().topic_on_first_use(check_topic(name), use, **settings)

    def topics(self) -> list[Topic]:
        """All topics, sorted by name."""
        return self._open().topics()

    def offsets(
        self, names: Sequence[str] | None = None, *, matching: Callable[[str], bool] | None = None
    ) -> dict[str, TopicOffsets]:
        """The offsets of all topics, or of those selected by `names` and `matching`. Missing topics are omitted.

        This is cheap even for many topics, and keeps no file open. A damaged topic raises an error, because omitting it
        would look like a deletion.
        """
        return self._open().offsets(_optional(list_of, names, str, "names must be a list of topic names"), matching)

    def pause_topic(self, topic: Topic | str, paused: bool) -> None:
        """Pauses or resumes the channels of a topic, given as a handle or a name; see `Topic.pause`."""
        self._topic_to_change(topic)._log.set_paused(paused)

    def empty_topic(self, topic: Topic | str) -> None:
        """Removes all records of a topic, given as a handle or a name; see `Topic.empty`."""
        self._topic_to_change(topic).empty()

    def _topic_to_change(self, topic: Topic | str) -> Topic:
        backend = self._open(write=True)
        return backend.topic_by_id(topic.id, topic.name) if isinstance(topic, Topic) else self.topic(topic)

    def create_subscriber(
        self,
        topic: str,
        name: str | None = None,
        *,
        start: Any = "earliest",
        on_data_loss: str | None = None,
        exist_ok: bool = False,
    ) -> Subscriber:
        """Creates a durable cursor at `start` (see `jjq.start`). A missing name is generated.

        `on_data_loss` is `error` (the default), or `skip` to continue past records that retention removed or repair
        could not save. Damage is always an error until `jjq repair` has run. With `exist_ok`, an existing subscriber of
        this topic is returned at its current position, unless `on_data_loss` conflicts.

        Raises SubscriberExists, TopicNotFound, InvalidName, InvalidArgument, OffsetOutOfRange, or DataLoss for an
        expired start.
        """
        return self._open(write=True).create_subscriber(
            check_name(topic, "topic"),
            _optional(check_name, name, "subscriber"),
            start,
            _optional(check_on_data_loss, on_data_loss),
            flag(exist_ok, "exist_ok"),
        )

    def subscriber(self, name: str) -> Subscriber:
        """A new handle for a subscriber. Raises SubscriberNotFound, which suggests a similar name."""
        return self._open().subscriber(check_name(name, "subscriber"))

    def subscribers(self, topic: str | None = None) -> list[Subscriber]:
        """All subscribers, or those of one topic, sorted by name."""
        return self._open().subscribers(_optional(check_name, topic, "topic"))

    def delete_subscriber(self, name: str) -> None:
        """Deletes a subscriber but no records. Calls that wait on it raise SubscriberNotFound."""
        self._open(write=True).delete_subscriber(check_name(name, "subscriber"))

    def channel(
        self,
        topic: str,
        name: str,
        *,
        create: bool = False,
        start: Any = None,
        max_attempts: int | None = NOT_GIVEN,
        ack_timeout: Duration = None,
        ordered: bool | None = None,
        dead_letter: str | None = None,
        max_in_flight: int = MAX_IN_FLIGHT,
        clock: Callable[[], int] = now_us,
    ) -> Channel:
        """Returns a new consumer of a channel. `create` creates the channel, and its topic, if missing.

        `start` (default: earliest) and `ordered` (one record per key at a time) are fixed at creation. `max_attempts`
        (5; None for no limit), `ack_timeout` (one minute) and the `dead_letter` topic (`<topic>.<channel>.dead`) apply
        to all consumers and are updated when given. `max_in_flight` limits this consumer's unsettled deliveries.
        `clock` returns microseconds and is for tests.

        Raises ChannelNotFound, TopicNotFound, InvalidName, InvalidArgument, OffsetOutOfRange or DataLoss.
        """
        given = {
            "start": start,
            "ack_timeout": ack_timeout,
            "ordered": _optional(flag, ordered, "ordered"),
            "dead_letter": _optional(check_name, dead_letter, "topic"),
        }
        settings = {key: value for key, value in given.items() if value is not None}
        if max_attempts is not NOT_GIVEN:
            settings["max_attempts"] = _optional(check_int, max_attempts, "max_attempts", 1)
        return self._open().channel(
            check_name(topic, "topic"),
            check_name(name, "channel"),
            flag(create, "create"),
            settings,
            check_int(max_in_flight, "max_in_flight", 1),
            clock,
        )

    def channels(self, topic: str | None = None) -> list[Channel]:
        """All channels, or those of one topic, sorted by topic and name."""
        return self._open().channels(_optional(check_name, topic, "topic"))

    def delete_channel(self, topic: str, name: str) -> None:
        """Deletes a channel. Its consumers get ChannelNotFound when they receive or settle."""
        self._open(write=True).delete_channel(check_name(topic, "topic"), check_name(name, "channel"))

    def read_slices(
        self,
        slices: Sequence[Slice],
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] = (),
        *,
        schema: pa.Schema | None = None,
        target_bytes: int = BATCH_BYTES,
    ) -> Iterator[pa.RecordBatch]:
        """Reads slices of one topic, in order, as verified batches of about `target_bytes`.

        The batches have `columns` followed by `metadata`. `schema` pins the columns as they were at planning time.
        """
        self.check_open()
        slices = list_of(slices, Slice, "expected a list of slices from Topic.plan")
        if not slices:
            return iter(())
        if any(each.topic_id != slices[0].topic_id for each in slices):
            raise InvalidArgument("the slices belong to several topics; read each topic separately")
        if schema is None:
            schema = self.backend.topic_by_id(slices[0].topic_id, slices[0].topic).select(columns)
        elif not isinstance(schema, pa.Schema):
            raise InvalidArgument(f"schema must be a pyarrow.Schema, not {type(schema).__name__}")
        return self.backend.read_slices(slices, schema, Topic.check_metadata(metadata), target_bytes)

    def reader(self, topic_id: str, name: str) -> TopicReader:
        """Plans reads of a topic listed by `offsets`, without loading its definition."""
        return self.backend.reader(topic_id, name)

    def see_files(self, directory: str | os.PathLike[str]) -> None:
        """Lets `read_slices` on a remote store read sealed files from the store's directory, where it is visible.

        Raises InvalidArgument if the directory holds another store.
        """
        self.backend.see_files(Path(directory))

    def await_records(self, ends: Sequence[tuple[str, int, int]], seconds: float) -> bool:
        """Waits until any `(topic ID, partition, end)` is out of date. Returns False on timeout; raises TopicDeleted."""
        return self._open().await_records(ends, seconds)

    def follow(
        self,
        topic: Topic | str,
        places: Mapping[int, Place],
        columns: Sequence[str] | None = None,
        *,
        new_partitions: bool = True,
    ) -> Iterator[list[Record]]:
        """Yields lists of records forever, starting at an `(offset, lineage)` in each partition. Saves no position."""
        topic = topic if isinstance(topic, Topic) else self.topic(topic)
        topic._check_start({partition: place[0] for partition, place in places.items()})
        return across_corrections(self._open(), topic._fixed(), places, columns, flag(new_partitions, "new_partitions"))

    def stage(
        self, *, default_partition: int = 0, owner: tuple[str, int] | None = None, inline_bytes: int = 0
    ) -> Stage:
        """Starts writing files for a later `commit`; see `jjq.Stage`.

        Rows without a key go to `default_partition` modulo the partition count. `owner` is the `(writer_id, batch_id)`
        of the files, which lets maintenance remove leftovers. In a shared store, a stage of at most `inline_bytes`
        uploads nothing: `finish` returns the rows themselves, and the commit writes them to the database.
        """
        return self.backend.stage(default_partition, owner, check_int(inline_bytes, "inline_bytes"))

    def commit(
        self,
        staged: Sequence[StagedFile],
        writer_id: str | None = None,
        batch_id: int | None = None,
        query_id: str | None = None,
        *,
        run_id: str | None = None,
        rows_may_differ: bool = False,
        read_at: Sequence[ReadPoint] = (),
        change: tuple[str, int | None] | None = None,
    ) -> Commit:
        """Makes staged files visible in the given order, in one transaction across all topics and partitions.

        With `writer_id` and `batch_id`, a repeated batch is discarded and returns its original positions with
        `duplicate` set. A repeat with different topics or row counts is rejected unless `rows_may_differ`. With
        `run_id`, only a later run may repeat a batch with different files.

        `read_at` has a point for each keyed topic that the rows were computed from. The files are discarded with
        CommitConflict if one of their keys has changed since, or with StaleChange if one would lose by `sequence_by`.
        `change` labels the new version with an operation and the number of removed rows, as in `("delete", 3)`.

        Raises WriterConflict or StagedFileMissing without changing anything.
        """
        return self._open(write=True).commit(
            check_commit(staged, writer_id, batch_id, query_id, run_id, rows_may_differ, read_at, change)
        )

    def discard(self, staged: Sequence[StagedFile]) -> None:
        """Removes staged files, except those that have been committed."""
        self.backend.discard(check_staged(staged))

    def brokers(self) -> list[BrokerInfo]:
        """The live brokers of a shared store, sorted by address. A directory store has none."""
        return self._open().brokers()

    def writers(self) -> list[WriterInfo]:
        """The exactly-once writers, sorted by ID."""
        return self._open().writers()

    def reset_writer(self, writer_id: str) -> bool:
        """Forgets a writer's batches so that their IDs can be reused. Returns False for an unknown writer."""
        return self._open(write=True).reset_writer(check_name(writer_id, "writer"))

    def open_object(self, record: Record | str | bytes) -> IO[bytes]:
        """Verifies the object that a record refers to and opens it as a binary file; see `Topic.push_file`."""
        return self._open().open_object(digest_of(record))

    def list_objects(self) -> list[ObjectInfo]:
        """The stored objects, sorted by hash."""
        return self._open().list_objects()

    def producer(self, **settings: Any) -> Producer:
        """Creates a batching producer; see `jjq.Producer` for the settings."""
        self.check_open(write=True)
        return Producer(self, **settings)

    def maintain(self, progress: Progress | None = None, *, grace_us: int | None = None) -> MaintenanceReport:
        """Rolls, compacts, expires, archives, evicts and removes the files that are due."""
        return self._open().maintain(progress, grace_us)

    def stats(self, topic: str | None = None) -> dict[str, Any]:
        """Statistics for the store or one topic; `docs/reference/storage.md` explains them.

        Topics and consumers with damaged files are listed under `damaged` instead.
        """
        return self._open().stats(_optional(check_name, topic, "topic"))

    def set_cold_store(self, url: str | os.PathLike[str], *, adopt: bool = False) -> None:
        """Checks access to an s3, gs, abfs, hdfs or file URL, and lets maintenance archive sealed segments there.

        Credentials come from the environment, never from the URL. `adopt` makes a moved or restored store the owner
        of its objects. Raises InvalidArgument or ObjectStoreUnavailable. Not available through a broker.
        """
        self._open().set_cold_store(url, flag(adopt, "adopt"))

    def set_cold_grace(self, period: Duration) -> None:
        """Sets how long obsolete objects stay in the bucket of a shared or cold store. The default is a day.

        Choose more than the age of the oldest backup that you may restore. Not available through a broker.
        """
        self.context.check_open(write=True)
        self.context.cold.set_grace(period)

    def cold_status(self) -> dict[str, Any]:
        """The `cold` part of `stats`, with the bytes of each topic. An embedded store also checks the bucket now."""
        stats, names = self.stats(), ("name", "local_bytes", "cold_bytes", "backlog_bytes", "backlog_files")
        cold = stats.get("cold", {"url": None})  # older brokers have none
        topics = [{name: each.get(name) for name in names} for each in stats["topics"]]
        return {**cold, "warning": self.backend.check_cold_store() or cold.get("warning"), "topics": topics}

    def see_cold_store(self) -> None:
        """Lets `read_slices` on a remote store read archived segments from the bucket, if this process has access."""
        self.backend.see_cold_store()

    def begin_maintenance(self) -> None:
        """Runs maintenance in the background until the store closes."""
        self.backend.begin_maintenance()

    def verify(self, progress: Progress | None = None, *, sample: float | None = None) -> VerifyReport:
        """Checks every file against the catalog and reports the problems."""
        return self._open().verify(progress, sample)

    # Embedded stores only

    @property
    def engine(self) -> Engine:
        """The backend, with the additional operations that a broker needs."""
        if not hasattr(self.backend, "context"):  # `isinstance` would import the engine
            raise AttributeError(f"the store at {self.location} is remote, so it has no local engine or files")
        return cast("Engine", self.backend)

    @property
    def context(self) -> Context:
        return self.engine.context

    @property
    def hot(self) -> HotStore:
        return self.context.hot

    @property
    def boot_id(self) -> str:
        return self.context.boot_id

    def partition_dir(self, topic_id: str, partition: int) -> Path:
        return self.context.storage.partition_dir(topic_id, partition)

    def segment_files(self, topic_id: str, partition: int, segment: str) -> list[str]:
        """Every file that a segment may have, relative to the store."""
        from jjq.catalog.garbage import SUFFIXES, partition_key

        return [f"{partition_key(topic_id, partition)}/{segment}{suffix}" for suffix in SUFFIXES]


def _optional(check: Callable[..., Any], value: object, *args: object) -> Any:
    return None if value is None else check(value, *args)
