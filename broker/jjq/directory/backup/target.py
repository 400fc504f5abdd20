"""The directory that receives a backup. Once it has the first, it is an intact store after every step.

Replacing its catalog is the commit point. Until then the old catalog lists the new files as garbage, and afterwards
the new catalog lists the old ones.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from jjq.catalog.base import Catalog
from jjq.catalog.rows import add_garbage
from jjq.directory import layout, root, topic_file
from jjq.directory.backup.contents import Contents, DataFile, damaged_source
from jjq.directory.inventory import in_use
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import end_of
from jjq.directory.sqlite import SqliteDriver
from jjq.errors import InvalidArgument, StoreError
from jjq.format.codec import ENTRY_SIZE, crc32c, entries_valid
from jjq.system import files

NEXT_CATALOG = f"{layout.BACKUP_PART}-catalog"
_ENDS = "backup"  # the key in `meta` of the end offsets that were copied
_CHUNK_BYTES = ENTRY_SIZE << 14
_ELSEWHERE = "nothing was changed. Back up to a new or empty directory"


class Target:
    def __init__(self, path: Path, source: Path) -> None:
        self.path, self._source = path, source

    @contextlib.contextmanager
    def claimed(self, store_id: str) -> Iterator[None]:
        """Locks the directory, which must be new, empty or a backup of this store."""
        marker = self.path / layout.BACKUP_MARKER
        for outer in self.path.resolve().parents:
            if (outer / layout.IDENTITY).exists():
                raise InvalidArgument(f"{self.path} is inside the store {outer}; back up to a directory outside it")
        if not self.path.exists():
            files.make_dirs(self.path.parent)
            self.path.mkdir(stat.S_IMODE(self._source.stat().st_mode) | stat.S_IRWXU, exist_ok=True)
            files.sync_dir(self.path.parent)
        if {each.name for each in self.path.iterdir()} <= {marker.name + layout.UNFINISHED}:
            layout.write_json(marker, {"store": store_id})
        if (layout.read_json(marker) or {}).get("store") != store_id or self.path.samefile(self._source):
            raise InvalidArgument(f"{self.path} is not a backup of {self._source}; {_ELSEWHERE}")
        fd = files.open_lock(self.path / layout.STORE_LOCK)
        try:
            if not files.lock(fd, wait=False):
                raise StoreError(f"the backup {self.path} is open in {root.users(self.path)}; close it and try again")
            try:
                yield
            finally:
                self.remove_temporary_files()
                files.set_lock(fd, files.FREE)  # a forked child may share the descriptor
        finally:
            files.close(fd)

    def remove_temporary_files(self) -> None:
        for path in sorted(self.path.glob(f"{layout.BACKUP_PART}*")):
            files.unlink(path)

    @contextlib.contextmanager
    def catalog(self, name: str = layout.CATALOG) -> Iterator[Catalog]:
        with contextlib.closing(SqliteDriver(self.path / name, self.path / layout.CATALOG_LOCK)) as driver:
            driver.migrate()
            yield Catalog(driver)

    @contextlib.contextmanager
    def previous(self) -> Iterator[Catalog | None]:
        """Opens the last complete backup. Raises InvalidArgument if it has since been used as a store."""
        if not (self.path / layout.IDENTITY).exists():
            yield None
            return
        root.read_identity(self.path)
        root.refuse_lost_catalog(self.path)
        with self.catalog() as catalog:
            copied = json.loads(catalog.meta(_ENDS) or "{}")
            for name, row in catalog.partitions_by_topic():
                end = end_of(self.path, catalog, row, recover=False)
                if end > copied.get(layout.partition_key(row.topic_id, row.partition), 0):
                    raise InvalidArgument(
                        f"{self.path} was written to or repaired after its last backup, and another would delete its own "
                        f"records of topic {name!r}; {_ELSEWHERE}"
                    )
            yield catalog

    def has(self, key: str, file: DataFile) -> bool:
        """A file gets its name only when it is complete and verified."""
        path = self.path / key
        return path.is_file() and path.stat().st_size == file.length

    def copy(self, key: str, file: DataFile, advance: Callable[[int], None]) -> None:
        part = self.path / layout.BACKUP_PART
        fd, position = files.create(part), 0
        try:
            for chunk in _verified_chunks(file):
                position += files.pwrite(fd, chunk, position)
                advance(len(chunk))
            files.datasync(fd)
        finally:
            files.close(fd)
        files.make_dirs((self.path / key).parent)
        files.replace(part, self.path / key)

    def prepare(self, contents: Contents, catalog: Catalog, previous: Catalog | None) -> list[str]:
        """Completes and syncs all that the new catalog needs. Returns the keys of the files that it makes obsolete."""
        keys = [*contents.data, *contents.metadata]
        leaves = {*map(Path, (*layout.DIRECTORIES, *contents.ends)), *(Path(key).parent for key in keys)}
        for directory in sorted({each for leaf in leaves for each in (leaf, *leaf.parents)}, reverse=True):
            files.make_dirs(self.path / directory)
            files.sync_dir(self.path / directory)
        for topic in catalog.topics():
            if previous is None or previous.topic_by_id(topic.id) is None:
                topic_file.write(self.path, catalog, topic)
        self._mirror(layout.TOKENS)
        if previous is not None:  # the new catalog may need a later format
            self._mirror(layout.IDENTITY)
        obsolete = [key for key in sorted(set(layout.walk(self.path)).difference(keys)) if _is_obsolete(catalog, key)]
        topics = [each.name for each in layout.topic_directories(self.path)]
        mark_unused(catalog, {key: (self.path / key).lstat().st_size for key in obsolete}, topics)
        catalog.set_meta(_ENDS, json.dumps(contents.ends))
        return obsolete

    def commit(self) -> None:
        """Both catalogs must be closed. SQLite would apply a remaining write-ahead log to the new one."""
        if (self.path / f"{NEXT_CATALOG}-wal").exists():  # closing ignores a failed checkpoint
            raise StoreError(f"cannot write the catalog to {self.path}{files.FULL}", path=str(self.path))
        layout.sync_file(self.path / NEXT_CATALOG)
        for name in layout.CATALOG_FILES[1:]:
            files.unlink(self.path / name)
        files.sync_dir(self.path)
        files.replace(self.path / NEXT_CATALOG, self.path / layout.CATALOG)
        files.sync_dir(self.path)
        self._mirror(layout.IDENTITY)  # a first backup becomes a store here

    def finish(self, contents: Contents, obsolete: list[str]) -> None:
        """Updates the files that repair relies on, and removes the obsolete ones."""
        with self.catalog() as catalog:
            for key, data in contents.metadata.items():
                self._write(key, data)
            for topic in catalog.topics():
                if topic_file.differs(self.path, catalog, topic):
                    topic_file.write(self.path, catalog, topic)
            for key in obsolete:
                files.unlink(self.path / key)
            for digest, _ in catalog.objects.unreferenced():
                catalog.objects.drop_if_unreferenced(digest, ObjectFiles(self.path).remove)
            for directory in layout.topic_directories(self.path):
                if catalog.topic_by_id(directory.name) is None:
                    with contextlib.suppress(OSError):  # it has unknown files
                        for each in (*layout.entries(directory), directory):
                            files.remove_dir(each)
            catalog.backup(self.path / layout.BACKUP_PART)
        layout.sync_file(self.path / layout.BACKUP_PART)
        files.replace(self.path / layout.BACKUP_PART, self.path / layout.BACKUP)

    def _mirror(self, key: str) -> None:
        if (path := self._source / key).exists():
            self._write(key, files.read(path), stat.S_IMODE(path.stat().st_mode))
        elif key != layout.IDENTITY:
            files.unlink(self.path / key)

    def _write(self, key: str, data: bytes, mode: int | None = None) -> None:
        if not (path := self.path / key).exists() or files.read(path) != data:
            files.write_small(path, data, mode)


def mark_unused(catalog: Catalog, sizes: dict[str, int], topic_ids: Iterable[str]) -> None:
    """Lists those files and topics that a catalog does not use as its garbage, or as objects without references."""
    keys = [*filter(layout.SEGMENT_PATH.fullmatch, sizes), *map(layout.topic_key, topic_ids)]
    garbage = [key for key in keys if not in_use(catalog, key)]
    objects = filter(layout.OBJECT_PATH.fullmatch, sizes)
    with catalog.driver.write(durable=True) as tx:
        add_garbage(tx, garbage, 0)
        tx.run_many("add_object", [{"hash": Path(key).name, "bytes": sizes[key], "created_at": 0} for key in objects])


def _is_obsolete(catalog: Catalog, key: str) -> bool:
    """Whether to remove a file that is not part of the new backup. Unknown files stay."""
    if match := layout.TOPIC_METADATA_PATH.fullmatch(key):
        return catalog.topic_by_id(match["topic"]) is None
    return layout.SEGMENT_PATH.fullmatch(key) is not None or ("/" in key and layout.is_store_file(key))


def _verified_chunks(file: DataFile) -> Iterator[bytes]:
    """Raises DamagedSegment, so that a damaged file never replaces intact records in the backup."""
    crc, digest = 0, hashlib.sha256()
    with (
        io.BytesIO(file.source) if isinstance(file.source, bytes) else open(files.open_ro(file.source), "rb") as stream
    ):
        for position in range(0, file.length, _CHUNK_BYTES):
            chunk = stream.read(length := min(_CHUNK_BYTES, file.length - position))
            if len(chunk) < length or (file.checksum is None and not entries_valid(chunk)):
                raise damaged_source(file.source)
            if isinstance(file.checksum, str):
                digest.update(chunk)
            else:
                crc = crc32c(chunk, crc)
            yield chunk
    if file.checksum not in (None, crc, digest.hexdigest()):
        raise damaged_source(file.source)
