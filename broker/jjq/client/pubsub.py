"""A remote subscription. Messages wait in the broker until they are requested."""

import contextlib
import threading
from typing import Any

from jjq.api.consume.pubsub import Message, PubSub
from jjq.base.patterns import compile_glob
from jjq.client.handle import RemoteHandle
from jjq.client.session import ClientSession


class RemotePubSub(RemoteHandle, PubSub):
    """Resubscribes after a broker restart. Messages published in between are missed."""

    def __init__(self, session: ClientSession, **settings: Any) -> None:
        super().__init__(session, **settings)
        self._id: str | None = None
        self._fetching_threads: set[int] = set()  # the threads that are waiting for the broker

    @property
    def id(self) -> str | None:
        return self._id

    def _counterpart_args(self) -> dict[str, Any]:
        return {"interest": (self.names, self.patterns)}

    def _change(self, kind: str, name: str) -> None:
        self._id, names, patterns = self._act("change_subscription", kind=kind, names=[name])
        self._names, self._patterns = set(names), {pattern: compile_glob(pattern) for pattern in patterns}

    def _get_message(self, seconds: float | None) -> Message | None:
        for wait in self._session.connection.waits(seconds):
            self._fetch(wait)
            with contextlib.suppress(IndexError):
                return self._pending_messages.popleft()
        return None

    async def _prefetch(self) -> None:
        if not self._pending_messages:
            await self._wait_once(self._fetch, self._session.connection.wait_s(None))

    def _fetch(self, wait: float) -> None:
        self._check_open()
        try:
            with self._mutex:
                self._fetching_threads.add(threading.get_ident())
            if not self._pending_messages:
                self._request(wait)
        finally:
            self._fetching_threads.discard(threading.get_ident())

    def _buffer_next(self) -> Message | None:
        # The reply to a second request could arrive before that to the first.
        return None if self._fetching_threads else self._request(0.0)

    def _request(self, wait: float) -> Message | None:
        """Fetches the next message into the buffer, and returns it or None. Lost replies are fetched first."""
        message: Message | None = None

        def buffer_reply(reply: dict[str, Any]) -> None:
            nonlocal message
            self.dropped = max(self.dropped, reply["dropped"])
            if message := reply["message"]:
                self._pending_messages.append(message)

        while self._lost_replies and not message:
            self._take("get_message", 0.0, buffer_reply)
        if not message:
            self._take("get_message", wait, buffer_reply)
        return message

    def close(self) -> None:
        RemoteHandle.close(self)
        PubSub.close(self)
