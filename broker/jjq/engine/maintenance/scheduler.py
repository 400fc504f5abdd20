"""Runs a store's maintenance periodically in a background thread."""

from __future__ import annotations

import json
import logging
import os
import threading
import weakref
from typing import Any

from jjq.base.clock import host
from jjq.engine.maintenance.run import Maintenance
from jjq.errors import JjqError
from jjq.storage.context import Context

log = logging.getLogger("jjq.maintenance")

LAST_RUN = "maintenance"  # key in the catalog's meta table
INTERVAL_S = 10.0
_THOROUGH_US = 3_600_000_000  # interval between runs that scan every file


class MaintenanceScheduler:
    """Maintains a store for as long as this process has it open.

    Across all processes, one run starts about every `INTERVAL_S`. Most runs check only changed partitions, and one
    per hour scans every file. The result of the latest run is saved in the catalog.
    """

    def __init__(self, context: Context) -> None:
        self._context = weakref.ref(context)  # lets an unclosed store be garbage collected
        self._stopped = threading.Event()
        self._seen: dict[tuple[str, int], object] = {}
        self._thread = threading.Thread(target=self._run, name="jjq-maintenance", daemon=True)
        self._thread.start()

    @classmethod
    def begun(cls, context: Context) -> MaintenanceScheduler | None:
        """Returns None if no thread can start, as at interpreter shutdown. Other processes then do the work."""
        try:
            return cls(context)
        except RuntimeError as error:
            log.warning("cannot start background maintenance of %s: %s", context.location, error)
            return None

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            context = self._context()
            if context is None:
                return
            try:
                context.release_deleted()
                self.turn(context)
            except (JjqError, OSError) as error:
                log.debug("maintenance of %s was postponed: %s", context.location, error)
            del context

    def turn(self, context: Context) -> bool:
        """Runs maintenance if it is due. Returns whether it ran."""
        if not context.is_live and context.storage.is_unwritten_copy():
            return False  # retention would empty a backup that is only being read
        context.is_live = True
        last = last_run(context) or {}
        now = context.now_us()
        # A time in the future means that the clock was set back, and is ignored.
        if 0 <= now - int(last.get("at", 0)) < INTERVAL_S * 1_000_000 * 0.9:
            return False
        thorough = not 0 <= now - int(last.get("thorough_at", 0)) < _THOROUGH_US
        with Maintenance(context, stop=self._stopped) as work:
            if work.report.busy:
                return False
            work.run(thorough=thorough, seen=self._seen)
            report = {name: value for name, value in work.report.to_dict().items() if value}
        note = {
            "at": now,
            "thorough_at": now if thorough else last.get("thorough_at", 0),
            "took_us": context.now_us() - now,
            "host": host(),
            "pid": os.getpid(),
            "did": report,
        }
        context.catalog.set_meta(LAST_RUN, json.dumps(note), durable=False)
        for error in work.report.errors:
            log.warning("maintenance of %s: %s", context.location, error)
        return True

    def stop(self) -> None:
        self._stopped.set()
        if self._thread is not threading.current_thread():
            self._thread.join()


def last_run(context: Context) -> dict[str, Any] | None:
    """Returns the time (`at`, microseconds), process and results of the latest background run, if any."""
    text = context.catalog.meta(LAST_RUN)
    return None if text is None else dict(json.loads(text))
