"""Staged files and commit manifests in a store directory.

Each staged file has a `.json` marker beside it, by which maintenance recognises files that were never committed.
"""

import contextlib
import json
import logging
import os
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.base.clock import now_us
from jjq.catalog import ended_statements
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow, Positions, Statements, already_committed_error, staged_segment
from jjq.directory import layout, sidecars, topic_file
from jjq.directory.commit_versions import CommitVersions
from jjq.directory.log import linking
from jjq.directory.partitions import LockedPartitions, Logs
from jjq.directory.space import DiskSpace, admit_rewrite
from jjq.errors import JjqError, StagedFileMissing, TopicDeleted, WriterConflict
from jjq.format.codec import NO_TS
from jjq.format.local_files import LocalWriter
from jjq.format.sealed import SealedReader, SealedWriter, file_crc, sealed_path
from jjq.format.stream import missing_directory_error
from jjq.model import Segment, StagedFile, TableSnapshot, TopicRow, segment_to_json
from jjq.storage.contracts import NO_OWNER, CommitBatch, CommitResult, FileOwner
from jjq.storage.reused_files import ReusedFile, append_times
from jjq.storage.schema_changes import SchemaChanges
from jjq.storage.topic_cache import TopicCache
from jjq.storage.upkeep import Rewrite
from jjq.system import files
from jjq.system.syncs import Directory, sync_all

_MARKERS_PER_THREAD = 200
_log = logging.getLogger("jjq.topic")


@lru_cache(1024)
def _partition_directory(root: Path, topic_id: str, partition: int) -> Path:
    """Cached, because a large commit asks for it several times for each file."""
    return root / layout.partition_key(topic_id, partition)


def _find_markers(directory: Path, statement_id: str, segment_ids: set[str]) -> list[Path]:
    """Returns the markers of a statement's files, without reading the sidecars of the segments in `segment_ids`."""
    marker_paths = []
    for name in os.listdir(directory):  # a `Path` for each file would cost more than the listing
        stem, suffix = os.path.splitext(name)
        if suffix == layout.JSON and stem not in segment_ids:
            body = layout.read_json(directory / name) or {}
            if body.get("staged") == stem and body.get("statement") == statement_id:
                marker_paths.append(directory / name)
    return marker_paths


class DirectorySink:
    """Implements `SegmentSink`."""

    takes_rows = False

    def __init__(
        self, root: Path, catalog: Catalog, metadata: TopicCache, logs: Logs, boot_id: str, space: DiskSpace
    ) -> None:
        self._space = space
        self._root = root
        self._catalog = catalog
        self._metadata = metadata
        self._logs = logs
        self._versions = CommitVersions(root, catalog, logs, boot_id)

    def location(self, topic_id: str, partition: int) -> Path:
        return _partition_directory(self._root, topic_id, partition)

    def _path(self, file: StagedFile) -> Path:
        return sealed_path(self.location(file.topic_id, file.partition), file.uuid)

    # Staged files

    def create(
        self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None, owner: FileOwner
    ) -> SealedWriter:
        """Starts a staged file, after writing the marker by which maintenance recognises an uncommitted file."""
        name = uuid.uuid4().hex
        directory = self.location(topic_id, partition)
        marker = {"staged": name, "topic": topic_id, "partition": partition, "owner": owner.batch}
        if owner.statement_id is not None:
            marker["statement"] = owner.statement_id
        marker_path = directory / f"{name}{layout.JSON}"
        admit = partial(self._space.disk_of(directory).admit, directory)
        # Fail before creating any file if the disk is already full.
        admit(0)
        try:
            fd = files.create(marker_path)
        except FileNotFoundError as error:
            self._catalog.check_not_replaced()
            self._catalog.partition(topic_id, partition)  # raises TopicDeleted
            raise missing_directory_error(directory) from error
        try:
            try:
                files.pwrite(fd, json.dumps(marker).encode(), 0)
            finally:
                files.close(fd)
            writer = LocalWriter(directory, name, schema, compression, admit)
        except BaseException:
            # Remove the marker last, because maintenance needs it to identify the data file.
            for path in (sealed_path(directory, name), marker_path):
                with contextlib.suppress(OSError):
                    files.unlink(path)
            raise
        try:
            ended_statements.check_running(
                self._catalog.driver, owner.statement_id
            )  # a late task is about to be killed
        except BaseException:
            self.abandon(writer)
            raise
        return writer

    def abandon(self, file: SealedWriter) -> None:
        with contextlib.suppress(OSError):
            file.abandon()
            files.unlink(file.path.with_suffix(layout.JSON))

    def offload(self, staged: Sequence[StagedFile], owner: FileOwner) -> None:
        """Files are written where they stay."""

    def persist(self, staged: Sequence[StagedFile], owner: FileOwner = NO_OWNER) -> list[StagedFile]:
        if paths := [self._path(file) for file in staged]:
            with files.translate_errors("sync", paths[0].parent):
                sync_all([*paths, *(Directory(path.parent) for path in paths)])
        return list(staged)

    def local_copy(self, file: StagedFile) -> contextlib.AbstractContextManager[Path]:
        return contextlib.nullcontext(self._path(file))

    def open_staged(self, file: StagedFile, schema: pa.Schema) -> SealedReader:
        return SealedReader(self.location(file.topic_id, file.partition), staged_segment(file, 0, NO_TS, 0), schema)

    def _check_file(self, file: StagedFile, *, checksum: bool) -> None:
        """Raises StagedFileMissing if the file is gone or, with `checksum`, has changed."""
        if isinstance(file, ReusedFile):
            # This copy exists only in the bucket, and the commit itself checks that its upload is still pending.
            if file.key is not None:
                return
            checksum = False
        path = self._path(file)
        problem = "is gone"
        with contextlib.suppress(FileNotFoundError):
            path.stat()
            if not checksum or file_crc(path) == (file.length, file.crc):
                return
            problem = "has changed since it was written"
        key = str(path.relative_to(self._root))
        # A file that is marked as garbage was committed earlier, and compaction has replaced it.
        if self._catalog.is_garbage(key):
            raise already_committed_error(file.uuid, key)
        raise StagedFileMissing(f"{path}: the staged file {problem}; write the batch again", path=str(path))

    def are_committed(self, staged: Sequence[StagedFile]) -> bool:
        return all(self._catalog.segment(file.uuid) is not None for file in staged)

    def discard(self, staged: Sequence[StagedFile]) -> None:
        """Removes the files that no commit has taken."""
        for file in staged:
            if self._catalog.segment(file.uuid) is None:
                # Other suffixes could belong to an active segment, which has no catalog row either.
                for suffix in (layout.SEALED, layout.JSON):
                    with contextlib.suppress(OSError):
                        files.unlink(self._path(file).with_suffix(suffix))

    def discard_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        """Finds a statement's files by their markers. Maintenance removes any that cannot be removed now."""
        for topic_id in topic_ids:
            segment_ids = {row[0] for row in self._catalog.driver.rows("topic_segment_ids", topic_id=topic_id)}
            with contextlib.suppress(TopicDeleted, OSError):
                for directory in layout.partition_directories(self._root / layout.TOPICS / topic_id):
                    for marker_path in _find_markers(directory, statement_id, segment_ids):
                        self._remove_uncommitted(topic_id, int(directory.name), marker_path)

    def _remove_uncommitted(self, topic_id: str, partition: int, marker_path: Path) -> None:
        data_path = marker_path.with_suffix(layout.SEALED)
        with self._logs[topic_id, partition].exclusive_lock():  # excludes a commit whose caller has given up waiting
            if self._catalog.segment(marker_path.stem) is not None:
                return
            if self._catalog.is_garbage(str(data_path.relative_to(self._root))):  # it was committed, and then replaced
                return
            files.unlink(data_path)
            files.unlink(marker_path)

    # Commits

    def check(self, staged: Sequence[StagedFile]) -> None:
        for file in staged:
            self._check_file(file, checksum=True)

    def commit(self, batch: CommitBatch) -> CommitResult:
        """Atomically appends a batch's staged files to their partitions, and returns their offsets.

        Under the partition locks, it closes the active files, writes a manifest for repair, and then commits to the
        catalog. If the writer has already committed this batch, the result has the earlier offsets and no transaction.
        """
        if not batch.is_checked:
            self.check(batch.staged)
        files_by_partition: dict[tuple[str, int], list[StagedFile]] = {}
        for file in batch.staged:
            files_by_partition.setdefault((file.topic_id, file.partition), []).append(file)
        rows: dict[tuple[str, int], PartitionRow] = {}
        segments: dict[tuple[str, int], list[Segment]] = {}
        positions: Positions = {}
        transaction = uuid.uuid4().hex
        changes = SchemaChanges(self._catalog, batch.staged)
        base_offsets: dict[tuple[str, int], int] = {}

        def alter(tx: Statements) -> None:
            self._versions.record(tx, batch, changes.topics, base_offsets, now)
            changes.apply(tx)

        self._versions.recover(batch)
        with LockedPartitions(self._logs) as locks:
            self._lock(locks, files_by_partition, changes)
            for file in batch.staged:  # maintenance may have removed one in the meantime
                self._check_file(file, checksum=False)
            if batch.check is not None:
                batch.check()
            now = now_us()
            times = append_times(batch.staged)
            for key, (row, closed_segment) in locks.close_active("linked").items():
                rows[key] = row
                offset = base_offsets[key] = closed_segment.end if closed_segment else rows[key].end_offset
                prefix_max_ts = (closed_segment or rows[key]).prefix_max_ts
                appended_at = max(now, closed_segment.appended_at if closed_segment else 0)
                segments[key] = [closed_segment] if closed_segment else []
                # A partition has no staged files if it was closed only because its topic's schema changes.
                for file in files_by_partition.get(key, ()):
                    segment = staged_segment(
                        changes.with_final_version(file), offset, prefix_max_ts, times.get(file.uuid, appended_at)
                    )
                    if isinstance(file, ReusedFile):  # with a lower level, maintenance would merge it again
                        segment = replace(segment, key=file.key, level=file.source.level)
                    segments[key].append(segment)
                    offset = segment.end
                    prefix_max_ts = segment.prefix_max_ts
                    positions.setdefault(file.topic, {})[file.partition] = (base_offsets[key], offset)
            locks.check()
            self.write_manifest(transaction, batch, segments, positions, now)
            try:
                committed_positions = linking.link(
                    self._catalog,
                    rows,
                    segments,
                    writer=batch.writer,
                    positions=positions,
                    topic_ids={file.topic: file.topic_id for file in batch.staged},
                    now=now,
                    run_id=batch.run_id,
                    also=batch.also,
                    alter=alter,
                )
            except WriterConflict:
                # Remove this manifest, or a repair would prefer it to the earlier manifest of the commit that won.
                with contextlib.suppress(OSError):
                    files.unlink(self._root / layout.MANIFESTS / f"{transaction}{layout.JSON}")
                    files.sync_dir(self._root / layout.MANIFESTS)
                raise
            locks.notify_changed()
            if committed_positions is not None:
                return CommitResult(committed_positions, None)
            self._save_topics(changes.topics)
        self._remove_markers(batch.staged)
        return CommitResult(positions, transaction)

    def _remove_markers(self, staged: Sequence[StagedFile]) -> None:
        """Removes the markers of committed files. After a crash, maintenance does that.

        The markers of a long job have reached the disk, so each removal must free a block. Those waits overlap.
        """

        def remove(start: int) -> None:
            for file in staged[start : start + _MARKERS_PER_THREAD]:
                with contextlib.suppress(OSError):
                    files.unlink(self.location(file.topic_id, file.partition) / f"{file.uuid}{layout.JSON}")

        if len(staged) <= _MARKERS_PER_THREAD:
            remove(0)
        else:
            list(map_concurrently(remove, range(0, len(staged), _MARKERS_PER_THREAD)))

    def _lock(self, locks: LockedPartitions, partitions: Iterable[tuple[str, int]], changes: SchemaChanges) -> None:
        """Locks the written partitions, and all partitions of the topics whose schemas change, in ascending order.

        It also plans those schema changes, and raises SchemaMismatch if one is impossible.
        """
        locked_partitions = []
        first_locks = {(topic, 0 if topic in changes.topic_ids else number) for topic, number in partitions}
        for topic_id, partition in sorted(first_locks):
            locks.acquire(topic_id, partition)
            locked_partitions.append((topic_id, partition))
            if topic_id in changes.topic_ids:
                topic = self._metadata.of(topic_id).row()  # guarded by the first partition's lock
                changes.plan(topic)
                for later_partition in range(1, topic.partitions):
                    locks.acquire(topic_id, later_partition)
                    locked_partitions.append((topic_id, later_partition))
        # Check before the manifest is written, because repair could restore the commit from it.
        for topic_id in dict(locked_partitions):
            self._catalog.check_current(topic_id)

    def _save_topics(self, topics: Iterable[TopicRow]) -> None:
        """Rewrites the topic files. A failure must not fail the commit, and maintenance tries again."""
        for topic in topics:
            try:
                topic_file.write(self._root, self._catalog, topic)
            except (JjqError, OSError) as error:
                _log.warning("could not update the metadata file of topic %r: %s", topic.name, error)

    def write_manifest(
        self,
        transaction: str,
        batch: CommitBatch,
        segments: dict[tuple[str, int], list[Segment]],
        positions: dict[str, dict[int, tuple[int, int]]],
        now: int,
    ) -> None:
        """Durably describes a commit, so that repair can restore it completely or not at all."""
        body = {
            "transaction": transaction,
            "writer": batch.writer,
            "run": batch.run_id,
            "at": now,
            "positions": positions,
            "topic_ids": {file.topic: file.topic_id for file in batch.staged},
            "segments": [
                {"topic": topic_id, "partition": partition, **segment_to_json(segment)}
                for (topic_id, partition), partition_segments in segments.items()
                for segment in partition_segments
            ],
        }
        path = self._root / layout.MANIFESTS / f"{transaction}{layout.JSON}"
        with files.translate_errors("write", path):
            fd = files.create(path)
            try:
                files.pwrite(fd, layout.to_json(body, indent=None), 0)
                sync_all([fd, Directory(path.parent)])
            finally:
                files.close(fd)

    # Rewrites. A marker beside each file lets maintenance remove it if this process dies first.

    def create_rewrite(self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None) -> SealedWriter:
        name = uuid.uuid4().hex
        directory = self.location(topic_id, partition)
        try:
            sidecars.write_marker(directory / f"{name}{layout.JSON}", topic_id, partition)
            return LocalWriter(directory, name, schema, compression, partial(admit_rewrite, directory))
        except BaseException:
            with contextlib.suppress(OSError):
                self.discard_rewrite(topic_id, partition, [name])
            raise

    def persist_rewrites(self, rewrites: Sequence[Rewrite]) -> list[list[Segment]]:
        sidecars_by_path = {}
        for topic_id, partition, inputs, outputs in rewrites:
            replaces = [segment.uuid for segment in inputs]
            for segment in outputs:
                path = self.location(topic_id, partition) / f"{segment.uuid}{layout.JSON}"
                sidecars_by_path[path] = sidecars.sidecar(topic_id, partition, segment, outputs, replaces)
        sidecars.persist(sidecars_by_path)
        return [list(rewrite.outputs) for rewrite in rewrites]

    def share_rewrite(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> list[Rewrite]:
        source_path = sealed_path(self.location(source.topic_id, source.partition), source.outputs[0].uuid)
        linked_rewrites = []
        for rewrite in rewrites:
            path = sealed_path(self.location(rewrite.topic_id, rewrite.partition), rewrite.outputs[0].uuid)
            try:
                sidecars.write_marker(path.with_suffix(layout.JSON), rewrite.topic_id, rewrite.partition)
                files.link(source_path, path)
            except FileNotFoundError:  # the topic was deleted
                self.discard_shared(source, [rewrite])
            except OSError:  # some file systems have no hard links
                self.discard_shared(source, [rewrite])
                break
            else:
                linked_rewrites.append(rewrite)
        with files.translate_errors("rewrite segments in", self._root / layout.TOPICS):
            self.persist_rewrites(linked_rewrites)
        return linked_rewrites

    def discard_shared(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> None:
        for rewrite in rewrites:
            self.discard_rewrite(rewrite.topic_id, rewrite.partition, [rewrite.outputs[0].uuid])

    def persist_snapshots(self, snapshots: Sequence[TableSnapshot]) -> list[TableSnapshot]:
        """Makes snapshot files durable, and gives each base snapshot a sidecar.

        A cache snapshot keeps its writing marker instead, so that maintenance removes it if the catalog loses its row.
        """
        snapshots_by_path = {
            self.location(snapshot.topic_id, snapshot.partition) / f"{snapshot.uuid}{layout.JSON}": snapshot
            for snapshot in snapshots
        }
        with files.translate_errors("sync snapshots in", self._root):
            sidecars.persist(
                {
                    path: sidecars.base_sidecar(snapshot) if snapshot.is_base else None
                    for path, snapshot in snapshots_by_path.items()
                }
            )
        return list(snapshots)

    def discard_rewrite(self, topic_id: str, partition: int, uuids: Sequence[str]) -> None:
        """Removes rewritten files. Each marker goes last, so that a crash never leaves an unidentified data file."""
        for name in uuids:
            for suffix in (layout.SEALED, layout.JSON + layout.UNFINISHED, layout.JSON):
                files.unlink(self.location(topic_id, partition) / (name + suffix))
