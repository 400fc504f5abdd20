"""Removes one table's obsolete files at once, for a vacuum. Those of other tables keep their grace period."""

import contextlib
from collections.abc import Iterator, Sequence

from jjq.catalog.rows import MAX_OFFSET
from jjq.engine import inventory, topics
from jjq.engine.inventory import ObsoleteFiles
from jjq.engine.maintenance import claims
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.write import objects
from jjq.errors import StoreError
from jjq.model import TopicRow
from jjq.storage.bucket import packs
from jjq.storage.context import Context
from jjq.storage.coordinator import Duty, wait_for_lock

WAIT_S = 600.0  # for running maintenance
_MAX_ATTEMPTS = 5


class FileRemoval:
    """Removes the files of the rows that were erased by the time `cutoff`. The caller has claimed the topic."""

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._files: ObsoleteFiles | None = None
        self.maintenance = Maintenance(context, grace_us=0, may_remove=self._may_remove)

    def prepare(self, topic: TopicRow) -> None:
        """Finds the records of large objects, so that the objects go with them. It must precede the erasure of rows."""
        hidden_ids = (row.id for row, _ in inventory.list_with_times(self._context, self._name))
        objects.locate_orphans(self._context, {topic.id, *hidden_ids})

    def run(self) -> None:
        """Raises StoreError if files remain."""
        context = self._context
        objects.sweep(context)  # first, so that the inventory has the large objects
        self._abort_killed_uploads(self._take_inventory())
        if remaining_files := self._remove_obsolete_files():
            reason = context.cold.warning() or "`jjq maintain` shows why"
            raise StoreError(
                f"the old rows of topic {self._name!r} can no longer be read, but files such as {min(remaining_files)} "
                f"were not removed: {reason}; repeat the vacuum when that is resolved"
            )

    def _take_inventory(self) -> ObsoleteFiles:
        self._files = ObsoleteFiles(self._context, topics.find(self._context, self._name), self._cutoff)
        return self._files

    def _may_remove(self, key: str) -> bool:
        return self._files is not None and self._files.has_file(key)

    def _abort_killed_uploads(self, files: ObsoleteFiles) -> None:
        """Gives up the uploads for deleted topics and objects, and those of killed rewrites.

        Any other upload may belong to a running write. So may a stream's, which can still go to a successor.
        """
        keys = []
        rewritten_ids = set[str]()
        for upload in self.maintenance.pending_uploads():
            if upload.began_at > self._cutoff or not files.has_upload(upload.key):
                continue
            if files.is_of_existing_topic(upload.key):
                if upload.is_rewrite:
                    keys.append(upload.key)
                    rewritten_ids.add(packs.topic_of(upload.key))
            elif not upload.has_writer or files.is_of_discarded_draft(upload.key):
                keys.append(upload.key)
        self._await_rewrites([row for row in files.topics if row.id in rewritten_ids], files.topics[0].id)
        self.maintenance.abort_uploads(keys)

    def _await_rewrites(self, rows: Sequence[TopicRow], claimed_id: str) -> None:
        """Waits for the rewrites that are running in some topics. The topic `claimed_id` has no running merge."""
        for row in rows:
            partitions = [claims.partition_name(row.id, partition) for partition in range(row.partitions)]
            names_by_duty: dict[Duty, list[str]] = {"cleanup": ["store"], "table": [row.id], "seal": partitions}
            if row.id != claimed_id:
                names_by_duty["merge"] = partitions
            for duty, names in names_by_duty.items():
                if not claims.await_release(self._context, duty, names, WAIT_S):
                    raise busy_error(self._name)

    def _remove_obsolete_files(self) -> list[str]:
        """Removes the files in the inventory, and returns those that remain."""
        context = self._context
        catalog = context.catalog
        began_at = context.now_us()
        files = self._take_inventory()
        obsolete_paths = set(filter(files.has_file, catalog.garbage()))
        remaining_files: list[str] = []
        for _ in range(_MAX_ATTEMPTS):
            with self.claim("cleanup", "store"):
                self.maintenance.remove_files(files.topics)
            catalog.driver.rows("erase_old_pages")
            remaining_files = [*obsolete_paths.intersection(catalog.garbage())]
            remaining_files += filter(files.has_file, catalog.uploads.dead_keys(began_at, MAX_OFFSET))
            if not remaining_files or self.maintenance.report.errors:
                break
            # After a swap, dead objects stay until the new topic is uploaded to the cold store.
            # Only sealed segments are uploaded.
            Maintenance(context).seal()
            files = self._take_inventory()
        return remaining_files

    @contextlib.contextmanager
    def claim(self, duty: Duty, name: str) -> Iterator[None]:
        with wait_for_lock(lambda: self._context.coordinator.claim(duty, [name]), WAIT_S) as is_claimed:
            if not is_claimed:
                raise busy_error(self._name)
            yield


def busy_error(name: str) -> StoreError:
    return StoreError(f"the vacuum of topic {name!r} is unfinished, because maintenance is running; repeat it later")
