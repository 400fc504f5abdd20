"""One backup: capture the store, copy the files that the target lacks, and commit."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable
from pathlib import Path

from jjq.catalog.rows import MAX_OFFSET
from jjq.directory import layout, provenance
from jjq.directory.backup import rollback
from jjq.directory.backup.contents import Contents, capture, damaged_source, locked
from jjq.directory.backup.losses import refuse_losses
from jjq.directory.backup.target import NEXT_CATALOG, Target, fingerprints, mark_unused
from jjq.directory.outdated import newer_files
from jjq.directory.storage import DirectoryStorage
from jjq.errors import DamagedSegment, InvalidArgument, StoreFormat
from jjq.model import is_replaced
from jjq.reports import BackupReport, Progress, ProgressMeter

_Copied = tuple[Contents, list[str]]  # the new backup's contents, and the keys of the obsolete files


def restore(backup: Path, path: Path, progress: Progress | None) -> BackupReport:
    """A restore is a backup that never replaces a store."""
    if (path / layout.IDENTITY).exists():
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
    target = Target(path, root, check=check)
    report = BackupReport(str(path))
    with DirectoryStorage(root, create=False, read_only=True) as source, target.claimed(source.id):
        for problem in [*source.catalog.problems(), *(each.message for each in newer_files(root, source.catalog))]:
            raise StoreFormat(f"{root} was not copied: {problem}; run `jjq repair`", path=str(root / layout.CATALOG))
        contents, obsolete = _with_retries(
            root, lambda: _copy(source, target, report, progress, accept_loss, is_restore)
        )
        target.commit()
        target.finish(contents, obsolete)
    report.removed, report.replaced = len(obsolete), len(target.damaged)
    return report


def _with_retries(root: Path, copy: Callable[[], _Copied]) -> _Copied:
    """If maintenance removes a file before it is copied, captures the store again with maintenance paused."""
    with contextlib.suppress(FileNotFoundError):
        return copy()
    with locked(root / layout.MAINTENANCE_LOCK):
        with contextlib.suppress(FileNotFoundError):  # deleting a topic can remove files too
            return copy()
        try:
            return copy()
        except FileNotFoundError as error:
            raise damaged_source(error.filename) from error


def _copy(
    source: DirectoryStorage,
    target: Target,
    report: BackupReport,
    progress: Progress | None,
    accept_loss: bool,
    is_restore: bool,
) -> _Copied:
    root = source.path
    target.remove_temporary_files()
    with target.previous() as previous, contextlib.ExitStack() as stack:
        target.remove_leftovers(previous, source.catalog)
        index_sizes = capture(root, target.path / NEXT_CATALOG)
        catalog = stack.enter_context(target.catalog(NEXT_CATALOG))
        backed_up_at = rollback.current_until(root, catalog, is_restore=is_restore)
        provenance.record_copy(root, catalog)
        if backed_up_at is not None:
            rollback.record(catalog, backed_up_at)
        for topic_id, _ in catalog.driver.rows("retired_topics", count=MAX_OFFSET):  # only running reads need them
            if (topic := catalog.topic_by_id(topic_id)) is not None and is_replaced(topic.name):
                catalog.drop_topic(topic_id, [], 0)
        contents = Contents(root, catalog, index_sizes, target.path, previous)
        topics = catalog.topics()
        if previous is not None and not accept_loss:
            refuse_losses(target.path, previous, catalog, contents.ends)
        missing = {key: file.length for key, file in contents.data.items() if not target.has(key, file)}
        if previous is not None:
            mark_unused(previous, missing, [each.id for each in topics])
        meter = ProgressMeter(progress, total=report.copied_bytes + sum(missing.values()), done=report.copied_bytes)
        sealed = (fingerprints(previous) if previous else {}) | fingerprints(catalog)
        present = {found: key for key, found in sealed.items() if key not in missing and (target.path / key).exists()}
        for key, length in missing.items():
            meter.label = contents.data[key].label
            if (found := sealed.get(key, ())) in present and target.link(key, contents.data[key], present[found]):
                meter.advance(length)
                continue
            target.copy(key, contents.data[key], meter.advance)
            if found:
                present[found] = key
            report.copied += 1
            report.copied_bytes += length
        report.topics = len(topics)
        report.evicted = contents.evicted
        report.bytes = sum({sealed.get(key, key): file.length for key, file in contents.data.items()}.values())
        return contents, target.prepare(contents, catalog, previous)
