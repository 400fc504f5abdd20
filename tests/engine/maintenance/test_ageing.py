"""The cost of maintenance does not grow with a store's history or its idle writers."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

import jjq
from jjq.directory import layout, sidecars
from jjq.recovery import repair
from tests.crash.losing import link, lose_catalog
from tests.support.stores import assert_intact


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        opened.create_topic("t")
        yield opened


def dump(path):
    with contextlib.closing(sqlite3.connect(path)) as connection:
        return list(connection.iterdump())


def refresh_backup(store):
    os.utime(store.path / layout.BACKUP, (0, 0))
    report = store.maintain()
    assert (report.backup, report.errors) == (True, [])
    assert dump(store.path / layout.BACKUP) == dump(store.path / layout.CATALOG)
    assert not store.maintain().backup


@pytest.mark.slow
def test_catalog_backup_is_updated_without_copying_the_catalog(store, monkeypatch):
    store.maintain()
    monkeypatch.delattr(type(store.context.catalog), "backup")
    for batch in range(3):
        link(store, "t", writer_id="w", batch_id=batch)
        store.create_subscriber("t", f"s{batch}").pop()
        store.channel("t", f"c{batch}", create=True).receive(1)
        store.create_topic("brief")
        refresh_backup(store)
        store.delete_topic("brief")
    refresh_backup(store)
    unchanged = (store.path / layout.BACKUP).read_bytes()
    refresh_backup(store)
    assert (store.path / layout.BACKUP).read_bytes() == unchanged


@pytest.mark.parametrize("fault", ["header", "index", "older version"])
def test_unusable_catalog_backup_is_replaced(store, fault):
    store.maintain()
    path = store.path / layout.BACKUP
    with contextlib.closing(sqlite3.connect(path)) as copy:
        [(page,)] = copy.execute("SELECT rootpage FROM sqlite_master WHERE name = 'sqlite_autoindex_topics_2'")
        if fault == "older version":
            copy.execute("DROP TABLE pipes")
    if fault != "older version":
        with path.open("r+b") as file:
            file.seek(0 if fault == "header" else page * 4096 - 1)
            file.write(b"x")
    refresh_backup(store)
    with contextlib.closing(sqlite3.connect(path)) as copy:
        assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.slow
def test_repair_uses_a_catalog_backup_whose_update_was_killed(store):
    store.topic("t").push_many([b"read", b"unread"])
    store.create_subscriber("t", "s").pop()
    store.maintain()
    refresh_backup(store)
    store.close()
    update = "PRAGMA cache_size = 1; BEGIN; DELETE FROM subscribers; INSERT INTO meta VALUES ('x', zeroblob(1000000))"
    program = "import os, sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.executescript(sys.argv[2]); os._exit(0)"
    subprocess.run([sys.executable, "-c", program, store.path / layout.BACKUP, update], check=True)
    assert (store.path / (layout.BACKUP + layout.JOURNAL)).exists()
    lose_catalog(store.path)
    assert repair(store.path).quarantined == []
    with jjq.open(store.path, maintenance=False) as repaired:
        assert repaired.subscriber("s").pop().value == b"unread"
        refresh_backup(repaired)


@pytest.mark.slow
def test_idle_writers_are_remembered_without_being_read(store, monkeypatch):
    for number in range(110):
        link(store, "t", writer_id=f"w{number}", batch_id=0)
    assert store.maintain(grace_us=0).manifests == 0
    with monkeypatch.context() as patch:
        read, real = [], layout.read_json
        patch.setattr(layout, "read_json", lambda path: read.append(path) or real(path))
        patch.delattr(type(store.context.catalog), "writers")
        assert store.maintain().errors == []
        assert len(read) < 10
    store.reset_writer("w0")
    link(store, "t", writer_id="w1", batch_id=100)
    assert store.maintain().manifests == 2
    assert len(list(sidecars.manifests(store.path))) == 109
    assert not assert_intact(store).unknown
    store.close()
    lose_catalog(store.path)
    (store.path / layout.BACKUP).unlink()
    assert repair(store.path).writers == 109
    with jjq.open(store.path, maintenance=False) as repaired:
        assert [link(repaired, "t", writer_id=name, batch_id=0).duplicate for name in ("w0", "w2")] == [False, True]
