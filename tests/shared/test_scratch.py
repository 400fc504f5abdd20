"""Records do not stay in the temporary directory of a process that was killed."""

import os
import signal
import subprocess
import sys
import tempfile

import pytest

from jjq.system import scratch
from tests.support.shared import local_shared, values
from tests.support.stores import roll

KILLED_BEFORE_UPLOAD = """
import os, sys, jjq
from jjq.storage.bucket.object_store import ObjectStore
store = jjq.open(sys.argv[1], maintenance=False)
ObjectStore.put_many = ObjectStore.put_file = lambda *_: os.kill(os.getpid(), 9)
"""


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    path = tmp_path / "temporary"
    path.mkdir()
    monkeypatch.setenv("TMPDIR", str(path))
    monkeypatch.setattr(tempfile, "tempdir", str(path))
    return path


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("work", ["store.maintain()", "store.topic('t').push_file(b'secret')"])
def test_maintenance_removes_the_files_of_a_killed_process(shared_database, tmp_path, temporary, work):
    with local_shared(shared_database, tmp_path / "data") as shared:
        store = shared.open()
        store.create_topic("t").push(b"secret")
        roll(store, "t")
        done = subprocess.run([sys.executable, "-c", KILLED_BEFORE_UPLOAD + work, shared.url], check=False)
        assert done.returncode == -signal.SIGKILL
        assert any(b"secret" in each.read_bytes() for each in temporary.rglob("*") if each.is_file())
        shared.sql("DELETE FROM heartbeats")  # instead of waiting for its lock to expire
        assert store.maintain().leftovers == 1
        assert list(temporary.iterdir()) == []
        assert values(store.topic("t")) == [b"secret"]


def test_directories_in_use_are_kept(temporary):
    not_yet_locked = scratch.path_of("a" * 32)
    not_yet_locked.mkdir()
    with scratch.ScratchDirectory() as path:
        (path / "rows").touch()
        assert scratch.remove_abandoned() == 0
        for each in (path, not_yet_locked):
            os.utime(each, (0, 0))
        assert scratch.remove_abandoned() == 1
        assert list(temporary.iterdir()) == [path]
    assert list(temporary.iterdir()) == []
