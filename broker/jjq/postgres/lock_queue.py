"""Lets one thread at a time wait in the database for a lock, so that the others take no pooled connection."""

import copy
import os
import threading
import weakref
from collections.abc import Callable, Hashable

from jjq.errors import JjqError


class LockQueue:
    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._failure: JjqError | None = None

    def wait[Result](self, take_lock: Callable[[], Result]) -> Result:
        """Calls `take_lock` once the earlier waiters have finished.

        If `take_lock` fails, the calls that are queued behind it raise the same error. Otherwise each of them would
        wait for its own timeout during an outage.
        """
        earlier_failure = self._failure
        with self._mutex:
            if self._failure is not None and self._failure is not earlier_failure:
                raise copy.copy(self._failure)
            try:
                return take_lock()
            except JjqError as error:
                self._failure = copy.copy(error)
                raise


_queues: weakref.WeakValueDictionary[tuple[int, Hashable], LockQueue] = weakref.WeakValueDictionary()


def queue_for(lock: Hashable) -> LockQueue:
    """Returns the queue for a lock. The queue ends with its last waiter. A forked child gets a new one."""
    return _queues.setdefault((os.getpid(), lock), LockQueue())
