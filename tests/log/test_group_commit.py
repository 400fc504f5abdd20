"""Concurrent pushes share a sync, and neither failures nor interrupts lose, duplicate or block a push."""

import errno
import itertools
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import jjq
from jjq.directory.log import partition
from jjq.storage import group_commit
from jjq.system import files
from tests.support.pushers import groups
from tests.support.tracing import is_signal_point


class Interrupt:
    """A profiler that raises at the nth point where Python can run a signal handler."""

    def __init__(self, nth: int, error: type[BaseException]) -> None:
        self.left, self.error = nth, error

    def __call__(self, frame: FrameType, event: str, function: Any) -> None:
        watched = frame.f_code.co_filename in (group_commit.__file__, partition.__file__)
        if watched and is_signal_point(frame, event, function):
            self.left -= 1
            if not self.left:
                raise self.error


class Pushes:
    def __init__(self, store: jjq.Store) -> None:
        self.topic = store.topic("t")
        self.topic.push(b"first")
        self.log = store.context.logs[self.topic.id, 0]

    def together(self, values: list[bytes], profilers: dict[int, Callable[..., None]] | None = None) -> list[Any]:
        """Queue one thread per value while the partition is busy. Returns their offsets or exceptions."""
        results: list[Any] = [None] * len(values)

        def push(number: int) -> None:
            sys.setprofile((profilers or {}).get(number))
            try:
                results[number] = self.topic.push(values[number]).offset
            except BaseException as error:
                results[number] = error

        threads = [threading.Thread(target=push, args=(number,), daemon=True) for number in range(len(values))]
        with self.log.exclusive_lock():
            for thread, value in zip(threads, values, strict=True):
                thread.start()
                while thread.is_alive() and not self._is_queued(value):
                    time.sleep(0.0005)
        for thread in threads:
            thread.join(30)
            assert not thread.is_alive()
        return results

    def _is_queued(self, value: bytes) -> bool:
        group = self.log._groups._open_group
        return group is not None and any(request.value == value for request in group.requests)

    def stored(self) -> list[bytes]:
        return self.topic.read().read_all()["value"].to_pylist()


@pytest.fixture
def pushes(path: Path) -> Iterator[Pushes]:
    with jjq.open(path, maintenance=False) as store:
        yield Pushes(store)
        assert store.verify().ok


def test_waiting_threads_share_one_sync(pushes: Pushes, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(files, "datasync", synced.append)
    assert pushes.together([b"a", b"b", b"c"]) == [1, 2, 3]
    assert len(synced) == 1


def test_a_full_group_is_followed_by_another(pushes: Pushes, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "_GROUP_BYTES", 1000)
    values = [b"a", b"b", b"c", bytes(2000)]
    assert [pushes.stored()[offset] for offset in pushes.together(values)] == values
    assert sorted(groups(path)) == [1, 1, 1, 2]


def test_a_failed_sync_gives_each_thread_its_own_error(pushes: Pushes, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(files, "datasync", fail)
        errors = pushes.together([b"a", b"b", b"c"])
    assert [error.details["errno"] for error in errors] == [errno.ENOSPC] * 3
    assert len(set(map(id, errors))) == 3
    assert pushes.topic.push(b"last").offset == 1


def test_a_group_whose_writer_is_interrupted_before_writing_is_retried(pushes: Pushes) -> None:
    def interrupt(frame: FrameType, *_: Any) -> None:
        if frame.f_code is group_commit.GroupCommit._close.__code__:
            raise KeyboardInterrupt

    error, *offsets = pushes.together([b"a", b"b", b"c"], {0: interrupt})
    assert isinstance(error, KeyboardInterrupt)
    assert sorted(offsets) == [1, 2]
    assert sorted(pushes.stored()) == [b"b", b"c", b"first"]


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize("error", [KeyboardInterrupt, RuntimeError])
@pytest.mark.parametrize("victim", [0, 1], ids=["writer", "follower"])
def test_an_interrupt_at_any_point_loses_duplicates_and_blocks_nothing(
    pushes: Pushes, path: Path, victim: int, error: type[BaseException]
) -> None:
    acknowledged = {}
    for nth in itertools.count(1):
        interrupt = Interrupt(nth, error)
        values = [b"%d %d" % (nth, number) for number in range(3)]
        for number, result in enumerate(pushes.together(values, {victim: interrupt})):
            if number == victim and not interrupt.left:
                assert type(result) is error
            elif isinstance(result, int):
                acknowledged[values[number]] = result
            else:
                assert (victim, result.details["outcome"], result.retryable) == (0, "unknown", False)
        with (path / "topics" / pushes.topic.id / "0" / "lock").open() as lock:
            assert files.lock(lock.fileno(), wait=False)
        if interrupt.left:
            break
    assert nth > 8
    stored = pushes.stored()
    assert len(set(stored)) == len(stored)
    assert [stored[offset] for offset in acknowledged.values()] == list(acknowledged)
