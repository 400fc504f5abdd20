"""Tells a shared store's database from a clone that has the same identity, so that only one of them deletes objects.

A snapshot, a branch, or a promoted standby whose server withholds the WAL functions looks like the original after a
restart. Two independent checks tell them apart:

- The catalog lists the addresses at which it has been reached. An address is added only while the server has not
  restarted since a listed one reached it. A clone is a new server process, so it cannot add its own address.
- Maintenance regularly saves a random nonce in the catalog and then in the bucket. A nonce in the bucket that the
  catalog lacks comes from another copy. Both copies then stop deleting, until one of them adopts the bucket.

Both records carry the owner's token. Adoption changes the token, which makes them void.
"""

from __future__ import annotations

import contextlib
import json
import socket
import uuid
from typing import NamedTuple

import psycopg

from jjq.catalog.meta_keys import Meta
from jjq.postgres import sql
from jjq.postgres.connection import Connection
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket.object_store import ObjectStore

NONCE = "nonce"  # key in the bucket
RENEW_US = 600_000_000  # far below the time for which objects outlive their records
_RECORD = Meta.OWNERSHIP.key()
_KEPT_NONCES = 16
_KEPT_ADDRESSES = 64
_STATE = f"SELECT (SELECT value FROM meta WHERE key = '{_RECORD}'), now_us(), "  # noqa: S608 - a constant
_STARTED = "extract(epoch FROM pg_postmaster_start_time())::text"


class _Server(NamedTuple):
    """The server as one connection sees it."""

    address: str
    started: str | None  # None if the server withholds it
    now_us: int


class _Record(NamedTuple):
    token: str
    started: str | None
    addresses: list[str]
    nonces: list[str]
    renewed_at: int = 0
    contested: bool = False

    def knows(self, server: _Server) -> bool:
        return server.address in self.addresses or (server.started is not None and server.started == self.started)

    def is_contested(self, found: str | None) -> bool:
        return self.contested or (found is not None and found not in self.nonces)

    def is_current(self, server: _Server, found: str | None) -> bool:
        unchanged = server.started == self.started and server.address in self.addresses
        return unchanged and self.nonces[-1:] == [found] and 0 <= server.now_us - self.renewed_at < RENEW_US

    def renewed(self, server: _Server, found: str | None) -> _Record:
        addresses = [*(each for each in self.addresses if each != server.address), server.address]
        # The nonce in the bucket stays known, however often replacing it fails.
        nonces = [each for each in self.nonces if each == found or each in self.nonces[-_KEPT_NONCES:]]
        return _Record(
            self.token,
            server.started,
            addresses[-_KEPT_ADDRESSES:],
            [*nonces, uuid.uuid4().hex],
            server.now_us,
            self.is_contested(found),
        )


class CloneDetector:
    """Implements `CopyDetector`."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self._has_renewed = False  # a process that runs maintenance only once must also leave a nonce

    def doubt(self, objects: ObjectStore, token: str, *, renew: bool) -> str | None:
        found = _read_nonce(objects, token)  # first, because the catalog is never behind the bucket
        text, server = self._driver.database.call(self._read_state)
        record = _parsed(text, token, server)
        if not record.knows(server):
            return (
                f"the database has restarted and was reached at a new address, {server.address}, so it may be a "
                f"clone of the one at {record.addresses[-1]}"
            )
        if renew and not (self._has_renewed and record.is_current(server, found)):
            record = self._renew(objects, token, server, found)
        if record.is_contested(found):
            return "another copy of this database uses the same objects, or this one was restored from a backup"
        return None

    def _read_state(self, connection: Connection) -> tuple[str | None, _Server]:
        statement = sql.qualify(self._driver.schema, _STATE)
        try:
            ((text, now, started),) = connection.execute(statement + _STARTED)
        except (psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedFunction):
            ((text, now, started),) = connection.execute(statement + "NULL")
        return text, _Server(_address(connection.info), started, now)

    def _renew(self, objects: ObjectStore, token: str, server: _Server, found: str | None) -> _Record:
        with self._driver.scoped(_RECORD).write() as tx:
            (text,) = tx.row("meta", key=_RECORD) or (None,)
            record = _parsed(text, token, server).renewed(server, found)
            tx.run("set_meta", key=_RECORD, value=json.dumps(record._asdict()))
        objects.put(NONCE, json.dumps({"token": token, "nonce": record.nonces[-1]}).encode())
        self._has_renewed = True
        return record


def _parsed(text: str | None, token: str, server: _Server) -> _Record:
    """A store that is new, was just adopted or comes from version 0.2.0 starts with the caller's address."""
    if text is not None and (fields := json.loads(text))["token"] == token:
        return _Record(*(fields[name] for name in _Record._fields))
    return _Record(token, server.started, [server.address], [])


def _read_nonce(objects: ObjectStore, token: str) -> str | None:
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError, KeyError):  # a damaged one is replaced
        if (body := json.loads(objects.get(NONCE)))["token"] == token:
            return str(body["nonce"])
    return None


def _address(info: psycopg.ConnectionInfo) -> str:
    """A loopback address or a Unix socket is another server on each machine."""
    local = info.host.startswith(("/", "@")) or info.hostaddr.startswith("127.") or info.hostaddr == "::1"
    return f"{info.host}:{info.port}/{info.dbname}" + (f" on {socket.gethostname()}" if local else "")
