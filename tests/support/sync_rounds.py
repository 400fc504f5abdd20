"""Counts the rounds of syncs that an operation waits for, and makes syncs fail."""

import contextlib
import errno
import os
import resource
from pathlib import Path

import pytest

import jjq
from jjq.directory.sqlite import SqliteDriver
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.system import files, platform, syncs
from tests.support.stores import assert_intact

linux = pytest.mark.skipif(not platform.LINUX, reason="needs /proc")


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


@contextlib.contextmanager
def open_file_limit(limit):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.fixture
def waits(monkeypatch):
    """Records each round, each sync outside a round and each durable transaction. It syncs no file."""
    seen = []
    lock_for_write = SqliteDriver._lock_for_write

    def begin(driver, connection, durable):
        seen.extend(["catalog"] * durable)
        lock_for_write(driver, connection, durable)

    monkeypatch.setattr(syncs, "run_round", lambda given: seen.extend(["round"] * bool(given)))
    monkeypatch.setattr(files, "datasync", lambda _: seen.append("round"))
    monkeypatch.setattr(files, "sync_dir", lambda _: seen.append("round"))
    monkeypatch.setattr(SqliteDriver, "_lock_for_write", begin)
    with open_file_limit(4096):
        yield seen


@contextlib.contextmanager
def connected(store, **options):
    settings = ServerSettings(store=store.context.location, flight_port=0)
    server = FlightServer(store, settings, Guard(settings))
    try:
        with jjq.connect(f"jjq://127.0.0.1:{server.start()}", **options) as client:
            yield client
    finally:
        server.stop(30)


@contextlib.contextmanager
def failing_sync(topic, number, suffix):
    """Fails the first sync of such a file in a partition. Yields the files of that partition that were synced."""
    real, synced = files.datasync, []

    def datasync(fd):
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if (path.parts[-3:-1], path.suffix) == ((topic.id, str(number)), suffix):
            synced.append(path)
            if len(synced) == 1:
                raise OSError(errno.EIO, "failed")
        real(fd)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "datasync", datasync)
        yield synced
