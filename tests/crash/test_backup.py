"""A backup is one moment of the store, whatever happens to either of them meanwhile."""

import contextlib
import errno
import fcntl
import itertools
import os
import re
import shlex
import sqlite3
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from urllib.parse import unquote, urlparse

import pyarrow as pa
import pytest

import jjq
from jjq.directory import sqlite
from jjq.directory.backup import contents as capturing
from jjq.recovery import backup, repair, restore_backup, verify
from tests.crash.losing import lose_catalog
from tests.support import cold, readers
from tests.support.crashes import copy_store, dies
from tests.support.disk_faults import LEFT, Counting, Filling
from tests.support.shared import wait_until
from tests.support.stores import assert_intact, flip, paths, roll, tables
from tests.support.tiers import sample

pytestmark = pytest.mark.slow


@pytest.fixture
def path(place):
    return place / "store"


@pytest.fixture
def copy(place):
    return place / "copy"


@pytest.fixture
def store(path):
    with jjq.open(path, maintenance=False) as opened:
        opened.create_topic("t", schema={"n": int})
        opened.create_topic("gone").push_file(b"object of a deleted topic")
        add(opened, 0)
        opened.create_subscriber("t", "s").pop()
        yield opened


def add(store, batch):
    """Add a rolled, a committed and an active segment, and a large object."""
    topic = store.topic("t")
    topic.push({"n": batch})
    topic.push_table(pa.table({"n": [batch] * 3}), writer_id="w", batch_id=batch)
    topic.push_file(b"object %d" % batch, {"n": batch})


def change_everything(store):
    add(store, 1)
    store.delete_topic("gone")
    store.alter_topic("t", partitions=2, add_columns={"m": str}).push({"n": 7, "m": "x"}, partition=1)
    store.create_topic("new").push(b"new")
    store.subscriber("s").pop()
    cold.maintain(store)
    add(store, 2)


def state(path):
    """The records, large objects, cursors and writers of an intact store."""
    with jjq.open(path, read_only=True) as store:
        assert assert_intact(store).unknown == []
        records, objects = tables(store), []
        for headers in filter(None, records["t"]["_headers"].to_pylist()):
            with store.open_object(headers[0]["value"].decode()) as stream:
                objects.append(stream.read())
        return records, objects, store.subscriber("s").positions(), store.writers()


def contents(path):
    return {each: each.read_bytes() for each in path.rglob("*") if each.is_file()}


def test_backup_copies_only_what_changed(store, path, copy):
    calls = []
    first = backup(store, copy, lambda *call: calls.append(call[:2]))
    assert calls[-1] == (first.bytes, first.copied_bytes)
    assert state(copy) == state(path)
    assert backup(store, copy).copied == 0
    store.topic("t").push({"n": 5})
    report = backup(store, copy)
    assert (report.copied, report.removed) == (2, 2)  # the active file and its index
    assert state(copy) == state(path)


def test_deleted_data_leaves_the_backup_and_unknown_files_stay(store, path, copy):
    backup(store, copy)
    change_everything(store)
    (copy / "notes.txt").write_text("mine")
    backup(store, copy)
    (copy / "notes.txt").unlink()
    assert state(copy) == state(path)
    assert not any(b"deleted topic" in each for each in contents(copy).values())
    assert len(list((copy / "topics").iterdir())) == 2


def test_catalog_of_a_backup_can_be_rebuilt(store, path, copy):
    backup(store, copy)
    change_everything(store)
    backup(store, copy)
    lose_catalog(copy)
    assert repair(copy).lost == []
    assert state(copy) == state(path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("earlier", ["none", "backup", "restored"])
def test_killed_backup_leaves_the_previous_or_the_new_one(store, path, copy, place, earlier):
    copy.mkdir()
    before = state(path)
    if earlier != "none":
        backup(store, copy)
    if earlier == "restored":
        path = copy_store(copy, place / "restored")
        with jjq.open(path, maintenance=False) as restored:
            add(restored, 1)
    else:
        change_everything(store)
    after = state(path)
    with Counting(LEFT) as counting:
        backup(path, copy_store(copy, place / "counted"))
    for number in sample(range(1, len(counting.seen) + 1), 8):
        target = copy_store(copy, place / f"killed-{number}")
        dies(lambda target=target: backup(path, target), number, 0.5)
        if earlier != "none" or (target / "jjq.json").exists():
            assert state(target) in (before, after), number
            assert repair(copy_store(target, place / f"repaired-{number}")).rebuilt is None
        backup(path, target)
        assert state(target) == after, number


def test_unfinished_first_backup_is_not_taken_for_a_complete_store(store, path, copy, place):
    def interrupt(done, total, *_):
        if done > total / 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        backup(store, copy, interrupt)
    assert repair(copy_store(copy, place / "salvaged")).gone
    for use in (verify, lambda source: backup(source, place / "restored")):
        with pytest.raises(jjq.StoreNotFound, match="jjq backup"):
            use(copy)
    with pytest.raises(jjq.StoreFormat, match="jjq backup"):
        jjq.open(copy)
    backup(store, copy)
    assert state(copy) == state(path)


def test_full_disk_keeps_the_previous_backup(store, path, copy):
    backup(store, copy)
    before = state(path)
    store.topic("t").push_file(bytes(1 << 20), {"n": 1})
    with Filling(500_000), pytest.raises(jjq.StoreError):
        backup(store, copy)
    assert state(copy) == before


@pytest.mark.parametrize("is_first", [False, True])
def test_failed_run_is_resumed_and_its_obsolete_files_go_first(store, path, copy, is_first, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    if not is_first:
        backup(store, copy)
    store.create_topic("large").push_file(b"obsolete object", b"obsolete record")
    store.topic("t").push_file(bytes(100_000), {"n": 1})
    with monkeypatch.context() as patch:
        patch.setattr("jjq.directory.backup.target.BackupTarget.prepare", fail)
        with pytest.raises(jjq.StoreError):
            backup(store, copy)
        assert sum(b"obsolete " in data for data in contents(copy).values()) == 2
        store.delete_topic("large")
        cold.maintain(store)
        patch.setattr("jjq.directory.backup.run.capture", fail)  # the first step that needs space
        with pytest.raises(jjq.StoreError):
            backup(store, copy)
    assert not any(b"obsolete " in data for data in contents(copy).values())
    assert backup(store, copy).copied_bytes < 100_000
    assert state(copy) == state(path)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "pattern", ["topics/*/*/*.arrow", "topics/*/*/*.arrows", "topics/*/*/*.index", "objects/*/*", "catalog.db"]
)
def test_check_replaces_damaged_files(store, path, copy, pattern):
    backup(store, copy)
    for file in (damaged := list(copy.glob(pattern))):
        flip(file, 5)
    assert not verify(copy).ok
    assert backup(store, copy, check=True).replaced == len(damaged)
    assert state(copy) == state(path)
    report = backup(store, copy, check=True)
    assert (report.copied, report.replaced) == (0, 0)


def test_check_does_not_overwrite_a_restored_store_whose_catalog_is_damaged(store, copy):
    backup(store, copy)
    with jjq.open(copy, maintenance=False) as restored:
        restored.topic("t").push({"n": 99})
    flip(copy / "catalog.db", 5)
    with pytest.raises((jjq.InvalidArgument, jjq.StoreFormat)):
        backup(store, copy, check=True)
    repair(copy)
    assert state(copy)[0]["t"]["n"][-1].as_py() == 99


def nfs_locks(monkeypatch, copy, stack):
    """An exclusive lock needs a file that is open for writing."""
    real = fcntl.flock

    def flock(fd, operation):
        if operation & fcntl.LOCK_EX and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        real(fd, operation)

    monkeypatch.setattr(fcntl, "flock", flock)


def no_chmod(monkeypatch, copy, stack):
    def refuse(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    for name in ("chmod", "fchmod"):
        monkeypatch.setattr(os, name, refuse)


def lost_and_found(monkeypatch, copy, stack):
    for directory in (copy / "lost+found", copy.with_name("restored") / "lost+found"):
        directory.mkdir(parents=True)
        (directory / "#12").touch()
        directory.chmod(0)
        stack.callback(directory.chmod, 0o700)


def no_sqlite_locks(monkeypatch, copy, stack):
    """Locks all bytes of each database in the backup before SQLite opens it, so that every lock of SQLite fails."""
    if sys.platform != "linux":
        pytest.skip("needs open file description locks")
    real = sqlite3.connect

    def connect(database, **options):
        if (name := unquote(urlparse(str(database)).path)).startswith(f"{copy}/"):
            stack.callback(os.close, fd := os.open(name, os.O_RDWR | os.O_CREAT, 0o644))
            with contextlib.suppress(BlockingIOError):
                fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
        return real(database, **options)

    monkeypatch.setattr(sqlite3, "connect", connect)
    monkeypatch.setattr(sqlite, "_FIRST_WAIT_MS", 1)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("restrict", [nfs_locks, no_chmod, lost_and_found, no_sqlite_locks])
def test_backup_and_restore_on_other_file_systems(store, path, copy, place, monkeypatch, restrict):
    (path / "tokens.json").write_text("{}")
    with contextlib.ExitStack() as stack:
        restrict(monkeypatch, copy, stack)
        backup(store, copy)
        add(store, 1)
        backup(store, copy, check=True)
        restore_backup(copy, place / "restored")
        assert state(place / "restored") == state(copy) == state(path)
    assert (place / "restored/tokens.json").read_text() == "{}"


def test_record_is_not_captured_without_its_large_object(store, path, copy, monkeypatch):
    measure, pushes = capturing._size, []

    def push_and_measure(index):
        if not pushes:  # the catalog has been read, and no index has
            pushes.append(pool.submit(store.topic("t").push_file, b"late object", {"n": 9}))
            wait(pushes, timeout=0.5)  # it should be blocked
        return measure(index)

    before = state(path)
    with ThreadPoolExecutor() as pool:
        monkeypatch.setattr(capturing, "_size", push_and_measure)
        backup(store, copy)
    assert pushes[0].result().offset == 5
    assert state(copy) == before


@pytest.mark.parametrize("maintain", [False, True])
def test_changes_during_a_backup_are_included_together_or_not_at_all(store, path, copy, maintain):
    before, calls = state(path), itertools.count()

    def interfere(*_):
        if next(calls) == 0:
            change_everything(store) if maintain else add(store, 1)

    backup(store, copy, interfere)
    assert state(copy) == (state(path) if maintain else before)


def test_backups_beside_writers_and_maintenance_have_whole_commits(store, path, copy):
    stop, acknowledged = threading.Event(), [0]
    for name in "abc":
        store.create_topic(name, schema={"n": int}, partitions=2, segment_rows=5)

    def write():
        while not stop.wait(0.01):
            with store.stage() as stage:
                for name in "ab":
                    stage.write(name, pa.table({"n": acknowledged}))
                store.commit(stage.finish())
            store.topic("c").push_file(b"%d" % acknowledged[0], {"n": acknowledged[0]})
            acknowledged[0] += 1

    def maintain():
        while not stop.wait(0.05):
            assert store.maintain(grace_us=0).errors == []

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(write), pool.submit(maintain)]
        try:
            while (least := acknowledged[0]) < 40 and not any(each.done() for each in workers):
                backup(path, copy)
                records = state(copy)[0]
                a, b, c = (sorted(records[name]["n"].to_pylist()) for name in "abc")
                assert a == b == list(range(len(a)))
                assert c in (a, a[:-1])
                assert len(c) >= least
        finally:
            stop.set()
    for each in workers:
        each.result()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("pattern", ["topics/*/*/*.arrow", "topics/*/*/*.arrows", "topics/*/*/*.index", "objects/*/*"])
@pytest.mark.parametrize("missing", [False, True])
def test_damage_in_the_store_keeps_the_previous_backup(store, path, copy, pattern, missing):
    backup(store, copy)
    before, old = state(path), set(path.glob(pattern))
    add(store, 1)
    (new,) = set(path.glob(pattern)) - old
    new.unlink() if missing else flip(new, 5)
    with pytest.raises(jjq.DamagedSegment) as raised:
        backup(store, copy)
    assert raised.value.path == str(new)
    assert state(copy) == before


def test_following_the_advice_restores_the_rest_of_a_damaged_backup(store, place):
    backup(store, copy := place / "last night")
    next(copy.glob("topics/*/*/*.arrow")).unlink()
    with pytest.raises(jjq.DamagedSegment) as raised:
        restore_backup(copy, place / "restored")
    assert shlex.split(re.search("`(.*?)`", str(raised.value))[1]) == ["jjq", "repair", "--store", str(copy)]
    repair(copy)
    restore_backup(copy, place / "restored")
    with jjq.open(place / "restored", read_only=True) as restored:
        assert restored.topic("t").read(on_data_loss="skip").read_all().num_rows == 2


@pytest.mark.core
def test_truncated_active_index_is_not_taken_for_the_end(store, path, copy):
    topic = store.create_topic("cut")
    for value in (b"a", b"b", b"c"):
        topic.push(value)
    (index,) = (path / "topics" / topic.id).glob("0/*.index")
    index.write_bytes(index.read_bytes()[:80])
    with pytest.raises(jjq.DamagedSegment):
        backup(store, copy)


def test_files_deleted_from_a_backup_are_copied_again(store, path, copy):
    backup(store, copy)
    for each in paths(copy, "*.arrow*"):
        each.unlink()
    backup(store, copy)
    assert state(copy) == state(path)


@pytest.mark.core
def test_records_that_a_power_cut_left_unindexed_are_copied(path, copy):
    with jjq.open(path, maintenance=False) as store:
        for value in (b"a", b"b", b"c"):
            store.create_topic("t", exist_ok=True).push(value)
    (index,) = paths(path, "*.index")
    index.write_bytes(index.read_bytes()[:160])
    with contextlib.closing(sqlite3.connect(path / "catalog.db")) as catalog, catalog:
        catalog.execute("UPDATE partitions SET boot_id = 'an earlier boot'")
    assert [backup(path, copy).copied for _ in range(2)] == [2, 0]
    with jjq.open(copy, maintenance=False) as restored:
        restored.topic("t").push(b"d")
        assert cold.values(restored.topic("t")) == [b"a", b"b", b"c", b"d"]
        assert_intact(restored)


@pytest.mark.core
def test_directories_with_other_data_are_refused(store, path, copy, place):
    backup(store, copy)
    store.close()
    jjq.open(place / "other", maintenance=False).close()
    for source, target in [(copy, path), (copy, copy), (path, path / "inner"), (path, place), (place / "other", copy)]:
        with pytest.raises(jjq.InvalidArgument):
            backup(source, target)
    assert state(copy) == state(path)


def test_backup_may_be_read_and_maintained_but_its_own_records_are_never_overwritten(store, path, copy):
    backup(store, copy)
    with jjq.open(copy, maintenance=False) as opened:
        roll(opened, "t")
        cold.maintain(opened)
        with pytest.raises(jjq.StoreError):
            backup(store, copy)
    backup(store, copy)
    assert state(copy) == state(path)
    with jjq.open(copy, maintenance=False) as opened:
        opened.topic("t").push({"n": 99})
    with pytest.raises(jjq.InvalidArgument):
        backup(store, copy)
    assert state(copy)[0]["t"]["n"][-1].as_py() == 99


def test_restored_store_keeps_bases_consumers_writers_and_tokens(store, path, copy, place):
    users = store.create_topic("users", schema={"id": int}, key="id", history="1s")
    users.push_many([{"id": each} for each in range(3)])
    users.delete(1)
    roll(store, "users")
    wait_until(lambda: cold.maintain(store) and users.offsets()[0].start)
    (path / "tokens.json").touch(0o600)
    with store.channel("t", "c", create=True) as channel:
        channel.receive(2)[0].ack()
        backup(store, copy)
    backup(copy, place / "restored")
    assert (place / "restored/tokens.json").stat().st_mode & 0o777 == 0o600
    with jjq.open(place / "restored", maintenance=False) as restored:
        assert sorted(restored.topic("users").table()["id"].to_pylist()) == [0, 2]
        assert restored.subscriber("s").pop().offset == 1
        assert sorted(each.record.offset for each in restored.channel("t", "c").receive(9)) == [1, 2, 3, 4]
        assert restored.topic("t").push_table(pa.table({"n": [0] * 3}), writer_id="w", batch_id=0).duplicate
        cold.maintain(restored)
        assert_intact(restored)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", ["copy", "later"])
def test_checkpoint_of_one_restored_store_reports_the_loss_in_the_next(path, copy, place, first):
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("t").push(b"saved")
        backup(store, copy)
        store.topic("t").push(b"only in the later backup")
        backup(store, place / "later")
    backup(place / first, place / "first")
    try:
        with jjq.open(place / "first", maintenance=False) as restored:
            restored.topic("t").push(b"lost")
            reader = readers.stream(restored)
            checkpoint, _ = readers.drain(reader, reader.initialOffset())
        until = time.time() + 2  # lineages count seconds, and each copy above may have advanced them by one
        wait_until(lambda: time.time() > until)
        backup(copy, place / "second")
        with jjq.open(place / "second", maintenance=False) as restored:
            restored.topic("t").push_many([b"x", b"y", b"z"])
            with pytest.raises(jjq.DataLoss):
                readers.drain(readers.stream(restored), checkpoint)
            _, batches = readers.drain(readers.stream(restored, failOnDataLoss=False), checkpoint)
            assert [row["value"] for batch in batches for row in batch] == [b"x", b"y", b"z"]
    finally:
        readers.close_stores()


def test_evicted_segments_are_read_from_the_cold_store(store, path, copy, place):
    cold.history(store, "old")
    backup(store, copy)
    store.set_cold_store(place / "bucket")
    cold.maintain(store)
    assert backup(store, copy).evicted == sum(not each.local for each in store.topic("old").segments()) > 0
    assert state(copy) == state(path)


@pytest.mark.parametrize("rebuilt", [False, True])
def test_backup_has_drafts_and_replaced_and_renamed_topics(store, copy, place, rebuilt):
    store.create_topic("orders").push_file(b"replaced object", b"first")
    (draft := store.draft_topic("orders")).push(b"second")
    backup(store, copy)
    store.swap_topic(draft)
    store.rename_topic("gone", "renamed")
    (unfinished := store.draft_topic("later")).push(b"draft")
    backup(store, copy)
    path = copy_store(copy, place / "restored")
    if rebuilt:
        lose_catalog(path)
        repair(path)
    with jjq.open(path, maintenance=False) as restored:
        cold.maintain(restored)
        assert tables(restored) == tables(store)
        assert restored.list_objects() == store.list_objects()
        assert cold.values(restored.revert_topic("orders")) == [b"first"]
        assert cold.values(restored.swap_topic(unfinished.name)) == [b"draft"]
        assert_intact(restored)
    store.erase_replaced("orders")
    cold.maintain(store)
    backup(store, copy)
    assert not any(b"replaced object" in each for each in contents(copy).values())
