"""Erases the rows that a table replaced or deleted before a period, with their files; see `Store.vacuum`.

Such a row is in a replaced topic, which is deleted, or in the log of a keyed or compacted topic, whose base moves past
it as under a `history`. Each step leaves the store consistent, and a repeated call finishes an interrupted one.
"""

import contextlib
from collections.abc import Collection, Iterator
from dataclasses import replace

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import MAX_OFFSET
from jjq.config import HAD_HISTORY, has_bases
from jjq.engine import topics
from jjq.engine.early_closes import close_early
from jjq.engine.maintenance import claims, splitting
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.maintenance.vacuum_plan import NO_PERIOD, BaseMove, plan_vacuum
from jjq.engine.swaps import hidden_topics
from jjq.engine.write import objects
from jjq.errors import StoreError, TopicDeleted
from jjq.model import TopicRow
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import OBJECTS
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.coordinator import Duty, wait_for_lock
from jjq.storage.reader import LOST

WAIT_S = 600.0  # for running maintenance
_HOUR_US = 3_600_000_000
_MAX_ATTEMPTS = 5  # a swap, or the sealing of a shared store's segments, can get in the way of one
_TOPIC_ID_LENGTH = 32


def vacuum(context: Context, name: str, hours: float) -> None:
    context.check_open(write=True)
    now = context.now_us()
    cutoff = now - round(min(hours * _HOUR_US, now)) if hours else NO_PERIOD
    with claims.claim_topic(context, topics.find(context, name), WAIT_S) as is_claimed:
        if not is_claimed:
            raise _busy_error(name)
        Vacuum(context, name, cutoff).run()
    context.release_removed_files()


class Vacuum:
    """Erases the rows that were replaced or deleted by the time `cutoff`. The caller has claimed the topic."""

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._topic_ids = set[str]()  # the table's topics, including deleted ones
        self._digests = set[str]()  # of their large objects
        self._object_keys = set[str]()  # a shared object's key may have the ID of a topic that is long gone
        self._spared_keys: Collection[str] = ()
        self._maintenance = Maintenance(context, grace_us=0, may_remove=self._may_remove)

    def run(self) -> None:
        for _ in range(_MAX_ATTEMPTS):
            with contextlib.suppress(TopicDeleted):
                if self._try_erase_rows():
                    self._remove_files()
                    return
        raise StoreError(
            f"the vacuum of topic {self._name!r} is unfinished, because the topic kept changing; repeat it"
        )

    def _try_erase_rows(self) -> bool:
        """Returns False if a concurrent change may have left some of the rows."""
        context = self._context
        plan = plan_vacuum(context, self._name, self._cutoff)
        self._topic_ids.add(plan.topic.id)
        self._topic_ids.update(row.id for row, _ in hidden_topics.list_with_times(context, self._name))
        self._remember_objects(plan.topic)
        old_ids = {row.id for row in plan.old_topics}
        hidden_topics.erase(context, self._name, lambda row: row.id in old_ids)  # first, as a draft holds bases back
        moved_all = all(map(self._try_move_bases, plan.base_moves))
        return moved_all and topics.find(context, self._name).id == plan.topic.id

    def _remember_objects(self, topic: TopicRow) -> None:
        """Stores which large objects the table has, because a repeat could not tell once their records are gone."""
        catalog = self._context.catalog
        key = Meta.VACUUMED_OBJECTS.key(topic.table_id)
        self._digests.update((catalog.meta(key) or "").split())
        self._digests.update(file.digest for file in catalog.uploads.objects_of(self._topic_ids))
        if self._digests:
            catalog.set_meta(key, " ".join(self._digests))

    def _try_move_bases(self, move: BaseMove) -> bool:
        context = self._context
        with self._claim("table", move.topic.id):
            topic = context.catalog.retry(lambda: self._prepare_topic(move))
            ranges = [OffsetRange(partition, 0, end) for partition, end in move.end_offsets.items()]
            end_offsets = dict(move.end_offsets)
            dropped_ids = set[str]()
            for bounds, segments in context.reader(topic.id, topic.name).source.cover(ranges):
                end = end_offsets[bounds.partition]
                for segment in (segment for segment in segments if segment.base < end):
                    dropped_ids.add(segment.uuid)
                    if segment.kind == LOST:  # it has no records to keep
                        end_offsets[bounds.partition] = max(end, segment.end)
                    elif end < segment.end:
                        splitting.split(context, topic, bounds.partition, segment, end, self._cutoff)
            self._maintenance.move_bases(topic, end_offsets)
        context.hot.decoded.forget(dropped_ids)
        return all(
            row.start_offset >= end_offsets.get(row.partition, 0) for row in context.catalog.partitions(topic.id)
        )

    def _prepare_topic(self, move: BaseMove) -> TopicRow:
        """Closes the active segments, and records that the topic may have bases. Returns its new row."""
        context = self._context
        with context.storage.topics.lock(move.topic.id) as lock:
            topic = close_early(context, lock, context.topic_row(move.topic.id))
            if not has_bases(topic.config):
                lock.save(replace(topic, config=topic.config | {HAD_HISTORY: True}))
        return context.topic_row(topic.id)

    def _remove_files(self) -> None:
        """Removes the table's obsolete files. Those of other tables keep their grace period."""
        context = self._context
        catalog = context.catalog
        topic = topics.find(context, self._name)
        self._topic_ids.update(topic.earlier_ids)
        self._topic_ids.update(row.state.topic_id for row in versions.find(catalog.driver, topic.table_id, None, None))
        dead_rows = catalog.driver.rows("dead_upload_rows")
        self._object_keys = {packs.object_of(key) for key, _ in dead_rows if packs.topic_of(key) in self._topic_ids}
        if not has_bases(topic.config):
            # An object that the log still had within the period has no such row, and a backup may need it.
            recent_keys = (key for key, died_at in dead_rows if died_at > self._cutoff)
            recent_objects = {packs.object_of(key) for key in recent_keys if packs.topic_of(key) == topic.id}
            self._spared_keys = recent_objects.intersection(catalog.uploads.dead_keys(context.now_us(), MAX_OFFSET))
        objects.sweep(context)  # first, so that the check below covers the large objects
        if remaining_files := self._remove_obsolete_files():
            reason = context.cold.warning() or "`jjq maintain` shows why"
            raise StoreError(
                f"the old rows of topic {self._name!r} can no longer be read, but files such as {min(remaining_files)} "
                f"were not removed: {reason}; repeat the vacuum when that is resolved"
            )
        if self._digests:
            catalog.driver.run("drop_meta", durable=False, key=Meta.VACUUMED_OBJECTS.key(topic.table_id))

    def _remove_obsolete_files(self) -> list[str]:
        """Removes the files that `_may_remove` accepts, and returns those that remain."""
        context = self._context
        catalog = context.catalog
        began_at = context.now_us()
        obsolete_paths = set(filter(self._may_remove, catalog.garbage()))
        remaining_files: list[str] = []
        for _ in range(_MAX_ATTEMPTS):
            with self._claim("cleanup", "store"):
                self._maintenance.remove_files([row for row in catalog.topics() if row.id in self._topic_ids])
            catalog.driver.rows("erase_old_pages")
            remaining_files = [*obsolete_paths.intersection(catalog.garbage())]
            remaining_files += filter(self._may_remove, catalog.uploads.dead_keys(began_at, MAX_OFFSET))
            if not remaining_files or self._maintenance.report.errors:
                break
            # After a swap, dead objects stay until the new topic is uploaded to the cold store.
            # Only sealed segments are uploaded.
            Maintenance(context).seal()
        return remaining_files

    def _may_remove(self, key: str) -> bool:
        """Whether a garbage path or the key of a dead object may have the erased rows."""
        if key.startswith(f"{OBJECTS}/"):
            return key.removeprefix(f"{OBJECTS}/").partition("-")[0] in self._digests
        is_of_table = key in self._object_keys or _topic_id_in(key) in self._topic_ids
        return is_of_table and key not in self._spared_keys

    @contextlib.contextmanager
    def _claim(self, duty: Duty, name: str) -> Iterator[None]:
        with wait_for_lock(lambda: self._context.coordinator.claim(duty, [name]), WAIT_S) as is_claimed:
            if not is_claimed:
                raise _busy_error(self._name)
            yield


def _topic_id_in(key: str) -> str:
    """Both `topics/ID/...` and `data/ID-...` begin with the ID after their first slash."""
    return key.partition("/")[2][:_TOPIC_ID_LENGTH]


def _busy_error(name: str) -> StoreError:
    return StoreError(f"the vacuum of topic {name!r} is unfinished, because maintenance is running; repeat it later")
