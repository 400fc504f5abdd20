"""Creates the backend of a store. Each backend is imported on first use, because most programs need only one."""

# ruff: noqa: PLC0415 - each import must happen inside its guard

import contextlib
import importlib
import os
from typing import Any

from jjq.api.backend import Backend
from jjq.base.extras import MissingExtra
from jjq.base.imports import hide_lazy_imports, late_import
from jjq.base.urls import is_database_url
from jjq.errors import InvalidArgument
from jjq.system import posix
lazy from jjq.storage.contracts import Storage

__dir__ = hide_lazy_imports(globals())

# What each kind of store, and the reads and writes of Spark, would import on first use.
_EVERY_STORE = ("pyarrow.compute", "jjq.store", "jjq.plans.corrections")
_EMBEDDED = ("jjq.engine.backend", "jjq.engine.consume.tail", "jjq.engine.maintenance.run", "jjq.format.check")
_PRELOADED = {
    "directory": (*_EMBEDDED, "jjq.directory.storage", "jjq.directory.archive.archiver", "jjq.directory.housekeeping"),
    "shared": (*_EMBEDDED, "pyarrow.fs", "jjq.postgres.storage"),
    "remote": ("jjq.client.backend", "jjq.client.connection"),
}


def open_engine(
    path: str | os.PathLike[str],
    create: bool,
    read_only: bool | None,
    lock_fd: int | None,
    hot_bytes: int,
    create_topics: bool,
    data: str | os.PathLike[str] | None,
) -> Backend:
    """Open a directory or a shared store. See `Store`."""
    posix.require()
    with late_import():
        from jjq.engine.backend import Engine
        from jjq.storage.cache import HotStore
        from jjq.storage.context import Context

    hot_store = HotStore(hot_bytes)
    storage: Storage
    if is_database_url(path):
        with late_import():
            from jjq.postgres.storage import PostgresStorage  # psycopg is optional

        storage = PostgresStorage(path, data, create=create, read_only=bool(read_only))
    elif data is not None:
        with late_import():
            from jjq.directory.root import directory_of

        directory_of(path)  # reports a mistyped URL
        raise InvalidArgument("data needs a postgresql:// URL; to archive a directory's files, set a cold store")
    else:
        with late_import():
            from jjq.directory.storage import DirectoryStorage

        storage = DirectoryStorage(path, create=create, read_only=read_only, lock_fd=lock_fd)
    return Engine(Context(storage, hot_store), create_topics)


def connect_client(url: str, **options: Any) -> Backend:
    """Connect to a broker. See `jjq.connect`."""
    _silence_grpc()
    with late_import():
        from jjq.client.backend import Client
        from jjq.client.connection import Connection

    return Client(Connection(url, **options))


def preload(*kinds: str) -> None:
    """Import what a "directory", "shared" or "remote" store needs, by default all three, for a process that will fork.

    It opens and connects nothing. A missing optional package is reported when a store needs it.
    """
    _silence_grpc()
    with late_import():
        for name in (*_EVERY_STORE, *(*_PRELOADED[kind] for kind in kinds or _PRELOADED)):
            with contextlib.suppress(ImportError, MissingExtra):
                importlib.import_module(name)


def _silence_grpc() -> None:
    """Keep gRPC off standard error; our errors and logger report the same problems. Call it before Flight loads."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
