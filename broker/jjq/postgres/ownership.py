"""Tells a shared store's database from a clone that has the same identity, so that only one of them deletes objects.

A snapshot, a branch, or a promoted standby whose server withholds the WAL functions looks like the original after a
restart. Two independent checks tell them apart:

- The catalog lists the addresses at which it has been reached. An address is added only while the server has not
  restarted since a listed one reached it. A clone is a new server process, so it cannot add its own address.
- Maintenance regularly saves a random nonce in the catalog and then in the bucket. A nonce in the bucket that the
  catalog lacks comes from another copy. Both copies then stop deleting, until one of them adopts the bucket.

Both records carry the owner's token. Adoption changes the token, which makes them void.
"""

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
_MAX_NONCES = 16
_MAX_ADDRESSES = 64
_STATE = f"SELECT (SELECT value FROM meta WHERE key = '{_RECORD}'), now_us(), "  # noqa: S608 - a constant
_STARTED = "extract(epoch FROM pg_postmaster_start_time())::text"


class _Server(NamedTuple):
    """The server as one connection sees it."""

    address: str
    started: str | None  # None if the server withholds it
    now_us: int


class _OwnershipRecord(NamedTuple):
    token: str
    started: str | None
    addresses: list[str]
    nonces: list[str]
    renewed_at: int = 0
    contested: bool = False

    def knows(self, server: _Server) -> bool:
        return server.address in self.addresses or (server.started is not None and server.started == self.started)

    def is_contested(self, bucket_nonce: str | None) -> bool:
        return self.contested or (bucket_nonce is not None and bucket_nonce not in self.nonces)

    def is_current(self, server: _Server, bucket_nonce: str | None) -> bool:
        is_same_server = server.started == self.started and server.address in self.addresses
        return is_same_server and self.nonces[-1:] == [bucket_nonce] and 0 <= server.now_us - self.renewed_at < RENEW_US

    def renewed(self, server: _Server, bucket_nonce: str | None) -> _OwnershipRecord:
        """Returns this record with a new nonce and the server's current address, dropping the oldest of each."""
        addresses = [*(address for address in self.addresses if address != server.address), server.address]
        # Always keep the nonce that is in the bucket, because attempts to replace it may keep failing.
        nonces = [nonce for nonce in self.nonces if nonce == bucket_nonce or nonce in self.nonces[-_MAX_NONCES:]]
        return _OwnershipRecord(
            self.token,
            server.started,
            addresses[-_MAX_ADDRESSES:],
            [*nonces, uuid.uuid4().hex],
            server.now_us,
            self.is_contested(bucket_nonce),
        )


class CloneDetector:
    """Implements `CopyDetector`."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self._has_renewed = False  # a process that runs maintenance only once must also leave a nonce

    def detect_copy(self, objects: ObjectStore, token: str, *, renew: bool) -> str | None:
        """Returns the reason why this database may be a copy that shares its bucket with another, or None.

        With `renew`, also saves a new nonce in the catalog and the bucket when one is due.
        """
        # Read the bucket first. A nonce is saved in the catalog before the bucket, so the catalog then has it too.
        bucket_nonce = _read_nonce(objects, token)
        text, server = self._driver.database.call(self._read_state)
        record = _parse_record(text, token, server)
        if not record.knows(server):
            return (
                f"the database has restarted and was reached at a new address, {server.address}, so it may be a "
                f"clone of the one at {record.addresses[-1]}"
            )
        if renew and not (self._has_renewed and record.is_current(server, bucket_nonce)):
            record = self._renew(objects, token, server, bucket_nonce)
        if record.is_contested(bucket_nonce):
            return "another copy of this database uses the same objects, or this one was restored from a backup"
        return None

    def _read_state(self, connection: Connection) -> tuple[str | None, _Server]:
        statement = sql.qualify(self._driver.schema, _STATE)
        try:
            ((text, now, started_at),) = connection.execute(statement + _STARTED)
        except psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedFunction:
            ((text, now, started_at),) = connection.execute(statement + "NULL")
        return text, _Server(_address(connection.info), started_at, now)

    def _renew(self, objects: ObjectStore, token: str, server: _Server, bucket_nonce: str | None) -> _OwnershipRecord:
        with self._driver.scoped(_RECORD).write() as tx:
            (text,) = tx.row("meta", key=_RECORD) or (None,)
            record = _parse_record(text, token, server).renewed(server, bucket_nonce)
            tx.run("set_meta", key=_RECORD, value=json.dumps(record._asdict()))
        objects.put(NONCE, json.dumps({"token": token, "nonce": record.nonces[-1]}).encode())
        self._has_renewed = True
        return record


def _parse_record(text: str | None, token: str, server: _Server) -> _OwnershipRecord:
    """Parses the stored ownership record.

    A store that is new, was just adopted or comes from version 0.2.0 starts with the caller's address.
    """
    if text is not None and (fields := json.loads(text))["token"] == token:
        return _OwnershipRecord(*(fields[name] for name in _OwnershipRecord._fields))
    return _OwnershipRecord(token, server.started, [server.address], [])


def _read_nonce(objects: ObjectStore, token: str) -> str | None:
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError, KeyError):  # a damaged one is replaced
        if (body := json.loads(objects.get(NONCE)))["token"] == token:
            return str(body["nonce"])
    return None


def _address(info: psycopg.ConnectionInfo) -> str:
    """Returns the address of a connection's database.

    A loopback address or a Unix socket is another server on each machine.
    """
    is_local = info.host.startswith(("/", "@")) or info.hostaddr.startswith("127.") or info.hostaddr == "::1"
    return f"{info.host}:{info.port}/{info.dbname}" + (f" on {socket.gethostname()}" if is_local else "")
