"""Runs a store's maintenance periodically in background threads."""

import json
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from jjq.base.activity import MAINTENANCE
from jjq.base.clock import host
from jjq.base.threads import join_thread
from jjq.catalog.meta_keys import Meta
from jjq.engine.maintenance.failed_builds import FailedBuilds
from jjq.engine.maintenance.run import Maintenance, maintain
from jjq.errors import JjqError
from jjq.storage.context import Context

log = logging.getLogger("jjq.maintenance")

LAST_RUN = Meta.MAINTENANCE.key()
INTERVAL_S = 10.0
_QUIET_S = 300.0  # between the log lines of one outage
_THOROUGH_US = 3_600_000_000  # interval between runs that scan every file
_UNATTENDED_US = 600_000_000  # without a background run for this long, writers do all maintenance


class MaintenanceScheduler:
    """Maintains a store for as long as this process has it open.

    Across all processes, one run starts about every `INTERVAL_S`. Most runs check only changed partitions, and one
    per hour scans every file. The result of the latest run is saved in the catalog.

    In a shared store, a second thread moves records to the bucket whenever they cannot wait for the next run.
    """

    def __init__(self, context: Context) -> None:
        self._context = weakref.ref(context)  # lets an unclosed store be garbage collected
        self.is_wanted: Callable[[], bool] = lambda: True  # asked before each run
        self.is_delegated: Callable[[], bool] = lambda: False  # whether another process of this broker has the work
        self.measure_run: Callable[[], AbstractContextManager[None]] = nullcontext  # surrounds each run
        self._stopped = threading.Event()
        self._compacted_rows: dict[tuple[str, int], object] = {}
        self._failed_builds = FailedBuilds()
        self._has_errors = False  # in the last run that this process knows of
        self._run_began_at: float | None = None  # while a run is in progress
        self._has_logged_wait = False
        self._threads: list[threading.Thread] = []
        try:
            self._start("jjq-maintenance", self._maintain)
            if context.coordinator.shares_maintenance:
                self._start("jjq-sealing", self._seal)
        except RuntimeError:
            self.stop()
            raise

    def _start(self, name: str, step: Callable[[Context], None]) -> None:
        thread = threading.Thread(target=self._repeat, args=(step,), name=name, daemon=True)
        thread.start()
        self._threads.append(thread)

    @classmethod
    def try_start(cls, context: Context) -> MaintenanceScheduler | None:
        """Starts a scheduler.

        Returns None if no thread can start, as at interpreter shutdown. Other processes then do the work.
        """
        try:
            return cls(context)
        except RuntimeError as error:
            log.warning("cannot start background maintenance of %s: %s", context.location, error)
            return None

    def _repeat(self, step: Callable[[Context], None]) -> None:
        quiet_until = 0.0
        while not self._stopped.wait(INTERVAL_S):
            context = self._context()
            if context is None:
                return
            try:
                if self.is_delegated():
                    context.release_deleted()
                    context.release_removed_files()
                elif self.is_wanted():
                    with self.measure_run():
                        step(context)
                quiet_until = 0.0
            except (JjqError, OSError) as error:
                if not context.closed and time.monotonic() >= quiet_until:
                    log.warning("maintenance of %s failed, and will be tried again: %s", context.location, str(error))
                    quiet_until = time.monotonic() + _QUIET_S
            del context

    def _maintain(self, context: Context) -> None:
        self._run_began_at = time.monotonic()
        has_failed = True
        try:
            context.release_deleted()
            context.release_removed_files()
            self.run_if_due(context)
            has_failed = self._has_errors
        finally:
            MAINTENANCE.add(count=1, errors=has_failed)
            self._run_began_at = None

    def _seal(self, context: Context) -> None:
        """Seals segments once if this process's maintenance run is slow, and repeatedly while the backlog is urgent."""
        if self._awaits_upgrade(context):
            return
        is_late = (began_at := self._run_began_at) is not None and time.monotonic() - began_at > INTERVAL_S / 2
        while not self._stopped.is_set():
            with Maintenance(context, stop=self._stopped) as maintenance:
                if is_late or maintenance.is_backlog_urgent():
                    maintenance.seal()
            _log_errors(context, maintenance)
            if not maintenance.report.compacted:
                return
            is_late = False

    def _awaits_upgrade(self, context: Context) -> bool:
        """Whether the store has an earlier format. It then keeps it, so that a reader can go back to that release."""
        if not context.storage.lifecycle.has_earlier_format():
            return False
        if context.is_live and not self._has_logged_wait:
            self._has_logged_wait = True
            log.warning(
                "%s has the format of an earlier release, so its maintenance waits for a write or `jjq upgrade`",
                context.location,
            )
        return True

    def run_if_due(self, context: Context) -> bool:
        """Runs maintenance if it is due. Returns whether it ran."""
        if self._awaits_upgrade(context):
            return False
        if not context.is_live and context.storage.is_unwritten_copy():
            return False  # retention would empty a backup that is only being read
        context.is_live = True
        previous_run = last_run(context) or {}
        now = context.now_us()
        self._has_errors = "errors" in previous_run.get("did", {})
        # A time in the future means that the clock was set back, and is ignored.
        has_run_recently = 0 <= now - int(previous_run.get("at", 0)) < INTERVAL_S * 1_000_000 * 0.9
        if has_run_recently:
            return False
        thorough = not 0 <= now - int(previous_run.get("thorough_at", 0)) < _THOROUGH_US
        with Maintenance(context, stop=self._stopped, failed_builds=self._failed_builds) as maintenance:
            if maintenance.report.busy:
                return False
            maintenance.run(thorough=thorough, compacted_rows=self._compacted_rows)
            report = {name: value for name, value in maintenance.report.to_dict().items() if value}
        _log_errors(context, maintenance)
        self._has_errors = bool(maintenance.report.errors)
        if not maintenance.has_cleaned_up:
            # Only the process that cleans up saves its run, so that the last run's age reveals a stuck clean-up.
            return True
        ended_at = context.now_us()
        # In a shared store, runs that began later may have finished already.
        latest_run = last_run(context) or {}
        latest_at, thorough_at = (int(latest_run.get(name, 0)) for name in ("at", "thorough_at"))
        run_summary = {
            "at": latest_at if now < latest_at <= ended_at else now,
            "thorough_at": now if thorough else thorough_at,
            "took_us": ended_at - now,
            "host": host(),
            "pid": os.getpid(),
            "did": report,
        }
        context.catalog.set_meta(LAST_RUN, json.dumps(run_summary), durable=False)
        return True

    def is_alive(self) -> bool:
        return all(thread.is_alive() for thread in self._threads)

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            join_thread(thread)


def release_files_while_open(context: Context) -> None:
    """Frees the space of removed segments in a broker that leaves maintenance to other processes."""
    context_ref = weakref.ref(context)

    def repeat() -> None:
        while (live_context := context_ref()) is not None and not live_context.closed:
            live_context.release_removed_files()
            del live_context
            time.sleep(INTERVAL_S)

    threading.Thread(target=repeat, name="jjq-removed-files", daemon=True).start()


def _log_errors(context: Context, maintenance: Maintenance) -> None:
    for error in maintenance.report.errors:
        log.warning("maintenance of %s: %s", context.location, error)


def is_attended(context: Context) -> bool:
    """Whether this process runs background maintenance, or is a broker that leaves it to others."""
    return context.scheduler is not None or context.is_live


def reduce_backlog(context: Context) -> list[str]:
    """Moves records to the bucket for a waiting writer, and returns the errors.

    If no process maintains the store, the writer also does the rest of maintenance.
    """
    if not is_attended(context) and context.now_us() - (last_run(context) or {}).get("at", 0) > _UNATTENDED_US:
        report = maintain(context)
        if report.errors or not report.busy:
            return report.errors
    with Maintenance(context) as maintenance:
        maintenance.seal()
    return maintenance.report.errors


def last_run(context: Context) -> dict[str, Any] | None:
    """Returns the time (`at`, microseconds), process and results of the latest background run, if any."""
    text = context.catalog.meta(LAST_RUN)
    return None if text is None else dict(json.loads(text))
