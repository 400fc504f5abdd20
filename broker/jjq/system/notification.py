"""Waking readers in any process when records arrive.

Readers use inotify to watch the active file's index for appends, and the partition's `lock` file for other changes.
Writers need not know about them. If inotify is unavailable, has no watches left or cannot see the writer, readers poll
with growing pauses.
"""

import contextlib
import select
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
lazy import asyncio

from jjq.base.clock import monotonic
from jjq.base.forks import register_at_fork
from jjq.base.interrupts import despite_interrupts
from jjq.system.platform import Inotify

# Poll occasionally even with inotify, in case an event is lost. Each poll costs about 0.15 ms of CPU.
_SAFETY_POLL_S = 5.0
_DAY_S = 86_400.0


class _Watcher:
    """The inotify descriptor shared by all waiting threads of a process.

    One waiting thread reads events, wakes the others, and hands over when it leaves. A lone waiter is therefore woken
    directly by the kernel.
    """

    def __init__(self) -> None:
        self._inotify = Inotify()
        self._mutex = threading.RLock()  # garbage collection can close a listener at any point
        self._dispatch_lock = threading.RLock()
        self._listeners: dict[int, weakref.WeakSet[Listener | FileWatch]] = {}
        self._poll = select.poll()
        for fd in (self._inotify.fd, self._inotify.interrupt_fd):
            self._poll.register(fd, select.POLLIN)
        self._reader_token: object = None  # the token of the thread that reads events
        self._has_unread_events = False  # events were left for the next listener to read
        self._waiters: dict[object, Listener] = {}  # the other waiting threads, by token
        self._reads_always = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def add(self, path: Path, listener: Listener | FileWatch) -> int:
        """Return the watch number, or -1 if the file is gone or no watches are left."""
        with self._mutex:
            number = self._inotify.add(path)
            if number >= 0:
                self._listeners.setdefault(number, weakref.WeakSet()).add(listener)
            return number

    def remove(self, number: int, listener: Listener | FileWatch) -> None:
        with self._mutex:
            listeners = self._listeners.get(number)
            if listeners is not None:
                listeners.discard(listener)
                if not listeners:
                    del self._listeners[number]
                    self._inotify.remove(number)

    def sleep(self, listener: Listener, wake_token: int, seconds: float) -> bool:
        """Sleep until the listener is woken or `seconds` pass, and return whether it was woken.

        One sleeping thread reads inotify's events and wakes the others. A thread that sleeps alone returns True without
        reading the event, which is most likely meant for it.
        """
        deadline = monotonic() + seconds
        while not listener.was_woken(wake_token) and (remaining_s := deadline - monotonic()) > 0:
            token = object()
            try:
                with self._mutex:
                    if self._needs_reader():
                        self._reader_token = token
                    else:
                        self._waiters[token] = listener
                if self._reader_token is token:
                    if self._wait_for_events(listener, wake_token, remaining_s):
                        return True
                else:
                    listener.wait(lambda: listener.was_woken(wake_token) or self._needs_reader(), remaining_s)
            finally:
                try:
                    self._hand_over_reading(token)
                except BaseException:  # finish the handover, or no thread would read events
                    despite_interrupts(self._hand_over_reading, token)
                    raise
        return listener.was_woken(wake_token)

    def _needs_reader(self) -> bool:
        return self._reader_token is None and self._loop is None

    def _hand_over_reading(self, token: object) -> None:
        with self._mutex:
            if self._reader_token is token:
                self._reader_token = None
            self._waiters.pop(token, None)
            # The newest waiter will stay longest, which minimises handovers.
            next_reader = next(reversed(self._waiters.values()), None) if self._needs_reader() else None
        if next_reader is not None:
            next_reader.recheck()

    def _wait_for_events(self, listener: Listener, wake_token: int, seconds: float) -> bool:
        """Wait for an inotify event or for `listener.wake`. Returns True if events were left unread.

        Events are dispatched at once only if other threads wait, or if this thread reads on behalf of coroutines.
        """
        if not listener.add_callback(self._inotify.interrupt, wake_token):
            return False
        try:
            ready_fds = self._poll.poll(seconds * 1000)
        finally:
            listener.remove_callback(self._inotify.interrupt)
        has_unread_events = False
        for fd, _ in ready_fds:
            if fd == self._inotify.interrupt_fd:
                self._inotify.clear_interrupt()
            elif self._waiters or not listener.is_notified:
                self.dispatch()
            else:
                has_unread_events = self._has_unread_events = True
        return has_unread_events

    def dispatch_unread(self) -> None:
        """Dispatch the events that were left unread."""
        if self._has_unread_events:
            self._has_unread_events = False
            self.dispatch()

    def dispatch(self) -> None:
        """Deliver all queued events. On return, even those that another thread has read have been delivered."""
        with self._dispatch_lock:
            try:
                while len(events := list(self._inotify.events())) == Inotify.MAX_EVENTS:
                    self._deliver(events)
                self._deliver(events)
            except BaseException:  # the events that were read are lost
                # Report an overflow, which wakes every listener.
                self._deliver([(-1, Inotify.OVERFLOW)])
                raise

    def _deliver(self, events: list[tuple[int, int]]) -> None:
        """Wake the listeners of each (watch number, mask). After a queue overflow, wake all listeners."""
        listeners_to_wake: set[Listener | FileWatch] = set()
        with self._mutex:
            for number, mask in events:
                if mask & Inotify.OVERFLOW:
                    for listeners in self._listeners.values():
                        listeners_to_wake.update(listeners)
                else:
                    listeners_to_wake.update(self._listeners.get(number, ()))
                if mask & Inotify.REMOVED:
                    self._listeners.pop(number, None)
        for listener in listeners_to_wake:
            listener.wake()

    @contextlib.contextmanager
    def read_in(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        """Makes `loop` read inotify's events during the block, unless another event loop already does.

        A thread that is already reading keeps that role until it wakes, because only one thread may use `_poll`.
        """
        with self._mutex:
            if is_first := self._loop is None:
                self._loop = loop
                loop.add_reader(self._inotify.fd, self.dispatch)
        try:
            yield
        finally:
            if is_first:
                loop.remove_reader(self._inotify.fd)
                self._loop = None
                self._hand_over_reading(loop)

    def read_always(self) -> None:
        """Start a thread that reads events on behalf of coroutines."""
        with self._mutex:
            was_started = self._reads_always
            self._reads_always = True
        if not was_started:
            threading.Thread(target=self._run, name="jjq-wake", daemon=True).start()

    def _run(self) -> None:
        idle_listener = Listener(lambda: None)
        while True:
            self.sleep(idle_listener, 0, _DAY_S)


_watcher: _Watcher | None = None
_watcher_mutex = threading.Lock()


def _get_watcher() -> _Watcher | None:
    global _watcher
    with _watcher_mutex:
        if _watcher is None:
            with contextlib.suppress(OSError):
                _watcher = _Watcher()
        return _watcher


def dispatch_unread() -> None:
    """Delivers the events that ended a lone waiter's sleep."""
    if _watcher is not None:
        _watcher.dispatch_unread()


def dispatch_all() -> None:
    """Delivers the events of all the writes that have returned."""
    if _watcher is not None:
        _watcher.dispatch()


def read_in_background() -> None:
    """Reads events in a thread of their own from now on, so that waiters can use `Listener.wait`."""
    if _watcher is not None:
        _watcher.read_always()


def read_in(loop: asyncio.AbstractEventLoop) -> contextlib.AbstractContextManager[None]:
    """Reads events in a loop that appends records, so that its own writes wake no other thread."""
    watcher = _get_watcher()
    return contextlib.nullcontext() if watcher is None else watcher.read_in(loop)


def safety_poll_s() -> float:
    return _SAFETY_POLL_S


class FileWatch:
    """Calls `wake` after a write to one file, in the thread that reads events. `path` is empty if it watches none."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wake = wake
        self.path = ""
        self._watch_number = -1

    def move(self, path: Path | None) -> bool:
        """Watches this file instead, or none. Returns False if it cannot."""
        name = "" if path is None else str(path)
        if name != self.path and (watcher := _get_watcher()) is not None:
            self.path = ""
            watcher.remove(self._watch_number, self)
            self._watch_number = -1 if path is None else watcher.add(path, self)
            self.path = name if self._watch_number >= 0 else ""
        return self.path == name


class Listener:
    """Sleeps until a file changes. `paths` is called before each sleep and returns the files to watch."""

    def __init__(self, paths: Callable[[], list[Path] | None]) -> None:
        self._paths = paths
        self._mutex = threading.RLock()
        self._gates: set[threading.Lock] = set()  # one for each thread in `wait`, at half the cost of a Condition
        self._wake_count = 0
        self._watches: dict[Path, int] = {}
        self._watcher: _Watcher | None = None  # owns the watches; a forked child gets a new one
        self._closed = False
        self._wake_callbacks: set[Callable[[], None]] = set()  # wake sleepers that are not in `wait`
        self.is_notified = False  # whether inotify covers all paths
        self.changes = 0  # grows when a tailed partition has changed other than by an append
        self.other_wakes = 0  # counts the wake-ups that did not announce an append
        self.on_close: Callable[[Listener], None] = lambda _: None

    @property
    def is_closed(self) -> bool:
        return self._closed

    @property
    def token(self) -> int:
        """A token for `sleep`. Unlike `arm`, this never blocks, because it leaves the watches as they are."""
        return self._wake_count

    def wake(self, *, is_append: bool = False) -> None:
        """End every sleep that is already armed. Thread-safe."""
        with self._mutex:
            self.other_wakes += not is_append
            self._wake_count += 1
            if self._gates:
                self.recheck()
            for callback in self._wake_callbacks:
                callback()

    def arm(self) -> int:
        """Start watching and return a token for `sleep`. The caller must check its condition again before sleeping."""
        dispatch_unread()
        while True:
            wake_token = self._wake_count  # read first, so that a change of paths also ends the sleep
            paths = None if self._closed else self._paths()
            watcher = None if paths is None else _get_watcher()
            with self._mutex:
                if watcher is None or paths is None or self._closed:
                    self.is_notified = False
                    return self._wake_count
                if watcher is not self._watcher:
                    self._watches.clear()
                    self._watcher = watcher
                for path in self._watches.keys() - paths:
                    watcher.remove(self._watches.pop(path), self)
                has_new_watches = False
                for path in paths:
                    if path not in self._watches and (number := watcher.add(path, self)) >= 0:
                        self._watches[path] = number
                        has_new_watches = True
                self.is_notified = len(self._watches) == len(paths)
            # After adding a watch, go round again, because the paths may have changed before they were watched.
            if not has_new_watches:
                return wake_token

    def sleep(self, wake_token: int, seconds: float) -> bool:
        """Return True after a write since `wake_token`, or False on timeout. Spurious wake-ups are possible."""
        watcher = _watcher if self.is_notified else None
        if watcher is not None:
            return watcher.sleep(self, wake_token, seconds)
        self.wait(lambda: self.was_woken(wake_token), seconds)
        return self.was_woken(wake_token)

    def was_woken(self, wake_token: int) -> bool:
        return self._wake_count != wake_token

    def wait(self, is_over: Callable[[], bool], seconds: float) -> None:
        """Wait until `is_over` returns true. It is checked on each `wake` or `recheck`."""
        # The lock serves as a signal: this thread blocks on it until `recheck` releases it.
        gate = threading.Lock()
        deadline = time.monotonic() + seconds
        gate.acquire()
        try:
            self._gates.add(gate)
            while not is_over() and (remaining_s := deadline - time.monotonic()) > 0:
                gate.acquire(True, remaining_s)
        finally:
            self._gates.discard(gate)

    def recheck(self) -> None:
        for gate in self._gates.copy():
            try:  # noqa: SIM105 - this runs for each delivery
                gate.release()
            except RuntimeError:  # it is already open
                pass

    def add_callback(self, callback: Callable[[], None], wake_token: int) -> bool:
        """Register a callback for `wake`. Returns False instead if there was a wake-up since `wake_token`."""
        with self._mutex:
            if self.was_woken(wake_token):
                return False
            self._wake_callbacks.add(callback)
            return True

    def remove_callback(self, callback: Callable[[], None]) -> None:
        with self._mutex:
            self._wake_callbacks.discard(callback)

    async def sleep_async(self, wake_token: int, seconds: float) -> None:
        """Wait for a wake-up since `wake_token`, or for `seconds`, without blocking the event loop."""
        loop = asyncio.get_running_loop()
        wake_up = loop.create_future()
        thread = threading.get_ident()

        def end_sleep() -> None:
            if not wake_up.done():
                wake_up.set_result(None)

        def callback() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is already closed
                if threading.get_ident() == thread and asyncio.current_task(loop) is not None:
                    end_sleep()
                else:
                    loop.call_soon_threadsafe(end_sleep)

        if self.is_notified and _watcher is not None:
            _watcher.read_always()
        if not self.add_callback(callback, wake_token):
            return
        alarm = loop.call_later(seconds, end_sleep)
        try:
            await wake_up
        finally:
            alarm.cancel()
            self.remove_callback(callback)

    def close(self) -> None:
        """End all sleeps and stop watching."""
        with self._mutex:
            self._closed = True
            if self._watcher is not None and self._watcher is _watcher:
                for number in self._watches.values():
                    _watcher.remove(number, self)
            self._watches.clear()
        self.wake()
        self.on_close(self)


def _after_fork_in_child() -> None:
    """Drop the parent's watcher, whose descriptor is shared and whose thread does not exist in the child."""
    global _watcher, _watcher_mutex
    _watcher_mutex = threading.Lock()
    _watcher = None


register_at_fork(after_in_child=_after_fork_in_child)
