"""The base class of remote subscribers, channels and subscriptions."""

import asyncio
import contextlib
from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from jjq.api.handle import Handle
from jjq.client.connection import LostReply
from jjq.client.session import ClientSession
from jjq.errors import StoreClosed


class RemoteHandle(Handle):
    """A handle with a numbered counterpart in the broker.

    The broker creates it on first use, and closes it when this handle is closed or collected or the session expires.
    """

    def __init__(self, session: ClientSession, *args: Any, **settings: Any) -> None:
        super().__init__(session, *args, **settings)
        self._session = session
        self._handle = next(session.handle_numbers)
        self._has_sent_request = False
        self._lost_replies: list[LostReply] = []
        self._cancelled_requests: list[Future[object]] = []  # requests whose coroutines were cancelled

    def __del__(self) -> None:
        if getattr(self, "_has_sent_request", False) and not self._closed:
            self._session.abandoned_handles.append(self._handle)  # a finalizer must not wait for the broker

    @abstractmethod
    def _counterpart_args(self) -> dict[str, Any]:
        """The arguments from which the broker can create the counterpart."""

    def _act(self, name: str, wait_s: float = 0.0, **args: Any) -> Any:
        self._check_open()
        self._has_sent_request = True
        try:
            request_args = {"handle": self._handle, **self._counterpart_args(), **args}
            return self._session.connection.act(name, wait_s=wait_s, **request_args)
        except StoreClosed:
            self._check_open()  # prefer the local error if this process closed it
            raise

    def _take(self, name: str, wait_s: float, store_reply: Callable[[Any], object], **args: Any) -> None:
        """Runs a waiting action and passes its reply to `store_reply`; see `Connection.take`."""
        self._check_open()
        self._has_sent_request = True
        try:
            request_args = {"handle": self._handle, **self._counterpart_args(), "timeout": wait_s, **args}
            self._session.connection.take(name, request_args, wait_s, store_reply, self._lost_replies)
        except StoreClosed:
            self._check_open()
            raise

    async def _wait_once(self, prefetch: Callable[[float], object], wait: float) -> bool:
        """Awaits `prefetch(wait)` in a thread. `prefetch` sends one request and buffers its result for the next caller.

        If a cancelled coroutine's request is still running, that request is awaited instead, because it may take the
        record that a new request would wait for. Returns False in that case, in which an empty buffer does not prove
        that there are no records.
        """
        reused_request = self._cancelled_request()
        future = reused_request or self._session.executor.submit(prefetch, wait)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait if reused_request else None):
                    await asyncio.wrap_future(future)
        finally:
            if not future.done() and not future.cancel():
                self._cancelled_requests.append(future)
        return reused_request is None

    def _cancelled_request(self) -> Future[object] | None:
        while True:
            try:
                future = self._cancelled_requests.pop()
            except IndexError:
                return None
            if not future.done():
                return future

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._lost_replies.clear()
            self._session.connection.tell("close_handle", handle=self._handle)
