"""Updates the tail cache for all of an event loop's ready consumers in one call of one thread."""

import asyncio
import contextlib
from collections.abc import Iterable

from jjq.errors import JjqError
from jjq.server.operations.internals import ReaderPosition, Wait, tail_caches_of
from jjq.store import Store

_PATIENCE_S = 1.0  # after this, consumers stop waiting for an update that hangs


class SharedPolls:
    """The consumers that arrive during an update share the next one. Only for its event loop's thread."""

    def __init__(self, store: Store) -> None:
        self._tail_caches = tail_caches_of(store)
        self._positions: list[ReaderPosition] = []
        self._waits: list[Wait] = []
        self._done = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def update(self, positions: Iterable[ReaderPosition], wait: Wait) -> None:
        """Update the tail cache, so that reading it usually need not block.

        Errors are ignored here. The caller's own read finds them.
        """
        self._positions.extend(positions)
        self._waits.append(wait)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        await self._done.wait()

    async def _run(self) -> None:
        while self._waits:
            positions = self._positions
            waits = self._waits
            update_done = self._done
            self._positions, self._waits, self._done = [], [], asyncio.Event()
            strictest_wait = Wait(max(wait.started_at for wait in waits), any(wait.is_last for wait in waits))
            try:
                with contextlib.suppress(JjqError, TimeoutError):
                    async with asyncio.timeout(_PATIENCE_S):
                        await asyncio.to_thread(self._tail_caches.find_unread, positions, strictest_wait)
            finally:
                update_done.set()
