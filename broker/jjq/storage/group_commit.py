"""Group commit: threads that append at the same time share one write and one sync.

The first thread to arrive opens a group and waits for the log's mutex. Later threads join that group until it is
full or its write starts, and then wait for the group's lock. Every lock is held by a `with` block and each thread
works out its own result, so an interrupted thread has nothing to hand over and cannot leave the others waiting.
"""

import copy
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

from jjq.errors import JjqError, StoreError

_GROUP_BYTES = 32 << 20


class _WriteRequest(Protocol):
    size: int
    offset: int  # negative until it is written
    error: BaseException | None


class _Mutex(AbstractContextManager[object, None], Protocol):
    def locked(self) -> bool: ...


class _Group[Request: _WriteRequest]:
    def __init__(self) -> None:
        self.lock = threading.Lock()  # held by the thread that opened the group, until it is done
        self.requests: list[Request] = []
        self.size = 0
        self.started = False
        self.error: JjqError | None = None


class GroupCommit[Request: _WriteRequest]:
    """Groups the concurrent requests for one log: a partition of a directory, or a topic of a shared store."""

    def __init__(self, mutex: _Mutex, max_size: int | None = None) -> None:
        self._mutex = mutex
        self._max_size = max_size
        self._lock = threading.Lock()  # guards `_open_group` and the members of groups
        self._open_group: _Group[Request] | None = None

    def is_idle(self) -> bool:
        """Whether a request would be written alone. This is a hint: writing still requires the mutex."""
        return self._open_group is None and not self._mutex.locked()

    def submit(self, request: Request, write: Callable[[list[Request]], None]) -> None:
        """Return once the request is written, or raise its error.

        `write` runs under the mutex. It sets `offset` or `error` on each request, or raises for the whole group.
        """
        group = self._attempt(request, write)
        while not group.started:  # the thread that opened the group was interrupted before writing anything
            group = self._attempt(request, write)
        if request.offset >= 0:
            return
        if request.error is not None:
            raise request.error
        if group.error is not None:
            raise copy.copy(group.error) from group.error  # each thread needs its own traceback
        raise StoreError(
            "the thread writing this push was interrupted; check whether the records were written before retrying",
            outcome="unknown",
        )

    def _attempt(self, request: Request, write: Callable[[list[Request]], None]) -> _Group[Request]:
        """Join the open group and wait for it, or open a group and write it."""
        new_group: _Group[Request] = _Group()
        group = new_group
        try:
            with new_group.lock:
                with self._lock:
                    if self._open_group is None or self._open_group.size + request.size > (
                        self._max_size or _GROUP_BYTES
                    ):
                        self._open_group = new_group
                    group = self._open_group
                    group.size += request.size
                    group.requests.append(request)
                if group is new_group:
                    self._write(group, write)
                    return group
            with group.lock:
                if not group.started:
                    self._close(group, started=False)
            return group
        except BaseException:
            with self._lock:  # an abandoned request must not be written later
                if not group.started and request in group.requests:
                    group.requests.remove(request)
            raise

    def _write(self, group: _Group[Request], write: Callable[[list[Request]], None]) -> None:
        with self._mutex:
            self._close(group, started=True)
            try:
                write(group.requests)
            except JjqError as error:  # anything else may come from a signal handler and concerns only this thread
                group.error = error
                raise

    def _close(self, group: _Group[Request], *, started: bool) -> None:
        with self._lock:
            if self._open_group is group:
                self._open_group = None
            group.started = started
