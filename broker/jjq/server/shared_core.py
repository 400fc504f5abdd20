"""Keeps the threads of many small requests on one core while the broker is busy.

They need the GIL for nearly all their work, so a second core cannot help them. It only lets a waiting thread take the GIL
at every system call of the running one. Bulk reads and writes have other threads, which keep all cores.
"""

import contextlib
import functools
import logging
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from jjq.system import syncs

_MIN_STREAMS = 8
_MIN_BATCHES = 200  # small ones from Kafka's producers, in one tick
_MIN_LOAD = 0.2  # in cores
_TICK_S = 1.0
_HELPERS = ("jjq-dealer", "jjq-wake")  # the engine's threads that take part in each delivery
# Makes each of this module's system calls. PR_SET_DUMPABLE comes first, so that a forbidden one leaves no core dump.
_PROBE = """
import ctypes, os
ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)
os.sched_setscheduler(0, os.sched_getscheduler(0), os.sched_param(0))
os.sched_setaffinity(0, os.sched_getaffinity(0))
"""
_batches: Counter[int] = Counter()  # by thread, since the last tick


def record_batch_work(count: int) -> None:
    """Include the calling thread for one tick, because it works on small batches. Only one thread counts each batch."""
    _batches[threading.get_native_id()] += count


class SharedCore:
    """Pins and unpins the request threads. Thread-safe.

    It does nothing unless it is started on Linux, with the default scheduling policy.
    """

    def __init__(self) -> None:
        self._members: set[int] = set()
        self._cores: set[int] = set()  # those of the process, while any thread may be confined
        self._stop = threading.Event()

    def start(self) -> None:
        if sys.platform == "linux":
            threading.Thread(target=self._run, name="jjq-shared-core", daemon=True).start()

    def stop(self) -> None:
        self._stop.set()

    @contextlib.contextmanager
    def include_thread(self) -> Iterator[None]:
        """Includes the calling thread for the duration of a stream."""
        self._members.add(thread := threading.get_native_id())
        try:
            yield
        finally:
            self._members.discard(thread)
            if cores := self._cores:
                _set_cores(thread, cores, is_confined=False)

    def _run(self) -> None:
        """At each tick, pin the request threads if many small requests keep the broker busy, and else unpin them."""
        cpu_s = time.process_time()
        is_stopped = False
        while not is_stopped:
            is_stopped = self._stop.wait(_TICK_S)
            last_cpu_s = cpu_s
            cpu_s = time.process_time()
            batches = dict.copy(_batches)
            _batches.clear()
            writers = set(batches) if sum(batches.values()) >= _MIN_BATCHES else set()
            is_busy = (
                bool(writers) or len(self._members) >= _MIN_STREAMS
            ) and cpu_s - last_cpu_s >= _MIN_LOAD * _TICK_S
            if sys.platform == "linux" and (self._cores or (is_busy and _may_schedule())):
                with contextlib.suppress(OSError):  # a sandbox may forbid it
                    if os.sched_getscheduler(0) != os.SCHED_OTHER:
                        return
                    self._assign_cores(os.sched_getaffinity(0), writers, is_busy and not is_stopped)

    def _assign_cores(self, cores: set[int], writers: set[int], is_busy: bool) -> None:
        """Pin the request threads to one core while the broker is busy, and give all other threads all `cores`.

        Other threads need that because a new thread inherits its parent's pinning. `writers` has the IDs of the threads
        that recently wrote small batches.
        """
        # Choose the core that this thread runs on, which is the `processor` field of its stat file. The kernel has just
        # woken this thread on an idle core if there is one, so the choice follows the machine's load.
        core = int(Path("/proc/thread-self/stat").read_bytes().rpartition(b")")[2].split()[36])
        helpers = {thread.native_id for thread in threading.enumerate() if thread.name in _HELPERS} | syncs.thread_ids()
        self._cores = cores
        # Unpin the members before listing the threads, because the list must include any that they have started.
        for member in () if is_busy else self._members.copy():
            _set_cores(member, cores, is_confined=False)
        for thread in map(int, os.listdir("/proc/self/task")):
            is_confined = is_busy and (thread in self._members or thread in helpers or thread in writers)
            _set_cores(thread, {core} if is_confined else cores, is_confined=is_confined)
        self._cores = cores if is_busy else set()


@functools.cache
def _may_schedule() -> bool:
    """Return whether this process may set the cores and policies of its threads.

    A system call filter can kill the caller instead of returning an error, so a child process tries the calls first.
    """
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        if b"\nSeccomp:\t0\n" not in Path("/proc/thread-self/status").read_bytes():
            probe = [sys.executable, "-I", "-S", "-c", _PROBE]
            subprocess.run(probe, check=True, timeout=30, stdin=subprocess.DEVNULL, capture_output=True)
        return True
    logging.getLogger("jjq.server").info("shared_core has no effect, because this process may not place its threads")
    return False


def _set_cores(thread: int, cores: set[int], *, is_confined: bool) -> None:
    """Pin a thread to cores, or unpin one that was pinned.

    A pinned thread gets the batch policy, which identifies it, and keeps it from preempting the holder of the GIL.
    """
    with contextlib.suppress(OSError):  # the thread has ended
        if sys.platform == "linux" and (is_confined or os.sched_getscheduler(thread) == os.SCHED_BATCH):
            os.sched_setscheduler(thread, os.SCHED_BATCH if is_confined else os.SCHED_OTHER, os.sched_param(0))
            os.sched_setaffinity(thread, cores)
