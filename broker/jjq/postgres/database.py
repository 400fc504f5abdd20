"""Pooled connections to PostgreSQL, with retries and error translation.

jjq works behind PgBouncer in transaction mode, because no call relies on the state of a PostgreSQL session.
"""

import contextlib
import errno
import logging
import re
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import psycopg
from psycopg.conninfo import timeout_from_conninfo
from psycopg.types.numeric import IntLoader
from psycopg_pool import ConnectionPool, PoolClosed, PoolTimeout

from jjq.base.backoff import Backoff, retry_limit
from jjq.base.clock import now_us
from jjq.errors import InvalidArgument, JjqError, StoreClosed, StoreError, StoreFormat, StoreReadOnly, TopicDeleted
from jjq.postgres.connection import Connection, NoReply, ReplyTimes, Unconfirmed
from jjq.postgres.hosts import HEAD_START_S, Hosts
from jjq.postgres.url import DatabaseUrl

# SQLSTATE codes raised by the functions in schema.sql
NEW_SERVER = "JQ001"
NEW_FORMAT = "JQ002"
NEW_STORE = "JQ003"
_TRANSIENT_STATES = ("08", "25P03", "40", "53300", "57P")  # lost connections, deadlocks, restarts
# A failed login has no SQLSTATE. These are the words of PostgreSQL, PgBouncer and Supavisor.
_NO_SLOT = re.compile(
    "too many (clients|connections)|connection slots|no more connections|max client(s| connections) reached",
    re.IGNORECASE,
)
_REJECTION_PHRASES = (
    "authentication failed",
    "no password supplied",
    "does not exist",
    "pg_hba.conf",
    "permission denied",
)
_CLOCK = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, pg_backend_pid()"
# Maps each PostgreSQL keepalive setting to the libpq option whose value it copies. With the default settings, the
# server keeps the session of an unreachable client open for over two hours.
_KEEPALIVES = {
    "tcp_keepalives_idle": "keepalives_idle",
    "tcp_keepalives_interval": "keepalives_interval",
    "tcp_keepalives_count": "keepalives_count",
    "tcp_user_timeout": "tcp_user_timeout",
}
_CLOCK_STEP_US = 500_000
# A caller that waits for the pool checks for a failure to connect at these intervals.
_POOL_WAIT_S = 0.25
_BUSY_POOL_WAIT_S = 3.0
MIN_REPLY_S = 12.0  # a statement may have to wait until a frozen client has lost its locks
_inherited_pools: list[object] = []  # pools of parent processes, which must be neither used nor closed

# Callers get these failures as errors, so Python need not print the pool's warnings as well.
logging.getLogger("psycopg.pool").addHandler(logging.NullHandler())


class _Pool(ConnectionPool[Connection]):
    has_leaked = False  # it counts a connection that will never return, so it must be replaced

    def __del__(self) -> None:
        """`Database` closes the pool. The inherited method would wait for threads during interpreter shutdown."""


class _Loan:
    """One use of a pooled connection. `pool` is set from before the pool lends it until the pool has it back.

    Ctrl-C can interrupt either step, even inside the pool, and no handler can then return the connection.
    """

    pool: _Pool | None = None

    def write_off(self) -> None:
        if self.pool is not None:
            self.pool.has_leaked = True

    __del__ = write_off


class _Connector:
    """Opens connections, and keeps the last failure because the pool reports only a timeout."""

    def __init__(self, url: DatabaseUrl) -> None:
        self._url = url
        self._hosts = Hosts(url.parameters, _is_transient)
        self.failure: tuple[float, psycopg.Error] | None = None  # with the start of its attempt
        self.clock_offset_us = 0
        self.uptime_offset_us = 0  # between the local clock and the monotonic one, when the offset above was measured
        self.behind_pooler = False

    def connect(self, *_: object, **__: object) -> Connection:
        """Opens a connection, measures the server's clock and detects a pooler. The pool's arguments are ignored."""
        started_at = time.monotonic()
        try:
            connection = self._hosts.connect()
            backend_pid = self.read_clock(connection, self._keepalive_columns(connection))
        except psycopg.Error as error:
            # Drop the traceback, because its frames hold the password.
            self.failure = started_at, error.with_traceback(None)
            raise
        # A pooler such as PgBouncer reports a process ID of its own instead of the server's.
        self.behind_pooler = backend_pid != connection.info.backend_pid
        # PostgreSQL returns a sum of integers as `numeric`.
        connection.adapters.register_loader("numeric", IntLoader)
        return connection

    def _keepalive_columns(self, connection: Connection) -> str:
        """Returns SELECT expressions that set the server's TCP keepalive settings to those of the client.

        The expressions do nothing behind a connection pooler, where other clients share the session.
        """
        options = {name: str(value) for name, value in self._url.parameters.items()}
        is_direct = f"pg_backend_pid() = {connection.info.backend_pid}"
        return "".join(
            f", CASE WHEN {is_direct} THEN set_config('{setting}', '{int(options[name])}', false) END"
            for setting, name in _KEEPALIVES.items()
            if options[name].isdecimal() and options.get("keepalives") != "0"
        )

    def read_clock(self, connection: Connection, more_columns: str = "") -> int:
        """Measures the offset of the server's clock, and returns the ID of the server's process."""
        sent_at = now_us()
        ((server_us, backend_pid, *_),) = connection.execute(_CLOCK + more_columns)
        received_at = now_us()
        self.clock_offset_us = server_us - min(max(server_us, sent_at), received_at)  # zero if the clocks may be equal
        self.uptime_offset_us = received_at - time.monotonic_ns() // 1000
        return int(backend_pid)


class Database:
    """One process's access to a database. Thread-safe."""

    def __init__(self, url: DatabaseUrl) -> None:
        self.url = url
        self.retry_s: float = url.retry_s
        self.connector = _Connector(url)
        self.retries = False  # off while opening and closing, so that a wrong URL fails at once
        self.closed = False
        self.reply_s = max(url.retry_s / 2, MIN_REPLY_S)  # leaves time for a second attempt, on another server
        self._mutex = threading.Lock()
        self._pools: dict[bool, tuple[_Pool, weakref.finalize[Any, Any]]] = {}  # by `reserved`
        self._loan_counts = {False: 0, True: 0}  # how many connections each pool has handed out
        self._reply_times = {False: ReplyTimes(), True: ReplyTimes()}  # of those connections
        self._distrusted_at = 0.0  # connections opened before this time are not used again

    def now_us(self) -> int:
        """The time on the server's clock. It asks the server again if the local clock was set or the machine slept."""
        if abs(now_us() - time.monotonic_ns() // 1000 - self.connector.uptime_offset_us) > _CLOCK_STEP_US:
            self.call(self.connector.read_clock, reserved=True)
        return now_us() + self.connector.clock_offset_us

    def _open_pool(self, reserved: bool) -> _Pool:
        """Returns the main pool, or the `reserved` pool of one connection.

        The pool is created on first use, and is replaced if an interrupt has leaked one of its connections.
        """
        with self._mutex:
            if self.closed:
                raise StoreClosed(f"the store at {self.url.location} was closed; open it again with jjq.open")
            old_entry = self._pools.get(reserved)
            if old_entry is None or old_entry[0].has_leaked:
                pool = _Pool(
                    connection_class=self.connector,  # type: ignore[arg-type] # only `connect` is used
                    name="jjq-database",
                    min_size=0,
                    max_size=1 if reserved else self.url.pool_size,
                    max_idle=self.url.idle_s,
                    reconnect_timeout=0,
                    num_workers=1,
                    open=True,
                )
                finalizer = weakref.finalize(self, pool.close, 0)
                finalizer.atexit = False  # producers still flush at exit
                self._pools[reserved] = pool, finalizer
                if old_entry is not None and old_entry[1].detach():
                    # Closing the old pool sends its waiters to the new one. It runs in a thread, because it may block
                    # if the interrupt left one of the pool's locks held.
                    threading.Thread(target=old_entry[0].close, name="jjq-database-close", daemon=True).start()
            return self._pools[reserved][0]

    def _acquire(self, reserved: bool, loan: _Loan, called_at: float) -> Connection:
        """Waits for a pooled connection and records it in `loan`.

        Raises OperationalError if connecting fails, or if the pool has stalled since the call began at `called_at`.
        Connections that were opened before a suspected failover are closed instead of returned.
        """
        requested_at = time.monotonic()
        earlier_failure = self.connector.failure
        wait_s = _POOL_WAIT_S
        while True:
            loan_count = self._loan_counts[reserved]
            loan.pool = self._open_pool(reserved)
            try:
                connection = loan.pool.getconn(wait_s)
            except PoolTimeout, PoolClosed:
                loan.pool = None
            else:
                connection.loan = loan
                connection.reply_s = self.reply_s
                connection.reply_times = self._reply_times[reserved]
                if connection.opened_at > self._distrusted_at:
                    self._loan_counts[reserved] += 1
                    return connection
                connection.close()
                self.release(connection)
            if (failure := self.connector.failure) is not None and failure is not earlier_failure:
                started_at, error = failure
                # Ignore a rejected login that began before this call, because it may have used an older password.
                if started_at >= requested_at or _is_transient(error):
                    raise psycopg.OperationalError(str(error))
            self._check_progress(reserved, called_at)
            # A timeout sends the caller to the back of the pool's queue, so it waits longer while that queue moves.
            wait_s = _POOL_WAIT_S if loan_count == self._loan_counts[reserved] else _BUSY_POOL_WAIT_S

    def _check_progress(self, reserved: bool, called_at: float) -> None:
        """Raises OperationalError if a call has waited too long for a pool whose connections get no replies.

        A long queue is no failure, so the wait starts again with every reply. Once a statement has timed out, only a
        finished call counts, because otherwise each queued call would wait for its own timeout in turn.
        """
        times = self._reply_times[reserved]
        progressed_at = times.finished_at if times.missed_at > called_at else times.heard_at
        waited_s = time.monotonic() - max(called_at, progressed_at)
        # A statement in a transaction may be silent for the first of these periods, and a login for the second.
        if waited_s > 2 * self.reply_s and waited_s > self._login_s():
            raise psycopg.OperationalError(
                f"no connection became available in {waited_s:.0f} s; if the server is healthy, raise pool_size or "
                "retry_s in the URL"
            )

    def _login_s(self) -> float:
        """The time in which the last host of the URL accepts a connection or times out."""
        host_count = str(self.url.parameters.get("host", "")).count(",") + 1
        return timeout_from_conninfo(self.url.parameters) + host_count * HEAD_START_S

    def release(self, connection: Connection) -> None:
        """Returns a connection to the pool, and rolls back its transaction if it has one."""
        loan = connection.loan
        connection.loan = None
        try:
            if not connection.closed:
                connection.reply_times.finished_at = time.monotonic()
            if connection.pgconn.transaction_status != psycopg.pq.TransactionStatus.IDLE:
                with contextlib.suppress(psycopg.Error):
                    connection.rollback()
        finally:
            try:
                if loan.pool.has_leaked:  # the interrupt may also have left one of that pool's locks held
                    connection.close()
                else:
                    loan.pool.putconn(connection)
                loan.pool = None
            finally:
                loan.write_off()

    def _distrust_connections(self, error: psycopg.Error) -> bool:
        """Replaces all connections if the error suggests that they lead to a former primary. Returns True if so."""
        if is_suspect := isinstance(error, NoReply | psycopg.errors.ReadOnlySqlTransaction):
            self._distrusted_at = time.monotonic()
        return is_suspect

    def call[Result](
        self,
        work: Callable[[Connection], Result],
        *,
        keep_connection: bool = False,
        writes: bool = False,
        retry: bool = True,
        reserved: bool = False,
    ) -> Result:
        """Runs idempotent work, and repeats it for up to `retry_s` while the server is unavailable.

        With `keep_connection`, the caller releases the connection after a success. With `writes`, an error has the
        outcome "unknown" if an attempt may have taken effect. Without `retry`, stale connections are still replaced,
        but the call does not wait for the server. `reserved` uses a connection outside the main pool.
        """
        backoff = None
        deadline = 0.0
        stale_retries = self.url.pool_size
        may_be_written = False
        has_reconnected = False
        called_at = time.monotonic()
        while True:
            connection = None
            loan = _Loan()
            caller_releases = False
            started_at = time.monotonic()
            try:
                connection = self._acquire(reserved, loan, called_at)
                result = work(connection)
                caller_releases = keep_connection
                return result
            except psycopg.Error as error:
                if backoff is None:
                    backoff = Backoff(0.02, 1.0, jitter=True)
                    deadline = started_at + self.url.retry_s
                is_broken = connection is not None and connection.broken
                may_be_written = may_be_written or (writes and (is_broken or isinstance(error, Unconfirmed)))
                if self._distrust_connections(error):
                    # The server has become read-only. Retry once, because a new connection may reach a new primary.
                    if not (has_reconnected or is_broken):
                        has_reconnected = True
                        continue
                # After a restart, every pooled connection fails once.
                elif is_broken and (stale_retries := stale_retries - 1) >= 0:
                    continue
                should_wait = (self.retries and _is_transient(error)) or _NO_SLOT.search(str(error))
                if not (retry and should_wait) or time.monotonic() >= deadline:
                    raise self.translate(error, unknown=may_be_written) from None
                if not may_be_written and time.monotonic() >= retry_limit.unsent_deadline():
                    raise _cut_short(self.translate(error)) from None
            finally:
                try:
                    if connection is not None and not caller_releases:
                        self.release(connection)
                finally:
                    if not caller_releases:
                        loan.write_off()
            time.sleep(backoff.next())

    def is_outage(self, error: JjqError) -> bool:
        """Whether an error reports a temporary failure of the database or the bucket."""
        return isinstance(error, StoreError) and (error.retryable or error.outcome == "unknown")

    def translate(self, error: psycopg.Error, *, unknown: bool = False) -> JjqError:
        """Converts a psycopg error to jjq's. `unknown` means that a write may have taken effect."""
        location = self.url.location
        state = error.sqlstate
        reason = " ".join((error.diag.message_primary or str(error)).split())
        message = f"cannot use the store at {location}: {reason}"
        if unknown:
            return StoreError(f"{message}; check whether the write took effect before repeating it", outcome="unknown")
        # A trigger raises this code for a write to a replaced topic.
        if state == "22JQ1":
            return TopicDeleted(reason)
        if state == NEW_FORMAT:
            return StoreFormat(message)
        if isinstance(error, psycopg.DataError):
            return InvalidArgument(f"a value cannot be stored in {location}: {reason}")
        if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
            return StoreReadOnly(message)
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            advice = (
                f"creating a store needs CREATE on the database or on the schema {self.url.schema}, and using it "
                "needs USAGE on that schema and privileges on its tables and sequences"
            )
            return StoreError(f"{message}; {advice}", path=location, errno=errno.EACCES)
        is_store_gone = state in (NEW_STORE, "3F000", "42P01")
        if is_store_gone:
            return StoreError(f"{message}; it was removed or replaced", path=location, errno=errno.ENOTDIR)
        if state is None and any(phrase in reason for phrase in _REJECTION_PHRASES):
            return StoreError(f"{message}; check the URL and the password", path=location, errno=errno.EACCES)
        return StoreError(message, path=location)

    def rollback_error(self, error: psycopg.Error) -> JjqError:
        """The error for a transaction that failed part-way, marked if starting it again may help."""
        store_error = self.translate(error)
        self._distrust_connections(error)
        # A statement that is too slow would be so again, and would hold its locks each time.
        store_error.details["interrupted"] = _is_transient(error) and not isinstance(error, NoReply)
        return store_error

    def close(self) -> None:
        with self._mutex:
            self.closed = True
        for pool, finalizer in self._pools.values():
            if finalizer.detach():
                with contextlib.suppress(PythonFinalizationError):  # the pool joins its threads; see `join_thread`
                    pool.close()

    def after_fork(self) -> None:
        self._mutex = threading.Lock()
        for pool, finalizer in self._pools.values():
            finalizer.detach()
            _inherited_pools.append(pool)
        self._pools = {}


def _cut_short(error: JjqError) -> JjqError:
    if isinstance(error, StoreError):
        error._is_cut_short = True
    return error


def _is_transient(error: psycopg.Error) -> bool:
    if error.sqlstate is None:
        is_rejected = any(phrase in str(error) for phrase in _REJECTION_PHRASES)
        return isinstance(error, psycopg.OperationalError) and not is_rejected
    return error.sqlstate.startswith(_TRANSIENT_STATES)
