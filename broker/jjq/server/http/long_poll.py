"""Long polling without a thread per waiting client."""

import asyncio
import contextlib
from collections.abc import Callable

from jjq.api.topic import Topic
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.http.requests import Request
from jjq.server.operations.internals import Wait, WaitLoop, internals
from jjq.system.notification import Listener

_POLL_S = 0.1  # without notifications


async def long_poll[PollResult](
    request: Request, topic: Topic, poll: Callable[[], PollResult], timeout: float
) -> PollResult:
    """Return the first non-empty result of `poll`, or an empty one after `timeout` seconds.

    `poll` runs in a thread whenever the topic changes. It is never cancelled, so records that it takes are
    not lost. Polling ends when the client disconnects or the broker stops.
    """
    first_result = await request.run(poll)
    if first_result or timeout <= 0:
        return first_result

    def authorized_poll() -> PollResult:
        # The token may have been revoked during the wait.
        request.caller.require(PERMISSION_FOR[request.operation.action or "read"], topic.name)
        return poll()

    return await poll_listener(request, internals(request.store).listen(lambda: [topic]), authorized_poll, timeout)


async def poll_listener[PollResult](
    request: Request, listener: Listener, poll: Callable[[], PollResult], timeout: float
) -> PollResult:
    """Call `poll` whenever `listener` reports a change, and return the first non-empty result.

    The last poll begins after the timeout, and its result may be empty. Waiting also ends if the client leaves. The
    listener is closed afterwards.
    """
    waiter = WaitLoop(listener, timeout, _POLL_S)
    last_result = list[PollResult]()
    client_gone = asyncio.ensure_future(request.wait_until_gone())
    client_gone.add_done_callback(lambda _: None if client_gone.cancelled() else waiter.stop())

    def attempt(_: Wait) -> PollResult:
        # Do not poll again for a client that has left, because the poll could consume records.
        if not (last_result and client_gone.done()):
            last_result[:] = [poll()]
        return last_result[0]

    try:
        return await waiter.until_in_thread(attempt, run=request.run)
    finally:
        client_gone.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await client_gone
        await request.run(listener.close)
