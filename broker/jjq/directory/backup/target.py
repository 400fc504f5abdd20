"""The directory that receives a backup. Once it has the first, it is an intact store after every step.

Replacing its catalog is the commit point. Until then the old catalog lists the new files as garbage, and afterwards
the new catalog lists the old ones.
"""

import contextlib
import errno
import hashlib
import io
import json
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from jjq.base import filesystem
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.base import Catalog
from jjq.catalog.rows import add_garbage
from jjq.directory import layout, provenance, root, topic_file
from jjq.directory.backup.contents import BackupContents, DataFile, damaged_source_error
from jjq.directory.inventory import in_use
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import newer_files
from jjq.directory.sqlite import SqliteDriver
from jjq.directory.upgrading import lock_alone
from jjq.errors import DamagedSegment, InvalidArgument, StoreError, StoreFormat
from jjq.format.codec import ENTRY_SIZE, crc32c, entries_valid
from jjq.storage.reused_files import Fingerprint, fingerprint
from jjq.system import files

NEXT_CATALOG = f"{layout.BACKUP_TEMPORARY}-catalog"
_NO_CHMOD_ERRNOS = {errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS}
_CHUNK_BYTES = ENTRY_SIZE << 14
_ADVICE = "nothing was changed. Use a new or empty directory"


class BackupTarget:
    def __init__(self, path: Path, source: Path, *, check: bool = False) -> None:
        self.path = path
        self._source = source
        self._verifies_files = check
        self.damaged_keys: set[str] = set()  # the keys of the files that have to be replaced

    @contextlib.contextmanager
    def claim(self, store_id: str) -> Iterator[None]:
        """Locks the directory, which must be new, empty or a backup of this store."""
        marker = self.path / layout.BACKUP_MARKER
        for ancestor in self.path.resolve().parents:
            if filesystem.exists(ancestor / layout.IDENTITY):
                raise InvalidArgument(f"{self.path} is inside the store {ancestor}; use a directory outside it")
        if not filesystem.exists(self.path):
            files.make_dirs(self.path.parent)
            self.path.mkdir(stat.S_IMODE(self._source.stat().st_mode) | stat.S_IRWXU, exist_ok=True)
            files.sync_dir(self.path.parent)
        entry_names = {path.name for path in self.path.iterdir()}
        if entry_names <= {marker.name + layout.UNFINISHED, layout.LOST_AND_FOUND}:
            layout.write_json(marker, {"store": store_id})
        if (layout.read_json(marker) or {}).get("store") != store_id or self.path.samefile(self._source):
            raise InvalidArgument(f"{self.path} is not a backup of {self._source}; {_ADVICE}")
        fd = files.open_lock(self.path / layout.STORE_LOCK)
        try:
            if users := lock_alone(self.path, fd):
                raise StoreError(f"the backup {self.path} is open in {users}; close it and try again")
            try:
                yield
            finally:
                self.remove_temporary_files()
                files.set_lock(fd, files.UNLOCK)  # a forked child may share the descriptor
        finally:
            files.close(fd)

    def remove_temporary_files(self) -> None:
        for path in filesystem.entries(self.path, f"{layout.BACKUP_TEMPORARY}*"):
            files.unlink(path)

    @contextlib.contextmanager
    def catalog(self, name: str = layout.CATALOG) -> Iterator[Catalog]:
        driver = SqliteDriver(self.path / name, self.path / layout.CATALOG_LOCK, exclusive=True)
        with contextlib.closing(driver):
            driver.migrate()
            yield Catalog(driver)

    @contextlib.contextmanager
    def open_previous(self) -> Iterator[Catalog | None]:
        """Opens the last complete backup. Raises InvalidArgument if it has since been used as a store."""
        if layout.is_unfinished_backup(self.path):
            yield None
            return
        if isinstance(version := (layout.read_json(self.path / layout.IDENTITY) or {}).get("format"), int):
            root.check_format(self.path, version)
        if self._verifies_files and not self._is_usable_catalog(layout.CATALOG):
            self._use_spare_catalog()
        root.refuse_lost_catalog(self.path)
        with self.catalog() as catalog:
            self._refuse_own_records(catalog)
            yield catalog

    def _refuse_own_records(self, catalog: Catalog) -> None:
        """Raises InvalidArgument if the backup has changes of its own, which a new backup would undo."""
        if name := provenance.written_topic(self.path, catalog):
            raise InvalidArgument(
                f"{self.path} was written to or repaired after its last backup, and another would delete its own "
                f"records of topic {name!r}; {_ADVICE}"
            )
        if name := provenance.added_topic(catalog):
            raise InvalidArgument(
                f"topic {name!r} was created or given partitions in {self.path} after its last backup or restore, and "
                f"another would undo that; {_ADVICE}"
            )

    def _is_usable_catalog(self, name: str) -> bool:
        if filesystem.exists(path := self.path / name) and path.stat().st_size:
            with contextlib.suppress(StoreFormat), self.catalog(name) as catalog:
                return not catalog.problems() and not any(newer_files(self.path, catalog))
        return False

    def _use_spare_catalog(self) -> None:
        """Replaces the backup's catalog with its spare copy.

        Without a catalog, nothing would tell whether the backup has records that the store lacks.
        """
        if not self._is_usable_catalog(layout.BACKUP):
            raise StoreFormat(f"both catalogs of the backup {self.path} are damaged or outdated; {_ADVICE}")
        with self.catalog(layout.BACKUP) as spare_catalog:
            self._refuse_own_records(spare_catalog)
        self._replace_catalog(layout.BACKUP)
        self.damaged_keys.add(layout.CATALOG)

    def remove_leftovers(self, previous_catalog: Catalog | None, source: Catalog) -> None:
        """Frees the space of files that a failed run left, unless this run would have to copy them again."""
        catalogs = [source] if previous_catalog is None else [previous_catalog, source]
        for key in layout.walk(self.path) if previous_catalog is None else previous_catalog.garbage():
            is_file = layout.SEGMENT_PATH.fullmatch(key) and filesystem.exists(self.path / key)
            if is_file and not any(in_use(catalog, key) for catalog in catalogs):
                files.unlink(self.path / key)
        objects = ObjectFiles(self.path)
        unused_digests = (
            [digest for digest, _ in previous_catalog.objects.list_unreferenced()]
            if previous_catalog
            else [path.stem for path in filesystem.entries(self.path, f"{layout.OBJECTS}/*/*")]
        )
        for digest in unused_digests:
            if not source.objects.count_begun(digest) and filesystem.exists(objects.location(digest)):
                objects.remove(digest)

    def has_file(self, key: str, file: DataFile) -> bool:
        """Returns whether the backup has an intact copy of a file.

        A copy gets its final name only when it is complete and verified, so comparing its size is normally enough. Its
        contents are read only if the user asked for a check. A damaged copy is added to `damaged_keys`.
        """
        path = self.path / key
        if not filesystem.is_file(path):
            return False
        try:
            if path.stat().st_size == file.length:
                for _ in _verified_chunks(file._replace(source=path)) if self._verifies_files else ():
                    pass
                return True
        except (DamagedSegment, OSError) as error:
            raise_unless_damage(error)
        self.damaged_keys.add(key)
        return False

    def link(self, key: str, file: DataFile, duplicate_key: str) -> bool:
        """Hard-links `key` to the backup's identical file `duplicate_key`. Returns False if it must be copied."""
        if not self.has_file(duplicate_key, file):
            return False
        temporary_path = self.path / layout.BACKUP_TEMPORARY
        try:
            files.link(self.path / duplicate_key, temporary_path)
        except OSError:  # some file systems have no hard links
            return False
        files.make_dirs((self.path / key).parent)
        files.replace(temporary_path, self.path / key)
        files.unlink(temporary_path)  # renaming does nothing if both names are links to one file
        return True

    def copy(self, key: str, file: DataFile, advance: Callable[[int], None]) -> None:
        temporary_path = self.path / layout.BACKUP_TEMPORARY
        fd = files.create(temporary_path)
        position = 0
        try:
            for chunk in _verified_chunks(file):
                position += files.pwrite(fd, chunk, position)
                advance(len(chunk))
            files.datasync(fd)
        finally:
            files.close(fd)
        files.make_dirs((self.path / key).parent)
        files.replace(temporary_path, self.path / key)

    def prepare(self, contents: BackupContents, catalog: Catalog, previous_catalog: Catalog | None) -> list[str]:
        """Writes and syncs the directories and metadata files that the new catalog needs before it is committed.

        Returns the keys of the backup's files that the new catalog no longer uses.
        """
        keys = [*contents.data_files, *contents.metadata]
        leaves = {*map(Path, (*layout.DIRECTORIES, *contents.end_offsets)), *(Path(key).parent for key in keys)}
        for directory in sorted({*(leaf, *leaf.parents) for leaf in leaves}, reverse=True):
            files.make_dirs(self.path / directory)
            files.sync_dir(self.path / directory)
        for topic in catalog.topics():
            if previous_catalog is None or previous_catalog.topic_by_id(topic.id) is None:
                topic_file.write(self.path, catalog, topic)
        self._mirror_tokens()
        if previous_catalog is not None:  # the new catalog may need a later format
            self._write_identity()
        obsolete_keys = [
            key for key in sorted(set(layout.walk(self.path)).difference(keys)) if _is_obsolete(catalog, key)
        ]
        topic_ids = [path.name for path in layout.topic_directories(self.path)]
        mark_unused(catalog, {key: (self.path / key).lstat().st_size for key in obsolete_keys}, topic_ids)
        catalog.set_meta(provenance.END_OFFSETS_KEY, json.dumps(contents.end_offsets))
        return obsolete_keys

    def commit(self) -> None:
        self._replace_catalog(NEXT_CATALOG)
        self._write_identity()  # a first backup becomes a store here

    def _replace_catalog(self, replacement: str) -> None:
        """Moves a new catalog into place.

        The old and new catalogs must be closed. The old write-ahead log is removed first, because SQLite would apply it
        to the new catalog.
        """
        self._check_closed(replacement)
        layout.sync_file(self.path / replacement)
        for name in layout.CATALOG_FILES[1:]:
            files.unlink(self.path / name)
        files.sync_dir(self.path)
        files.replace(self.path / replacement, self.path / layout.CATALOG)
        files.sync_dir(self.path)

    def _check_closed(self, name: str) -> None:
        if filesystem.exists(self.path / f"{name}-wal"):  # closing ignores a failed checkpoint
            raise StoreError(f"cannot write the catalog to {self.path}{files.FULL_DISK_ADVICE}", path=str(self.path))

    def finish(self, contents: BackupContents, obsolete_keys: list[str]) -> None:
        """Completes a committed backup: updates its metadata, removes obsolete files, and saves a spare catalog."""
        with self.catalog() as catalog:
            for key, data in contents.metadata.items():
                self._write_if_changed(key, data)
            for topic in catalog.topics():
                if topic_file.differs(self.path, catalog, topic):
                    topic_file.write(self.path, catalog, topic)
            for key in obsolete_keys:
                files.unlink(self.path / key)
            for digest, _ in catalog.objects.list_unreferenced():
                catalog.objects.drop_if_unreferenced(digest, ObjectFiles(self.path).remove)
            for directory in layout.topic_directories(self.path):
                if catalog.topic_by_id(directory.name) is None:
                    with contextlib.suppress(OSError):  # it has unknown files
                        for path in (*filesystem.entries(directory), directory):
                            files.remove_dir(path)
        self._check_closed(layout.CATALOG)
        shutil.copyfile(self.path / layout.CATALOG, self.path / layout.BACKUP_TEMPORARY)
        layout.sync_file(self.path / layout.BACKUP_TEMPORARY)
        for journal in filesystem.entries(self.path, f"{layout.BACKUP}-*"):
            files.unlink(journal)
        files.replace(self.path / layout.BACKUP_TEMPORARY, self.path / layout.BACKUP)

    def _write_identity(self) -> None:
        """Copies the store's identity. The backup gets this release's format, even if the store has an earlier one."""
        identity = root.with_current_format(root.read_identity(self._source))
        self._write_if_changed(layout.IDENTITY, layout.to_json(identity))

    def _mirror_tokens(self) -> None:
        if filesystem.exists(path := self._source / layout.TOKENS):
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & (stat.S_IXUSR | stat.S_IWOTH):  # made up by a file system that has no permissions
                mode = 0o600
            self._write_if_changed(layout.TOKENS, files.read(path), mode)
        else:
            files.unlink(self.path / layout.TOKENS)

    def _write_if_changed(self, key: str, data: bytes, mode: int | None = None) -> None:
        if not filesystem.exists(path := self.path / key) or files.read(path) != data:
            try:
                files.write_small(path, data, mode)
            except OSError as error:
                if mode is None or error.errno not in _NO_CHMOD_ERRNOS:
                    raise
                files.write_small(path, data)  # such a file system takes its permissions from the mount


def fingerprints(catalog: Catalog) -> dict[str, Fingerprint]:
    """Returns each sealed segment's fingerprint by key, so that files which corrections have reused can be shared."""
    return {
        f"{layout.partition_key(row.topic_id, row.partition)}/{layout.data_name(segment)}": fingerprint(segment)
        for _, row in catalog.partitions_by_topic()
        for segment in catalog.segments(row.topic_id, row.partition)[1]
        if segment.kind == "arrow"
    }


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
    """Yields a file's bytes in chunks, and verifies them by CRC, SHA-256 or, for an index, each entry's checksum.

    Raises DamagedSegment, so that a damaged file never replaces intact records in the backup.
    """
    crc = 0
    digest = hashlib.sha256()
    with (
        io.BytesIO(file.source) if isinstance(file.source, bytes) else open(files.open_ro(file.source), "rb") as stream
    ):
        for position in range(0, file.length, _CHUNK_BYTES):
            chunk = stream.read(length := min(_CHUNK_BYTES, file.length - position))
            if len(chunk) < length or (file.checksum is None and not entries_valid(chunk)):
                raise damaged_source_error(file.source)
            if isinstance(file.checksum, str):
                digest.update(chunk)
            else:
                crc = crc32c(chunk, crc)
            yield chunk
    if file.checksum not in (None, crc, digest.hexdigest()):
        raise damaged_source_error(file.source)
