"""Keeps the creation of an S3 file system apart from this process's S3 requests.

pyarrow's constructor waits until no request of any S3 file system is running, and pyarrow 27 holds the GIL meanwhile.
A silent bucket would therefore stop every thread. Waiting here first stops only the thread that needs the new client.
"""

import contextlib
import threading
import time
from collections.abc import Iterator

from jjq.base.forks import register_at_fork

_DRAIN_S = 1.0  # the longest that new requests are held back at a time
_OPEN_S = 4.0  # between such attempts
_WAIT_S = 60.0


class S3Lock:
    """A shared/exclusive lock. Any number of requests hold it together, as a context manager."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._changed = threading.Condition()
        self._running_requests = 0
        self._draining_threads = 0

    def __enter__(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._draining_threads, _DRAIN_S)
            self._running_requests += 1

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._running_requests -= 1
            if not self._running_requests:
                self._changed.notify_all()

    @contextlib.contextmanager
    def exclusive(self) -> Iterator[None]:
        """Wait until no request is running, and keep it so. Raises TimeoutError."""
        deadline = time.monotonic() + _WAIT_S
        with self._changed:
            while not (self._drain_locked() or self._changed.wait_for(lambda: not self._running_requests, _OPEN_S)):
                if time.monotonic() > deadline:
                    raise TimeoutError("NETWORK_CONNECTION: earlier S3 requests of this process have not ended")
            yield

    def _drain_locked(self) -> bool:
        self._draining_threads += 1
        try:
            return self._changed.wait_for(lambda: not self._running_requests, _DRAIN_S)
        finally:
            self._draining_threads -= 1
            self._changed.notify_all()


S3_LOCK = S3Lock()
register_at_fork(after_in_child=S3_LOCK.reset)
