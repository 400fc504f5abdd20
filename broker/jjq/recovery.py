"""Backs up, verifies, repairs or restores a store by its path, even if the store is too damaged to open."""

import os
from functools import partial
from pathlib import Path

from jjq.base.checks import check_bool
from jjq.base.imports import hide_lazy_imports
from jjq.base.urls import is_database_url, without_password
from jjq.directory.backup import run
from jjq.directory.repair.directory import DirectoryRepair
from jjq.directory.repair.objects import restore_objects
from jjq.directory.repair.repair import SegmentRepair
from jjq.directory.repair.restore import restore as restore_directory
from jjq.directory.root import directory_of
from jjq.directory.storage import DirectoryStorage
from jjq.engine.write.objects import find_references
from jjq.errors import InvalidArgument, StoreFormat
from jjq.reports import RUN_REPAIR, BackupReport, Problem, Progress, RepairReport, RestoreReport, VerifyReport
from jjq.storage.cache import HotStore
from jjq.storage.context import Context
from jjq.store import Store
from jjq.system import files
lazy from jjq.postgres.repair import repair as repair_shared

__dir__ = hide_lazy_imports(globals())


def backup(
    store: Store | str | os.PathLike[str],
    directory: str | os.PathLike[str],
    progress: Progress | None = None,
    *,
    check: bool = False,
    accept_loss: bool = False,
) -> BackupReport:
    """Copies a directory store, which may be in use, to `directory`, or updates the backup that is there.

    The copy is a store with everything that was acknowledged before the call. A failure leaves the previous backup
    usable. `check` reads the files that the backup already has, and replaces damaged ones.

    Raises DataLoss, unless `accept_loss`, if the backup has records that the store lost through damage or a restore.
    Also raises InvalidArgument (the directory has other contents), DamagedSegment, StoreFormat or StoreError.
    """
    root, target = _directories(store.location if isinstance(store, Store) else store, directory)
    with files.translate_errors("back up to", target):
        return run.back_up(
            root, target, progress, check=check_bool(check, "check"), accept_loss=check_bool(accept_loss, "accept_loss")
        )


def restore_backup(
    directory: str | os.PathLike[str], path: str | os.PathLike[str], progress: Progress | None = None
) -> BackupReport:
    """Creates a store at the new or empty `path` from the backup in `directory`, which may be read-only.

    Raises InvalidArgument (`path` has other contents), StoreNotFound, DamagedSegment, StoreFormat or StoreError.
    """
    source, root = _directories(directory, path)
    with files.translate_errors("restore to", root):
        return run.restore(source, root, progress)


def _directories(path: object, directory: object) -> tuple[Path, Path]:
    if is_database_url(path) or is_database_url(directory):
        raise InvalidArgument("a shared store is backed up with its database and bucket; see docs/guides/backup.md")
    for location in (path, directory):
        if "://" in str(location):
            raise InvalidArgument(
                f"a backup copies one local directory to another, not {without_password(str(location))}"
            )
    return directory_of(path), directory_of(directory)


def verify(
    store: Store | str | os.PathLike[str], progress: Progress | None = None, *, sample: float | None = None
) -> VerifyReport:
    """Like `Store.verify`, but also accepts a path, which it opens read-only.

    Raises StoreNotFound, or StoreFormat if the directory is not a store or has a later format.
    """
    if isinstance(store, Store):
        return store.verify(progress, sample=sample)
    try:
        with Store(store, create=False, read_only=True) as open_store:
            return open_store.verify(progress, sample=sample)
    except StoreFormat as error:
        if "path" not in error.details:  # only errors about damage have a path
            raise
        return VerifyReport(
            without_password(str(store)),
            [Problem("catalog", error.message, RUN_REPAIR, path=str(error.details["path"]))],
        )


def repair(path: str | os.PathLike[str], progress: Progress | None = None) -> RepairReport:
    """Repairs the store at `path`, which must not be open in any process.

    Raises StoreNotFound, StoreError (the store is open, or I/O failed) or StoreFormat (it has a later format).
    """
    if is_database_url(path):  # a shared store may stay in use
        return repair_shared(path, progress)
    storage = DirectoryRepair(path)
    with (
        files.translate_errors("repair", storage.root),
        DirectoryStorage(storage.root, create=False, lock_fd=storage.prepare()) as store,
    ):
        SegmentRepair(store, storage, progress).run()
        with Context(store, HotStore()) as context:
            restore_objects(store, storage, partial(find_references, context))
    return storage.report


def restore(
    url: str | os.PathLike[str], path: str | os.PathLike[str], progress: Progress | None = None, *, adopt: bool = False
) -> RestoreReport:
    """Creates a store in the empty directory `path` with the history archived at `url`. Downloads only metadata.

    Without `adopt`, the new store never changes the bucket, so the original may stay in use. Raises InvalidArgument,
    StoreNotFound or ObjectStoreUnavailable.
    """
    root = directory_of(path)
    with files.translate_errors("restore to", root):
        return restore_directory(url, root, progress, check_bool(adopt, "adopt"))
