"""Maintenance of the store directory: removes unneeded files and refreshes the files that repair relies on.

Only files that jjq certainly created are removed. The caller holds the maintenance lock.
"""

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from jjq.access.read_point import last_redacted
from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog import ended_statements
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.catalog.writers import has_committed
from jjq.config import GRACE_US, TopicConfig
from jjq.directory import catalog_backup, layout, sidecars, topic_file
from jjq.directory.archive.archiver import Archiver
from jjq.directory.inventory import TOPIC_FILES, in_use, is_unused_topic, knows_topic
from jjq.directory.log.check import has_no_records
from jjq.directory.manifests import ManifestSweep, return_manifests
from jjq.directory.outdated import is_newer, newer_definition
from jjq.directory.partitions import Logs
from jjq.directory.plain_lengths import PlainLengths
from jjq.errors import StoreError, TopicDeleted
from jjq.model import DRAFT_PREFIX, EPHEMERAL, ChannelRow, TopicRow, is_id
from jjq.storage.retention import find_expired
from jjq.storage.upkeep import STAGED_US, CompactableSegments, ExpiredSegments, MaintenanceRun, PendingUpload
from jjq.system import files
from jjq.system.lockset import LockSet


def _wait_for_deletion(topic_directory: Path) -> None:
    """Waits for a running deletion of the topic, which holds the partition locks until it has written `topic.json`."""
    with contextlib.closing(LockSet()) as locks, contextlib.suppress(FileNotFoundError):  # it is partly removed
        locks.acquire(topic_directory / "0" / "lock")


class DirectoryHousekeeping:
    """Implements `Housekeeping`."""

    writes_to_bucket = False

    def __init__(self, root: Path, catalog: Catalog, logs: Logs, run: MaintenanceRun, archiver: Archiver) -> None:
        self._root = root
        self._catalog = catalog
        self._logs = logs
        self._archiver = archiver
        self._run = run
        self._report = run.report
        self._now = run.now
        self._grace_us = GRACE_US if run.grace_us is None else run.grace_us
        self._saved_topics: set[str] = set()

    def backlog(self) -> float:
        return 0

    def topics_to_roll(self, topics: Sequence[TopicRow]) -> Sequence[TopicRow]:
        """Returns all topics, because only an active file knows its age."""
        return topics

    def find_expired(self, topics: Sequence[tuple[TopicRow, TopicConfig]]) -> Iterator[ExpiredSegments]:
        for topic, config in topics:
            with contextlib.suppress(TopicDeleted):
                for partition in range(topic.partitions):
                    row, segments = self._catalog.segments(topic.id, partition)
                    if due_segments := find_expired(segments, self._run.active_bytes(topic, row), config, self._now()):
                        yield ExpiredSegments(
                            topic.id, partition, len(due_segments), due_segments[0].end, due_segments[-1].end
                        )

    def find_compactable(
        self, partitions: Sequence[tuple[PartitionRow, TopicConfig]], *, bucket_is_down: bool
    ) -> Iterator[CompactableSegments]:
        for row, _ in partitions:
            with contextlib.suppress(TopicDeleted):
                _, segments = self._catalog.segments(row.topic_id, row.partition, 0, row.end_offset)
                yield CompactableSegments(
                    row, segments, {segment.uuid for segment in segments if segment.key and bucket_is_down}
                )

    def unused_topics(self, written_before: int) -> list[str]:
        return [name for name, _ in self._catalog.ephemeral_topics()]

    def unused_channels(self) -> list[ChannelRow]:
        ephemeral_channels = [row for row in self._catalog.channels() if row.name.endswith(EPHEMERAL)]
        return [row for row in ephemeral_channels if self._catalog.channel_state(row).consumers(now_us())]

    def pending_uploads(self) -> list[PendingUpload]:
        """Only maintenance uploads files, and it aborts the interrupted uploads of earlier runs."""
        return []

    def abort_uploads(self, keys: Sequence[str]) -> None:
        """There are no such uploads."""

    def steps(self, topics: list[TopicRow], *, thorough: bool) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yields a label and a function for each housekeeping step of this maintenance run, in order."""
        if self._run.stop is None or not self._run.stop.is_set():
            yield "cold store", partial(self._archiver.run, self._now(), self._run.grace_us, thorough)
        yield "catalog backup", partial(self._back_up_catalog, topics)
        if self._grace_us <= 0:
            yield "catalog log", self._erase_transaction_records
        if (
            thorough or self._run.may_remove is not None
        ):  # the output of a killed merge has the rows that a vacuum erases
            yield from ((topic.name, partial(self._remove_leftovers, topic)) for topic in topics)
        if thorough:
            yield "ended statements", lambda: ended_statements.forget_old(self._catalog.driver, self._now())
            yield "plain lengths", self._update_plain_lengths
            yield "deleted topics", self._mark_deleted_topics
            yield "incomplete topics", self._remove_incomplete_topics
        manifests = ManifestSweep(self._root, self._catalog, self._logs, self._report)
        yield "manifests", manifests.run if thorough else manifests.run_if_many

    def _update_plain_lengths(self) -> None:
        has_dormant_topics = self._catalog.dormant.counts().dormant > 0
        PlainLengths(self._root, self._catalog.driver).update_catalog(has_dormant_topics=has_dormant_topics)

    def finish_replaced(self, topic: TopicRow, now: int) -> int | None:
        work_at = self._archiver.next_work_at(topic, now)
        if work_at == now or topic_file.differs(self._root, self._catalog, topic):
            return now
        self._remove_leftovers(topic)
        if self._has_uncommitted_files(topic):
            return min(work_at or now + STAGED_US, now + STAGED_US)
        return work_at

    def _has_uncommitted_files(self, topic: TopicRow) -> bool:
        """Whether a writer has staged files in a topic, which it may yet abandon."""
        return any(
            sidecars.is_staged(layout.read_json(path)) and not self._is_garbage(path)
            for partition in range(topic.partitions)
            for path in filesystem.entries(self._root / layout.partition_key(topic.id, partition), f"*{layout.JSON}")
        )

    # Files that repair relies on

    def save_topic(self, topic: TopicRow) -> None:
        """Brings a topic file up to date with the catalog."""
        if topic_file.differs(self._root, self._catalog, topic):
            if newer_definition(self._root, self._catalog, topic.id):
                raise StoreError(f"the catalog is older than the files of topic {topic.name!r}; run `jjq repair`")
            # A change to a topic holds all of its partition locks, so locking partition 0 excludes any change.
            with self._logs[topic.id, 0].exclusive_lock():
                if row := self._catalog.topic_by_id(topic.id):
                    topic_file.write(self._root, self._catalog, row)
                    self._report.topic_files += 1

    def _mark_deleted_topics(self) -> None:
        """Completes interrupted deletions, so that rebuilding the catalog does not restore those topics."""
        for key in self._catalog.garbage():
            if layout.TOPIC_PATH.fullmatch(key) and not in_use(self._catalog, key):
                self._mark_deleted(self._root / key)

    def _mark_deleted(self, directory: Path) -> None:
        path = directory / layout.TOPIC_FILE
        body = layout.read_json(path)
        if body is None or body.get("deleted"):
            return
        with contextlib.ExitStack() as held:
            # A running deletion writes the same file, and holds every partition's lock until it has done so.
            with contextlib.suppress(TopicDeleted):  # the partition's directory is gone, so no deletion is running
                held.enter_context(self._logs[directory.name, 0].exclusive_lock())
            layout.write_json(path, body | {"deleted": True})
        self._report.topic_files += 1

    def _erase_transaction_records(self) -> None:
        """Erases the old pages of the catalog if it has been used for Kafka transactions.

        The catalog's write-ahead log keeps the records of ended transactions until it is overwritten.
        """
        if self._catalog.driver.row("transactional_ids"):
            self._catalog.driver.rows("erase_old_pages")

    def _back_up_catalog(self, topics: Sequence[TopicRow]) -> None:
        redacted_at = max(map(last_redacted, topics), default=0)
        if self._run.may_remove is not None:  # the spare catalog has statistics of the files that a vacuum removes
            redacted_at = self._now()
        self._report.backup |= catalog_backup.refresh(self._root, self._catalog, redacted_at)

    # Garbage

    def was_staged(self, key: str) -> bool:
        """Returns whether a sealed file came from a staged write rather than from a rewrite such as compaction."""
        path = self._root / key
        if path.suffix != layout.SEALED or not filesystem.exists(path):
            return False
        body = layout.read_json(path.with_suffix(layout.JSON))
        sidecar = sidecars.read_sidecar(body)
        # A staged file also gets a sidecar when it is archived, but that sidecar replaces no segments.
        if sidecar is not None:
            return not sidecar.replaces
        return body is None or sidecars.is_staged(body)

    def begin_collection(self) -> None:
        self._saved_topics.clear()

    def remove_garbage(self, key: str) -> bool:
        """Removes a garbage entry's files. Returns False if unknown files remain. Raises StoreError."""
        if in_use(self._catalog, key):
            raise StoreError(f"{key} is marked for removal but still in use; run `jjq verify`", path=key)
        with files.translate_errors("remove", self._root / key):
            if layout.TOPIC_PATH.fullmatch(key):
                _wait_for_deletion(self._root / key)
                return_manifests(self._root, Path(key).name)
                return self._remove_topic(self._root / key)
            if match := layout.SEGMENT_PATH.fullmatch(key):
                # With an outdated start offset in the topic file, a rebuild would report this segment as lost.
                if match["topic"] not in self._saved_topics and (topic := self._catalog.topic_by_id(match["topic"])):
                    self.save_topic(topic)
                    self._saved_topics.add(topic.id)
            elif not layout.is_subscriber_lock(key):
                self._report.kept.append(key)
                return False
            self._remove(self._root / key)
        return True

    def _remove_topic(self, directory: Path) -> bool:
        """Removes a topic directory, with the topic file last. Returns False if unknown files remain."""
        if not filesystem.exists(directory):
            return True
        unknown_paths: list[Path] = []
        for partition in layout.partition_directories(directory):
            self._remove(*layout.segment_files(partition), *(partition / name for name in layout.PARTITION_FILES))
            unknown_paths += filesystem.entries(partition)
            with contextlib.suppress(OSError):
                files.remove_dir(partition)
        self._remove(*(path for path in filesystem.descendants(directory) if layout.is_presence_file(self._key(path))))
        with contextlib.suppress(OSError):
            files.remove_dir(directory / layout.HOLDERS)
        unknown_paths += [
            path for path in filesystem.entries(directory) if path.name not in TOPIC_FILES and not path.name.isdecimal()
        ]
        self._report.kept += map(self._key, unknown_paths)
        if not unknown_paths:
            self._remove(*(directory / name for name in TOPIC_FILES))
            files.remove_dir(directory)
        return not unknown_paths

    # Files left by processes that died

    def _remove_leftovers(self, topic: TopicRow) -> None:
        """Removes interrupted compaction outputs, abandoned staged files and empty, unused stream files."""
        for partition in range(topic.partitions):
            for path in sorted((self._root / layout.partition_key(topic.id, partition)).iterdir()):
                if not layout.is_segment_file(path.name):
                    continue
                if path.suffix == layout.UNFINISHED:
                    # A correction may still be writing a draft's sidecar. In other topics, only the holder of the
                    # maintenance lock writes unfinished files.
                    if not topic.name.startswith(DRAFT_PREFIX):
                        files.unlink(path)
                elif path.suffix == layout.JSON:
                    self._remove_if_leftover(topic, partition, path)
                elif path.suffix != layout.SEALED and self._is_old(path) and self._is_unused_stream(path):
                    # A writer creates a stream file and makes it active under this lock.
                    with self._logs[topic.id, partition].exclusive_lock():
                        if self._is_unused_stream(path):
                            self._remove(path.with_suffix(layout.STREAM), path.with_suffix(layout.INDEX))
                            self._report.leftovers += 1

    def _is_unused_stream(self, path: Path) -> bool:
        return (
            not in_use(self._catalog, self._key(path))
            and not self._is_garbage(path)
            and has_no_records(path.parent, path.stem)
        )

    def _remove_if_leftover(self, topic: TopicRow, partition: int, path: Path) -> None:
        """Removes a segment's JSON file, and its data file if that is unused, if a dead process left them behind.

        The JSON file at `path` is either the marker of a staged file or the sidecar of a rewrite. Raises StoreError if
        the rewrite may hold records that an outdated catalog lacks.
        """
        body = layout.read_json(path)
        # A power cut can erase a marker, because only sidecars are synced. Its file may still be awaiting a commit.
        is_staged = sidecars.is_staged(body) or (body is None and layout.is_blank(path))
        if self._catalog.segment(path.stem) is not None:
            if is_staged:  # the process died after its commit
                files.unlink(path)
        elif self._is_garbage(path) or self._catalog.snapshots.has(path.stem):
            return
        elif sidecars.is_rewrite(body):
            if topic.name.startswith(DRAFT_PREFIX):  # a revert writes its bases without the maintenance lock
                return
            if is_newer(self._root, self._catalog, path) or self._lacks_files(topic, partition, path.parent):
                raise StoreError(
                    f"{path} was kept, because the catalog may be outdated; run `jjq verify`", path=str(path)
                )
            self._remove(path.with_suffix(layout.SEALED), path)
            self._report.leftovers += 1
        elif sidecars.is_torn_marker(path, body) and self._is_old(path):
            self._remove(path)
            self._report.leftovers += 1
        elif is_staged and self._is_abandoned(topic, path, body or {}):
            if body is None and self._lacks_files(topic, partition, path.parent):
                return  # this may be a damaged sidecar, and the catalog outdated
            with self._logs[topic.id, partition].exclusive_lock():  # excludes a concurrent commit
                if self._catalog.segment(path.stem) is None:
                    self._remove(path.with_suffix(layout.SEALED), path)
                    self._report.staged_reaped += 1

    def _lacks_files(self, topic: TopicRow, partition: int, directory: Path) -> bool:
        """Whether files that the catalog lists are missing. An unlisted rewrite may then be their only copy."""
        row, segments = self._catalog.segments(topic.id, partition)
        names = [layout.data_name(segment) for segment in segments if segment.length and segment.key is None]
        names += [row.active + layout.STREAM] if row.active else []
        return not all(filesystem.exists(directory / name) for name in names)

    def _is_abandoned(self, topic: TopicRow, path: Path, marker: dict[str, Any]) -> bool:
        """Whether a staged file has expired, its statement has ended, or its writer has already committed that batch."""
        statement_id = marker.get("statement")
        if isinstance(statement_id, str) and ended_statements.has_ended(self._catalog.driver, statement_id):
            return True
        owner = marker.get("owner")
        if isinstance(owner, list) and len(owner) == 2:
            writer, batch = owner
            if has_committed(self._catalog.driver, str(writer), int(batch), topic.table_id):
                return True
        modified_at = 0
        for file in (path, path.with_suffix(layout.SEALED)):
            with contextlib.suppress(FileNotFoundError):
                modified_at = max(modified_at, layout.modified_us(file))
        return self._now() - modified_at > STAGED_US

    def _is_old(self, path: Path) -> bool:
        try:
            return now_us() - layout.modified_us(path) >= self._grace_us
        except FileNotFoundError:  # already removed with the segment's other file
            return False

    def _remove_incomplete_topics(self) -> None:
        """Removes the directories of topics whose creator died before adding them to the catalog."""
        names = os.listdir(self._root / layout.TOPICS)
        if len(names) == self._catalog.dormant.counts().total:  # each topic has a directory, so none is left over
            return
        known_ids = dict(self._catalog.driver.rows("topic_names_by_id")).keys()
        for directory in (self._root / layout.TOPICS / name for name in sorted(filter(is_id, names - known_ids))):
            if (
                filesystem.is_dir(directory)
                and not knows_topic(self._catalog, directory.name)
                and is_unused_topic(directory)
            ):
                paths = [directory, *filesystem.descendants(directory)]
                if now_us() - max(map(layout.modified_us, paths)) >= GRACE_US:
                    has_files = not all(map(filesystem.is_dir, paths))
                    self._report.leftovers += self._remove_topic(directory) and has_files

    def _key(self, path: Path) -> str:
        return str(path.relative_to(self._root))

    def _is_garbage(self, path: Path) -> bool:
        return self._catalog.is_garbage(self._key(path))

    def _remove(self, *paths: Path) -> None:
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                size = path.stat().st_size
                files.unlink(path)
                self._report.removed += 1
                self._report.removed_bytes += size
