"""Moves a directory store to a shared store, keeping all IDs, offsets, consumers and writers.

The steps are: seal all segments, copy the files, copy the catalog, retire the directory, and publish the shared store.
Each can be repeated, and at no time can both stores be opened.
"""

import contextlib
import hashlib
import json
import os
import sqlite3
import uuid
from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from jjq.base import filesystem
from jjq.base.imports import hide_lazy_imports
from jjq.base.names import visible_name
from jjq.base.urls import is_database_url
from jjq.directory import layout
from jjq.directory import root as directory
from jjq.directory.storage import DirectoryStorage
from jjq.directory.upgrading import lock_alone
from jjq.engine.maintenance.run import Maintenance
from jjq.errors import DamagedSegment, InvalidArgument, StoreError
from jjq.format.codec import crc32c
from jjq.model import TopicRow
from jjq.reports import Progress, ProgressMeter
from jjq.storage.bucket.cold import object_key, segment_key
from jjq.storage.bucket.object_store import CHUNK_BYTES, ObjectStore
from jjq.storage.bucket.object_url import check_url
from jjq.storage.bucket.packs import alias_key
from jjq.storage.cache import HotStore
from jjq.storage.context import Context
from jjq.storage.contracts import Storage
from jjq.storage.reused_files import Fingerprint, fingerprint
from jjq.system import files
from jjq.system.scratch import ScratchDirectory
lazy from jjq.postgres import sql
lazy from jjq.postgres.importing import StoreImport
lazy from jjq.postgres.storage import PostgresStorage

__dir__ = hide_lazy_imports(globals())

ORIGINAL_IDENTITY = "jjq.json.original"


@dataclass(slots=True)
class MigrationReport:
    """`copied` counts the files that this run uploaded, and `skipped` those of earlier runs.

    A file that several topics share counts once.
    """

    store: str
    topics: int = 0
    copied: int = 0
    copied_bytes: int = 0
    skipped: int = 0


class _FileToCopy(NamedTuple):
    subject: str  # a segment's ID or a large object's hash
    path: Path
    length: int
    crc: int | None  # None for a large object
    new_key: str
    identity: Hashable  # equal for the segments that share a file
    topic_id: str = ""  # empty for a large object


def migrate(
    path: str | os.PathLike[str], url: str, *, data: str | os.PathLike[str], progress: Progress | None = None
) -> MigrationReport:
    """Migrates the store at `path`, which must not be open, to a new shared store. Call it again to resume.

    Raises StoreNotFound, InvalidArgument (the URL already has a store), DamagedSegment or StoreError.
    """
    if is_database_url(path) or not is_database_url(url):
        raise InvalidArgument("migrate takes a store's directory, followed by a URL such as postgresql://host/database")
    root = directory.directory_of(path)
    bucket = check_url(data)
    with files.translate_errors("migrate", root):
        directory.prepare(root, create=False, read_only=False)
        retired_identity = _read_retired(root)
        with contextlib.closing(StoreImport(url)) as target:
            report = MigrationReport(target.location)
            if not target.has_catalog(retired_identity.get("migration")):
                with _open_alone(root) as source:
                    target.begin(source.id, bucket)
                    _seal(source)
                    _copy_files(source, target, report, progress)
                    with contextlib.closing(sqlite3.connect(root / layout.CATALOG)) as catalog:
                        receipt = target.copy_catalog(catalog, _read_tokens(root))
                    _retire(root, target.location, receipt)
            report.topics = target.publish()
    return report


def upgrade(url: str | os.PathLike[str]) -> tuple[int, int]:
    """Raises a shared store or a directory to the latest format now, as its first write would.

    Returns its format before and after. Raises StoreNotFound, or StoreFormat while an earlier release uses the store.
    """
    storage: Storage
    if is_database_url(url):
        latest_format = sql.FORMAT
        storage = PostgresStorage(url, None, create=False, read_only=False)
    else:
        latest_format = directory.FORMAT
        storage = DirectoryStorage(url, create=False, read_only=False)
    with contextlib.closing(storage):
        pending_upgrade = storage.lifecycle.pending_upgrade
        old_format = latest_format if pending_upgrade is None else pending_upgrade.stored_format()
        storage.lifecycle.raise_format()
    return old_format, latest_format


def _read_retired(root: Path) -> dict[str, Any]:
    """Returns the contents of the identity file if a migration has retired the directory, or else {}.

    It also rewrites that file if its checksum is wrong, as release 0.2.0 left it in stores with a cold store.
    """
    try:
        identity = dict(json.loads(files.read(root / layout.IDENTITY)))
    except ValueError, TypeError:  # opening the store reports it
        return {}
    if identity.get("format") != directory.MIGRATED_FORMAT:
        return {}
    identity.pop("crc32c", None)
    if layout.read_json(root / layout.IDENTITY) is None:
        layout.write_json(root / layout.IDENTITY, identity)
    return identity


def _open_alone(root: Path) -> Context:
    fd = files.open_lock(root / layout.STORE_LOCK)
    if users := lock_alone(root, fd):
        files.close(fd)
        raise StoreError(f"{root} is open in {users}; close it everywhere, then migrate it")
    return Context(DirectoryStorage(root, create=False, read_only=False, lock_fd=fd), HotStore())


def _seal(source: Context) -> None:
    source.check_open(write=True)
    with Maintenance(source) as maintenance:
        for topic in source.catalog.topics():
            with source.storage.topics.lock(topic.id) as lock:
                lock.close_active("linked")
            for partition in range(topic.partitions):
                maintenance.compact(topic, partition)
                row, segments = source.catalog.segments(topic.id, partition)
                end = source.reader(topic.id, topic.name).offsets(partition).end
                if end != row.end_offset or any(segment.kind == "arrows" for segment in segments):
                    reason = maintenance.report.errors[-1] if maintenance.report.errors else "run `jjq verify`"
                    raise StoreError(f"cannot seal partition {partition} of topic {topic.name!r}: {reason}")


def _list_sealed_files(source: Context, topic: TopicRow, partition: int) -> Iterator[_FileToCopy]:
    """Yields a partition's base snapshot and segments.

    A file is shared with the topics of the same visible name that have its contents in this partition. Neither links
    nor keys would show that, because one topic may have the file only on disk, and another only in the cold store.
    """
    base_snapshots = source.catalog.snapshots.base_snapshots(topic.id)
    base_files = [snapshot.file for snapshot in base_snapshots if snapshot.partition == partition]
    occurrences = Counter[Fingerprint]()  # equal segments of one topic stay separate files
    for segment in base_files + source.catalog.segments(topic.id, partition)[1]:
        if segment.kind == "arrow":
            contents = fingerprint(segment)
            occurrences[contents] += 1
            identity = visible_name(topic.name), partition, contents, occurrences[contents]
            path = source.storage.partition_dir(topic.id, partition) / layout.data_name(segment)
            new_key = segment_key(topic.id, partition, uuid.uuid4().hex)
            yield _FileToCopy(segment.uuid, path, segment.length, segment.crc, new_key, identity, topic.id)


def _list_files(source: Context) -> Iterator[_FileToCopy]:
    for topic in source.catalog.topics():
        for partition in range(topic.partitions):
            yield from _list_sealed_files(source, topic, partition)
    for digest, length, is_pushed in source.catalog.driver.rows("objects_to_migrate"):
        path = Path(source.objects.location(digest))
        # Skip an object whose push was interrupted before it had a file.
        if is_pushed or filesystem.exists(path) or source.catalog.uploads.live_key(digest):
            yield _FileToCopy(digest, path, length, None, object_key(digest, uuid.uuid4().hex), digest)


def _copy_files(source: Context, target: StoreImport, report: MigrationReport, progress: Progress | None) -> None:
    """Uploads each distinct file that the target lacks, and gives the other segments that share it an alias."""
    all_files = list(_list_files(source))
    live_keys = target.live_keys()
    keys_by_identity = {file.identity: live_keys[file.subject] for file in all_files if file.subject in live_keys}
    report.skipped = len(keys_by_identity)
    missing_files: dict[Hashable, _FileToCopy] = {}
    for file in all_files:
        is_best_source = file.identity not in missing_files or filesystem.exists(
            file.path
        )  # a local file saves a download
        if file.identity not in keys_by_identity and is_best_source:
            missing_files[file.identity] = file
    _upload_files(source, target, list(missing_files.values()), report, progress)
    for file in missing_files.values():
        live_keys[file.subject] = file.new_key
        keys_by_identity[file.identity] = file.new_key
    target.add_aliases(
        (alias_key(keys_by_identity[file.identity], file.topic_id, file.subject), file.subject, file.length)
        for file in all_files
        if file.subject not in live_keys
    )


def _upload_files(
    source: Context,
    target: StoreImport,
    missing_files: list[_FileToCopy],
    report: MigrationReport,
    progress: Progress | None,
) -> None:
    meter = ProgressMeter(progress, total=sum(file.length for file in missing_files))

    archive_keys = {
        file.subject: source.catalog.uploads.live_key(file.subject)
        for file in missing_files
        if not filesystem.exists(file.path)
    }
    cold = source.cold.objects() if any(archive_keys.values()) else None

    def begin(file: _FileToCopy) -> _FileToCopy:
        target.begin_upload(file.new_key, file.subject, file.length)
        return file

    def copy(file: _FileToCopy) -> _FileToCopy:  # runs in another thread, so it uses no catalog
        with _local_copy(file, cold, archive_keys.get(file.subject)) as path:
            _verify(file, path)
            target.objects.put_file(file.new_key, path)
        return file

    with contextlib.closing(target.objects.map(copy, map(begin, missing_files), lambda file: file.length)) as copies:
        for file in copies:
            target.finish_upload(file.new_key)
            report.copied += 1
            report.copied_bytes += file.length
            meter.advance(file.length)


@contextlib.contextmanager
def _local_copy(file: _FileToCopy, cold: ObjectStore | None, key: str | None) -> Iterator[Path]:
    """Yields the file's path, or a temporary download if it is only in the cold store."""
    if cold is None or key is None:
        yield file.path
        return
    with ScratchDirectory() as directory, (directory / file.subject).open("xb") as copy:
        with contextlib.suppress(FileNotFoundError):  # the empty copy fails verification
            copy.writelines(cold.open(key).chunks())
        copy.flush()
        yield Path(copy.name)


def _verify(file: _FileToCopy, path: Path) -> None:
    is_intact = False
    with contextlib.suppress(FileNotFoundError), path.open("rb") as stream:
        if file.crc is None:
            is_intact = hashlib.file_digest(stream, "sha256").hexdigest() == file.subject
        else:
            crc = 0
            for chunk in iter(partial(stream.read, CHUNK_BYTES), b""):
                crc = crc32c(chunk, crc)
            is_intact = (stream.tell(), crc) == (file.length, file.crc)
    if not is_intact:
        raise DamagedSegment(
            f"{file.path} is missing or damaged; follow the advice of `jjq verify`, then migrate again",
            path=str(file.path),
            position=0,
            lost=None,
        )


def _read_tokens(root: Path) -> str | None:
    path = root / layout.TOKENS
    return files.read(path).decode() if filesystem.exists(path) else None


def _retire(root: Path, location: str, receipt: str) -> None:
    """Records the migration in the directory, so that forgotten producers cannot write to it unnoticed."""
    identity = {key: value for key, value in directory.read_identity(root).items() if key != "crc32c"}
    layout.write_json(root / ORIGINAL_IDENTITY, identity)
    retirement_fields = {"format": directory.MIGRATED_FORMAT, "migrated_to": location, "migration": receipt}
    layout.write_json(root / layout.IDENTITY, identity | retirement_fields)
