"""Frees disk space for a writer that would otherwise be refused. It never drops a record that retention would keep."""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Callable

from jjq.engine.maintenance.run import Maintenance
from jjq.errors import JjqError
from jjq.storage.context import Context
from jjq.storage.space import Reclaim

_log = logging.getLogger("jjq.maintenance")

_BUSY_WAIT_S = 5.0  # for another run of maintenance, which frees space too
_POLL_S = 0.1


def reclaimer(context: Context) -> Reclaim:
    """Return the function that reclaims a store's space. It lets an unclosed store be garbage collected."""
    reference = weakref.ref(context)

    def reclaim(has_room: Callable[[], bool], stop: threading.Event) -> None:
        current = reference()
        if current is not None:
            _reclaim(current, has_room, stop)

    return reclaim


def _reclaim(context: Context, has_room: Callable[[], bool], stop: threading.Event) -> None:
    """Free space until there is room. Failures are not raised, because the writer reports the lack of space."""
    deadline = time.monotonic() + _BUSY_WAIT_S
    try:
        while True:
            with Maintenance(context, stop=stop) as work:
                work.remove_obsolete(has_room)
                if not work.report.busy:
                    work.make_room(has_room)
                    return
            if has_room() or time.monotonic() > deadline or stop.wait(_POLL_S):
                return
    except (JjqError, OSError) as error:
        if not context.closed:
            _log.warning("could not reclaim space in %s: %s", context.location, error)
