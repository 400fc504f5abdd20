"""Creates, validates and upgrades a store directory."""

import contextlib
import errno
import hashlib
import json
import os
import re
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.base.checks import reject_tilde, short_repr
from jjq.base.clock import now_us
from jjq.base.error_causes import raise_unless_damage
from jjq.base.urls import is_connection_string
from jjq.catalog.base import Catalog
from jjq.catalog.statements import migrations
from jjq.directory import layout
from jjq.directory.sqlite import SqliteDriver
from jjq.errors import Hint, InvalidArgument, StoreError, StoreFormat, StoreNotFound
from jjq.storage.bucket import cold
from jjq.system import files, posix
from jjq.system.platform import file_system, processes_using

FORMAT = 4  # stores with an earlier format open too, and their first write raises it; see `upgrading`
MIGRATED_FORMAT = 1_000_000  # after `jjq migrate`, so that every version of jjq refuses the directory
_UPGRADE_S = 5.0  # how long an upgrade waits for other processes to close the store
_UNFINISHED_BACKUP = "is an unfinished backup or restore; let its `jjq backup` or `jjq restore` finish, or run it again"
# Entries that may exist while another process initialises the store, or after it died doing so.
_INITIAL_ENTRIES = (*layout.DIRECTORIES, layout.STORE_LOCK, layout.CATALOG_LOCK, layout.IDENTITY + layout.UNFINISHED)
# File systems whose locks or memory mappings are not coherent between hosts.
_NETWORK_FILE_SYSTEMS = {
    "nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "glusterfs", "lustre", "beegfs", "gpfs", "orangefs",
    "gfs2", "ocfs2", "vboxsf",
    "fuse.sshfs", "fuse.glusterfs", "fuse.ceph", "fuse.ceph-fuse", "fuse.juicefs", "fuse.rclone", "fuse.s3fs",
    "fuse.gcsfuse", "fuse.vmhgfs-fuse",
}  # fmt: skip


_URL = re.compile(r"(jdbc:)?[A-Za-z][\w+.-]+:/")  # one slash, because Path collapses two


def directory_of(location: object) -> Path:
    """Returns the absolute path of a store. Raises InvalidArgument for blank text, URLs and other types."""
    posix.require()
    text = os.fspath(location) if isinstance(location, (str, os.PathLike)) else None
    if not isinstance(text, str) or "\0" in text or not text.strip():
        raise InvalidArgument(f"a store must be a directory path, not {short_repr(location)}")
    if _URL.match(text):  # as a path, it would create a directory such as `jjq:`
        raise InvalidArgument(
            f"a store must be a local directory path or a str that starts with postgresql://, not {short_repr(text)}; to reach a broker, "
            f"pass jjq://host:port or jjq+tls://host:port to jjq.connect, --broker or the Spark option broker"
        )
    if text == ":memory:":
        raise InvalidArgument(
            "there is no store in memory; for a temporary store, open a tempfile.TemporaryDirectory(); for a directory "
            f"called ':memory:', open {os.path.abspath(text)!r}"
        )
    if is_connection_string(text) and not os.path.isdir(text):  # best effort: the text may be no path
        raise InvalidArgument(
            "the store looks like a database connection string; write it as postgresql://user@host/database, "
            "without quotes or spaces, or begin a directory's name with ./"
        )
    return Path(reject_tilde(text)).absolute()  # absolute, so that a second call does not expand `./~x`


def store_not_found(path: Path) -> StoreNotFound:
    if layout.is_unfinished_backup(path):
        return StoreNotFound(f"{path} {_UNFINISHED_BACKUP}")
    hint = Hint(
        "check the path, or create one with jjq.open(path) or `jjq topic create`",
        cli="set --store or JJQ_STORE, or create one with `jjq topic create`",
    )
    return StoreNotFound(f"there is no store at {path}", hint=hint)


def prepare(path: Path, create: bool, read_only: bool | None) -> bool:
    """Checks that a store exists at `path`, or creates one with `create`. Returns whether to open it read-only.

    If `read_only` is None, the directory's permissions decide. See `Store` for the errors.
    """
    if filesystem.exists(path / layout.IDENTITY):
        read_only = not _can_write(path) if read_only is None else read_only
        if not read_only:
            _refuse_network(path)
        return read_only
    if create and not read_only:
        _create(path)
        return False
    if filesystem.exists(path) and not filesystem.is_dir(path):
        raise StoreNotFound(f"{path} is a file; a store must be a directory")
    if not read_only:
        _refuse_network(path)
    raise store_not_found(path)


def _create(path: Path) -> None:
    if layout.is_unfinished_backup(path):
        raise StoreFormat(f"{path} {_UNFINISHED_BACKUP}")
    foreign_file = _find_foreign_file(path) if filesystem.exists(path) else None
    if foreign_file is not None and not filesystem.exists(path / layout.IDENTITY):
        raise StoreFormat(f"{path} is not a store and already contains {foreign_file}; use a new or empty directory")
    for ancestor in path.resolve().parents:
        if filesystem.exists(ancestor / layout.IDENTITY):
            raise StoreFormat(f"{path} is inside the store {ancestor}, which could delete it; use a path outside it")
    _refuse_network(path)
    new_directories = [path, *(parent for parent in path.parents if not filesystem.exists(parent))]
    files.make_dirs(path)
    if not _can_write(path):
        raise StoreError(
            f"cannot create a store at {path}: user {os.geteuid()} may not write there; "
            f"change the permissions or use another directory",
            operation="open",
            path=str(path),
            errno=errno.EACCES,
        )
    _initialise(path)
    for directory in new_directories:
        files.sync_dir(directory.parent)


def describe_users(lock_path: Path) -> str:
    """Describes the processes that have one of a store's locks open."""
    processes = processes_using(lock_path)
    descriptions = [f"{name} ({'this process' if pid == os.getpid() else pid})" for pid, name in processes.items()]
    return ", ".join(descriptions) or "other processes (or in this one)"


def upgrade(path: Path, driver: SqliteDriver, lock_fd: int, is_exclusive: bool) -> None:
    """Migrates the catalog to the current schema.

    An existing catalog is migrated only while no other process has the store open, because older versions of jjq
    would not notice the change. The caller holds the store lock: exclusively if `is_exclusive`, otherwise shared.
    """
    latest_version = migrations()[-1][0]
    if is_exclusive or not 0 < driver.version() < latest_version:
        driver.migrate()
        return
    files.set_lock(lock_fd, files.UNLOCK)  # otherwise concurrent upgraders would block each other
    deadline = time.monotonic() + _UPGRADE_S
    while not files.lock(lock_fd, wait=False):
        if driver.version() == latest_version:  # another process has upgraded it
            break
        if time.monotonic() > deadline:
            raise StoreError(
                f"{path} must be upgraded for this version of jjq, but is open in "
                f"{describe_users(path / layout.STORE_LOCK)}; close it there, then open it again"
            )
        time.sleep(_UPGRADE_S / 100)
    driver.migrate()
    take_shared_lock(path, lock_fd)


def take_shared_lock(path: Path, lock_fd: int) -> None:
    """Takes the shared store lock, which every process holds while it has the store open."""
    if not files.lock(lock_fd, shared=True, wait=False):
        raise StoreError(f"{path} is being repaired or upgraded by another process; try again later")


def refuse_lost_catalog(path: Path) -> None:
    """Raises StoreFormat if the catalog is missing. SQLite would create a new one, and the store would look empty."""
    if layout.catalog_is_lost(path):
        catalog = path / layout.CATALOG
        raise StoreFormat(f"{catalog} is missing; run `jjq repair` to rebuild it", path=str(catalog))


def _refuse_network(path: Path) -> None:
    kind = file_system(path)
    if kind in _NETWORK_FILE_SYSTEMS:
        raise StoreError(
            f"{path} is on {kind}, where file locks are not reliable",
            hint=Hint("use a local disk, or open it with read_only=True", cli="use a local disk"),
        )


def _find_foreign_file(path: Path) -> str | None:
    for entry in path.iterdir():
        if entry.name == layout.LOST_AND_FOUND:
            continue
        if entry.name not in _INITIAL_ENTRIES or (filesystem.is_dir(entry) and any(entry.iterdir())):
            return entry.name
    return None


def _initialise(path: Path) -> None:
    """Creates a new store's directories and identity file, unless another process already has."""
    # Use the catalog lock, because a concurrent open would fail instead of waiting for the store lock.
    fd = files.open_lock(path / layout.CATALOG_LOCK)
    try:
        files.lock(fd)
        if not filesystem.exists(path / layout.IDENTITY):
            for name in layout.DIRECTORIES:
                files.make_dirs(path / name)
            # Make the directories durable first, because an identity file without them means that topics were lost.
            files.sync_dir(path)
            files.write_small(path / layout.IDENTITY, json.dumps(new_identity(), indent=1).encode())
    finally:
        files.close(fd)


def record_cold_store(path: Path, catalog: Catalog) -> None:
    """Copies the cold store's settings, if any, to `jjq.json` for repair."""
    if (settings := catalog.meta(cold.SETTINGS)) is not None:
        identity = {key: value for key, value in read_identity(path).items() if key != "crc32c"}
        updated_identity = identity | {cold.SETTINGS: json.loads(settings)}
        if grace_us := catalog.meta(cold.GRACE):
            updated_identity[cold.GRACE] = int(grace_us)
        if updated_identity != identity:
            layout.write_json(path / layout.IDENTITY, updated_identity)


@contextlib.contextmanager
def settings_lock(path: Path, *, shared: bool = False) -> Iterator[None]:
    """Serialises changes to `jjq.json` and the cold store's settings, without waiting for maintenance."""
    with files.translate_errors("lock", path):
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        files.lock(fd, shared=shared)
        yield
    finally:
        files.set_lock(fd, files.UNLOCK)  # a forked child may share the descriptor
        os.close(fd)


def home(path: Path) -> str:
    """Returns a text that differs between a store and its copies.

    It omits the host name and the device number, which change when a container is recreated.
    """
    with files.translate_errors("inspect", path):
        machine = Path("/etc/machine-id")
        machine_id = machine.read_bytes() if os.access(machine, os.R_OK) else b""
        identifiers = [machine_id, os.fsencode(path.resolve())]
        identifiers += [b"%d" % directory.stat().st_ino for directory in (path, path / layout.TOPICS)]
    return hashlib.sha256(b"\0".join(identifiers)).hexdigest()[:32]


def new_identity() -> dict[str, Any]:
    return {"format": FORMAT, "id": uuid.uuid4().hex, "created_at": now_us()}


def with_current_format(identity: dict[str, Any]) -> dict[str, Any]:
    """Returns the result of `read_identity` with this release's format, and without its outdated checksum."""
    return {key: value for key, value in identity.items() if key != "crc32c"} | {"format": FORMAT}


def check_format(path: Path, version: int) -> None:
    if version == MIGRATED_FORMAT:
        target = (layout.read_json(path / layout.IDENTITY) or {}).get("migrated_to")
        raise StoreFormat(f"{path} was migrated to {target}; open that URL instead")
    if version > FORMAT:
        raise StoreFormat(f"{path} has store format {version}, but this jjq supports up to {FORMAT}; upgrade jjq")


def read_identity(path: Path) -> dict[str, Any]:
    try:
        body: dict[str, Any] = json.loads(files.read(path / layout.IDENTITY))
        version = int(body["format"])
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError, OSError) as error:
        if isinstance(error, OSError):
            with files.translate_errors("read", path / layout.IDENTITY):
                raise_unless_damage(error)
        raise StoreFormat(f"{path / layout.IDENTITY} cannot be read: {error}; is this a jjq store?") from error
    check_format(path, version)
    if not isinstance(body.get("id"), str):
        raise StoreFormat(f"{path / layout.IDENTITY} has no store ID; run `jjq repair` to assign a new one")
    return body


def _can_write(path: Path) -> bool:
    """Returns whether a directory is writable.

    Also checks the mount flags, because os.access can succeed for root on a read-only mount.
    """
    try:
        return os.access(path, os.W_OK) and not os.statvfs(path).f_flag & os.ST_RDONLY
    except OSError:
        return False
