"""One maintenance run: rolling, retention, compaction, snapshots, archiving and garbage collection.

Any process may run it: one at a time in a directory, and several at once in a shared store, where each claims its work.
No partition lock is held while segments are rewritten. Each step leaves the store consistent, so the process may die
between any two of them.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter

from jjq.base.activity import SNAPSHOTS
from jjq.base.checks import check_int
from jjq.base.names import is_earlier
from jjq.catalog.rows import PartitionRow
from jjq.config import GRACE_US
from jjq.engine import early_closes
from jjq.engine.channels import ephemeral as ephemeral_channels
from jjq.engine.maintenance import dormancy, retention, time_travel
from jjq.engine.maintenance.compactor import STEP_ERRORS, Compactor
from jjq.engine.maintenance.failed_builds import FailedBuilds
from jjq.engine.maintenance.garbage import GarbageCollector
from jjq.engine.maintenance.history import HistoryMaintenance
from jjq.engine.maintenance.shared_segments import find_latest_replaced_ids
from jjq.engine.maintenance.snapshots import SnapshotMaintenance
from jjq.engine.maintenance.statistics import copy_statistics
from jjq.engine.swaps import hidden_topics, inherited_retention
from jjq.engine.swaps.correction_drafts import topics_being_corrected
from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.engine.write import ephemeral, objects
from jjq.errors import JjqError, StoreClosed, TopicDeleted
from jjq.model import TableSnapshot, TopicRow, is_hidden
from jjq.reports import MaintenanceReport, Progress
from jjq.storage.context import Context
from jjq.storage.coordinator import Duty
from jjq.storage.space import WritePurpose, writing_for
from jjq.storage.upkeep import URGENT_BACKLOG, ExpiredSegments, MaintenanceRun, PendingUpload

_EPHEMERAL_IDLE_US = 3_600_000_000  # an ephemeral topic without holders is deleted after this long
_WORTH_SEALING_BYTES = 64 << 10  # reclaiming leaves a topic open if all its active segments are smaller
_COLLECT_S = 10.0  # between the garbage collections of a long run


def maintain(
    context: Context,
    progress: Progress | None = None,
    *,
    grace_us: int | None = None,
    optimized_id: str | None = None,
) -> MaintenanceReport:
    """Runs all due maintenance. Failed steps are listed in the report. Raises StoreReadOnly and StoreClosed.

    `grace_us` is how long an obsolete file stays after it has left the catalog. None selects the defaults in
    `garbage.py`, or the bucket's stored setting. With 0, files are removed at once, and concurrent readers plan again.
    `optimized_id` names a topic whose small segments are merged however few they are.
    """
    context.check_open(write=True)
    if grace_us is not None:
        check_int(grace_us, "grace_us")
    with Maintenance(context, progress, grace_us=grace_us, optimized_id=optimized_id) as maintenance:
        if not maintenance.report.busy:
            began_at = context.now_us()
            maintenance.run()
            if grace_us == 0 and maintenance.has_cleaned_up and not maintenance.report.errors:
                maintenance.report.errors += _report_undeleted_objects(context, began_at)
        return maintenance.report


def _report_undeleted_objects(context: Context, before: int) -> list[str]:
    """An error if objects that were obsolete before a time are still in the bucket."""
    if not context.catalog.uploads.dead_keys(before, 1):
        return []
    reason = context.cold.warning() or "their replacements are not archived yet; run maintenance again"
    return [f"obsolete files remain in object storage: {reason}"]


class Maintenance:
    """A context manager that holds a directory's maintenance lock, or sets `report.busy` if another process has it.

    In a shared store it holds nothing. A step then sets `report.busy` if it leaves work to another process.
    """

    def __init__(
        self,
        context: Context,
        progress: Progress | None = None,
        *,
        grace_us: int | None = None,
        now: int | None = None,
        stop: threading.Event | None = None,
        failed_builds: FailedBuilds | None = None,
        optimized_id: str | None = None,
        may_remove: Callable[[str], bool] | None = None,
    ) -> None:
        self._failed_builds = failed_builds or FailedBuilds()
        self._context = context
        self._catalog = context.catalog
        self._grace_us = GRACE_US if grace_us is None else grace_us
        self._now = context.now_us if now is None else lambda: now
        self._stop = stop or threading.Event()
        self._is_background = stop is not None
        self.report = MaintenanceReport()
        self.has_cleaned_up = False
        run = MaintenanceRun(
            self.report, progress, grace_us, self._now, stop, context.hot.release_files, self._active_bytes, may_remove
        )
        self._housekeeping = context.storage.housekeeping(run)
        self._garbage = GarbageCollector(context, self._housekeeping, run)
        self._collect_at = time.monotonic() + _COLLECT_S
        self._compactor = Compactor(
            context, self._housekeeping, run, self._garbage.rewritten_due_at, self._free_space_between_steps
        )
        self._compactor.optimized_id = optimized_id
        self._snapshots = SnapshotMaintenance(context, self._housekeeping, run, self._garbage, self._seal_early)
        self._history = HistoryMaintenance(context, self._housekeeping, run, self._snapshots, self._remove_all_obsolete)

    def __enter__(self) -> Maintenance:
        self._catalog.check_not_replaced()  # never touch the files of a store that has replaced this one
        coordinator = self._context.coordinator
        self._lock = contextlib.nullcontext(True) if coordinator.shares_maintenance else coordinator.maintenance_lock()
        try:
            self.report.busy = not self._lock.__enter__()
            if not self.report.busy and (space := self._context.storage.space) is not None:
                space.release_writers()
        except BaseException as error:  # a lock leaked by an interrupt would block maintenance in all processes
            self._lock.__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.__exit__(None, None, None)

    def run(self, *, thorough: bool = True, compacted_rows: dict[tuple[str, int], object] | None = None) -> None:
        """Runs all steps, ordered so that each handles the work that earlier ones create.

        Only a `thorough` run scans storage for leftovers. `compacted_rows` keeps partition rows between runs, so that
        unchanged partitions are not planned again.
        """
        topics = self._catalog.awake_topics()
        with self._claim("cleanup", "store") as is_claimed:
            if is_claimed and dormancy.expire_and_wake(
                self._context, topics, self._now(), self._try_step, thorough=thorough
            ):
                for topic_id, retired_at in hidden_topics.retirement_times(self._context).items():
                    if self._grace_us <= 0 or self._now() - retired_at >= self._grace_us:
                        self._try_step(
                            "replaced topics", hidden_topics.delete_retired, self._context, topic_id, self._now()
                        )
                topics = self._catalog.awake_topics()
            has_hidden = any(is_hidden(topic.name) for topic in topics)
            retired_times = hidden_topics.retirement_times(self._context) if has_hidden else {}
            valid_topics = self._select_valid_topics([topic for topic in topics if topic.id not in retired_times])
            self._try_step("rolling", self._roll, valid_topics)
            expiring_topics = self._select_expiring_topics(topics, valid_topics)
            if is_claimed:
                self._try_step("retention", self.expire, *expiring_topics)
        self._free_space_between_steps()
        self._try_step("history", self._drop_history, expiring_topics)
        self._try_step(
            "compaction", self._compact_changed, valid_topics, {} if compacted_rows is None else compacted_rows
        )
        self._try_step("snapshots", self._build_snapshots, valid_topics, thorough)
        with self._claim("cleanup", "store") as is_claimed:
            if is_claimed:
                self._clean_up(topics, thorough, retired_times)
                self._put_to_sleep(dormancy.find_candidates(valid_topics), thorough)
                self.has_cleaned_up = True

    def _put_to_sleep(self, replaced_topics: list[TopicRow], thorough: bool) -> None:
        """Does the work that would otherwise wait for a thorough run, and makes the finished topics dormant."""
        if replaced_topics and not thorough:
            self._try_step("statistics", copy_statistics, self._context, self._stop if self._is_background else None)
        for topic in replaced_topics:
            if self._stop.is_set():
                return
            self._try_step(
                topic.name, dormancy.sleep_if_finished, self._context, self._housekeeping, topic, self._now()
            )

    def is_backlog_urgent(self) -> bool:
        return self._housekeeping.backlog() > URGENT_BACKLOG

    def seal(self) -> None:
        """Only rolls and seals segments. That moves records from the database to the bucket, and downloads nothing."""
        topics = {topic.id: topic for topic in self._select_valid_topics(self._catalog.awake_topics())}
        self._try_step("rolling", self._roll, list(topics.values()))
        rows = [row for row in self._catalog.dormant.awake_partitions() if row.topic_id in topics]
        self._try_step("compaction", lambda: self._compactor.compact(topics, rows, merge=False))

    def _select_valid_topics(self, topics: list[TopicRow]) -> list[TopicRow]:
        return [topic for topic in topics if self._try_step(topic.name, attrgetter("settings"), topic)]

    @contextlib.contextmanager
    def _claim(self, duty: Duty, name: str) -> Iterator[bool]:
        with self._context.coordinator.claim(duty, [name]) as claimed_names:
            self.report.busy |= not claimed_names
            yield bool(claimed_names)

    def _clean_up(self, topics: list[TopicRow], thorough: bool, retired_ids: Container[str] = ()) -> None:
        for topic in topics:
            if topic.id not in retired_ids:
                self._try_step(topic.name, self._housekeeping.save_topic, topic)
        if thorough:
            self._try_step("statistics", copy_statistics, self._context, self._stop if self._is_background else None)
            self._try_step("time travel", time_travel.maintain, self._catalog)
        self._try_step("ephemeral topics", self._reap_ephemeral)
        self._try_step("transactions", PendingTransactions(self._context).sweep, self._try_step)
        self._try_step("objects", self._sweep_objects)
        self._try_step("garbage", self._garbage.collect)
        for label, step in self._housekeeping.steps(topics, thorough=thorough and not self._stop.is_set()):
            self._try_step(label, step)
        if thorough:
            self._try_step("file links", self._garbage.drop_spent_links)

    def _try_step(self, label: str, step: Callable[..., object], *arguments: object) -> bool:
        """Reports a step's failure instead of raising it, so that the remaining steps run. Returns whether it worked."""
        try:
            step(*arguments)
            return True
        except TopicDeleted:
            pass
        except StoreClosed:
            raise  # no further step can run, and the store is not at fault
        except STEP_ERRORS as error:
            self.report.errors.append(f"{label}: {error}")
        return False

    def _reap_ephemeral(self) -> None:
        for row in self._housekeeping.unused_channels():
            ephemeral_channels.reap(self._context, row)
        unused_topics = self._housekeeping.unused_topics(self._context.now_us() - _EPHEMERAL_IDLE_US)
        self.report.reaped += len(ephemeral.reap_all(self._context, _EPHEMERAL_IDLE_US, unused_topics))

    def _sweep_objects(self) -> None:
        count, freed_bytes = objects.sweep(self._context)
        self.report.objects += count
        self.report.removed_bytes += freed_bytes

    # Disk space

    def _free_space_between_steps(self) -> None:
        """Frees disk space in the course of a run, which may be long."""
        space = self._context.storage.space
        if space is None:
            return
        if space.is_short():
            self.remove_obsolete(lambda: not space.is_short())
        elif time.monotonic() >= self._collect_at:
            self._try_step("garbage", self._garbage.collect)
            self._context.release_removed_files()
            self._collect_at = time.monotonic() + _COLLECT_S

    def remove_obsolete(self, has_room: Callable[[], bool]) -> None:
        """Removes obsolete files early, until there is room. Only reads that are in progress could still use them.

        The caller needs no maintenance lock.
        """
        steps = (
            self._garbage.collect_rewritten,
            self._snapshots.drop_earlier_caches,
            self._garbage.collect_rewritten,
            self._garbage.collect_all,
        )
        for step in steps:
            if has_room():
                return
            self._try_step("garbage", step)
            self._context.release_removed_files()

    def _remove_all_obsolete(self) -> None:
        self.remove_obsolete(lambda: False)

    def make_room(self, has_room: Callable[[], bool]) -> bool:
        """Runs the steps that free space, cheapest first, until there is room. Returns whether there is."""
        retired_ids = hidden_topics.retirement_times(self._context)
        topics = self._catalog.awake_topics()
        valid_topics = self._select_valid_topics([topic for topic in topics if topic.id not in retired_ids])
        expiring_topics = self._select_expiring_topics(topics, valid_topics)
        steps: list[Callable[[], object]] = [
            partial(self.expire, *expiring_topics),
            *(partial(hidden_topics.delete_retired, self._context, topic_id, self._now()) for topic_id in retired_ids),
            partial(self._roll, valid_topics),
            partial(self.expire, *expiring_topics),
            partial(self._drop_history, expiring_topics),
            self.seal,
            partial(self._seal_active, valid_topics),
            partial(self.expire, *expiring_topics),
            partial(self._delete_replaced, valid_topics, has_room),
        ]
        for step in steps:
            if has_room():
                return True
            if self._stop.is_set():
                break
            self._try_step("reclaiming space", step)
            self.remove_obsolete(has_room)
        return has_room()

    def _delete_replaced(self, topics: list[TopicRow], has_room: Callable[[], bool]) -> None:
        """Deletes the replaced topics that only the default period keeps, oldest first, until there is room."""
        for row in hidden_topics.list_dispensable(self._context, topics):
            if has_room() or self._stop.is_set():
                return
            hidden_topics.delete_dispensable(self._context, row, self._now())
            self.remove_obsolete(has_room)

    def _seal_active(self, topics: list[TopicRow]) -> None:
        """Closes and seals the active segments, which are neither compressed nor subject to retention."""
        for topic in topics:
            if not is_hidden(topic.name) and not topic.settings.ephemeral:
                self._try_step(topic.name, self._close_if_large, topic)
        self.seal()

    def _close_if_large(self, topic: TopicRow) -> None:
        sizes = (self._active_bytes(topic, row) or 0 for row in self._catalog.partitions(topic.id))
        if any(size >= _WORTH_SEALING_BYTES for size in sizes):
            with self._context.storage.topics.lock(topic.id) as lock:
                early_closes.close_early(self._context, lock, self._context.topic_row(topic.id))

    # Retention

    def _select_expiring_topics(self, topics: list[TopicRow], valid_topics: list[TopicRow]) -> list[TopicRow]:
        """Those of the valid topics whose records may expire now."""
        has_hidden = any(is_hidden(topic.name) for topic in topics)
        postponed_names = topics_being_corrected(topics, self._context.now_us()) if has_hidden else set()
        return [
            topic
            for topic in inherited_retention.select_expiring_topics(valid_topics)
            if topic.name not in postponed_names
        ]

    def _roll(self, topics: list[TopicRow]) -> None:
        """Closes active segments that are past their age, so that idle topics also expire."""

        def roll(topic: TopicRow) -> None:
            self.report.rolled += self._context.storage.appender.roll(topic, self._now())

        for topic in self._housekeeping.topics_to_roll(topics):
            self._try_step(topic.name, roll, topic)

    def expire(self, *topics: TopicRow) -> int:
        """Drops expired segments, except those that an awaited consumer has not read. Returns their number."""
        configs = ((topic, topic.settings) for topic in topics)
        limited_topics = {topic.id: (topic, config) for topic, config in configs if retention.has_limit(config)}
        expired_by_topic: dict[str, list[ExpiredSegments]] = {}
        for expiry in self._housekeeping.find_expired(list(limited_topics.values())):
            expired_by_topic.setdefault(expiry.topic_id, []).append(expiry)
        floors = self._catalog.history.floors(
            {topic_id: limited_topics[topic_id][1].retention_waits for topic_id in expired_by_topic}
        )

        def drop(topic: TopicRow) -> None:
            expiries = early_closes.shorten_expired_prefixes(
                self._context, topic, expired_by_topic[topic.id], self._now()
            )
            if retention.drop(self._catalog, topic, expiries, floors, self._garbage.dropped_due_at(), self.report):
                self._housekeeping.save_topic(topic)

        count_before = self.report.expired
        for topic, _ in map(limited_topics.__getitem__, expired_by_topic):
            self._try_step(topic.name, drop, topic)
        return self.report.expired - count_before

    def _active_bytes(self, topic: TopicRow, row: PartitionRow) -> int | None:
        """Returns the size of the active segment, or None if it has no records and so does not count."""
        if row.active is None:
            return None
        with contextlib.suppress(JjqError):  # readers report damage
            reader = self._context.reader(topic.id, topic.name)
            return (
                None
                if reader.offsets(row.partition).end == row.end_offset
                else reader.source.active_bytes([row.partition])[0]
            )
        return 0

    # Tables

    def _drop_history(self, topics: list[TopicRow]) -> None:
        for topic, expired_ranges, floors in self._history.find_due_topics(topics):
            self._run_build_step(self._history.drop_expired, topic, expired_ranges, floors)
        for topic, base_snapshots in self._history.bases_with_expired_deletes(topics):
            self._run_build_step(self._drop_deletes, topic, base_snapshots)

    def _drop_deletes(self, topic: TopicRow, base_snapshots: list[TableSnapshot]) -> None:
        current_ids = {snapshot.uuid for snapshot in self._catalog.snapshots.base_snapshots(topic.id)}
        self._history.drop_deletes(topic, [snapshot for snapshot in base_snapshots if snapshot.uuid in current_ids])

    def _build_snapshots(self, topics: list[TopicRow], thorough: bool) -> None:
        self._snapshots.drop_unusable(topics, thorough=thorough)
        space = self._context.storage.space
        if space is not None and space.is_exhausted():
            return  # a cache would take the room that compaction needs
        for topic, _ in self._snapshots.due_caches(topics):
            self._run_build_step(self._build_caches, topic)

    def _build_caches(self, topic: TopicRow) -> None:
        for _, parts in self._snapshots.due_caches([topic]):  # another process may have built them before the claim
            with writing_for(WritePurpose.GROWTH):
                self._snapshots.build_caches(topic, parts)

    def _seal_early(self, topic: TopicRow, partitions: Sequence[int]) -> None:
        with writing_for(WritePurpose.REWRITE):
            self.report.rolled += self._context.storage.appender.roll_early(topic, partitions, self._now())
            rows = [row for row in self._catalog.partitions(topic.id) if row.partition in partitions]
            self._compactor.compact({topic.id: topic}, rows)

    def _run_build_step(self, step: Callable[..., object], topic: TopicRow, *arguments: object) -> None:
        """Runs a step that writes a topic's snapshots, unless a recent failure has postponed it, and updates metrics.

        The topic is claimed first, because a cache snapshot must not be built while the base snapshot below it moves.
        """
        report = self.report
        build_key = (topic.id, step.__name__)
        if earlier_errors := self._failed_builds.errors_if_postponed(build_key):
            report.errors += earlier_errors  # the run must not look successful
            return
        count_before = report.snapshots
        bytes_before = report.snapshot_bytes
        errors_before = len(report.errors)
        with self._claim("table", topic.id) as is_claimed:
            if is_claimed:
                with SNAPSHOTS.timed():
                    self._try_step(topic.name, step, topic, *arguments)
                self._failed_builds.record(build_key, report.errors[errors_before:])
        SNAPSHOTS.add(
            count=report.snapshots - count_before,
            bytes=report.snapshot_bytes - bytes_before,
            errors=len(report.errors) - errors_before,
        )
        self._free_space_between_steps()

    # The steps of a vacuum, which has its own claims

    def move_bases(self, topic: TopicRow, end_offsets: Mapping[int, int], *, waits: bool) -> None:
        """Moves bases to the ends of segments, whatever the topic's settings; see `move_bases_now`."""
        if is_earlier(topic.name):
            self._catalog.dormant.wake(topic.id)
        self._history.move_bases_now(topic, end_offsets, waits=waits)

    def pending_uploads(self) -> list[PendingUpload]:
        return self._housekeeping.pending_uploads()

    def abort_uploads(self, keys: Sequence[str]) -> None:
        self._housekeeping.abort_uploads(keys)

    def remove_files(self, topics: list[TopicRow]) -> None:
        """Removes the obsolete files that `may_remove` accepts, once the cold store has the files that replace them."""
        self._clean_up(topics, thorough=False)

    # Compaction

    def _compact_changed(self, topics: list[TopicRow], compacted_rows: dict[tuple[str, int], object]) -> None:
        """Compacts the partitions whose catalog rows differ from `compacted_rows`, and records them there.

        A partition is also planned again when its replaced topic has gone, because its shared files can then be merged.
        """
        topics_by_id = {topic.id: topic for topic in topics}
        replaced_ids = find_latest_replaced_ids(topics_by_id)

        def state_of(row: PartitionRow) -> object:
            return row, replaced_ids.get(row.topic_id)

        for key in [key for key in compacted_rows if key[0] not in topics_by_id]:
            del compacted_rows[key]
        changed_rows = [
            row
            for row in self._catalog.dormant.awake_partitions()
            if row.topic_id in topics_by_id and compacted_rows.get((row.topic_id, row.partition)) != state_of(row)
        ]
        compacted_rows.update(
            ((row.topic_id, row.partition), state_of(row))
            for row in self._compactor.compact(topics_by_id, changed_rows)
        )

    def compact(self, topic: TopicRow, partition: int) -> None:
        """Seals one partition's rolled segments and merges its small ones."""
        self._compactor.compact({topic.id: topic}, [self._catalog.partition(topic.id, partition)])
