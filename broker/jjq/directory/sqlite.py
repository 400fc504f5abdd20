"""The SQLite catalog driver: one database file shared by many processes.

Writers queue on a lock file, because SQLite's busy handler polls, which costs 100 ms at the 99th percentile with
eight processes. Reads fetch all rows at once, so that no reader blocks a checkpoint of the write-ahead log.
"""

import contextlib
import ctypes
import errno
import functools
import os
import re
import shutil
import sqlite3
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote_from_bytes

from jjq.base import filesystem
from jjq.base.blocking import before_blocking
from jjq.base.clock import now_us
from jjq.base.error_causes import USE_TEMPORARY
from jjq.base.forks import register_at_fork
from jjq.catalog.statements import QUERIES, migrations
from jjq.directory.layout import BACKUP_MARKER
from jjq.directory.sqlite_additions import ADDITIONS, REPLACED_MESSAGE, TRIGGERS, missing_additions
from jjq.errors import StoreClosed, StoreError, StoreFormat, StoreReadOnly, TopicDeleted
from jjq.system import files

MIN_SQLITE = (3, 24, 0)  # for INSERT ... ON CONFLICT
# Statistics and pending records have values that may be erased later. A transaction is useless without its records.
NOT_BACKED_UP = ("file_statistics", "held_chunks", "held_offsets", "held_topics", "transactional_ids")
_BUSY_S = 30.0
_LOG_PAGES = 1000  # the write-ahead log is reused from this size on
_FIRST_WAIT_MS = 1000
_PARAMETER = re.compile(r":(\w+)")
type Row = tuple[Any, ...]

_drivers: weakref.WeakSet[SqliteDriver] = weakref.WeakSet()
_fork_state = threading.local()  # `drivers`: those locked for this thread's fork
_orphans: list[Any] = []  # temporary directories that belong to the parent process


def _to_uri(path: Path) -> str:
    """Return the URI of an absolute path. `Path.as_uri` would load an HTTP client and TLS into every process."""
    return f"file://{quote_from_bytes(os.fsencode(path))}"


def check_sqlite_version() -> None:
    """Raises StoreError if Python's SQLite library is too old for the catalog's queries."""
    if sqlite3.sqlite_version_info < MIN_SQLITE:
        required = ".".join(map(str, MIN_SQLITE))
        error = StoreError(
            f"jjq needs SQLite {required} or later, but this Python uses SQLite {sqlite3.sqlite_version}; upgrade the "
            f"system's SQLite library, or use a Python that includes a newer one, such as uv's or conda's",
            required=required,
            found=sqlite3.sqlite_version,
        )
        error.retryable = False
        raise error


def _run_script(connection: sqlite3.Connection, sql: str) -> None:
    """Runs a script. Unlike `executescript`, this stays inside the open transaction."""
    for statement in re.sub(r"--[^\n]*", "", sql).split(";"):
        if statement.strip():
            connection.execute(statement)


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (name,)).fetchall())


@contextlib.contextmanager
def _closed_if_failed(connection: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Closes a connection if its setup fails. Otherwise the traceback would keep it open."""
    try:
        yield connection
    except BaseException:
        connection.close()
        raise


def connect_exclusively(path: Path) -> sqlite3.Connection:
    """Connects without SQLite's locks and shared memory, which network shares may lack. The caller excludes others."""
    return SqliteDriver._connect(f"{_to_uri(path)}?vfs=unix-none", "locking_mode = EXCLUSIVE")


@functools.cache
def _positional_query(name: str) -> tuple[str, list[str]]:
    """A query with `?` for its parameters, and their names in order.

    Python gives up the GIL for each named parameter, which in a busy broker costs more than the statement.
    """
    sql = re.sub(r"--[^\n]*", "", QUERIES[name])
    return _PARAMETER.sub("?", sql), _PARAMETER.findall(sql)


def _execute(connection: sqlite3.Connection, name: str, values: dict[str, Any]) -> sqlite3.Cursor:
    sql, names = _positional_query(name)
    return connection.execute(sql, [values[name] for name in names])


class SqliteTransaction:
    """Runs named queries inside one transaction. Raises StoreError after the transaction has ended."""

    def __init__(self, driver: SqliteDriver, connection: sqlite3.Connection) -> None:
        self._driver = driver
        self._connection = connection

    def run(self, name: str, /, **values: Any) -> int:
        """Returns the number of rows changed."""
        return _execute(self.connection, name, values).rowcount

    def run_many(self, name: str, values: Iterable[dict[str, Any]], /) -> None:
        """Executes once for each set of values."""
        sql, names = _positional_query(name)
        self.connection.executemany(sql, ([row[name] for name in names] for row in values))

    def run_both(self, first: str, second: str, values: list[dict[str, Any]], /) -> None:
        self.run_many(first, values)
        self.run_many(second, values)

    def rows(self, name: str, /, **values: Any) -> list[Row]:
        return _execute(self.connection, name, values).fetchall()

    def run_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        return [_execute(self.connection, name, row).rowcount for row in values]

    def row_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[Row | None]:
        return [next(iter(_execute(self.connection, name, row).fetchall()), None) for row in values]

    def insert_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        return [_execute(self.connection, name, row).lastrowid or 0 for row in values]

    def try_lock(self, scopes: set[str], /) -> set[str]:
        return scopes

    @property
    def connection(self) -> sqlite3.Connection:
        if self._driver._transaction is not self:  # later statements would otherwise autocommit
            raise StoreError(
                f"a transaction on {self._driver.path} was rolled back by a nested call in the same thread; try again"
            )
        return self._connection

    def row(self, name: str, /, **values: Any) -> Row | None:
        rows = self.rows(name, **values)
        return rows[0] if rows else None


class SqliteDriver:
    """This process's connection to a catalog file. Thread-safe and fork-safe.

    For `exclusive`, see `connect_exclusively`.
    """

    def __init__(self, path: Path, lock_path: Path, *, read_only: bool = False, exclusive: bool = False) -> None:
        check_sqlite_version()
        self.path = path
        self.read_only = read_only
        self._lock_path = lock_path
        self._exclusive = exclusive
        self._mutex = threading.RLock()
        self._connection: sqlite3.Connection | None = None
        self._lock_fd = -1
        self._is_full_sync: bool | None = None
        self._transaction: SqliteTransaction | None = None  # the open transaction
        self._opened_file_id: tuple[int, int] | None = None  # device and inode of the opened file
        self._copy: tempfile.TemporaryDirectory[str] | None = None
        self._closed = False
        self.make_room: Callable[[], bool] = lambda: False  # see `Reserve.make_room`
        self.before_write: Callable[[], None] = lambda: None  # see `Lifecycle.raise_format`
        self._log_pages = _LOG_PAGES
        _drivers.add(self)

    def now_us(self) -> int:
        return now_us()

    def scoped(self, name: str) -> Self:
        """SQLite has one writer at a time."""
        return self

    def retry[Result](self, transaction: Callable[[], Result]) -> Result:
        """SQLite never interrupts a transaction."""
        return transaction()

    # Reading

    def rows(self, name: str, /, **values: Any) -> list[Row]:
        before_blocking()
        with self._mutex, self._translate_errors():
            return _execute(self._idle_connection(), name, values).fetchall()

    def row(self, name: str, /, **values: Any) -> Row | None:
        rows = self.rows(name, **values)
        return rows[0] if rows else None

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[SqliteTransaction]:
        """A read transaction. Keep it short, because it blocks checkpoints."""
        before_blocking()
        with self._mutex, self._translate_errors():
            connection = self._idle_connection()
            tx = SqliteTransaction(self, connection)
            # The `try` includes BEGIN, so that an interrupt cannot leave the transaction open.
            try:
                self._transaction = tx
                connection.execute("BEGIN")
                yield tx
            finally:
                if self._transaction is tx:
                    connection.rollback()
                    self._transaction = None

    # Writing

    @contextlib.contextmanager
    def write(self, *, durable: bool) -> Iterator[SqliteTransaction]:
        """A write transaction, committed on exit and rolled back on an error.

        A `durable` transaction is on disk when it returns. Otherwise a power failure may undo it, together with all
        later non-durable transactions.
        """
        self._prepare_write()
        with self._mutex, self._translate_errors():
            connection = self._idle_connection()
            tx = SqliteTransaction(self, connection)
            # The `try` includes the lock and BEGIN, so that an interrupt cannot leave either in place.
            try:
                self._transaction = tx
                self._lock_for_write(connection, durable)
                connection.execute("BEGIN IMMEDIATE")
                yield tx
                tx.connection.execute("COMMIT")
            finally:
                # A generator abandoned by an interrupt may be finalised during a later transaction, hence the check.
                # Only C functions are called here, because an interrupt can occur on entry to a Python function.
                if self._transaction is tx:
                    try:
                        connection.rollback()
                    finally:
                        self._transaction = None
                        files.set_lock(self._lock_fd, files.UNLOCK)

    def run(self, name: str, /, *, durable: bool, **values: Any) -> int:
        """Runs one statement as a transaction, which is cheaper than `write`. Returns the number of rows changed."""
        self._prepare_write()
        with self._mutex, self._translate_errors():
            connection = self._idle_connection()
            # Avoid a context manager here, because after an interrupt the traceback could keep its lock held.
            try:
                self._lock_for_write(connection, durable)
                return _execute(connection, name, values).rowcount
            finally:
                files.set_lock(self._lock_fd, files.UNLOCK)

    def _prepare_write(self) -> None:
        before_blocking()
        if self.read_only:
            raise StoreReadOnly(f"the store at {self.path.parent} is read-only; nothing was changed")
        self.before_write()

    def _lock_for_write(self, connection: sqlite3.Connection, durable: bool) -> None:
        """Takes the writer lock. The caller releases it, even if this call is interrupted."""
        files.lock(self._lock_fd)
        self.check_not_replaced()
        # On a nearly full disk, checkpoint after every commit, so that the write-ahead log does not grow.
        log_pages = 1 if self.make_room() else _LOG_PAGES
        if log_pages != self._log_pages:
            connection.execute(f"PRAGMA wal_autocheckpoint = {log_pages}")
            self._log_pages = log_pages
        if self._is_full_sync is not durable:
            connection.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            self._is_full_sync = durable

    def version(self) -> int:
        """Returns the number of the last applied migration."""
        with self._mutex, self._translate_errors():
            return int(self._idle_connection().execute("PRAGMA user_version").fetchone()[0])

    def migrate(self) -> None:
        """Applies pending migrations. Raises StoreFormat if a later version of jjq created the file."""
        steps = migrations()
        with self._mutex, self._translate_errors():
            connection = self._idle_connection()
            if self._check_version(connection) == steps[-1][0] and not missing_additions(connection):
                return
        with self.write(durable=True) as tx:
            connection = tx.connection
            version = int(connection.execute("PRAGMA user_version").fetchone()[0])
            for number, sql in steps:
                if number > version:
                    _run_script(connection, sql)
                    connection.execute(f"PRAGMA user_version = {number}")
            _run_script(connection, ADDITIONS)
            for trigger in TRIGGERS:
                connection.execute(trigger)

    def _check_version(self, connection: sqlite3.Connection) -> int:
        """Returns the catalog version, or raises StoreFormat if it is too new."""
        version = int(connection.execute("PRAGMA user_version").fetchone()[0])
        max_version = migrations()[-1][0]
        if version > max_version:
            raise StoreFormat(
                f"{self.path} has catalog version {version}, but this jjq supports up to {max_version}; upgrade jjq"
            )
        return version

    def table(self, name: str) -> tuple[list[str], list[Row]]:
        """Returns a table's column names and rows. Both are empty if an older catalog lacks the table."""
        with self._mutex, self._translate_errors():
            connection = self._idle_connection()
            if not _has_table(connection, name):
                return [], []
            cursor = connection.execute(f'SELECT * FROM "{name}"')  # noqa: S608 - a name from our own list
            return [column[0] for column in cursor.description], cursor.fetchall()

    def fill_table(self, name: str, columns: list[str], rows: list[Row]) -> None:
        """Inserts the result of `table`, keeping existing rows."""
        if rows:
            names = ", ".join(f'"{column}"' for column in columns)
            slots = ", ".join("?" * len(columns))
            with self.write(durable=True) as tx:
                tx.connection.executemany(f'INSERT OR IGNORE INTO "{name}" ({names}) VALUES ({slots})', rows)  # noqa: S608 - as above

    def backup(self, target: Path) -> None:
        """Writes a consistent copy while others keep writing. It omits the rows of `NOT_BACKED_UP`."""
        with self._mutex, self._translate_errors(), contextlib.closing(sqlite3.connect(target)) as copy:
            self._idle_connection().backup(copy)
            for name in NOT_BACKED_UP:
                if _has_table(copy, name) and copy.execute(f"SELECT 1 FROM {name} LIMIT 1").fetchall():  # noqa: S608 - as above
                    copy.executescript(f"PRAGMA secure_delete = ON; DELETE FROM {name}")  # noqa: S608 - as above

    def problems(self) -> list[str]:
        """Returns the findings of SQLite's integrity check."""
        with self._mutex, self._translate_errors():
            findings = [str(row[0]) for row in self._idle_connection().execute("PRAGMA integrity_check(20)").fetchall()]
        return [] if findings == ["ok"] else findings

    def check_not_replaced(self) -> None:
        """Raises StoreError if the catalog or the store was removed or replaced, since writes would be lost."""
        if self._opened_file_id is None:  # a read-only store connects on first use
            with self._mutex, self._translate_errors():
                self._open()
        file_id = self._file_id()
        if file_id == self._opened_file_id:
            return
        store = self.path.parent
        if file_id is not None:
            message = f"{store} was replaced by another store or a copy while it was open; open it again"
        elif filesystem.exists(store / "jjq.json"):
            message = (
                f"the catalog {self.path} was removed while it was open; "
                "close the store and run `jjq repair`, also after restoring a copy, which may lack the latest records"
            )
        else:
            message = f"{store} {files.STORE_GONE}"
        raise StoreError(message, path=str(self.path), errno=errno.ENOTDIR)

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            if self._connection is not None:
                self._connection.close()
                self._connection = None
            fd = self._lock_fd
            self._lock_fd = -1
            if fd >= 0:
                files.close(fd)
            if self._copy is not None:
                self._copy.cleanup()
                self._copy = None

    # Connection management

    def _idle_connection(self) -> sqlite3.Connection:
        """Returns the connection with no transaction open.

        An interrupt at the end of a `with` block leaves its transaction open for as long as the traceback exists. It
        is rolled back here, so that uncommitted rows are never read.
        """
        connection = self._open()
        if self._transaction is not None or connection.in_transaction:
            self._transaction = None
            connection.rollback()
            if self._lock_fd >= 0:
                files.set_lock(self._lock_fd, files.UNLOCK)
        return connection

    def _open(self) -> sqlite3.Connection:
        """Returns the connection, which is opened and configured on first use and after a fork."""
        if self._connection is None:
            if self._closed:
                raise StoreClosed(f"the store at {self.path.parent} was closed; open it again")
            if self._opened_file_id is not None:  # reconnecting after a fork: SQLite would recreate a missing file
                self.check_not_replaced()
            if self._exclusive:
                connection = connect_exclusively(self.path)
            else:
                connection = self._connect_read_only() if self.read_only else self._connect(_to_uri(self.path))
            try:
                if self.read_only:
                    self._check_version(connection)  # `migrate` checks writable catalogs
                    if missing_tables := [sql for sql in missing_additions(connection) if "CREATE TABLE" in sql]:
                        # Create empty in-memory stand-ins for the missing tables. SQLite prefers a real table as soon
                        # as a writer has created it.
                        connection.execute("ATTACH ':memory:' AS fallback")
                        _run_script(connection, ";".join(missing_tables).replace("EXISTS ", "EXISTS fallback."))
                else:
                    if self._lock_fd < 0:
                        self._lock_fd = files.open_lock(self._lock_path)
                    # SQLite fails instead of waiting when two processes enable WAL on a new file at once.
                    try:
                        files.lock(self._lock_fd)
                        connection.execute("PRAGMA journal_mode = WAL")
                    finally:
                        files.set_lock(self._lock_fd, files.UNLOCK)
                    connection.execute(f"PRAGMA wal_autocheckpoint = {self._log_pages}")
                    connection.execute("PRAGMA secure_delete = ON")  # a file's statistics may hold an erased value
                self._opened_file_id = self._file_id()
                self._is_full_sync = None
                self._connection = connection  # set last, so that an interrupt never leaves it half initialised
            except BaseException:
                # `_closed_if_failed` would leave a closed connection assigned if it were interrupted on exit.
                self._connection = None
                connection.close()
                raise
        return self._connection

    def _file_id(self) -> tuple[int, int] | None:
        """Returns the device and inode of the file now at the catalog's path."""
        try:
            status = os.stat(self.path)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise files.to_store_error(error, "stat", self.path) from error
        return status.st_dev, status.st_ino

    @staticmethod
    def _connect(uri: str, *pragmas: str) -> sqlite3.Connection:
        connection = sqlite3.connect(
            uri, uri=True, timeout=_BUSY_S, isolation_level=None, check_same_thread=False, cached_statements=256
        )
        with _closed_if_failed(connection):
            for pragma in (*pragmas, "cache_size = -8192"):
                connection.execute(f"PRAGMA {pragma}")
            connection.execute("PRAGMA fullfsync = ON")  # needed for durability on macOS; ignored elsewhere
        return connection

    def _connect_read_only(self) -> sqlite3.Connection:
        """Connects without writing to the store.

        SQLite cannot open a WAL database in a read-only directory unless a writer has it open. If none does, a
        temporary copy has the same contents.
        """
        uri = f"{_to_uri(self.path)}?mode=ro"
        full_wait = f"busy_timeout = {_BUSY_S * 1000:.0f}"
        for wait in (f"busy_timeout = {_FIRST_WAIT_MS}", full_wait):
            with contextlib.suppress(sqlite3.OperationalError):
                with _closed_if_failed(self._connect(uri, wait)) as connection:
                    connection.execute("SELECT COUNT(*) FROM meta").fetchone()
                    connection.execute(f"PRAGMA {full_wait}")
                return connection
            # SQLite also reports a file system without locks as busy. A backup without a write-ahead log is not really
            # in use, so copy it instead of waiting.
            if filesystem.exists(self.path.with_name(BACKUP_MARKER)) and not filesystem.exists(f"{self.path}-wal"):
                break
        if denied := self._permission_error():
            raise denied
        with files.translate_errors(USE_TEMPORARY, "TMPDIR"):
            self._copy = tempfile.TemporaryDirectory(prefix="jjq-catalog-")
            target = Path(self._copy.name) / self.path.name
            for suffix in ("-wal", ""):
                source = self.path.with_name(self.path.name + suffix)
                if filesystem.exists(source):
                    shutil.copyfile(source, target.with_name(target.name + suffix))
        return self._connect(_to_uri(target))

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            reason = str(error)
            # The first connection needs disk space for the shared-memory file.
            if "disk is full" in reason or getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_IOERR_SHMSIZE:
                reason = f"database or disk is full{files.FULL_DISK_ADVICE}"
            elif denied := self._permission_error():
                raise files.to_store_error(denied, "open the catalog", self.path) from error
            raise StoreError(f"the catalog {self.path} cannot be used: {reason}", path=str(self.path)) from error
        except sqlite3.DatabaseError as error:
            if REPLACED_MESSAGE in str(error):
                raise TopicDeleted(REPLACED_MESSAGE) from None
            raise StoreFormat(
                f"the catalog {self.path} is damaged ({error}); `jjq repair` rebuilds it from the segment files",
                path=str(self.path),
            ) from error
        except OSError as error:
            raise files.to_store_error(error, "use", error.filename or self._lock_path) from error

    def _permission_error(self) -> OSError | None:
        """Returns the error that keeps this user from reading the catalog's files, which SQLite does not name.

        It does not open them, because closing a descriptor would release SQLite's locks.
        """
        for name in (f"{self.path}{suffix}" for suffix in ("", "-wal", "-shm")):
            try:
                if filesystem.exists(name) and not os.access(name, os.R_OK, effective_ids=True):
                    return OSError(errno.EACCES, os.strerror(errno.EACCES), name)
            except OSError as error:
                return error
        return None

    def before_fork(self) -> None:
        """Closes the connection while the mutex is held. Parent and child both reconnect on their next use.

        SQLite tracks file locks per process, and a child inherits that record but not the locks. Another process
        could then delete the write-ahead log while the child uses it, losing the child's writes.
        """
        connection = self._connection
        if connection is None or self._copy is not None:
            return
        self._connection = None
        with contextlib.suppress(sqlite3.Error):
            connection.close()

    def after_fork(self) -> None:
        """Abandons the parent's connection and lock, which a forked child must not use or release."""
        self._mutex = threading.RLock()
        self._transaction = None
        if self._connection is not None:
            # Leak the connection. Closing it would make SQLite assume that it is the last user, and delete the parent's
            # write-ahead log.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._connection))
            self._connection = None
        if self._lock_fd >= 0:
            with contextlib.suppress(OSError):
                files.close(self._lock_fd)  # the parent's descriptor keeps the lock
            self._lock_fd = -1
        if self._copy is not None:
            _orphans.append(self._copy)
            self._copy._finalizer.detach()  # type: ignore[attr-defined] # the parent removes it
            self._copy = None


def _before_fork() -> None:
    """Keeps all threads out of SQLite for the duration of a fork.

    SQLite has process-wide mutexes, such as its allocator's. A child forked while another thread holds one would
    deadlock. See `SqliteDriver.before_fork` for file locks.
    """
    _fork_state.drivers = []
    for driver in _drivers:
        _fork_state.drivers.append(driver)
        # A signal handler may fork while this thread is using the connection.
        in_use = driver._mutex._is_owned()  # type: ignore[attr-defined]
        if driver._mutex.acquire(timeout=_BUSY_S) and not in_use:
            driver.before_fork()


def _after_fork_in_parent() -> None:
    for driver in _fork_state.drivers:
        with contextlib.suppress(RuntimeError):  # acquiring it timed out
            driver._mutex.release()
    _fork_state.drivers = []


def _after_fork_in_child() -> None:
    _fork_state.drivers = []
    for driver in _drivers:
        driver.after_fork()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
