"""File pools, lock sets and liveness locks under a very low limit on open files."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

import jjq
from jjq.directory import coordinator as local
from jjq.system import descriptors, files, lockset, platform
from jjq.system.liveness import LivenessLock


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    monkeypatch.setattr(platform, "open_file_limit", lambda: descriptors._RESERVED_FILES + 16)


@pytest.fixture
def paths(tmp_path):
    return [tmp_path / f"{number}.lock" for number in range(7)]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def is_locked(path, wait=False):
    with path.open() as file:
        return not files.lock(file.fileno(), wait=wait)


@pytest.mark.parametrize("shell", ["/bin/sh", "/no/shell"])
def test_lock_set_holds_every_lock_until_closed(paths, monkeypatch, shell):
    monkeypatch.setattr(lockset, "_SHELL", shell)
    before = len(platform.open_descriptors())
    with contextlib.closing(lockset.LockSet()) as locks:
        for path in paths:
            locks.acquire(path)
        assert len(platform.open_descriptors()) <= before + 4
        assert all(map(is_locked, paths))
    assert not any(map(is_locked, paths))


KILLED_OWNER = """
import os, resource, signal, sys
from jjq.system.lockset import LockSet
resource.setrlimit(resource.RLIMIT_NOFILE, (24, 24))
locks = LockSet()
for path in sys.argv[1:]:
    locks.acquire(path)
if os.fork():
    os.kill(os.getpid(), signal.SIGKILL)
sys.stdin.read()
"""


@pytest.mark.slow
def test_locks_end_with_their_owner_although_its_fork_lives(paths):
    with subprocess.Popen([sys.executable, "-c", KILLED_OWNER, *paths], stdin=subprocess.PIPE) as owner:
        assert owner.wait() == -signal.SIGKILL
        assert not any(is_locked(path, wait=True) for path in paths)


def test_commit_holds_all_partition_locks(store, monkeypatch):
    topic = store.create_topic("t", partitions=10, sync="none")
    locked = []
    write_manifest = store.context.sink.write_manifest

    def observe(*args):
        locked.extend(is_locked(topic.directory(partition) / "lock") for partition in range(10))
        write_manifest(*args)

    monkeypatch.setattr(store.context.sink, "write_manifest", observe)
    keys = [str(number) for number in range(200)]
    topic.push_many(keys, keys=keys, atomic=True)
    assert locked == [True] * 10


def test_nothing_is_committed_after_locks_were_lost(store, monkeypatch):
    topic = store.create_topic("t", partitions=10, sync="none")
    move = lockset.LockSet._move_to_child

    def move_and_kill(locks):
        move(locks)
        locks._children[-1].kill()
        locks._children[-1].wait()

    monkeypatch.setattr(lockset.LockSet, "_move_to_child", move_and_kill)
    keys = [str(number) for number in range(200)]
    with pytest.raises(jjq.StoreError):
        topic.push_many(keys, keys=keys, atomic=True)
    assert topic.read().read_all().num_rows == 0


def test_evicted_writer_sees_changes_by_others(store):
    topic = store.create_topic("t", sync="none")
    with jjq.open(store.path, maintenance=False) as other:
        assert [each.push(b"x").offset for each in [topic, other.topic("t")] * 2] == [0, 1, 2, 3]
        other.topic("t").empty()
        other.maintain(grace_us=0)
        assert topic.push(b"y").offset == 4
        other.delete_topic("t")
        with pytest.raises(jjq.TopicDeleted):
            topic.push(b"z")


def test_shared_liveness_locks_end_separately(tmp_path, paths):
    locks = [LivenessLock(tmp_path, path) for path in paths]
    assert len({os.stat(path).st_ino for path in paths}) <= 2
    locks[1].close(remove=False)
    locks[6].close(remove=True)
    assert [local.is_locked(path) for path in paths] == [True, False, True, True, True, True, False]
    locks.clear()
    assert not any(map(local.is_locked, paths))
