"""The fair lock: a waiter goes before a process that has just released the lock."""

import fcntl
import inspect
import os
import re
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.directory.coordinator import LocalCoordinator
from jjq.directory.log.partition import PartitionLog
from jjq.directory.sqlite import SqliteDriver
from jjq.system import files, platform
from tests.support.tracing import traced

PROBE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)

WAITS = "import sys; from pathlib import Path; from jjq.system import files; files.lock_fairly(files.open_rw(Path(sys.argv[1])))"


def somebody_waits(path: Path) -> bool:
    """Whether a process is queued for the lock."""
    fd = files.open_rw(path)
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, PROBE)
    except BlockingIOError:
        return True
    finally:
        files.close(fd)
    return False


@pytest.fixture
def path(tmp_path: Path) -> Path:
    files.close(files.open_lock(tmp_path / "lock"))
    return tmp_path / "lock"


def wait_until_somebody_waits(path: Path) -> None:
    while not somebody_waits(path):
        os.sched_yield()


@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_SETLKW"), reason="the system has no such locks, so there are no turns")
def test_waiter_goes_before_the_previous_holder(path: Path) -> None:
    mine, other = files.open_rw(path), files.open_rw(path)
    order: list[str] = []

    def once() -> None:
        files.lock_fairly(other)
        order.append("who waited")
        files.set_lock(other, files.UNLOCK)

    for _ in range(200):
        files.lock_fairly(mine)
        waiting = threading.Thread(target=once)
        waiting.start()
        wait_until_somebody_waits(path)
        files.set_lock(mine, files.UNLOCK)
        files.lock_fairly(mine)
        order.append("who let go")
        files.set_lock(mine, files.UNLOCK)
        waiting.join()
    assert order == ["who waited", "who let go"] * 200
    files.close(mine)
    files.close(other)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_SETLKW"), reason="the system has no such locks, so there are no turns")
def test_queue_position_is_released_when_its_process_dies(path: Path) -> None:
    mine = files.open_rw(path)
    files.lock_fairly(mine)
    child = subprocess.Popen([sys.executable, "-c", WAITS, str(path)])
    wait_until_somebody_waits(path)
    child.kill()
    assert child.wait() == -signal.SIGKILL
    files.set_lock(mine, files.UNLOCK)
    files.lock_fairly(mine)
    assert not somebody_waits(path)
    files.close(mine)


@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_SETLKW"), reason="the system has no such locks, so there are no turns")
def test_interrupt_before_the_lock_releases_the_queue_position(path: Path) -> None:
    """Interrupts at each line up to the one that locks, since Ctrl-C can arrive at any of them."""
    lines, first = inspect.getsourcelines(files.lock_fairly)
    last = first + max(number for number, line in enumerate(lines) if "fcntl.flock(" in line)
    interrupted = 0
    for at in range(first + 1, last + 1):

        def interrupt(frame: FrameType, event: str, _: object, at: int = at) -> Any:
            if frame.f_code is files.lock_fairly.__code__ and event == "line" and frame.f_lineno == at:
                sys.settrace(None)
                raise KeyboardInterrupt
            return interrupt

        mine, other = files.open_rw(path), files.open_rw(path)
        before = sys.gettrace()
        sys.settrace(interrupt)
        try:
            files.lock_fairly(mine)
        except KeyboardInterrupt:
            interrupted += 1
        finally:
            sys.settrace(before)
        files.set_lock(mine, files.UNLOCK)
        fcntl.fcntl(other, fcntl.F_OFD_SETLK, files._TAKE_WAITER_LOCK)  # raises if the queue position is held
        files.close(mine)
        files.close(other)
    assert interrupted >= 3


def test_lock_still_excludes_without_ofd_locks(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "BYTE_LOCKS", False)
    mine, other = files.open_rw(path), files.open_rw(path)
    files.lock_fairly(mine)
    assert not files.lock(other, wait=False)
    files.set_lock(mine, files.UNLOCK)
    assert files.lock(other, wait=False)
    files.close(mine)
    files.close(other)


OPERATIONS: tuple[tuple[Any, Callable[[jjq.Store], object], str], ...] = (
    (PartitionLog._write_value, lambda store: store.topic("t").push(b"a"), "topics/{id}/0/lock"),
    (PartitionLog._lock_or_ask, lambda store: store.topic("t").push(b"a"), "topics/{id}/0/lock"),
    (PartitionLog._write_group, lambda store: store.topic("t").push("a", headers={"h": b"1"}), "topics/{id}/0/lock"),
    (PartitionLog.exclusive_lock, lambda store: store.topic("t").push_table(pa.table({"value": ["a"]}), writer_id="w", batch_id=1),
     "topics/{id}/0/lock"),
    (SqliteDriver._lock_for_write, lambda store: store.topic("t").pause(), "catalog.lock"),
    (SqliteDriver._lock_for_write, lambda store: store.subscriber("s").pop(), "catalog.lock"),
    (LocalCoordinator._lock_file, lambda store: store.maintain(), "maintenance.lock"),
    (LocalCoordinator.lock_subscriber, lambda store: store.subscriber("s").poll(), "subscribers/{subscriber}.lock"),
)  # fmt: skip


@pytest.mark.parametrize(("function", "act", "where"), OPERATIONS, ids=lambda each: getattr(each, "__qualname__", ""))
@pytest.mark.slow
def test_an_interrupt_right_after_a_lock_leaves_it_free(
    function: Any, act: Callable[[jjq.Store], object], where: str, tmp_path: Path
) -> None:
    code = inspect.unwrap(function).__code__
    lines, first = inspect.getsourcelines(inspect.unwrap(function))
    locking = [
        first + number for number, line in enumerate(lines) if re.search(r"\.(lock|_lock|try_fair_lock)\(", line)
    ]
    assert locking
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", sync="none" if function is PartitionLog._write_value else "always")
        topic.push("first")
        store.create_subscriber("t", "s")
        assert interrupted(code, locking, lambda: act(store))
        path = store.path / where.format(id=topic.id, subscriber=store.subscriber("s").id)
        other = files.open_rw(path)
        assert files.lock(other, wait=False)
        files.close(other)
        act(store)


@pytest.mark.parametrize(
    ("function", "act"),
    [(SqliteDriver.write, lambda topic: topic.empty()), (SqliteDriver.snapshot, lambda topic: topic.read())],
    ids=["write", "snapshot"],
)
def test_an_interrupt_right_after_a_transaction_has_begun_ends_it(
    function: Any, act: Callable[[jjq.Topic], object], tmp_path: Path
) -> None:
    """Otherwise no other process could write, and this one could neither write nor see others' writes."""
    lines, first = inspect.getsourcelines(inspect.unwrap(function))
    beginning = [first + number for number, line in enumerate(lines) if 'execute("BEGIN' in line]
    with jjq.open(tmp_path / "store", maintenance=False) as store, jjq.open(tmp_path / "store") as other:
        topic = store.create_topic("t")
        topic.push("first")
        assert interrupted(inspect.unwrap(function).__code__, beginning, lambda: act(topic))
        other.create_topic("meanwhile")
        assert [each.name for each in store.topics()] == ["meanwhile", "t"]
        act(topic)
        topic.pause()


def interrupted(code: CodeType, lines: list[int], act: Callable[[], object]) -> bool:
    """Whether Ctrl-C was raised at the line after one of these."""
    last = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal last
        if frame.f_code is code and event == "line":
            if last in lines:
                sys.settrace(None)
                raise KeyboardInterrupt
            last = frame.f_lineno
        return trace

    return traced(act, trace)
