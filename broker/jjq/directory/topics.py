"""Creates, changes and deletes the topics of a directory store. A change locks all partitions."""

import contextlib
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.base.names import is_earlier
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow, Statements
from jjq.directory import layout, topic_file
from jjq.directory.end_offset_reads import consistent_end_offsets
from jjq.directory.log import linking
from jjq.directory.partitions import LockedPartitions, Logs
from jjq.directory.reserve import Reserve
from jjq.directory.source import DirectorySource
from jjq.errors import DamagedSegment, JjqError, TopicDeleted
from jjq.format.codec import NO_TS, IndexEntry
from jjq.format.stream import last_entry, stream_paths
from jjq.model import TopicOffsets, TopicRow, is_hidden
from jjq.storage.topic_cache import TopicCache
from jjq.system import files

_log = logging.getLogger("jjq.topic")
_NAMES_ONE_BY_ONE = 8  # for more names, one query for all topics is faster


class DirectoryTopics:
    """Implements `TopicAdmin`."""

    def __init__(
        self,
        root: Path,
        catalog: Catalog,
        metadata: TopicCache,
        logs: Logs,
        boot_id: str,
        source: Callable[[str, str], DirectorySource],
    ) -> None:
        self._root = root
        self._topics_dir = root / layout.TOPICS
        self._catalog = catalog
        self._metadata = metadata
        self._logs = logs
        self._boot_id = boot_id
        self._source = source

    def create(self, row: TopicRow) -> bool:
        """Creates a topic. The files come first, so that a topic in the catalog always has them."""
        with files.translate_errors("create", self._topics_dir / row.id):
            has_directory = filesystem.exists(self._topics_dir / row.id)
        if has_directory or self._catalog.is_garbage(layout.topic_key(row.id)):
            return False
        try:
            _add_partitions(self._root, self._catalog, row.id, range(row.partitions))
            with files.translate_errors("create", self._topics_dir / row.id):
                files.sync_dir(self._topics_dir)
            topic_file.write(self._root, self._catalog, row)
        except BaseException:
            self._remove_unused(row.id)
            raise
        was_added = self._catalog.add_topic(row, self._boot_id, NO_TS)
        if not was_added and self._catalog.topic_by_id(row.id) is None:  # otherwise the files are another topic's
            self._remove_unused(row.id)
        return was_added

    def _remove_unused(self, topic_id: str) -> None:
        """Undoes `create`."""
        directory = self._topics_dir / topic_id
        with contextlib.suppress(OSError):
            files.unlink(directory / layout.TOPIC_FILE)
            for path in [*sorted(directory.iterdir()), directory]:
                files.remove_dir(path)

    @contextlib.contextmanager
    def lock(self, topic_id: str, *, deleting: bool = False) -> Iterator[_TopicLock]:
        """Locks all partitions of a topic, and yields the object through which the topic can be changed."""
        metadata = self._metadata.of(topic_id)
        # Make disk space available now, because the active files are closed before any transaction would do so.
        Reserve(self._root).make_room()
        # Recreate missing partition directories, which could not be locked otherwise.
        if deleting:
            _add_partitions(self._root, self._catalog, topic_id, range(metadata.row().partitions))
        with LockedPartitions(self._logs) as locks:
            locks.acquire(topic_id, 0)  # guards the topic's definition
            row = metadata.row()
            for partition in range(1, row.partitions):
                locks.acquire(topic_id, partition)
            yield _TopicLock(self._root, self._catalog, self._boot_id, row, locks)

    def lock_versions(self, topic_id: str) -> contextlib.AbstractContextManager[object]:
        return self.lock(topic_id)

    @contextlib.contextmanager
    def lock_all(self, topic_ids: Iterable[str]) -> Iterator[dict[str, _TopicLock]]:
        with contextlib.ExitStack() as stack:
            yield {topic_id: stack.enter_context(self.lock(topic_id)) for topic_id in sorted(topic_ids)}

    def save_copy(self, topic_id: str) -> None:
        try:
            with self._logs[topic_id, 0].exclusive_lock():  # a change to the topic holds all of its partition locks
                if (row := self._catalog.topic_by_id(topic_id)) and (is_earlier(row.name) or not is_hidden(row.name)):
                    topic_file.write(self._root, self._catalog, row)
        except (JjqError, OSError) as error:
            _log.warning("could not update the metadata file of topic %s: %s", topic_id, error)

    def offsets(self, names: Sequence[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]:
        """Returns the offsets of the topics that are in `names` and pass `matching`, as one consistent state.

        Either filter may be None. The result is keyed by topic name.
        """
        wanted_names = None if names is None else frozenset(names)
        name_of = dict[str, str]()

        def read_rows() -> list[PartitionRow]:
            queried_names = dict.fromkeys(names) if names is not None and len(names) <= _NAMES_ONE_BY_ONE else None
            rows: list[PartitionRow] = []
            named_rows = self._catalog.partitions_by_topic(queried_names)
            for name, group in itertools.groupby(named_rows, key=lambda pair: pair[0]):
                if (wanted_names is None or name in wanted_names) and (matching is None or matching(name)):
                    rows += (row for _, row in group)
                    name_of[rows[-1].topic_id] = name
            return rows

        partition_offsets = consistent_end_offsets(
            read_rows, lambda row, until_us: self._last_entry(name_of[row.topic_id], row, until_us)
        )
        return {
            name_of[topic_id]: TopicOffsets(topic_id, name_of[topic_id], tuple(offsets for _, offsets in group))
            for topic_id, group in itertools.groupby(partition_offsets, key=lambda pair: pair[0])
        }

    def _last_entry(self, name: str, row: PartitionRow, until_us: int | None) -> IndexEntry | None:
        """Returns the last index entry of a row's active file, optionally up to a time, and leaves no file open.

        None means that the row is out of date, so the caller must read it again.
        """
        # Building the path with pathlib would cost more than reading the index.
        index = f"{self._topics_dir}/{row.topic_id}/{row.partition}/{row.active}.index"
        if until_us is None and row.boot_id == self._boot_id and (entry := last_entry(index)):
            return entry
        try:
            with contextlib.closing(self._source(row.topic_id, name)) as source:
                return source.last_entry(row, until_us)
        except TopicDeleted:
            return None
        except DamagedSegment as error:
            # Raise instead of leaving the topic out, which would look like a deletion.
            raise DamagedSegment(f"topic {name!r} is damaged: {error.message}", **error.details) from error

    def used_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        bytes_by_topic = dict.fromkeys(topic_ids, 0)
        for topic_id in topic_ids:
            with contextlib.suppress(OSError):  # the topic was deleted
                for path in filesystem.entries(self._topics_dir / topic_id, "[0-9]*/*"):
                    with contextlib.suppress(OSError):
                        bytes_by_topic[topic_id] += path.stat().st_size
        return bytes_by_topic

    def modified_us(self, topic_id: str) -> int:
        """When any partition of the topic was last written. Raises OSError."""
        return max(map(layout.modified_us, filesystem.entries(self._topics_dir / topic_id, "[0-9]*/*")), default=0)


class _TopicLock:
    """Implements `TopicLock`."""

    def __init__(self, root: Path, catalog: Catalog, boot_id: str, row: TopicRow, locks: LockedPartitions) -> None:
        self._root = root
        self._catalog = catalog
        self._boot_id = boot_id
        self._row = row
        self._locks = locks

    def close_active(self, reason: str) -> None:
        rows = {}
        segments = {}
        for key, (row, segment) in self._locks.close_active(reason).items():
            if row.active is not None:
                rows[key], segments[key] = row, [segment] if segment else []
        self._locks.check()
        if rows:
            linking.link(self._catalog, rows, segments, writer=None, positions={}, now=now_us())
        self._locks.notify_changed()

    def save(self, row: TopicRow, also: Callable[[Statements], None] | None = None) -> None:
        _add_partitions(self._root, self._catalog, row.id, range(self._row.partitions, row.partitions))
        self._catalog.alter_topic(row, self._boot_id, NO_TS, also)
        self._row = row
        topic_file.write(self._root, self._catalog, row)
        self._locks.notify_changed()

    @contextlib.contextmanager
    def renaming(self) -> Iterator[None]:
        """Surrounds a transaction that renames the topic, and then updates its file.

        The transaction may make a hidden topic visible just before a crash. The topic's file is therefore marked as
        `moving` first, so that repair does not let the topic expire.
        """
        row = self._row
        try:
            if is_hidden(row.name):
                topic_file.write(self._root, self._catalog, row.with_state(row.state._replace(moving=True)))
            self._locks.check()
            yield
        finally:
            self._locks.notify_changed()
            try:
                topic_file.write(self._root, self._catalog, self._catalog.topic_by_id(row.id) or row)
            except (JjqError, OSError) as error:
                # The transaction's outcome stands, and maintenance rewrites the file later.
                _log.warning("could not update the metadata file of topic %r: %s", row.name, error)

    def drop(self, due_at: int) -> None:
        topic_id = self._row.id
        closed_partitions = self._locks.close_active("deleted", skip_damaged=True)
        damaged_files = {
            partition: self._catalog.partition(topic_id, partition).active
            for partition in range(self._row.partitions)
            if (topic_id, partition) not in closed_partitions
        }
        locks = [f"subscribers/{row.id}.lock" for row in self._catalog.subscribers() if row.topic_id == topic_id]
        self._locks.check()
        self._catalog.drop_topic(topic_id, [layout.topic_key(topic_id), *locks], due_at)
        topic_file.write(self._root, self._catalog, self._row, deleted=True)
        # A process that has a damaged file open notices the deletion when that file is unlinked.
        for partition, active in damaged_files.items():
            for path in stream_paths(self._root / layout.partition_key(topic_id, partition), active) if active else ():
                with contextlib.suppress(OSError):
                    files.unlink(path)
        self._locks.notify_changed()


def _add_partitions(root: Path, catalog: Catalog, topic_id: str, partitions: range) -> None:
    """Durably creates those directories that are missing."""
    catalog.check_not_replaced()  # the store's directory may have been replaced
    directory = root / layout.topic_key(topic_id)
    with files.translate_errors("create", directory):
        for partition in partitions:
            files.make_dirs(directory / str(partition))
        files.sync_dir(directory)
