"""Lets the concurrent appends to different topics share a statement.

An append that finds no statement in flight is sent at once. The others wait briefly for that statement, and are then
sent together. The database skips a topic that fails or is locked. That topic's thread sends it again alone, and so
waits for the lock or gets the error by itself. Receipts make this repetition safe.
"""

import contextlib
import json
import threading
import time
from dataclasses import dataclass
from typing import Any

from jjq.errors import JjqError, StoreError
from jjq.postgres.driver import PostgresDriver
from jjq.storage.group_commit import GroupCommit

_WAIT_S = 0.01  # a statement that takes longer no longer holds back the next one
_MAX_BYTES = 64 << 10  # a larger append would delay the others, and gains little
_MAX_TOPICS = 48  # each is a subtransaction, and PostgreSQL slows down above 64 in a transaction


@dataclass(eq=False, slots=True)
class _TopicRequest:
    """One topic's arguments for the SQL function `append_topic`. `offset` becomes 0 once its group has been sent."""

    fields: dict[str, Any]
    bodies: bytearray
    result: dict[str, Any] | None = None
    may_be_written: bool = False
    size: int = 1
    offset: int = -1
    error: BaseException | None = None


class _ExpiringLock:
    """A lock that the next thread takes over once it has been held for `_WAIT_S`. Every wait for it has that limit.

    It only groups statements, so two holders do no harm. Neither does a holder that Ctrl-C keeps from releasing it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None
        self._expires_at = 0.0

    def locked(self) -> bool:
        return self._lock.locked()

    def __enter__(self) -> None:
        self._lock.acquire(timeout=max(0.0, self._expires_at - time.monotonic()))
        self._holder = threading.get_ident()
        self._expires_at = time.monotonic() + _WAIT_S

    def __exit__(self, *_: object) -> None:
        if self._holder == threading.get_ident():
            with contextlib.suppress(RuntimeError):  # the previous holder has released it after the takeover
                self._lock.release()


class SharedAppends:
    """Sends appends. Thread-safe. To keep their order, callers send one append at a time for each topic."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self._groups: GroupCommit[_TopicRequest] = GroupCommit(_ExpiringLock(), _MAX_TOPICS)

    def send(self, fields: dict[str, Any], bodies: bytearray) -> dict[str, Any]:
        """Commits one topic's append, and returns the result of the SQL function `append_topic`.

        A small append first tries to share a statement with other topics. If that gives no result, it is sent alone.
        """
        request = _TopicRequest(fields, bodies)
        if len(bodies) <= _MAX_BYTES:
            self._groups.submit(request, self._send_together)
        try:
            return request.result or self._send_alone(request)
        except JjqError as error:
            if not request.may_be_written or error.details.get("outcome") == "unknown":
                raise
            message = f"{error.message}; check whether an earlier attempt took effect before repeating the write"
            raise StoreError(message, outcome="unknown") from error

    def _send_alone(self, request: _TopicRequest) -> dict[str, Any]:
        return self._driver.call("append_topic", part=json.dumps(request.fields), bodies=request.bodies)

    def _send_together(self, requests: list[_TopicRequest]) -> None:
        """Sends several topics' appends in one statement, and sets each request's result.

        An `offset` of 0 tells `GroupCommit` that a request has been handled, and -1 that it has not.
        """
        if len(requests) == 1:
            requests[0].result = self._send_alone(requests[0])
            requests[0].offset = 0
            return
        # All processes lock the topics in this order.
        requests = sorted(requests, key=lambda request: request.fields["definition"]["id"])
        # Mark the requests first. If this thread is interrupted, the other threads then resend their own requests.
        for request in requests:
            request.offset = 0
            request.may_be_written = True
        try:
            reply = self._driver.call(
                "append_topics",
                parts=json.dumps([request.fields | {"length": len(request.bodies)} for request in requests]),
                bodies=b"".join(request.bodies for request in requests),
            )
        except JjqError:
            # The error concerns the whole store, and the driver has already retried, so all requests fail with it.
            for request in requests:
                request.offset = -1
            raise
        for request, result in zip(requests, reply["results"], strict=True):
            request.result, request.may_be_written = result, reply["attempts"] > 1
