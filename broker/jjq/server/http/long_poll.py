"""Long polling without a thread per waiting client."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import TypeVar

from jjq.api.topic import Topic
from jjq.server.auth.guard import NEEDS
from jjq.server.http.requests import Request
from jjq.server.operations.internals import internals
from jjq.system.notification import Listener

Found = TypeVar("Found")

_LONGEST_S = 5.0  # poll interval with notifications
_FALLBACK_POLL_S = 0.1  # poll interval without them


async def long_poll(request: Request, topic: Topic, poll: Callable[[], Found], timeout: float) -> Found:
    """Return the first non-empty result of `poll`, or an empty one after `timeout` seconds.

    `poll` runs in a thread whenever the topic changes. It is never cancelled, so records that it takes are
    not lost. Polling ends when the client disconnects or the broker stops.
    """
    found = await request.run(poll)
    if found or timeout <= 0:
        return found

    def authorized_poll() -> Found:
        # The token may have been revoked during the wait.
        request.caller.may(NEEDS[request.operation.action or "read"], topic.name)
        return poll()

    return await poll_listener(request, internals(request.store).listen(lambda: [topic]), authorized_poll, timeout)


async def poll_listener(
    request: Request,
    listener: Listener,
    poll: Callable[[], Found],
    timeout: float,
    longest: Callable[[], float] = lambda: _LONGEST_S,
) -> Found:
    """Like `long_poll` for any listener, which is closed afterwards. The last poll begins after the timeout."""
    until = time.monotonic() + timeout
    over = asyncio.ensure_future(request.gone())
    over.add_done_callback(lambda _: None if over.cancelled() else listener.wake())
    try:
        while True:
            is_last = time.monotonic() >= until
            armed, found = await request.run(lambda: (listener.arm(), poll()))
            left = max(0.0, until - time.monotonic())
            if found or is_last or over.done():
                return found
            pause = min(longest(), _LONGEST_S if listener.is_notified else _FALLBACK_POLL_S, left)
            await listener.sleep_async(armed, pause)
            if over.done():
                return found
    finally:
        over.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await over
        await request.run(listener.close)
