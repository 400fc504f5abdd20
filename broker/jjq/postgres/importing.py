"""Fills a new shared store from a directory store. Nothing else can open it until it is published."""

import hashlib
import sqlite3
import uuid
from collections.abc import Iterable

from jjq.catalog.base import Catalog
from jjq.catalog.file_links import LINK_TABLES
from jjq.catalog.meta_keys import Meta
from jjq.catalog.statements import QUERIES
from jjq.errors import InvalidArgument
from jjq.postgres import sql
from jjq.postgres.database import Database
from jjq.postgres.driver import BULK_REPLY_S, PostgresDriver, PostgresTransaction
from jjq.postgres.ownership import CloneDetector
from jjq.postgres.storage import IMPORTING
from jjq.postgres.upgrading import SharedUpgrade
from jjq.postgres.url import DatabaseUrl
from jjq.storage.bucket.cold import ColdStore

_RECEIPT = Meta.MIGRATION.key()
# These describe the directory and its cold store.
_NOT_COPIED = ("meta", "garbage", "uploads", "plain_lengths", *LINK_TABLES)
_LIVE_KEYS = "SELECT subject, key FROM uploads WHERE state = 'live'"
# An earlier run has left a dead row if it copied a catalog that lacked the segment.
_ADD_ALIASES = """
INSERT INTO uploads (key, subject, bytes, state, evicted, changed_at)
SELECT key, subject, bytes, 'live', 1, now_us() FROM unnest(%s::text[], %s::text[], %s::bigint[]) a(key, subject, bytes)
ON CONFLICT (key) DO UPDATE SET state = 'live'
"""
_ADJUSTMENTS = """
UPDATE partitions SET active = NULL, boot_id = 'shared';
UPDATE topics SET config = regexp_replace(config, '"boot_id": "[^"]+"', '"boot_id": "shared"');
DELETE FROM snapshots WHERE is_base = 0;
UPDATE uploads u SET state = 'dead', changed_at = now_us() WHERE state = 'pending' OR state = 'live'
AND NOT EXISTS (SELECT FROM segments s WHERE s.uuid = u.subject)
AND NOT EXISTS (SELECT FROM snapshots s WHERE s.uuid = u.subject)
AND NOT EXISTS (SELECT FROM objects o WHERE o.hash = u.subject)
"""


class StoreImport:
    def __init__(self, url: str) -> None:
        self._driver = PostgresDriver(Database(DatabaseUrl.parse(url)), read_only=False)
        self._driver.database.reply_s = max(self._driver.database.reply_s, BULK_REPLY_S)
        self._catalog = Catalog(self._driver)
        self.location = self._driver.database.url.location

    def close(self) -> None:
        self._driver.close()

    def has_catalog(self, receipt: str | None) -> bool:
        """Whether this store received the copy for which `copy_catalog` returned `receipt`."""
        return receipt is not None and self._driver.open() and self._catalog.meta(_RECEIPT) == receipt

    def begin(self, source_id: str, data: str) -> None:
        """Creates the store, or resumes an import from the same source."""
        # The new store gets a different ID from the source, so that their objects stay apart even under one prefix.
        store_id = hashlib.sha256(source_id.encode()).hexdigest()[:32]
        self._driver.create(store_id)
        self._driver.database.retries = True
        cold = ColdStore(self._catalog, store_id, self._driver.server_identity, CloneDetector(self._driver))
        with self._driver.enclose():
            if self._driver.store_id == store_id and cold.settings() is None:
                self._catalog.set_meta(IMPORTING, source_id)
            if self._catalog.meta(IMPORTING) != source_id:
                raise self._occupied_error()
        self._raise_format()
        cold.configure(data)
        self.objects = cold.objects()

    def _raise_format(self) -> None:
        if self._driver.seen_format.number != sql.FORMAT:  # an earlier release began the import
            SharedUpgrade(self._driver).run()

    def _occupied_error(self) -> InvalidArgument:
        return InvalidArgument(f"{self.location} already has a store; use another database, or add ?schema=NAME")

    def _execute(self, tx: PostgresTransaction, statement: str, *values: object) -> list[str]:
        cursor = tx.connection.execute(sql.qualify(self._driver.schema, statement), values or None)
        return [first_column for first_column, *_ in cursor] if cursor.description else []

    def live_keys(self) -> dict[str, str]:
        """The keys of the completed uploads and of their aliases, by subject."""
        with self._driver.write() as tx:
            return dict(tx.connection.execute(sql.qualify(self._driver.schema, _LIVE_KEYS)).fetchall())

    def begin_upload(self, key: str, subject: str, size: int) -> None:
        self._catalog.uploads.begin(key, subject, size, evicted=True)

    def finish_upload(self, key: str) -> None:
        """Completes an upload. The row becomes live before its subject exists, which is how a later run knows of it."""
        with self._driver.write() as tx:
            self._execute(tx, "UPDATE uploads SET state = 'live' WHERE key = %s AND state = 'pending'", key)

    def add_aliases(self, aliases: Iterable[tuple[str, str, int]]) -> None:
        """Adds a live row for each (key, subject, size). Nothing is deleted before the store is published."""
        if columns := [list(column) for column in zip(*aliases, strict=True)]:
            with self._driver.write() as tx:
                self._execute(tx, _ADD_ALIASES, *columns)

    def copy_catalog(self, source: sqlite3.Connection, tokens: str | None) -> str:
        """Replaces the catalog's rows with those of a SQLite catalog, in one transaction.

        Returns a receipt, with which `has_catalog` can later recognise this copy.
        """
        tables = {name for (name,) in source.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        receipt = uuid.uuid4().hex
        with self._driver.enclose() as tx:
            if not self._catalog.meta(IMPORTING):
                raise self._occupied_error()
            for name in sql.TABLES:
                if name in tables and name not in _NOT_COPIED:
                    self._copy_table(tx, source, name)
            for name, last_id in source.execute("SELECT name, seq FROM sqlite_sequence WHERE seq > 0"):
                table = f'"{self._driver.schema}".{name}'
                self._execute(tx, "SELECT setval(pg_get_serial_sequence(%s, 'id'), %s)", table, last_id)
            self._execute(tx, _ADJUSTMENTS)
            # An interrupted migration may have left entries in `meta`.
            tx.run("drop_migrated_meta")
            entries = source.execute(QUERIES["migrated_meta"])
            tx.run_many("set_meta", [{"key": key, "value": value} for key, value in entries])
            if tokens is not None:
                self._catalog.set_meta(Meta.TOKENS.key(), tokens)
            self._catalog.set_meta(_RECEIPT, receipt)
        return receipt

    def _copy_table(self, tx: PostgresTransaction, source: sqlite3.Connection, name: str) -> None:
        table = f'"{self._driver.schema}".{name}'
        rows = source.execute(f"SELECT * FROM {name}")  # noqa: S608 - one of our own tables
        names = [column[0] for column in rows.description]
        columns = ", ".join(f'"{column}"' for column in names)
        # PostgreSQL stores a lease's reason as bytes, whereas SQLite stores it as text.
        if "reason" in names:
            select_list = columns.replace('"reason"', "CAST(reason AS BLOB)")
            rows = source.execute(f"SELECT {select_list} FROM {name}")  # noqa: S608
        tx.connection.execute(f"DELETE FROM {table}")  # noqa: S608
        with tx.connection.cursor().copy(f"COPY {table} ({columns}) FROM STDIN") as copy:
            for row in rows:
                copy.write_row(row)
        tx.connection.execute(f"ANALYZE {table}")

    def publish(self) -> int:
        """Lets others open the store. Returns its number of topics."""
        self._raise_format()
        self._catalog.set_meta(IMPORTING, "")
        return len(self._catalog.topic_names())
