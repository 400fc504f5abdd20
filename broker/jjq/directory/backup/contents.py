"""Captures one moment of a running store: a copy of its catalog, and the list of files that belong to that copy."""

import contextlib
import sqlite3
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow, start_lineage, update_partition
from jjq.catalog.snapshot_rows import drop_snapshot_rows
from jjq.catalog.transactions import cancel_undecided
from jjq.directory import layout, sidecars
from jjq.directory.log.recovery import lacks_entries
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import last_entry, recovered_entries
from jjq.directory.repair.catalog_rows import replace_segment
from jjq.directory.sqlite import SqliteDriver, connect_exclusively
from jjq.errors import DamagedSegment, StoreError
from jjq.format.codec import CLOSE, ENTRY_SIZE, IndexEntry, pack_entry
from jjq.model import Segment
from jjq.system import files


class DataFile(NamedTuple):
    """The first `length` bytes of `source`, which never change.

    `checksum` is a CRC or SHA-256, or None for an index.
    """

    source: Path | bytes
    length: int
    checksum: int | str | None
    label: str


@contextlib.contextmanager
def shared_lock(path: Path) -> Iterator[None]:
    """Excludes the users of one of a store's locks. A shared lock needs no write permission, even on NFS."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(FileNotFoundError):  # no process has ever taken it
            fd = files.open_lock(path, read_only=True)
            stack.callback(files.close, fd)
            stack.callback(files.set_lock, fd, files.UNLOCK)  # a forked child may share the descriptor
            files.lock(fd, shared=True)
        yield


def capture(root: Path, copy: Path) -> dict[str, int]:
    """Copies the catalog to `copy`, and returns the size of each active index at that moment, by segment ID.

    Catalog transactions wait while the sizes are read. The copy therefore has no cursor beyond the captured records,
    and has every commit and large object that precedes those records.
    """
    with contextlib.ExitStack() as stack:
        driver = SqliteDriver(root / layout.CATALOG, root / layout.CATALOG_LOCK, read_only=True)
        stack.callback(driver.close)
        with shared_lock(root / layout.CATALOG_LOCK):
            tx = stack.enter_context(driver.snapshot())
            rows = [PartitionRow(*columns[1:]) for columns in tx.rows("partitions_by_topic")]
            indexes = {row.active: root / _file_key(row, row.active, layout.INDEX) for row in rows if row.active}
            sizes = _sizes_at_one_moment(indexes)
        try:
            tx.connection.backup(stack.enter_context(contextlib.closing(connect_exclusively(copy))))
        except sqlite3.OperationalError as error:
            raise StoreError(f"cannot copy the catalog to {copy.parent}: {error}", path=str(copy)) from error
    return sizes


def _sizes_at_one_moment(indexes: dict[str, Path]) -> dict[str, int]:
    """Returns index sizes that are consistent: if they include a push, they include all that finished before it.

    The first pass reads each size. A second pass adds the pushes that began before the first pass ended.
    `directory/end_offset_reads.py` uses the same method.
    """
    sizes = {name: _size(path) for name, path in indexes.items()}
    moment = now_us()
    for name, path in indexes.items():
        for size in range(sizes[name] + ENTRY_SIZE, _size(path) + 1, ENTRY_SIZE):
            if last_entry(path, size).appended_at > moment:
                break
            sizes[name] = size
    return sizes


def _size(path: Path) -> int:
    try:
        return path.stat().st_size // ENTRY_SIZE * ENTRY_SIZE
    except FileNotFoundError:  # reported when the index is read
        return 0


def _file_key(row: PartitionRow, name: str, suffix: str) -> str:
    return f"{layout.partition_key(row.topic_id, row.partition)}/{name}{suffix}"


class BackupContents:
    """The files of a backup, by key. Adapts the captured `catalog` to them.

    No data file of the previous backup may change, so a stream file that has grown gets a new ID. Raises
    FileNotFoundError if maintenance has removed a file since the capture.
    """

    def __init__(
        self, root: Path, catalog: Catalog, index_sizes: dict[str, int], target: Path, previous_catalog: Catalog | None
    ) -> None:
        self._root = root
        self._catalog = catalog
        self._target = target
        self._previous_catalog = previous_catalog
        previous_rows = previous_catalog.partitions_by_topic() if previous_catalog else []
        self._previous_active_ids = {(row.topic_id, row.partition): row.active for _, row in previous_rows}
        self.data_files: dict[str, DataFile] = {}
        self.metadata: dict[str, bytes] = {}  # only repair reads these
        self.end_offsets: dict[str, int] = {}  # by partition key
        self.evicted_count = 0
        base_files = self._drop_caches()
        rows = catalog.partitions_by_topic()
        for name, row in rows:
            key = row.topic_id, row.partition
            for segment in [*base_files.get(key, ()), *catalog.segments(*key)[1]]:
                self._add_segment(name, row, segment)
        self._start_lineages([self._add_active_file(name, row, index_sizes) for name, row in rows])
        with catalog.driver.write(durable=False) as tx:
            cancel_undecided(tx, catalog.driver.now_us())
        self._add_objects()
        for path, manifest in sidecars.manifests(root):
            if any(
                commit_file.segment.kind == "arrow" and catalog.segment(commit_file.segment.uuid)
                for commit_file in manifest.segments
            ):
                self._add_metadata(path)

    def _drop_caches(self) -> dict[tuple[str, int], list[Segment]]:
        """Drops the cache snapshots, which maintenance rebuilds. Returns the files of the base snapshots."""
        base_snapshots = set(self._catalog.snapshots.base_snapshots())
        if caches := [snapshot for snapshot, _ in self._catalog.snapshots.all() if snapshot not in base_snapshots]:
            with self._catalog.driver.write(durable=False) as tx:
                drop_snapshot_rows(tx, caches, None, self._catalog.driver.now_us())
        return {(snapshot.topic_id, snapshot.partition): [snapshot.file] for snapshot in base_snapshots}

    def _add_metadata(self, path: Path) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.metadata[str(path.relative_to(self._root))] = files.read(path)

    def _add_unless_evicted(self, path: Path, length: int, checksum: int | str, label: str) -> None:
        self._add_metadata(path.with_suffix(layout.JSON))
        if filesystem.exists(path) or not self._catalog.uploads.live_key(path.stem):
            self.data_files[str(path.relative_to(self._root))] = DataFile(path, length, checksum, label)
        else:
            self.evicted_count += 1

    def _add_segment(self, label: str, row: PartitionRow, segment: Segment) -> None:
        """Adds a closed segment's files to the backup: a sealed file ("arrow"), or a stream file with its index."""
        path = self._root / _file_key(row, segment.uuid, f".{segment.kind}")
        if segment.kind == "arrow":
            self._add_unless_evicted(path, segment.length, segment.crc, label)
        elif segment.kind == "arrows":
            name = segment.uuid
            index = path.with_suffix(layout.INDEX)
            previous_row = self._previous_catalog.segment(name) if self._previous_catalog else None
            # A store that was restored from this backup may have appended to the backup's active file. Files in a
            # backup must never change, so the longer file gets a new ID.
            previous_active_id = self._previous_active_ids.get((row.topic_id, row.partition))
            if name == previous_active_id or (previous_row and previous_row[2] != segment):
                name = uuid.uuid4().hex
                replace_segment(self._catalog, row.topic_id, row.partition, segment, [replace(segment, uuid=name)])
            self.data_files[_file_key(row, name, layout.STREAM)] = DataFile(path, segment.length, segment.crc, label)
            self.data_files[_file_key(row, name, layout.INDEX)] = DataFile(index, _size(index), None, label)
            if last_entry(index).end != segment.end:
                raise damaged_source_error(index)

    def _add_active_file(self, label: str, row: PartitionRow, index_sizes: dict[str, int]) -> tuple[PartitionRow, int]:
        """Adds a partition's active file and index to the backup, up to their captured lengths.

        Returns the partition's row for the backup's catalog, and its end offset.
        """
        if row.active is None:
            return row, row.end_offset
        path = self._root / _file_key(row, row.active, layout.INDEX)
        if entries := recovered_entries(self._root, self._catalog, row):
            index = DataFile(b"".join(map(pack_entry, entries)), len(entries) * ENTRY_SIZE, None, label)
            final_entry = entries[-1]
        else:
            index = DataFile(path, index_sizes[row.active], None, label)
            final_entry = last_entry(path, index.length)
            stream_path = path.with_suffix(layout.STREAM)
            has_more = final_entry.kind != CLOSE and lacks_entries(stream_path, final_entry.end_position)
            # The data file may have batches that the captured index does not list. If the index has grown since,
            # they are new pushes. Otherwise the index has lost entries.
            if has_more and _size(path) == index.length:
                raise damaged_source_error(path)
        name = self._find_unchanged_copy(row, final_entry) or uuid.uuid4().hex
        stream = DataFile(path.with_suffix(layout.STREAM), final_entry.end_position, final_entry.file_crc, label)
        self.data_files |= {_file_key(row, name, layout.STREAM): stream, _file_key(row, name, layout.INDEX): index}
        return replace(row, active=name), final_entry.end

    def _find_unchanged_copy(self, row: PartitionRow, final_entry: IndexEntry) -> str | None:
        name = self._previous_active_ids.get((row.topic_id, row.partition))
        with contextlib.suppress(FileNotFoundError, DamagedSegment):
            if name is not None and last_entry(self._target / _file_key(row, name, layout.INDEX)) == final_entry:
                return name
        return None

    def _start_lineages(self, end_offsets: list[tuple[PartitionRow, int]]) -> None:
        """Starts a new lineage at each partition's end, so that readers notice when a restored store reuses offsets.

        The lineage number is the time in seconds, as in a shared store, so that separate restores of one backup get
        different lineages. With a counter, a checkpoint from the first restore would skip records of the second.
        """
        now_s = self._catalog.driver.now_us() // 1_000_000
        with self._catalog.driver.write(durable=False) as tx:
            for row, end in end_offsets:
                update_partition(tx, start_lineage(tx, replace(row, lineage=max(row.lineage, now_s - 1)), end))
                self.end_offsets[layout.partition_key(row.topic_id, row.partition)] = end

    def _add_objects(self) -> None:
        objects = self._catalog.objects
        object_files = ObjectFiles(self._root)
        for digest, size, *_ in objects.all():
            path = object_files.location(digest)
            if objects.count_begun(digest) or (objects.topic_ids(digest) and filesystem.exists(path)):
                self._add_unless_evicted(path, size, digest, "large objects")


def damaged_source_error(path: object) -> DamagedSegment:
    return DamagedSegment(
        f"{path} is missing or damaged, so the previous backup, if any, was kept; follow the advice of `jjq verify`",
        path=str(path),
        position=0,
        lost=None,
    )
