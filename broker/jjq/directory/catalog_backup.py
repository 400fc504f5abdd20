"""Keeps the spare copy of the catalog, from which repair takes what no other file records, such as cursors."""

import contextlib
import os
import sqlite3
from pathlib import Path

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.config import DAY_US
from jjq.directory import layout
from jjq.directory.sqlite import NOT_BACKED_UP, SqliteDriver
from jjq.system import files

_INTERVAL_US = 3_600_000_000
_COPYING_US = 30_000_000  # how much older than its file a copy's contents may be


def refresh(root: Path, catalog: Catalog, redacted_at: int = 0) -> bool:
    """Updates the spare copy of the catalog if it is missing or an hour old, and returns whether it did so.

    The caller holds the maintenance lock. A copy from before `redacted_at` is replaced at once, because a stopped
    pipe's error message may quote a redacted value.
    """
    target = root / layout.BACKUP
    now = now_us()
    saved_at = None
    with contextlib.suppress(FileNotFoundError):
        saved_at = layout.modified_us(target)
        if redacted_at and saved_at - _COPYING_US < redacted_at:
            # Replace the whole file, because an update in place would leave the value in a free page.
            saved_at = None
        elif 0 <= now - saved_at < _INTERVAL_US:
            return False
    with files.translate_errors("back up the catalog to", target):
        if saved_at is None or not _update_copy(root, check=saved_at // DAY_US != now // DAY_US):
            temporary_path = target.with_name(target.name + layout.UNFINISHED)
            files.unlink(temporary_path)
            catalog.backup(temporary_path)
            layout.sync_file(temporary_path)
            files.unlink(root / (layout.BACKUP + layout.JOURNAL))  # SQLite would apply it to the new file
            files.replace(temporary_path, target)
            files.sync_dir(root)
    return True


def _update_copy(root: Path, *, check: bool) -> bool:
    """Updates the spare catalog in place, writing only the rows that differ, in one transaction.

    Returns False if the copy must be replaced instead. `check` first runs SQLite's integrity check on the copy.
    """
    source = SqliteDriver(root / layout.CATALOG, root / layout.CATALOG_LOCK, read_only=True)
    uri = (root / layout.BACKUP).as_uri()
    with (
        contextlib.closing(source),
        # A fork waits until this snapshot ends. Using a separate driver keeps the store's own driver available.
        source.snapshot() as source_tx,
        contextlib.suppress(sqlite3.Error, UnicodeError, PermissionError),
        contextlib.closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as copy,
    ):
        if _read_schema(copy) != _read_schema(source_tx.connection):
            return False
        if check and copy.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
            return False
        copy.executescript("PRAGMA journal_mode = DELETE; PRAGMA synchronous = EXTRA; PRAGMA fullfsync = ON")
        copy.execute("ATTACH ? AS live", [f"{source.path.as_uri()}?mode=ro"])
        copy.execute("BEGIN")
        # Inserts change the table of sequences, so it comes last.
        tables = copy.execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name = 'sqlite_sequence'")
        for (table,) in tables.fetchall():
            if table not in NOT_BACKED_UP:
                _update_table(copy, f'"{table}"')
        copy.execute("COMMIT")
        # The file's time records the last refresh, so set it even if no row has changed.
        os.utime(root / layout.BACKUP)
        return True
    return False


def _read_schema(connection: sqlite3.Connection) -> list[object]:
    queries = "PRAGMA user_version", "SELECT name, sql FROM sqlite_master ORDER BY name"
    return [connection.execute(query).fetchall() for query in queries]


def _update_table(copy: sqlite3.Connection, table: str) -> None:
    """Makes a table in the `main` database equal to the one in the attached `live` database."""
    columns = [f'"{row[1]}"' for row in copy.execute(f"PRAGMA main.table_info({table})")]
    equality_sql = " AND ".join(f"new.{name} IS {table}.{name}" for name in columns)
    names = ", ".join(columns)
    copy.execute(
        f"DELETE FROM main.{table} WHERE NOT EXISTS "  # noqa: S608 - the catalog's own names
        f"(SELECT 1 FROM live.{table} new WHERE new.rowid = {table}.rowid AND {equality_sql})"
    )
    copy.execute(
        f"INSERT INTO main.{table} (rowid, {names}) SELECT rowid, {names} FROM live.{table} "  # noqa: S608 - as above
        f"WHERE rowid NOT IN (SELECT rowid FROM main.{table})"
    )
