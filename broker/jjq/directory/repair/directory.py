"""Makes a damaged store directory openable again, and moves damaged and unknown files to quarantine."""

import json
import os
from pathlib import Path
from uuid import uuid4

from jjq.base import filesystem
from jjq.base.clock import format_iso, from_us, now_us
from jjq.catalog.base import Catalog
from jjq.directory import layout, provenance, sidecars, topic_file
from jjq.directory.archive import safeguards
from jjq.directory.inventory import in_use, unknown_files
from jjq.directory.objects import ObjectFiles
from jjq.directory.repair.catalog_check import assess, open_backup
from jjq.directory.repair.catalog_rows import carry_over_dead_uploads, restore_archive
from jjq.directory.repair.rebuild import CatalogRebuild, is_intact
from jjq.directory.root import (
    new_identity,
    read_identity,
    record_cold_store,
    store_not_found,
)
from jjq.directory.sqlite import SqliteDriver
from jjq.directory.upgrading import lock_alone, raise_format_locked
from jjq.errors import StoreError
from jjq.model import TopicRow
from jjq.reports import RepairReport
from jjq.storage.bucket import cold
from jjq.system import files
from jjq.system.platform import boot_id

_WRONG_TYPE = "it has the wrong file type"


class DirectoryRepair:
    """The directory-specific part of one repair. Its work is recorded in `report`.

    With `is_restore`, the caller recreates the consumers that retention waits for.
    """

    def __init__(self, path: str | os.PathLike[str], *, is_restore: bool = False) -> None:
        self._is_restore = is_restore
        self.root = Path(path).absolute()
        self.report = RepairReport(str(self.root))
        self._quarantine_dir = self.root / layout.QUARANTINE / f"{from_us(now_us()):%Y%m%dT%H%M%SZ}-{uuid4().hex[:4]}"
        self._reasons: dict[str, str] = {}

    def prepare(self) -> int:
        """Locks the store exclusively and makes it openable. Returns the lock descriptor, which the caller owns."""
        if not filesystem.exists(self.root / layout.IDENTITY) and not filesystem.is_dir(self.root / layout.TOPICS):
            raise store_not_found(self.root)
        lock = self.root / layout.STORE_LOCK
        # While the lock file has the wrong file type, no process can have the store open, so moving it is safe.
        if lock in layout.misplaced_entries(self.root):
            self.quarantine(lock, _WRONG_TYPE)
        fd = files.open_lock(lock)
        try:
            self._lock(fd)
            for path in list(layout.misplaced_entries(self.root)):
                self.quarantine(path, _WRONG_TYPE)
            if layout.is_unfinished_backup(self.root):
                self.report.gone.append(f"{self.root} was an unfinished backup, and lacks an unknown number of records")
            self._repair_identity()
            self._repair_catalog()
        except BaseException:
            files.close(fd)
            raise
        return fd

    def _lock(self, fd: int) -> None:
        if users := lock_alone(self.root, fd):
            raise StoreError(f"{self.root} is open in {users}; close it everywhere, then repair it")

    def quarantine(self, file: Path | str, reason: str) -> None:
        """Durably moves a file, if it exists, to `quarantine/<time of this repair>/<original path>`."""
        path = self.root / file
        if filesystem.exists(path, follow_symlinks=False):
            relative_path = path.relative_to(self.root)
            target = self._quarantine_dir / relative_path
            files.make_dirs(target.parent)
            files.move(path, target)
            files.sync_dir(target.parent)
            files.sync_dir(path.parent)
            self._reasons[str(relative_path)] = reason
            self.report.quarantined.append(str(target.relative_to(self.root)))

    def _repair_identity(self) -> None:
        path = self.root / layout.IDENTITY
        body = layout.read_json(path)
        if body is not None and isinstance(body.get("format"), int) and isinstance(body.get("id"), str):
            raise_format_locked(self.root)
        else:
            self.quarantine(path, "it is damaged")
            layout.write_json(path, new_identity())
            self.report.notes.append(f"{path} was missing or damaged; the store has a new ID")

    def _repair_catalog(self) -> None:
        self.report.rebuilt, catalog = assess(self.root)
        topics_lost = not filesystem.is_dir(self.root / layout.TOPICS)
        if topics_lost and catalog is None:
            self.report.gone.append(
                f"{self.root / layout.TOPICS} was missing, with an unknown number of topics and records"
            )
        for name in layout.DIRECTORIES:
            files.make_dirs(self.root / name)
        if self.report.rebuilt is not None:
            self._rebuild([] if catalog is None else [catalog], topics_lost)
        elif catalog is not None:
            catalog.close()

    def _rebuild(self, readable_catalogs: list[Catalog], topics_lost: bool) -> None:
        """Builds a new catalog from the store's files, quarantines the old catalog, and moves the new one into place.

        `readable_catalogs` has the old catalog if that is usable. `topics_lost` means that the whole topics directory
        was missing.
        """
        rebuilt_path = self.root / layout.REBUILT
        self._remove_temporary_catalogs()
        backup = open_backup(self.root)
        older_catalogs = readable_catalogs if backup is None else [*readable_catalogs, backup]
        driver = SqliteDriver(rebuilt_path, self.root / layout.CATALOG_LOCK)
        try:
            driver.migrate()
            # A topic known only to the backup may have been deleted since, unless all topics are missing.
            trusted_catalogs = older_catalogs if topics_lost else readable_catalogs
            rebuild = CatalogRebuild(
                self.root, older_catalogs, trusted_catalogs, self.report, boot_id(), is_restore=self._is_restore
            )
            rebuild.fill_catalog(Catalog(driver))
            self._restore_cold_store(Catalog(driver), older_catalogs)
            provenance.record_rebuild(
                self.root, Catalog(driver), next(iter(older_catalogs), None), is_current=bool(readable_catalogs)
            )
            if not readable_catalogs:
                self.report.notes.append(self._consumer_warning(backup))
                if not self._is_restore:
                    self._recreate_awaited_consumers(Catalog(driver))
        finally:
            driver.close()
            for catalog in older_catalogs:
                catalog.close()
        layout.sync_file(rebuilt_path)
        # Quarantine the database file first, so that a rerun sees no catalog. Quarantine its write-ahead log before the
        # rename, or SQLite would replay the log into the new database.
        for name in layout.CATALOG_FILES:
            self.quarantine(name, f"the catalog was rebuilt: {self.report.rebuilt}")
        files.replace(rebuilt_path, self.root / layout.CATALOG)
        files.sync_dir(self.root)
        self._remove_temporary_catalogs()

    def _recreate_awaited_consumers(self, catalog: Catalog) -> None:
        """Recreates the consumers that retention waits for.

        Without them, retention could drop records that they had not read: it waits for all consumers only while there
        are any, and the catalog's backup may call a name released that a later consumer had again.
        """
        for topic in catalog.topics():
            self.report.notes += [
                f"{consumer} was created at the oldest records, because retention waits for it; move it, or delete it "
                "once the real consumers exist again, because retention then removes what it held"
                for consumer in safeguards.recreate_awaited(catalog, topic, {})
            ]

    def _restore_cold_store(self, catalog: Catalog, older_catalogs: list[Catalog]) -> None:
        """Gives a rebuilt catalog the cold store's settings and upload rows, from files and older catalogs."""
        settings_copy = read_identity(self.root).get(cold.SETTINGS)
        saved_settings = [
            settings_copy and json.dumps(settings_copy),
            *(older_catalog.meta(cold.SETTINGS) for older_catalog in older_catalogs),
        ]
        if settings := next(filter(None, saved_settings), None):
            catalog.set_meta(cold.SETTINGS, settings)
        grace_periods = [
            read_identity(self.root).get(cold.GRACE),
            *(older_catalog.meta(cold.GRACE) for older_catalog in older_catalogs),
        ]
        # Any saved grace period may be outdated. The longest is the safest, because it deletes the fewest objects.
        if any(grace_periods):
            catalog.set_meta(cold.GRACE, str(max(int(period) for period in grace_periods if period)))
        local_ids = [path.stem for path in map(Path, layout.walk(self.root)) if path.suffix in (layout.SEALED, "")]
        restore_archive(catalog, ObjectFiles(self.root).sidecars(), local_ids)
        for older_catalog in older_catalogs[:1]:
            carry_over_dead_uploads(older_catalog, catalog)

    def _remove_temporary_catalogs(self) -> None:
        for path in filesystem.entries(self.root, f"{layout.REBUILT}*"):
            files.unlink(path)

    def _consumer_warning(self, backup: Catalog | None) -> str:
        if backup is None:
            return "no backup of the catalog was found, so subscribers, channels and views must be recreated"
        modified = format_iso(layout.modified_us(self.root / layout.BACKUP))
        return (
            f"subscribers, channels and views were restored from the catalog backup dated {modified}; records read "
            "since then may be delivered again. Recreate newer subscribers and channels, and repeat changes to views"
        )

    def restore_partition(self, topic: TopicRow, partition: int) -> None:
        """Recreates a missing partition directory, so that appends work again."""
        directory = self.root / layout.partition_key(topic.id, partition)
        if not filesystem.is_dir(directory):
            files.make_dirs(directory)
            self.report.notes.append(f"{directory} of topic {topic.name!r} was missing")

    def save_topic(self, catalog: Catalog, topic: TopicRow) -> None:
        if topic_file.differs(self.root, catalog, topic):
            topic_file.write(self.root, catalog, topic)

    def finish(self, catalog: Catalog) -> None:
        """Ends a repair: takes live files off the garbage list, quarantines stray files, and saves the reasons."""
        record_cold_store(self.root, catalog)
        if live_keys := [key for key in catalog.garbage() if in_use(catalog, key)]:
            catalog.history.drop_garbage(live_keys)
        # An interrupted repair can leave parts of a replaced segment, which maintenance would delete as leftovers.
        for key in filter(layout.SEGMENT_PATH.fullmatch, layout.walk(self.root)):
            path = self.root / key
            if not in_use(catalog, key) and not catalog.is_garbage(key) and _is_remnant(path):
                for remnant in (path.with_suffix(layout.SEALED), path):
                    self.quarantine(remnant, "it is damaged and has been replaced")
        for key in unknown_files(self.root, catalog):
            self.quarantine(key, "it is not in the catalog")
        if self._reasons:
            files.write_small(
                self._quarantine_dir / layout.QUARANTINE_REASONS, json.dumps(self._reasons, indent=1).encode()
            )


def _is_remnant(path: Path) -> bool:
    """Whether a file is an index without its stream file, or the sidecar of a damaged or missing sealed file."""
    if path.suffix == layout.INDEX:
        return not filesystem.exists(path.with_suffix(layout.STREAM))
    sidecar = sidecars.read_sidecar(layout.read_json(path)) if path.suffix == layout.JSON else None
    return sidecar is not None and not is_intact(path.parent, sidecar.segment)
