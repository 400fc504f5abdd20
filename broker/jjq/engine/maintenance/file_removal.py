"""Removes one table's obsolete files at once, for a vacuum. Those of other tables keep their grace period."""

import contextlib
from collections.abc import Collection, Iterator

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import MAX_OFFSET
from jjq.engine import topics
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.swaps import hidden_topics
from jjq.engine.write import objects
from jjq.errors import StoreError
from jjq.model import TopicRow
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import OBJECTS
from jjq.storage.context import Context
from jjq.storage.coordinator import Duty, wait_for_lock

WAIT_S = 600.0  # for running maintenance
_MAX_ATTEMPTS = 5
_TOPIC_ID_LENGTH = 32


class FileRemoval:
    """Removes the files of the rows that were erased by the time `cutoff`. The caller has claimed the topic."""

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._topic_ids = set[str]()  # the table's topics, including deleted ones
        self._digests = set[str]()  # of their large objects
        self._object_keys = set[str]()  # a shared object's key may have the ID of a topic that is long gone
        self._spared_keys: Collection[str] = ()
        self.maintenance = Maintenance(context, grace_us=0, may_remove=self._may_remove)

    def prepare(self, topic: TopicRow) -> None:
        """Finds the table's topics and large objects. It must precede the erasure of rows."""
        self._topic_ids.add(topic.id)
        self._topic_ids.update(row.id for row, _ in hidden_topics.list_with_times(self._context, self._name))
        self._remember_objects(topic)

    def _remember_objects(self, topic: TopicRow) -> None:
        """Stores which large objects the table has, because a repeat could not tell once their records are gone."""
        catalog = self._context.catalog
        key = Meta.VACUUMED_OBJECTS.key(topic.table_id)
        self._digests.update((catalog.meta(key) or "").split())
        self._digests.update(file.digest for file in catalog.uploads.objects_of(self._topic_ids))
        if self._digests:
            catalog.set_meta(key, " ".join(self._digests))

    def run(self) -> None:
        """Removes the table's obsolete files. Those of other tables keep their grace period."""
        context = self._context
        catalog = context.catalog
        topic = topics.find(context, self._name)
        self._topic_ids.update(topic.earlier_ids)
        self._topic_ids.update(row.state.topic_id for row in versions.find(catalog.driver, topic.table_id, None, None))
        dead_rows = catalog.driver.rows("dead_upload_rows")
        self._object_keys = {packs.object_of(key) for key, _ in dead_rows if packs.topic_of(key) in self._topic_ids}
        if not topic.has_bases:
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
            with self.claim("cleanup", "store"):
                self.maintenance.remove_files([row for row in catalog.topics() if row.id in self._topic_ids])
            catalog.driver.rows("erase_old_pages")
            remaining_files = [*obsolete_paths.intersection(catalog.garbage())]
            remaining_files += filter(self._may_remove, catalog.uploads.dead_keys(began_at, MAX_OFFSET))
            if not remaining_files or self.maintenance.report.errors:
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
    def claim(self, duty: Duty, name: str) -> Iterator[None]:
        with wait_for_lock(lambda: self._context.coordinator.claim(duty, [name]), WAIT_S) as is_claimed:
            if not is_claimed:
                raise busy_error(self._name)
            yield


def _topic_id_in(key: str) -> str:
    """Both `topics/ID/...` and `data/ID-...` begin with the ID after their first slash."""
    return key.partition("/")[2][:_TOPIC_ID_LENGTH]


def busy_error(name: str) -> StoreError:
    return StoreError(f"the vacuum of topic {name!r} is unfinished, because maintenance is running; repeat it later")
