"""Identifies a store's directory, so that a long-lived Spark process notices when it is removed or replaced."""

import os

from jjq import Store
from jjq.base.imports import hide_lazy_imports
from jjq.system.platform import boot_id
lazy from jjq.engine.maintenance.scheduler import MaintenanceScheduler

__dir__ = hide_lazy_imports(globals())


def file_identity(path: str) -> tuple[str, int, int] | None:
    """Identify a file or directory across machines by boot, device and inode. Return None if it does not exist."""
    try:
        status = os.stat(path)
    except OSError, ValueError:  # opening the store reports an invalid path
        return None
    # On systems without a boot ID, the rest of the substitute is a boot time that can drift by a second.
    return boot_id().partition("-")[0], status.st_dev, status.st_ino


def store_identity(path: str) -> tuple[str, int, int] | None:
    """Identify the store in a directory without opening it, to detect a replacement. Return None if there is none.

    The catalog stands for the store, because `jjq.json` is replaced when the format is raised or a cold store is set.
    """
    return file_identity(os.path.join(path, "catalog.db"))


def maintain_while_present(store: Store) -> None:
    """Skip the background maintenance of a directory store once it has been removed or replaced."""
    if isinstance(scheduler := store.context.scheduler, MaintenanceScheduler):
        identity = store_identity(path := store.location)
        scheduler.is_wanted = lambda: store_identity(path) == identity
