"""Limits how many requests of consumer groups use a directory's catalog at once.

Consumers that start together also commit together. With a thread each, they would leave the event loop a small share of the
GIL, and delay all records until the last had finished. The catalog takes one write at a time anyway.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

_TURNS = 2  # one can prepare its write while the other syncs
_PATIENCE_S = 0.05  # a request that takes longer is waiting for something, and no longer holds back the others


class CatalogTurns:
    """Used from the event loop."""

    def __init__(self) -> None:
        self._free_turns = asyncio.Semaphore(_TURNS)

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        await self._free_turns.acquire()
        with contextlib.ExitStack() as turn:
            turn.callback(self._free_turns.release)
            timer = asyncio.get_running_loop().call_later(_PATIENCE_S, turn.close)
            turn.callback(timer.cancel)
            yield
