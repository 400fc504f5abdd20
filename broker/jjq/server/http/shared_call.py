"""Blocking calls for monitoring, which must work while an outage occupies every worker thread."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


def in_own_thread[Result](call: Callable[[], Result]) -> asyncio.Future[Result]:
    thread = ThreadPoolExecutor(1, "jjq-monitoring")
    try:
        return asyncio.wrap_future(thread.submit(call))
    finally:
        thread.shutdown(wait=False)


class SharedCall[Result]:
    """Concurrent callers share one call, so one that hangs holds only one thread. Used from one event loop."""

    def __init__(self, call: Callable[[], Result]) -> None:
        self._call = call
        self._ended_at = 0.0
        self._future: asyncio.Future[Result] | None = None

    async def result(self, fresh_s: float) -> Result:
        """Return the call's result, reusing one that is at most `fresh_s` old."""
        if self._future is None or (self._future.done() and time.monotonic() - self._ended_at > fresh_s):
            self._future = in_own_thread(self._run)
            self._future.add_done_callback(asyncio.Future.exception)  # all callers may have given up
        return await asyncio.shield(self._future)  # one disconnect must not cancel it for the others

    def _run(self) -> Result:
        result = self._call()
        self._ended_at = time.monotonic()
        return result
