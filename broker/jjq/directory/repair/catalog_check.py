"""Decides whether repair can rely on a catalog or must rebuild it."""

import shutil
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.catalog.base import Catalog
from jjq.catalog.consistency import partition_problems
from jjq.catalog.statements import migrations
from jjq.directory import layout
from jjq.directory.outdated import newer_files
from jjq.directory.sqlite import SqliteDriver
from jjq.errors import StoreError, StoreFormat, TopicDeleted
from jjq.storage.reader import LOST

_ROW_ERRORS = (ValueError, KeyError, TypeError, pa.ArrowException)


def assess(root: Path) -> tuple[str | None, Catalog | None]:
    """Returns the reason to rebuild the catalog (None if it is intact), and the open catalog if it is readable."""
    if layout.catalog_is_lost(root):
        return "it is missing", None
    driver = SqliteDriver(root / layout.CATALOG, root / layout.CATALOG_LOCK)
    catalog = Catalog(driver)
    try:
        if driver.version() > migrations()[-1][0]:
            raise StoreFormat(f"{driver.path} was created by a later jjq version; upgrade jjq to repair it")
        driver.migrate()
        if problems := catalog.problems():
            catalog.close()
            return problems[0], None
        return _find_contradiction(root, catalog), catalog
    except (StoreFormat, StoreError) as error:
        catalog.close()
        if not _is_damage(error):
            raise
        return error.message, None
    except _ROW_ERRORS as error:
        catalog.close()
        return f"a row cannot be read: {error}", None
    except BaseException:
        catalog.close()
        raise


def _is_damage(error: StoreFormat | StoreError) -> bool:
    if isinstance(error, StoreFormat):
        return "path" in error.details  # errors about a later format have no path
    return any(words in error.message for words in ("no such table", "no such column", "disk I/O error"))


def _find_contradiction(root: Path, catalog: Catalog) -> str | None:
    """Describes the first conflict within the catalog or between it and the files, or returns None.

    A missing file counts as a conflict, because it suggests that the catalog is an outdated copy.
    """
    for topic_id in catalog.ids_without_topic():
        return f"it has rows for the unknown topic {topic_id}"
    for topic in catalog.topics():
        schemas = catalog.schemas(topic.id)
        try:
            rows = catalog.partitions(topic.id)
        except TopicDeleted:
            rows = []
        if [row.partition for row in rows] != list(range(topic.partitions)):
            return f"it lacks partitions of topic {topic.name!r}"
        for row in rows:
            _, segments = catalog.segments(topic.id, row.partition)
            for _, message, _, _ in partition_problems(catalog, row, segments):
                return f"partition {row.partition} of topic {topic.name!r}: {message}"
            directory = root / layout.partition_key(topic.id, row.partition)
            file_names = [
                layout.data_name(segment) for segment in segments if segment.kind != LOST and segment.key is None
            ]
            if row.active is not None:
                file_names.append(f"{row.active}{layout.STREAM}")
            for name in file_names:
                if not filesystem.exists(directory / name):
                    return f"{directory / name} is missing"
            if any(segment.schema_version not in schemas for segment in segments):
                return f"it lacks a schema of topic {topic.name!r}"
    return next((file.message for file in newer_files(root, catalog)), None)


def open_backup(root: Path) -> Catalog | None:
    """Opens and migrates a copy of the catalog backup. Returns None if the backup is missing or damaged."""
    path = root / layout.BACKUP
    if not filesystem.exists(path):
        return None
    copy = root / f"{layout.REBUILT}-backup"
    shutil.copyfile(path, copy)
    if filesystem.is_file(journal := Path(f"{path}{layout.JOURNAL}")):  # SQLite then rolls an interrupted update back
        shutil.copyfile(journal, f"{copy}{layout.JOURNAL}")
    driver = SqliteDriver(copy, root / layout.CATALOG_LOCK)
    catalog = Catalog(driver)
    try:
        driver.migrate()
        if not catalog.problems():
            # Read each topic's rows, so that any damage raises an error now.
            for topic in catalog.topics():
                catalog.partitions(topic.id)
                catalog.schemas(topic.id)
            return catalog
    except (StoreFormat, StoreError, TopicDeleted, *_ROW_ERRORS):
        pass
    catalog.close()
    return None
