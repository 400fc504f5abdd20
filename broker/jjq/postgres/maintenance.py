"""The parts of maintenance and verification that are specific to a shared store."""

import functools
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Sequence

from jjq.base.checks import MAX_INT
from jjq.catalog import ended_statements
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.config import GRACE_US, TopicConfig
from jjq.format.sequences import LIFETIME_US
from jjq.model import ChannelRow, Segment, TopicRow
from jjq.postgres import upload_owners
from jjq.postgres.definitions import Backlog
from jjq.postgres.driver import PostgresDriver, Row
from jjq.postgres.statistics import run_survey
from jjq.postgres.unpacking import Unpacker
from jjq.reports import VerifyReport
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import ColdStore
from jjq.storage.upkeep import (
    FAN_IN,
    STAGED_US,
    CompactableSegments,
    ExpiredSegments,
    MaintenanceRun,
    PendingUpload,
    merge_period_us,
)
from jjq.system import scratch

RECEIPT_US = 3_600_000_000  # how long a resent append is recognised
_COLLECT_PASSES = 20  # per run, so that collection cannot hold up compaction for long
_RECENT_SEGMENTS = 2048  # older sealed segments are not merged, so that a run's cost does not grow with the history


class PostgresHousekeeping:
    """Implements `Housekeeping`. Each question about what is due is one statement."""

    writes_to_bucket = True

    def __init__(self, driver: PostgresDriver, catalog: Catalog, cold: ColdStore, run: MaintenanceRun) -> None:
        self._driver = driver
        self._catalog = catalog
        self._cold = cold
        self._report = run.report
        self._now = run.now
        self._stop = run.stop
        self._grace_us = run.grace_us
        self._may_remove = run.may_remove
        self._aborted_objects = set[str]()
        self._unpacker = Unpacker(driver, catalog, cold, run)

    def _run_survey(self, query: str, **values: object) -> list[Row]:
        self._driver.upgrade()
        return self._driver.retry(lambda: run_survey(self._driver, {query: values})[query])

    def backlog(self) -> float:
        backlog = Backlog(self._driver)
        return backlog.size() / max(backlog.limit, 1)

    def topics_to_roll(self, topics: Sequence[TopicRow]) -> Sequence[TopicRow]:
        due_ids = {topic_id for (topic_id,) in self._driver.rows("topics_with_old_tails", now=self._now())}
        return [topic for topic in topics if topic.id in due_ids]

    def find_expired(self, topics: Sequence[tuple[TopicRow, TopicConfig]]) -> Iterable[ExpiredSegments]:
        now = self._now()
        limits = [
            {
                "topic_id": topic.id,
                "before": None if config.retention_us is None else now - config.retention_us,
                "bytes": config.retention_bytes,
                "segments": config.retention_segments,
            }
            for topic, config in topics
        ]
        return itertools.starmap(
            ExpiredSegments, self._run_survey("expired_prefixes", limits=json.dumps(limits)) if limits else []
        )

    def find_compactable(
        self, partitions: Sequence[tuple[PartitionRow, TopicConfig]], *, bucket_is_down: bool
    ) -> Iterable[CompactableSegments]:
        """Returns the segments that are due for compaction, grouped by partition, from one query."""
        rows = {}
        requests = []
        for row, config in partitions:
            if not (config.ephemeral or bucket_is_down or row.start_offset == row.end_offset):
                rows[row.topic_id, row.partition] = row
                position = {"topic_id": row.topic_id, "partition": row.partition, "end_offset": row.end_offset}
                periods = {"period_us": merge_period_us(config), "producer_times": config.timestamps == "producer"}
                requests.append(position | periods | {"half": config.roll_bytes // 2})
        if not requests:
            return []
        segment_rows = self._run_survey(
            "segments_to_compact", wanted=json.dumps(requests), recent=_RECENT_SEGMENTS, fan_in=FAN_IN
        )
        return [
            CompactableSegments(rows[key], [Segment(*columns[2:]) for columns in group], set())
            for key, group in itertools.groupby(segment_rows, key=lambda columns: columns[:2])
        ]

    def unused_topics(self, written_before: int) -> list[str]:
        return [name for (name,) in self._driver.rows("unused_ephemeral_topics", before=written_before)]

    def unused_channels(self) -> list[ChannelRow]:
        unused_ids = {channel_id for (channel_id,) in self._driver.rows("abandoned_ephemeral_channels")}
        return [channel for channel in self._catalog.channels() if channel.id in unused_ids] if unused_ids else []

    def save_topic(self, topic: TopicRow) -> None:
        """There is no topic file."""

    def finish_replaced(self, topic: TopicRow, now: int) -> None:
        """Its sealed files are in the bucket, and unpacking also covers dormant topics."""

    def was_staged(self, key: str) -> bool:
        return False

    def begin_collection(self) -> None:
        """There is nothing to prepare."""

    def remove_garbage(self, key: str) -> bool:
        """These rows only reject a repeated commit. The uploads table decides which objects are deleted."""
        return True

    def pending_uploads(self) -> list[PendingUpload]:
        return upload_owners.list_pending(self._driver)

    def abort_uploads(self, keys: Sequence[str]) -> None:
        if keys:
            driver = self._driver.scoped(min(keys))
            self._report.staged_reaped += driver.run("abort_unwanted_uploads", durable=True, keys=list(keys))
            self._aborted_objects.update(packs.object_of(key) for key in keys if packs.file_of(key) == key)

    def steps(self, topics: list[TopicRow], *, thorough: bool) -> Iterator[tuple[str, Callable[[], None]]]:
        yield "expired rows", self._expire_rows
        if thorough:
            yield "discarded drafts", self._abort_uploads_of_drafts
        yield "health", self._save_warning
        yield "packs", functools.partial(self._unpacker.unpack, topics)
        yield "object storage", self._collect
        yield "aborted uploads", self._keep_rows_of_aborted_uploads
        if thorough:
            yield "temporary files", self._remove_scratch
            yield "ended statements", lambda: ended_statements.forget_old(self._driver, self._now())

    def _remove_scratch(self) -> None:
        self._report.leftovers += scratch.remove_abandoned()

    def _expire_rows(self) -> None:
        ages = {
            "drop_old_receipts_and_heartbeats": RECEIPT_US,
            "drop_old_producer_batches": LIFETIME_US,
        }
        for query, age in ages.items():
            self._driver.scoped(query).run(query, durable=False, before=self._now() - age)
        self._report.staged_reaped += self._catalog.uploads.expire(self._now() - STAGED_US)
        self._report.staged_reaped += upload_owners.abort_abandoned(self._driver, self._catalog)

    def _abort_uploads_of_drafts(self) -> None:
        """Gives up the uploads of discarded drafts. Those of a corrected topic can still go to its successor."""
        dropped_before = self._now() - (GRACE_US if self._grace_us is None else self._grace_us)
        self.abort_uploads([key for (key,) in self._driver.rows("uploads_of_dropped_drafts", before=dropped_before)])

    def _keep_rows_of_aborted_uploads(self) -> None:
        """An upload that is still running creates its object after the deletion, so a later run deletes it again."""
        if keys := sorted(self._aborted_objects):
            self._driver.scoped(keys[0]).run("add_dead_objects", durable=True, keys=keys)

    def _save_warning(self) -> None:
        self._cold.set_warning(self._cold.find_problem(renew=True) or failover_warning(self._driver))

    def _collect(self) -> None:
        """Deletes the dead objects whose grace period is over.

        The number of passes is limited, unless the caller of maintenance gave an explicit grace period.
        """
        grace_us = self._cold.grace_us() if self._grace_us is None else self._grace_us
        dead_before = self._now() - grace_us
        if self._may_remove is None:  # a vacuum leaves the rows of other tables alone
            self._catalog.uploads.drop_outlived(dead_before, MAX_INT)
        passes = range(_COLLECT_PASSES) if self._grace_us is None else itertools.count()
        for _ in passes:
            if self._stop and self._stop.is_set():
                return
            count = self._cold.collect(dead_before, only=self._may_remove)
            if not count:
                return
            self._report.removed += count


def failover_warning(driver: PostgresDriver) -> str | None:
    if " " in driver.server_identity():
        return None
    return (
        "failover detection is off, because the server withholds pg_control_system, pg_current_wal_lsn or "
        "pg_walfile_name; grant EXECUTE on them, or use synchronous replication"
    )


class PostgresInspection:
    """Implements `Inspection`."""

    catalog_advice = "Check the database. Repair cannot rebuild it, and restoring a backup loses all later writes"

    def __init__(self, driver: PostgresDriver, report: VerifyReport) -> None:
        self._driver = driver
        self._report = report
        self.catalog_location = driver.database.url.location

    def check_catalog(self) -> bool:
        self._report.notes += filter(None, [failover_warning(self._driver)])
        return True

    def check_topic(self, topic: TopicRow, rows: Sequence[PartitionRow]) -> None:
        """There is no topic file."""

    def check_inventory(self) -> None:
        """There is no directory. The verifier lists the bucket."""
