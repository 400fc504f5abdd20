"""On-demand health checks of the disk or database, the supply of file descriptors and the worker threads."""

import asyncio
import contextlib
import logging
import threading
import time
from typing import NamedTuple

from jjq.base.urls import is_database_url
from jjq.errors import JjqError
from jjq.server.open_files import is_out_of_files
from jjq.server.operations.internals import internals
from jjq.server.operations.redaction import without_paths
from jjq.store import Store

_FRESH_S = 1.0  # results are cached, so frequent probes are cheap
_PATIENCE_S = 5.0  # a slower check counts as failed

log = logging.getLogger("jjq.server.http")


class HealthVerdict(NamedTuple):
    ok: bool
    reason: str  # why it is unhealthy, or else a warning or nothing


_NO_THREADS = HealthVerdict(False, "the broker cannot start a thread; check its memory and process limits")


class HealthChecker:
    """Used from one event loop. The probe has its own thread, so a hung disk cannot block the workers."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._is_shared_store = is_database_url(store.location)
        self._last_verdict = HealthVerdict(True, "")
        self._checked_at = 0.0
        self._running_probe: asyncio.Future[HealthVerdict] | None = None

    async def check(self) -> HealthVerdict:
        """Whether the broker can serve requests."""
        verdict = await self._check_store()
        workers = await check_workers() if verdict.ok else verdict
        return verdict if workers.ok else workers

    async def check_alive(self) -> HealthVerdict:
        """Whether the broker responds, or else needs a restart."""
        workers = await check_workers()
        # Workers of a shared store all wait during an outage of the database or bucket, which a restart cannot end.
        return HealthVerdict(True, workers.reason) if self._is_shared_store and workers is not _NO_THREADS else workers

    async def _check_store(self) -> HealthVerdict:
        """Return the store's health. A recent verdict is reused, and concurrent callers share one probe."""
        if time.monotonic() - self._checked_at < _FRESH_S:
            return self._last_verdict
        if self._running_probe is None:
            future = asyncio.get_running_loop().create_future()
            try:
                threading.Thread(target=self._run, args=(future,), name="jjq-health", daemon=True).start()
            except RuntimeError:
                return _NO_THREADS
            self._running_probe = future
        try:
            async with asyncio.timeout(_PATIENCE_S):
                return await asyncio.shield(self._running_probe)
        except TimeoutError:
            storage = "database" if self._is_shared_store else "disk"
            return HealthVerdict(False, f"the {storage} has not responded for {_PATIENCE_S:.0f} seconds")

    def _run(self, future: asyncio.Future[HealthVerdict]) -> None:
        verdict = probe(self._store)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            future.get_loop().call_soon_threadsafe(self._record_verdict, future, verdict)

    def _record_verdict(self, future: asyncio.Future[HealthVerdict], verdict: HealthVerdict) -> None:
        if verdict.ok != self._last_verdict.ok:
            if verdict.ok:
                log.warning("the store is healthy again")
            else:
                log.error("the store is unhealthy: %s", verdict.reason)
        self._last_verdict, self._checked_at, self._running_probe = verdict, time.monotonic(), None
        if not future.done():
            future.set_result(verdict)


async def check_workers() -> HealthVerdict:
    """Whether the thread pool that serves requests, which is the event loop's default executor, still runs calls."""
    try:
        async with asyncio.timeout(_PATIENCE_S):
            return await asyncio.to_thread(HealthVerdict, True, "")
    except TimeoutError:
        return HealthVerdict(False, f"no worker thread has been available for {_PATIENCE_S:.0f} seconds")
    except RuntimeError:
        return _NO_THREADS


def probe(store: Store) -> HealthVerdict:
    if is_out_of_files():
        return HealthVerdict(False, "the broker has too many open files; raise `ulimit -n` or lower max_connections")
    try:
        internals(store).probe()
        if internals(store).cold_warning():  # this route needs no token, so it gives no details
            return HealthVerdict(True, "maintenance of the cold store is failing; see `jjq cold status`")
    except OSError as error:
        return HealthVerdict(False, f"a write to the store failed: {error.strerror or type(error).__name__}")
    except JjqError as error:
        return HealthVerdict(False, without_paths(error.message, store.location))
    except Exception as error:  # noqa: BLE001 - any failure means unhealthy
        return HealthVerdict(False, f"the store cannot be used: {type(error).__name__}")
    return HealthVerdict(True, "")
