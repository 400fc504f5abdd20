"""File names and paths in a store directory, and access to its JSON metadata files.

A key is a path relative to the store, as the catalog's garbage table holds it.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.garbage import INDEX as INDEX
from jjq.catalog.garbage import JSON as JSON
from jjq.catalog.garbage import SEALED as SEALED
from jjq.catalog.garbage import STREAM as STREAM
from jjq.catalog.garbage import SUFFIXES as SUFFIXES
from jjq.catalog.garbage import TOPICS as TOPICS
from jjq.catalog.garbage import file_names as file_names
from jjq.catalog.garbage import partition_key as partition_key
from jjq.catalog.garbage import topic_key as topic_key
from jjq.format.metadata_json import from_json as from_json
from jjq.format.metadata_json import to_json as to_json
from jjq.model import Segment, is_id
from jjq.system import files

UNFINISHED = ".new"  # temporary file of an atomic write
MANIFESTS = "links"
QUARANTINE = "quarantine"
WRITER_MANIFESTS = f"{MANIFESTS}/writers"
DIRECTORIES = (TOPICS, MANIFESTS, QUARANTINE)
OBJECTS = "objects"
HOLDERS = "holders"
LOST_AND_FOUND = "lost+found"  # belongs to the file system, and only root may list it
IDENTITY = "jjq.json"
TOPIC_FILE = "topic.json"
PARTITION_FILES = ("lock", "waiting")
CATALOG = "catalog.db"
CATALOG_FILES = (CATALOG, f"{CATALOG}-wal", f"{CATALOG}-shm")
RESERVE = f"{CATALOG}-reserve"
SPACE_HOLD = f"{CATALOG}-hold"  # exists while maintenance needs all free space for a base
BACKUP = "catalog.backup.db"
JOURNAL = "-journal"  # beside a database in which a transaction is open or was interrupted
# The next two files are in a directory that `jjq backup` writes.
BACKUP_MARKER = "backup.json"
BACKUP_TEMPORARY = "backup.part"
REBUILT = "catalog.rebuilt.db"
STORE_LOCK = "store.lock"
CATALOG_LOCK = "catalog.lock"
MAINTENANCE_LOCK = "maintenance.lock"
OBJECTS_LOCK = "objects.lock"
TOKENS = "tokens.json"  # the broker's default token file
QUARANTINE_REASONS = "why.json"
_ROOT_FILES = (IDENTITY, STORE_LOCK, CATALOG_LOCK, MAINTENANCE_LOCK, OBJECTS_LOCK, BACKUP, TOKENS, *CATALOG_FILES)


def _one_of(*names: str) -> str:
    return f"(?:{'|'.join(map(re.escape, names))})"


_ID = "[0-9a-f]{32}"
_TOPIC = f"{TOPICS}/(?P<topic>{_ID})"
_NEW = _one_of(UNFINISHED)
_SEGMENT = f"(?P<uuid>{_ID})(?P<suffix>{_one_of(*SUFFIXES)}){_NEW}?"
_DIRECTORY = (
    rf"{_one_of(*DIRECTORIES)}|{_TOPIC}(/\d+|/{HOLDERS})?|subscribers|pubsub|channels(/\d+)?|{OBJECTS}(/[0-9a-f]{{2}})?"
)
_OBJECT = rf"{OBJECTS}/([0-9a-f]{{2}})/\1[0-9a-f]{{62}}({_one_of(JSON)}{_NEW}?)?|{OBJECTS}/{_ID}{_NEW}"
OBJECT_PATH = re.compile(rf"{OBJECTS}/([0-9a-f]{{2}})/\1[0-9a-f]{{62}}")
TOPIC_PATH = re.compile(_TOPIC)
SEGMENT_PATH = re.compile(rf"{_TOPIC}/(?P<partition>\d+)/{_SEGMENT}")
TOPIC_METADATA_PATH = re.compile(rf"{_TOPIC}/({_one_of(TOPIC_FILE)}|\d+/{_one_of(*PARTITION_FILES)}){_NEW}?")


def is_segment_file(name: str) -> bool:
    return re.fullmatch(_SEGMENT, name) is not None


def may_be_linked(key: str) -> bool:
    """Whether a key names one of the store's own directories, which may be symbolic links."""
    return re.fullmatch(_DIRECTORY, key) is not None


def is_subscriber_lock(key: str) -> bool:
    return re.fullmatch(rf"subscribers/{_ID}\.lock", key) is not None


def is_presence_file(key: str) -> bool:
    """Whether a file holds the state of running consumers. Such files never contain records."""
    pattern = rf"pubsub/{_ID}\.(lock|json|new)|channels/\d+/(ring|{_ID}\.lock)|{_TOPIC}/(dropped|{HOLDERS}/{_ID})"
    return re.fullmatch(pattern, key) is not None


def is_store_file(key: str) -> bool:
    """Whether a file belongs to the store by its name alone, whatever the catalog contains."""
    names = _one_of(*_ROOT_FILES, REBUILT, BACKUP_MARKER, BACKUP_TEMPORARY)
    pattern = f"{_OBJECT}|({names}(-[^/]*)?|({MANIFESTS}|{WRITER_MANIFESTS}/{_ID})/{_ID}{_one_of(JSON)}?){_NEW}?"
    return re.fullmatch(pattern, key) is not None or is_presence_file(key) or is_subscriber_lock(key)


def data_name(segment: Segment) -> str:
    """Returns the name of the file that holds a segment's records."""
    return f"{segment.uuid}.{segment.kind}"


def topic_directories(root: Path) -> list[Path]:
    """Returns all topic directories, including those missing from the catalog."""
    return [path for path in filesystem.entries(root / TOPICS) if is_id(path.name) and filesystem.is_dir(path)]


def partition_directories(topic: Path) -> list[Path]:
    return [path for path in filesystem.entries(topic) if path.name.isdecimal() and filesystem.is_dir(path)]


def segment_files(partition: Path) -> list[Path]:
    """Returns the files of all segments in a partition directory, including temporary ones."""
    return [path for path in filesystem.entries(partition) if is_segment_file(path.name)]


def data_files(topic: Path) -> Iterator[Path]:
    """Yields the stream files and sealed files below a topic directory."""
    return (path for path in filesystem.entries(topic, "*/*") if path.suffix in (STREAM, SEALED))


def modified_us(path: Path) -> int:
    return path.stat().st_mtime_ns // 1000


def is_unfinished_backup(root: Path) -> bool:
    """Whether the first `jjq backup` to this directory has begun, but has not reached its commit."""
    return filesystem.exists(root / BACKUP_MARKER) and not any(
        filesystem.exists(root / name) for name in (IDENTITY, CATALOG)
    )


def catalog_is_lost(root: Path) -> bool:
    """Whether the catalog is missing or empty although the store is not new."""
    if _has_catalog(root):
        return False
    # A new store has an empty topics directory before it has a catalog.
    is_used = bool(topic_directories(root)) or not filesystem.is_dir(root / TOPICS)
    return is_used and not _has_catalog(root)  # another process may have just created the catalog and a topic


def _has_catalog(root: Path) -> bool:
    status = filesystem.status(root / CATALOG)
    return status is not None and status.st_size > 0


def walk(directory: Path, prefix: str = "") -> Iterator[str]:
    """Yields the key of every file in a store, except quarantined files, in name order.

    The store's own directories may be symbolic links, for example to a larger disk. Other links are not followed.
    """
    for path in filesystem.entries(directory):
        key = prefix + path.name
        if (filesystem.is_symlink(path) and not may_be_linked(key)) or not filesystem.is_dir(path):
            yield key
        elif key not in (QUARANTINE, LOST_AND_FOUND):
            yield from walk(path, f"{key}/")


def misplaced_entries(directory: Path, prefix: str = "") -> Iterator[Path]:
    """Yields store entries of the wrong type, such as a pipe or a directory where a regular file belongs."""
    for path in filesystem.entries(directory):
        key = prefix + path.name
        if re.fullmatch(_DIRECTORY, key):
            yield from misplaced_entries(path, f"{key}/") if filesystem.is_dir(path) else [path]
        elif not filesystem.is_file(path) and (
            key in _ROOT_FILES
            or any(re.fullmatch(pattern, key) for pattern in (SEGMENT_PATH, TOPIC_METADATA_PATH, _OBJECT))
        ):
            yield path


def read_json(path: Path) -> dict[str, Any] | None:
    """Reads a metadata file. Returns None if it is missing or damaged. Raises StoreError if it cannot be read."""
    try:
        return from_json(files.read(path))
    except OSError as error:
        with files.translate_errors("read", path):
            raise_unless_damage(error)
        return None


def is_blank(path: Path) -> bool:
    """Whether a small file is empty or all zeros, as a power cut leaves one that was not synced."""
    try:
        return not any(files.read(path))
    except OSError as error:
        with files.translate_errors("read", path):
            raise_unless_damage(error)
        return False


def write_json(path: Path, body: dict[str, Any]) -> None:
    """Replaces a metadata file atomically and durably."""
    with files.translate_errors("write", path):
        files.write_small(path, to_json(body))


def sync_file(path: Path) -> None:
    """Flushes a file that a library such as SQLite has written."""
    fd = files.open_rw(path)
    try:
        files.datasync(fd)
    finally:
        files.close(fd)
