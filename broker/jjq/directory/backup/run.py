"""One backup: capture the store, copy the files that the target lacks, and commit."""

import contextlib
import shlex
from collections.abc import Callable
from pathlib import Path

from jjq.base import filesystem
from jjq.catalog.rows import MAX_OFFSET
from jjq.directory import layout, provenance
from jjq.directory.backup import rollback
from jjq.directory.backup.contents import BackupContents, capture, damaged_source_error, shared_lock
from jjq.directory.backup.losses import refuse_losses
from jjq.directory.backup.target import NEXT_CATALOG, BackupTarget, fingerprints, mark_unused
from jjq.directory.outdated import newer_files
from jjq.directory.storage import DirectoryStorage
from jjq.errors import DamagedSegment, InvalidArgument, StoreFormat
from jjq.model import is_replaced
from jjq.reports import BackupReport, Progress, ProgressMeter

type _PreparedBackup = tuple[BackupContents, list[str]]  # the new backup's contents, and the keys of the obsolete files


def restore(backup: Path, path: Path, progress: Progress | None) -> BackupReport:
    """Copies a backup to `path`. Raises InvalidArgument if `path` already has a store or a backup."""
    if filesystem.exists(path / layout.IDENTITY):
        raise InvalidArgument(
            f"{path} already has a store or a backup, so nothing was restored; restore to a new or empty directory, "
            "or stop this one's users and move it aside"
        )
    try:
        return back_up(backup, path, progress, is_restore=True)
    except DamagedSegment as error:
        raise DamagedSegment(
            f"{error.path} is missing or damaged, so the restore is unfinished. Restore another backup, or give up the "
            f"damaged records with `jjq repair --store {shlex.quote(str(backup))}` and restore again. If the backup is "
            "read-only or on a network share, repair and restore a local copy of it",
            **error.details,
        ) from error


def back_up(
    root: Path,
    path: Path,
    progress: Progress | None,
    *,
    check: bool = False,
    accept_loss: bool = False,
    is_restore: bool = False,
) -> BackupReport:
    """Creates or updates a backup at `path` of the store at `root`, copying only the files that the backup lacks.

    `check` also verifies the files that the backup already has. `accept_loss` allows replacing a backup that has
    records which the store has lost. `is_restore` means that `root` is the backup and `path` the new store.
    """
    target = BackupTarget(path, root, check=check)
    report = BackupReport(str(path))
    with DirectoryStorage(root, create=False, read_only=True) as source, target.claim(source.id):
        for problem in [*source.catalog.problems(), *(file.message for file in newer_files(root, source.catalog))]:
            raise StoreFormat(f"{root} was not copied: {problem}; run `jjq repair`", path=str(root / layout.CATALOG))
        contents, obsolete_keys = _copy_with_retries(
            root, lambda: _copy_store(source, target, report, progress, accept_loss, is_restore)
        )
        target.commit()
        target.finish(contents, obsolete_keys)
    report.removed, report.replaced = len(obsolete_keys), len(target.damaged_keys)
    return report


def _copy_with_retries(root: Path, copy: Callable[[], _PreparedBackup]) -> _PreparedBackup:
    """Calls `copy`, and retries up to twice if a file of the store disappears before it is copied.

    Maintenance can remove files, so it is paused for the retries. A third failure counts as damage to the store.
    """
    with contextlib.suppress(FileNotFoundError):
        return copy()
    with shared_lock(root / layout.MAINTENANCE_LOCK):
        with contextlib.suppress(FileNotFoundError):  # deleting a topic can remove files too
            return copy()
        try:
            return copy()
        except FileNotFoundError as error:
            raise damaged_source_error(error.filename) from error


def _copy_store(
    source: DirectoryStorage,
    target: BackupTarget,
    report: BackupReport,
    progress: Progress | None,
    accept_loss: bool,
    is_restore: bool,
) -> _PreparedBackup:
    """Captures the store's catalog, and copies or links the files that the target lacks, without committing.

    Returns the new backup's contents, and the keys of the target's files that become obsolete.
    """
    root = source.path
    target.remove_temporary_files()
    with target.open_previous() as previous_catalog, contextlib.ExitStack() as stack:
        target.remove_leftovers(previous_catalog, source.catalog)
        index_sizes = capture(root, target.path / NEXT_CATALOG)
        catalog = stack.enter_context(target.catalog(NEXT_CATALOG))
        backed_up_at = rollback.current_until(root, catalog, is_restore=is_restore)
        provenance.record_copy(root, catalog)
        if backed_up_at is not None:
            rollback.record(catalog, backed_up_at)
        # Leave out retired topics, which only reads that are still running need.
        for topic_id, _ in catalog.driver.rows("retired_topics", count=MAX_OFFSET):
            if (topic := catalog.topic_by_id(topic_id)) is not None and is_replaced(topic.name):
                catalog.drop_topic(topic_id, [], 0)
        contents = BackupContents(root, catalog, index_sizes, target.path, previous_catalog)
        topics = catalog.topics()
        if previous_catalog is not None and not accept_loss:
            refuse_losses(target.path, previous_catalog, catalog, contents.end_offsets)
        missing_sizes = {
            key: file.length for key, file in contents.data_files.items() if not target.has_file(key, file)
        }
        if previous_catalog is not None:
            mark_unused(previous_catalog, missing_sizes, [topic.id for topic in topics])
        meter = ProgressMeter(
            progress, total=report.copied_bytes + sum(missing_sizes.values()), done=report.copied_bytes
        )
        fingerprint_by_key = (fingerprints(previous_catalog) if previous_catalog else {}) | fingerprints(catalog)
        key_by_fingerprint = {
            fingerprint: key
            for key, fingerprint in fingerprint_by_key.items()
            if key not in missing_sizes and filesystem.exists(target.path / key)
        }
        for key, length in missing_sizes.items():
            meter.label = contents.data_files[key].label
            fingerprint = fingerprint_by_key.get(key, ())
            duplicate_key = key_by_fingerprint.get(fingerprint)
            if duplicate_key is not None and target.link(key, contents.data_files[key], duplicate_key):
                meter.advance(length)
                continue
            target.copy(key, contents.data_files[key], meter.advance)
            if fingerprint:
                key_by_fingerprint[fingerprint] = key
            report.copied += 1
            report.copied_bytes += length
        report.topics = len(topics)
        report.evicted = contents.evicted_count
        lengths_of_distinct_files = {
            fingerprint_by_key.get(key, key): file.length for key, file in contents.data_files.items()
        }
        report.bytes = sum(lengths_of_distinct_files.values())
        return contents, target.prepare(contents, catalog, previous_catalog)
