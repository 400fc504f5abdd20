"""Opens a shared store and assembles its parts."""

import contextlib
import os
import tempfile
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO

from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.errors import Hint, InvalidArgument, StoreError, StoreNotFound, StoreReadOnly
from jjq.history.failovers import Failover
from jjq.model import Segment, TopicRow
from jjq.postgres import sql
from jjq.postgres.appender import PostgresAppender
from jjq.postgres.bulk_reads import PostgresBulkReads
from jjq.postgres.commits import Commits
from jjq.postgres.coordinator import PostgresCoordinator
from jjq.postgres.copier import PostgresCopier
from jjq.postgres.database import Database
from jjq.postgres.definitions import Backlog, DefinitionCache
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.maintenance import PostgresHousekeeping, PostgresInspection
from jjq.postgres.objects import PostgresObjects
from jjq.postgres.ownership import CloneDetector
from jjq.postgres.segments import PostgresSegments
from jjq.postgres.sink import Bucket, PostgresSink
from jjq.postgres.source import PostgresSource
from jjq.postgres.statistics import figures
from jjq.postgres.tails import Tails
from jjq.postgres.topics import BOOT_ID, PostgresTopics
from jjq.postgres.upgrading import SharedUpgrade
from jjq.postgres.url import DatabaseUrl
from jjq.postgres.watch import PostgresWatch
from jjq.reports import VerifyReport
from jjq.storage.bucket.cold import ColdStore
from jjq.storage.bucket.object_url import check_url
from jjq.storage.cluster import Cluster
from jjq.storage.lifecycle import Lifecycle
from jjq.storage.space import StoreUsage, bucket_usage
from jjq.storage.statistics import StoreFigures
from jjq.storage.tailing.tail_caches import TailCaches
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import MaintenanceRun

_CREATE_HINT = Hint(
    'check the URL, or create one with jjq.open(url, data="s3://bucket/prefix")',
    cli="check the URL, or create one with `JJQ_DATA=s3://bucket/prefix jjq topic create NAME`",
    spark='check the URL, or create one by writing with .option("data", "s3://bucket/prefix")',
)
IMPORTING = Meta.IMPORTING.key()  # a key in the meta table, set while a migration is unfinished


class PostgresStorage:
    """Implements `Storage`."""

    boot_id = BOOT_ID
    space = None

    def __init__(self, url: str, data: str | os.PathLike[str] | None, *, create: bool, read_only: bool) -> None:
        self.database = Database(DatabaseUrl.parse(url))
        self.retry_policy = self.database
        self.driver = driver = PostgresDriver(self.database, read_only=read_only)
        self.lifecycle = Lifecycle(self.database.url.location, read_only)
        try:
            self._open(None if data is None else check_url(data), create and not read_only)
        except BaseException:
            self.database.close()
            raise
        catalog = self.catalog
        notify = self.coordinator.notify_topic
        self.metadata = metadata = TopicCache(catalog)
        self._tails = Tails(driver, catalog, metadata)
        self._backlog = Backlog(driver)
        self._bulk = PostgresBulkReads(driver, self._tails, metadata)
        notifications = self.coordinator.notifications
        self.tail_caches = TailCaches(
            lambda tail_caches: PostgresWatch(tail_caches, self._tails, self._bulk, metadata, notifications)
        )
        definitions = DefinitionCache(driver, catalog, self._tails)
        commits = Commits(driver, catalog, metadata, definitions, self._backlog, notify)
        self.cluster = Cluster(self.coordinator.heartbeats, commits, sql.FORMAT)
        self.bucket = Bucket(driver, self.cold)
        self.sink = PostgresSink(self.bucket, commits)
        self.copier = PostgresCopier(driver, self.bucket)
        self.objects = PostgresObjects(driver, catalog.uploads, self.bucket)
        self.topics = PostgresTopics(driver, catalog, self._tails, notify)
        self.appender = PostgresAppender(
            driver,
            self._tails,
            definitions,
            self._backlog,
            metadata,
            self.sink,
            notifications,
            self.tail_caches,
            self.lifecycle,
        )
        self.database.retries = True

    def _open(self, data: str | None, create: bool) -> None:
        """Opens the catalog and the bucket. With `create`, creates a missing store if a bucket URL is known.

        `data` is the bucket's URL. For an existing store, a given URL must match the stored one.
        """
        location = self.lifecycle.location
        missing_error = StoreNotFound(f"there is no store at {location}", hint=_CREATE_HINT)
        data_url = create and (data or os.environ.get("JJQ_DATA"))
        if not self.driver.open():
            if not data_url:
                raise missing_error
            self.driver.create(uuid.uuid4().hex)
        self.id = self.identity = self.driver.store_id
        if self.driver.seen_format.number != sql.FORMAT:
            self.lifecycle.pending_upgrade = SharedUpgrade(self.driver)
            self.driver.before_write = self.lifecycle.raise_format
        self.coordinator = PostgresCoordinator(self.driver)
        self.catalog = Catalog(self.driver, self.coordinator.has_lost_lock)
        if self.catalog.meta(IMPORTING):
            raise StoreNotFound(f"the migration to {location} is unfinished; run `jjq migrate` again to resume it")
        with contextlib.suppress(StoreError, StoreReadOnly):  # reads need no upgrade, and the first write tries again
            self.driver.upgrade()
        self.cold = ColdStore(self.catalog, self.id, self.driver.server_identity, CloneDetector(self.driver))
        # A store counts as created only once its bucket has proved usable and has been recorded.
        if (settings := self.cold.settings()) is None:
            if not data_url:
                raise missing_error
            self.cold.configure(data_url)
        elif data is not None and data.partition("?")[0] != settings.url.partition("?")[0]:
            raise InvalidArgument(
                f"the store at {location} keeps its data in {settings.url}, not {data}",
                hint=Hint("omit data", cli="unset JJQ_DATA"),
            )

    def begin_close(self) -> None:
        self.database.retries = False

    def close(self) -> None:
        self.lifecycle.closed = True
        self.begin_close()
        with contextlib.closing(self.catalog):
            self.appender.close()
            self.coordinator.heartbeats.close()
            self.coordinator.notifications.close()

    def after_fork(self) -> None:
        for component in (self.appender, self.database, self.coordinator.heartbeats, self.coordinator.notifications):
            component.after_fork()

    def now_us(self) -> int:
        return self.database.now_us()

    def source(self, topic_id: str, name: str) -> PostgresSource:
        return PostgresSource(self.driver, self._tails, topic_id, self.metadata.of(topic_id), self.cold, self._bulk)

    def segments(self, topic: TopicRow, partition: int) -> PostgresSegments:
        source = self.source(topic.id, topic.name)
        metadata = self.metadata.of(topic.id)
        return PostgresSegments(self.driver, self._tails, source, self.cold.objects, metadata, topic, partition)

    def housekeeping(self, run: MaintenanceRun) -> PostgresHousekeeping:
        return PostgresHousekeeping(self.driver, self.catalog, self.cold, run)

    def inspection(self, report: VerifyReport) -> PostgresInspection:
        return PostgresInspection(self.driver, report)

    def figures(self, topic_id: str | None) -> StoreFigures | None:
        return figures(self.driver, topic_id)

    def failovers(self) -> list[Failover]:
        return self.driver.failovers()

    def is_unwritten_copy(self) -> bool:
        return False  # a copy of the database deletes no object until it is adopted

    def set_maintainer(self, maintain: Callable[[], list[str]], is_scheduled: Callable[[], bool]) -> None:
        self._backlog.maintain = maintain
        self._backlog.is_scheduled = is_scheduled

    def set_cold_store(self, url: object, *, adopt: bool) -> None:
        self.cold.configure(url, adopt=adopt)

    def partition_dir(self, topic_id: str, partition: int) -> Path:
        location = self.lifecycle.location
        raise InvalidArgument(f"the store at {location} has no directory; Topic.segments lists its objects")

    def counted_bytes(self, topic_id: str, partition: int, segments: Sequence[Segment]) -> list[int]:
        return [segment.length for segment in segments]

    def usage(self) -> StoreUsage:
        return StoreUsage(disk=None, bucket=bucket_usage(self.driver))

    def free_bytes(self) -> int:
        """The room left for records that await compaction."""
        return max(0, self._backlog.limit - self._backlog.size())

    def temporary_file(self) -> IO[bytes]:
        return tempfile.TemporaryFile()

    def probe(self) -> None:
        self.lifecycle.check_open()
        self.driver.server_identity(retry=False)
