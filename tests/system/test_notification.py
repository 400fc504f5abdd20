"""A wait ends on a file write, an explicit wake-up or a timeout. It never spins and never misses a write."""

import asyncio
import contextlib
import os
import queue
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from jjq.storage.tailing.waiting import wait_for_records
from jjq.system import notification
from jjq.system.notification import Listener


@pytest.fixture
def bell(tmp_path: Path) -> Path:
    path = tmp_path / "bell"
    path.touch()
    return path


def test_wait_checks_again_when_woken_and_returns_the_result(bell: Path) -> None:
    listener = Listener(lambda: [bell])
    looks: list[int] = []

    def look() -> str | None:
        looks.append(1)
        listener.wake()  # simulates a write just after this check
        return "found" if len(looks) == 4 else None

    assert wait_for_records(lambda _: look(), None, listener) == "found"


def test_zero_timeout_checks_once() -> None:
    looks: list[int] = []
    assert wait_for_records(lambda _: looks.append(1), 0, Listener(lambda: None)) is None
    assert len(looks) == 1


@pytest.fixture
def alone(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A fresh watcher, so that no other test's thread reads from it or has left events unread."""
    monkeypatch.setattr(notification, "_watcher", None)
    yield
    if notification._watcher is not None:
        for fd in (notification._watcher._inotify.fd, notification._watcher._inotify.interrupt_fd):
            os.close(fd)


@pytest.mark.slow
@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(("watched", "most"), [(True, 4), (False, 34)])
def test_wait_is_not_a_busy_loop(bell: Path, watched: bool, most: int) -> None:
    # Without a watch: 14 pauses that grow to 20 ms, then 0.3 s of 20 ms pauses.
    looks: list[int] = []
    assert wait_for_records(lambda _: looks.append(1), 0.3, Listener(lambda: [bell] if watched else None)) is None
    assert len(looks) <= most


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
def test_a_write_by_another_process_ends_a_sleep(bell: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 60.0)  # only a kernel notification can end the sleep in time
    listener = Listener(lambda: [bell])
    armed = listener.arm()
    assert listener.is_notified
    code = "import sys, os; fd = os.open(sys.argv[1], os.O_WRONLY); os.pwrite(fd, b'x', 0)"
    subprocess.run([sys.executable, "-c", code, str(bell)], check=True)
    listener.sleep(armed, 30)
    assert listener.arm() > armed
    listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
def test_file_added_while_a_listener_starts_is_watched(bell: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.touch()
    answers = [[bell], [bell, other]]
    listener = Listener(lambda: answers.pop(0) if len(answers) > 1 else answers[0])
    armed = listener.arm()
    other.write_bytes(b"x")
    assert listener.sleep(armed, 60)
    listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
def test_a_listener_that_listened_before_a_fork_listens_in_the_child(bell: Path) -> None:
    listener = Listener(lambda: [bell])
    listener.arm()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads: pyarrow's allocator has one
        child = os.fork()
    if not child:
        try:
            armed = listener.arm()
            bell.write_bytes(b"x")
            os._exit(not listener.sleep(armed, 30))
        finally:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
def test_write_while_the_watch_list_is_computed_ends_the_sleep(bell: Path) -> None:
    """The write may signal more files to watch, which the computed list lacks."""
    told = threading.Event()

    def paths() -> list[Path]:
        if told.is_set():
            heard = bystander.arm()
            bell.write_bytes(b"x")
            assert bystander.sleep(heard, 60)
        return [bell]

    listener, bystander = Listener(paths), Listener(lambda: [bell])
    listener.arm()
    told.set()
    assert listener.sleep(listener.arm(), 60)
    for each in (listener, bystander):
        each.close()


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize("first", ["one that is woken", "one whose time is over"])
def test_remaining_waiters_are_woken_after_the_reading_thread_leaves(
    tmp_path: Path, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 60.0)  # only a kernel notification can end a wait in time
    bells = [tmp_path / str(i) for i in range(4)]
    for bell in bells:
        bell.touch()
    listeners = [Listener(lambda bell=bell: [bell]) for bell in bells]
    ended: queue.Queue[tuple[int, bool]] = queue.Queue()

    def wait(number: int, seconds: float) -> None:
        """Wait for this listener's own notification. Notifications for others may also wake it."""
        found = wait_for_records(lambda _: bells[number].stat().st_size, seconds, listeners[number])
        ended.put((number, bool(found)))

    watcher, pause = notification._get_watcher(), threading.Event()
    assert watcher is not None
    short = first == "one whose time is over"
    waiters = [threading.Thread(target=wait, args=(i, 0.05 if short and not i else 60)) for i in range(4)]
    for waiter in waiters:
        waiter.start()
    if short:
        assert ended.get(timeout=30) == (0, False)
    while not watcher._reader_token or len(watcher._waiters) != (
        2 if short else 3
    ):  # one thread reads events and notifies the others
        pause.wait(0.001)
    for number in range(1 if short else 0, 4):
        bells[number].write_bytes(b"x")
        assert ended.get(timeout=30) == (number, True)
    for waiter in waiters:
        waiter.join()
    for listener in listeners:
        listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
@pytest.mark.parametrize("start", ["before", "during"])
def test_threads_are_woken_after_a_loop_stops_reading_events(bell, alone, start):
    watcher, listeners = notification._get_watcher(), [Listener(lambda: [bell]) for _ in range(2)]
    waits = []

    def start_waiting():
        waits.append(pool.submit(listeners[len(waits)].sleep, listeners[len(waits)].arm(), 30))
        while not waits[-1].done() and any(each._wake_callbacks for each in listeners) + len(watcher._waiters) < len(
            waits
        ):
            time.sleep(0.001)

    with contextlib.closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(2) as pool:
        if start == "before":
            start_waiting()
        with notification.read_in(loop):
            if start == "during":
                start_waiting()
        start_waiting()
        bell.write_bytes(b"x")
        assert [each.result() for each in waits] == [True, True]
    for listener in listeners:
        listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
def test_threads_and_coroutines_are_woken_side_by_side(tmp_path: Path) -> None:
    bells = [tmp_path / "thread", tmp_path / "coroutine"]
    for bell in bells:
        bell.touch()
    of_thread, of_coroutine = (Listener(lambda bell=bell: [bell]) for bell in bells)

    async def both() -> None:
        for _ in range(3):
            thread = asyncio.create_task(asyncio.to_thread(of_thread.sleep, of_thread.arm(), 60))
            coroutine = asyncio.create_task(of_coroutine.sleep_async(of_coroutine.arm(), 60))
            await asyncio.sleep(0)
            bells[1].write_bytes(b"x")
            await asyncio.wait_for(coroutine, 30)
            bells[0].write_bytes(b"x")
            assert await asyncio.wait_for(thread, 30)

    asyncio.run(both())
    for listener in (of_thread, of_coroutine):
        listener.close()


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
@pytest.mark.usefixtures("alone")
def test_unread_event_of_a_lone_waiter_is_delivered_when_it_listens_again(tmp_path: Path) -> None:
    bells = [tmp_path / "mine", tmp_path / "other"]
    for bell in bells:
        bell.touch()
    mine, other = (Listener(lambda bell=bell: [bell]) for bell in bells)
    armed, heard = mine.arm(), other.arm()
    for bell in bells:
        bell.write_bytes(b"x")
    assert mine.sleep(armed, 60)
    assert not other.was_woken(heard)  # no thread waits on it, so it can be notified later
    armed = mine.arm()
    assert other.was_woken(heard)
    assert not mine.sleep(armed, 0.05)
    bells[0].write_bytes(b"y")
    assert mine.sleep(armed, 60)
    armed = other.arm()
    assert not other.sleep(armed, 0.05)
    for each in (mine, other):
        each.close()


def test_file_that_cannot_be_watched_is_polled(tmp_path: Path) -> None:
    listener = Listener(lambda: [tmp_path / "not-there"])
    listener.arm()
    assert not listener.is_notified


def test_closing_ends_every_sleep(bell: Path) -> None:
    listener = Listener(lambda: [bell])
    armed = listener.arm()
    sleepers = [threading.Thread(target=listener.sleep, args=(armed, 60)) for _ in range(3)]
    for sleeper in sleepers:
        sleeper.start()
    listener.close()
    for sleeper in sleepers:
        sleeper.join(30)
        assert not sleeper.is_alive()
    assert listener.arm() >= armed
    assert not listener.is_notified
