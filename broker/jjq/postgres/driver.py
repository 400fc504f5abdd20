"""The catalog driver for PostgreSQL.

Every write transaction inserts a receipt. If the reply to its commit is lost, the receipt tells whether it committed.
"""

import contextlib
import copy
import errno
import functools
import itertools
import logging
import threading
import time
import uuid
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from jjq.catalog.meta_keys import Meta
from jjq.errors import InvalidArgument, JjqError, StoreError, StoreFormat, StoreReadOnly
from jjq.history.failovers import Failover
from jjq.model import is_id
from jjq.postgres import replication, sql
from jjq.postgres.connection import Connection
from jjq.postgres.database import NEW_SERVER, Database
from jjq.postgres.lock_queue import queue_for
from jjq.storage.lifecycle import keeping_format

type Row = tuple[Any, ...]
MIN_SERVER = 13
BULK_REPLY_S = 600.0  # statements on a whole catalog are slow
_RESTARTS = 5
_STATEMENTS_AT_ONCE = 1000
# Commit this separately, so that a rollback cannot orphan uploads.
_SEPARATELY_COMMITTED = {"begin_uploads", "begin_rewrites"}
# As text, bytes double in size.
_BINARY_QUERIES = frozenset({"batches_in", "batches_in_ranges", "batches_reaching", "changed_blocks_between"})
_LOCK_REPLIES = 4  # how long a write waits for the writer lock, in units of `Database.reply_s`
_BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED"
_STORE = "SELECT id, format, ARRAY(SELECT substr(key, 10) FROM meta WHERE starts_with(key, 'addition ')) FROM store"
_SERVER = "SELECT id, server_identity(tableoid), current_setting('transaction_read_only') = 'on' FROM store"
# A function keeps its plans, and would scan the few active segments. While a long snapshot prevents cleanup, that table
# grows with every append. Avoidable scans get a huge estimated cost, which must not start the JIT compiler.
_USE_INDEXES = "set_config('enable_seqscan', 'off', true) || set_config('jit', 'off', true)"
# A frozen client keeps its locks for IDLE_MS. Its other sessions leave the queue for each of the two locks within
# QUEUE_MS, instead of taking the lock in turn and keeping it as long again.
IDLE_MS = 8000
QUEUE_MS = 1000
_log = logging.getLogger("jjq.shared")


def _encode_parameters(values: dict[str, Any]) -> dict[str, Any]:
    """Encodes a lease's reason, which is stored as bytes."""
    return values | {"reason": reason.encode()} if (reason := values.get("reason")) else values


def _lock_key(scope: str) -> int:
    return zlib.crc32(scope.encode()) >> 1 or 1


class PostgresTransaction:
    """Implements `Statements`.

    Values are bound on the client, so that each request is one message. The server's idle timeout does not run between
    the messages of a prepared statement or a pipeline, where a frozen client would keep its locks indefinitely.
    """

    def __init__(self, database: Database, connection: Connection) -> None:
        self._database = database
        self.connection = connection
        self.proofs: list[tuple[str, dict[str, Any]]] = []  # the reads in `replication.PROOFS` that found rows
        connection.reply_s = 2 * database.reply_s  # these statements get only one attempt

    def send(self, text: str, *values: dict[str, Any]) -> psycopg.Cursor[Row]:
        """Runs a statement once for each set of values, in one round trip."""
        binder = psycopg.ClientCursor(self.connection)
        try:
            return self.connection.execute(";".join(binder.mogrify(text, parameters) for parameters in values))
        except psycopg.Error as error:
            raise self._database.rollback_error(error) from None

    def _execute(self, name: str, values: dict[str, Any]) -> psycopg.Cursor[Row]:
        cursor = self.send(sql.query(self._database.url.schema, name), _encode_parameters(values))
        if name in replication.PROOFS and cursor.rowcount:
            self.proofs.append((name, values))
        return cursor

    def run(self, name: str, /, **values: Any) -> int:
        return self._execute(name, values).rowcount

    def run_many(self, name: str, values: Iterable[dict[str, Any]], /) -> None:
        """Runs a query for each set of values, in one statement if it has a form that takes arrays."""
        if not sql.has_query(array_query := f"{name}_together"):
            self.run_each(name, values)
        elif rows := list(values):
            self.run(array_query, **{key: [row[key] for row in rows] for key in rows[0]})

    def run_both(self, first: str, second: str, values: list[dict[str, Any]], /) -> None:
        self.run_each(f"{first}+{second}", values)

    def run_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        return [cursor.rowcount for cursor in self._execute_each(name, values)]

    def row_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[Row | None]:
        return [cursor.fetchone() for cursor in self._execute_each(name, values)]

    def insert_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        return [cursor.fetchall()[0][0] for cursor in self._execute_each(name, values, " RETURNING id")]

    def try_lock(self, scopes: set[str], /) -> set[str]:
        locked_keys = {key for (key,) in self.rows("try_lock_scopes", scopes=list(map(_lock_key, scopes)))}
        return {scope for scope in scopes if _lock_key(scope) in locked_keys}

    def _execute_each(
        self, name: str, values: Iterable[dict[str, Any]], suffix: str = ""
    ) -> Iterator[psycopg.Cursor[Row]]:
        """Runs a query once for each set of values, and yields a cursor at each result in turn.

        Do not use it for the queries in `replication.PROOFS`, because their results would not be confirmed.
        """
        text = sql.query(self._database.url.schema, name) + suffix
        parameter_sets = map(_encode_parameters, values)
        while chunk := list(itertools.islice(parameter_sets, _STATEMENTS_AT_ONCE)):
            cursor = self.send(text, *chunk)
            yield cursor
            while cursor.nextset():
                yield cursor

    def rows(self, name: str, /, **values: Any) -> list[Row]:
        return self._execute(name, values).fetchall()

    def row(self, name: str, /, **values: Any) -> Row | None:
        return self._execute(name, values).fetchone()


class _EnclosingTransaction(threading.local):
    transaction: PostgresTransaction | None = None


@dataclass(slots=True)
class SeenFormat:
    """The store's format, as this process last saw it."""

    number: int = sql.FORMAT


class PostgresDriver:
    """Implements `Driver`. All commits are durable, because clients outlive a crash of the server."""

    def __init__(self, database: Database, *, read_only: bool) -> None:
        self.database = database
        self.read_only = read_only
        self.schema = database.url.schema
        self._location = database.url.location
        self.store_id = ""
        self.seen_format = SeenFormat()  # shared with scoped drivers
        self.before_write: Callable[[], None] = lambda: None  # see `Lifecycle.raise_format`
        self._scope = 0
        self._is_channel = False
        self._enclosing = _EnclosingTransaction()
        self._missing_additions = set(sql.ADDITIONS)  # those that the store may lack; shared with scoped drivers

    def now_us(self) -> int:
        return self.database.now_us()

    def scoped(self, name: str) -> PostgresDriver:
        """A driver whose writes run concurrently with those of other scopes, but not with unscoped ones."""
        driver = copy.copy(self)
        driver._scope, driver._is_channel = _lock_key(name), name.startswith("channel ")
        return driver

    # Opening

    def open(self) -> bool:
        """Reads the store's ID. Returns False if the schema has no store. Raises StoreFormat."""
        return self.database.call(self._open)

    def _open(self, connection: Connection) -> bool:
        """Checks the server and the store's format, and reads the store's ID. Returns False for an empty schema."""
        if (version := connection.info.server_version // 10_000) < MIN_SERVER:
            raise StoreFormat(f"{self._location} is PostgreSQL {version}, but jjq needs {MIN_SERVER} or later")
        cursor = connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = %s", [self.schema])
        if not (tables := {name for (name,) in cursor}):
            return False
        row = None
        if {"store", "topics", "meta"} <= tables:
            row = connection.execute(sql.qualify(self.schema, _STORE)).fetchone()
        if row is None or not is_id(row[0]):
            raise StoreFormat(
                f"the schema {self.schema} of {self._location} is not a store and already has the table {min(tables)}; "
                "name a new or empty schema with ?schema=NAME"
            )
        if row[1] > sql.FORMAT:
            raise StoreFormat(
                f"{self._location} has format {row[1]}, but this jjq supports up to {sql.FORMAT}; upgrade jjq"
            )
        self.store_id = row[0]
        self.seen_format.number = row[1]
        self._missing_additions -= set(row[2])
        return True

    def create(self, store_id: str) -> None:
        """Creates and opens the store. If another process gets there first, its store is opened instead."""

        def work(connection: Connection) -> None:
            connection.execute(f"{_BEGIN}; SELECT pg_advisory_xact_lock({zlib.crc32(self.schema.encode())})")
            if not self._open(connection):
                # IF NOT EXISTS would need the privilege to create schemas even if this one exists.
                if not connection.execute("SELECT FROM pg_namespace WHERE nspname = %s", [self.schema]).rowcount:
                    connection.execute(f'CREATE SCHEMA "{self.schema}"')
                connection.execute(sql.script(self.schema))
                connection.execute("INSERT INTO store VALUES (%s, %s)", [store_id, sql.FORMAT])
                connection.execute("UPDATE store SET server = server_identity(tableoid)")
                self._run_additions(connection)
                self.store_id = store_id
            connection.commit()

        self.database.call(work)
        self.open()

    def upgrade(self) -> None:
        """Runs the scripts in `sql.ADDITIONS` that this store has not run yet.

        Raises StoreReadOnly, or StoreError if the role lacks the privileges.
        """

        def transaction() -> None:
            with self.write() as tx:
                tx.connection.reply_s = max(tx.connection.reply_s, BULK_REPLY_S)
                self._run_additions(tx.connection)

        if self._missing_additions:
            try:
                with keeping_format():
                    self.retry(transaction)
            except StoreError as error:
                if error.details.get("errno") != errno.EACCES:
                    raise
                raise StoreError(
                    f"the store at {self._location} must be upgraded before this version of jjq can write to it; run "
                    f"`jjq upgrade --yes` as the role that owns the schema {self.schema}",
                    **error.details,
                ) from error
            self._missing_additions.clear()

    def _run_additions(self, connection: Connection) -> None:
        record = sql.qualify(self.schema, "INSERT INTO meta VALUES (%s, '') ON CONFLICT DO NOTHING")
        for name in sql.ADDITIONS:
            if connection.execute(record, [f"addition {name}"]).rowcount:
                connection.execute(sql.addition(self.schema, name))

    # Single statements

    def rows(self, name: str, /, **values: Any) -> list[Row]:
        """Runs a read, or an idempotent write that needs no lock.

        If the rows show that an earlier request succeeded, the query is repeated with a write that waits for the
        synchronous standbys; see `replication`.
        """
        tx = self._enclosing.transaction
        if tx is not None:
            if name in _SEPARATELY_COMMITTED:
                return self.urgent_rows(name, **values)
            return tx.rows(name, **values)
        # `open` refreshes the list of missing tables, in case another process has upgraded the store.
        if self._lacks_table_of(name) and self.open() and self._lacks_table_of(name):
            return []  # a reader cannot upgrade the store
        rows = self._fetch(name, values)
        if rows and name in replication.PROOFS:
            return self._fetch(name, values, confirm=True)
        return rows

    def _lacks_table_of(self, query: str) -> bool:
        return any(sql.reads_addition(query, addition) for addition in tuple(self._missing_additions))

    def urgent_rows(self, name: str, /, **values: Any) -> list[Row]:
        """Runs a query on a reserved connection, which ordinary calls cannot occupy. It never joins a transaction."""
        return self._fetch(name, values, reserved=True)

    def _fetch(self, name: str, values: dict[str, Any], *, confirm: bool = False, reserved: bool = False) -> list[Row]:
        text = sql.query(self.schema, name)
        if confirm := confirm and not self.read_only:
            text = replication.with_confirmation(self.schema, text)

        def work(connection: Connection) -> list[Row]:
            cursor = connection.execute(text, values, binary=name in _BINARY_QUERIES)
            return [] if cursor.rownumber is None else cursor.fetchall()

        return self.database.call(work, writes=confirm, reserved=reserved)

    def row(self, name: str, /, **values: Any) -> Row | None:
        return next(iter(self.rows(name, **values)), None)

    def run(self, name: str, /, *, durable: bool, **values: Any) -> int:
        def transaction() -> int:
            with self.write(durable=durable) as tx:
                return tx.run(name, **values)

        return self.retry(transaction)

    def call(self, name: str, /, **values: Any) -> dict[str, Any]:
        """Calls one of the store's SQL functions in one round trip, and returns its JSON object.

        The function must take its own locks and be safe to repeat. The result's `attempts` is above 1 if the statement
        was repeated, in which case an earlier attempt may have taken effect.
        """
        self._prepare_write()
        checks = f"check_store('{self.store_id}', {sql.FORMAT}), {replication.SHOW_WARNINGS} || {_USE_INDEXES}"
        text = sql.qualify(self.schema, f"SELECT {checks}, ") + sql.query(self.schema, name)
        text += f', "{self.schema}".ensure_written()'
        if (tx := self._enclosing.transaction) is not None:
            return dict(tx.send(text, values).fetchall()[0][2], attempts=1)
        self.upgrade()
        attempts = itertools.count(1)

        def work(connection: Connection) -> dict[str, Any]:
            attempt = next(attempts)
            return dict(self._execute_checked(connection, text, values).fetchall()[0][2], attempts=attempt)

        return self.database.call(work, writes=True)

    def _prepare_write(self) -> None:
        if self.read_only:
            raise StoreReadOnly(f"the store at {self._location} is read-only; nothing was changed")
        self.before_write()

    def _execute_checked(
        self, connection: Connection, text: str, values: dict[str, Any] | None = None
    ) -> psycopg.Cursor[Row]:
        """Runs a statement that calls the SQL function `check_store`.

        If that function reports a different server, the failover is recorded and the statement runs again.
        """
        try:
            return connection.execute(text, values)
        except psycopg.Error as error:
            if error.sqlstate != NEW_SERVER:
                raise
        connection.rollback()
        self._record_failover(connection)
        _log.warning("%s was restored or has failed over; readers beyond its end will get DataLoss", self._location)
        return connection.execute(text, values)

    def _record_failover(self, connection: Connection) -> None:
        """Saves the period whose writes may be lost, and starts new lineages. A repeated call changes nothing."""
        statements = [_BEGIN, f'SELECT "{self.schema}".lock_writer(0)']
        if not self._lacks_table_of("failovers"):
            periods = sql.query(self.schema, "failovers")
            statements.append(sql.query(self.schema, "set_meta").replace("%(value)s", f"({periods})"))
        if self.seen_format.number == sql.FORMAT:  # the new server may be from before the upgrade
            statements.append(sql.query(self.schema, "raise_store_format"))
        statements += [f'SELECT "{self.schema}".start_lineages()', "COMMIT"]
        binder = psycopg.ClientCursor(connection)
        connection.execute(binder.mogrify(";".join(statements), {"key": Meta.FAILOVERS.key(), "format": sql.FORMAT}))

    def failovers(self) -> list[Failover]:
        """Returns the recorded failovers, and one that no write has noticed yet."""
        (text,) = self.row("failovers", key=Meta.FAILOVERS.key()) or ("",)
        return [Failover(*map(int, line.split())) for line in text.splitlines()]

    # Transactions

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[PostgresTransaction]:
        """Yields a read-only transaction that sees one snapshot, or this thread's enclosing transaction."""
        if (tx := self._enclosing.transaction) is not None:
            yield tx
            return
        begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL idle_in_transaction_session_timeout = '60s'"

        def work(connection: Connection) -> Connection:
            connection.execute(begin)
            return connection

        connection = self.database.call(work, keep_connection=True)
        tx = PostgresTransaction(self.database, connection)
        try:
            yield tx
        finally:
            self.database.release(connection)
        # Reads that found an earlier commit count only once the synchronous standbys have confirmed that commit.
        if not all(self._fetch(name, values, confirm=True) for name, values in tx.proofs):
            message = f"an earlier commit to {self._location} was lost in a failover; repeat the call"
            raise StoreError(message, path=self._location, interrupted=True)

    @contextlib.contextmanager
    def write(self, *, durable: bool = True) -> Iterator[PostgresTransaction]:
        """Yields a write transaction and commits it afterwards, or joins this thread's enclosing transaction.

        The transaction inserts a receipt row. If the reply to COMMIT is lost, that row shows whether it committed.
        `durable` is ignored, because every commit is durable.
        """
        self._prepare_write()
        if (tx := self._enclosing.transaction) is not None:
            yield tx
            return
        receipt = uuid.uuid4().hex
        is_committing = False
        begin = functools.partial(
            self.database.call, functools.partial(self._begin_write, receipt), keep_connection=True
        )
        # A channel can have more consumers than the pool has connections, so they queue before taking a connection.
        connection = queue_for((self.database, self._scope)).wait(begin) if self._is_channel else begin()
        try:
            yield PostgresTransaction(self.database, connection)
            is_committing = True
            connection.reply_s = self.database.reply_s
            if connection.execute("COMMIT").statusmessage == "COMMIT":
                return
            failure: psycopg.Error = psycopg.Error("the transaction was rolled back")
        except psycopg.Error as error:
            failure = error
        finally:
            self.database.release(connection)
        try:
            if is_committing and self._fetch("has_committed", {"id": receipt}, confirm=True)[0][0]:
                return
        except JjqError:
            raise self.database.translate(failure, unknown=True) from None
        raise self.database.rollback_error(failure)

    def _begin_write(self, receipt: str, connection: Connection) -> Connection:
        """Begins a transaction on `connection`, takes this scope's writer lock, and inserts the receipt.

        Each wait for the lock is short and is repeated, so that a frozen client's sessions leave the lock's queue.
        """
        arguments = f"'{self.store_id}', {sql.FORMAT}, {self._scope}, '{receipt}'"
        text = (
            f'{_BEGIN}; SET LOCAL lock_timeout = {QUEUE_MS}; SELECT "{self.schema}".begin_write({arguments}), '
            f"{replication.SHOW_WARNINGS}; SET LOCAL lock_timeout TO DEFAULT; "
            # `tcp_user_timeout` ends the session of a client that freezes while it receives a large result.
            f"SET LOCAL idle_in_transaction_session_timeout = {IDLE_MS}; SET LOCAL tcp_user_timeout = {IDLE_MS}"
        )
        deadline = time.monotonic() + _LOCK_REPLIES * self.database.reply_s
        while True:
            try:
                self._execute_checked(connection, text)
                return connection
            except psycopg.errors.LockNotAvailable:
                if time.monotonic() >= deadline:
                    raise
                text = f"ROLLBACK; {text.removeprefix('ROLLBACK; ')}"

    @contextlib.contextmanager
    def enclose(self) -> Iterator[PostgresTransaction]:
        """A write transaction that this thread's other catalog calls join."""
        if (outer_transaction := self._enclosing.transaction) is None:
            self.upgrade()
        with self.write() as tx:
            try:
                self._enclosing.transaction = tx
                yield tx
            finally:
                self._enclosing.transaction = outer_transaction

    def retry[Result](self, transaction: Callable[[], Result]) -> Result:
        """Runs a transaction again if a lost connection rolled it back. Beginning it waits for the server."""
        for _ in range(_RESTARTS if self._enclosing.transaction is None else 0):
            try:
                return transaction()
            except StoreError as error:
                if not error.details.pop("interrupted", False):
                    raise
        return transaction()

    # Administration

    def server_identity(self, *, retry: bool = True) -> str:
        """Returns a string that identifies the database server. Raises StoreError if the store is gone or replaced.

        With `retry=False` the call is a health check. It then also fails if the server is read-only, unless the store
        was opened read-only.
        """
        text = sql.qualify(self.schema, _SERVER)

        def work(connection: Connection) -> Row | None:
            row = connection.execute(text).fetchone()
            if row is not None and row[2] and not (retry or self.read_only):
                raise psycopg.errors.ReadOnlySqlTransaction("the database is read-only")
            return row

        try:
            server_row = self.database.call(work, retry=retry)
        except StoreReadOnly as error:
            # A read-only server is reported as an outage, because a failover may end it.
            raise StoreError(error.message, path=self._location) from None
        if server_row is None or server_row[0] != self.store_id:
            raise StoreError(
                f"{self._location} was replaced by another store while it was open; open it again",
                path=self._location,
                errno=errno.ENOTDIR,
            )
        return str(server_row[1])

    def check_not_replaced(self) -> None:
        if self._enclosing.transaction is None:  # a write has already checked it
            self.server_identity()

    def problems(self) -> list[str]:
        """PostgreSQL reports damaged pages when they are read, so there is no separate check."""
        return []

    def backup(self, target: Path) -> None:
        raise InvalidArgument(f"back up {self._location} with PostgreSQL's tools, such as pg_dump")

    def close(self) -> None:
        self.database.close()
