"""Frees disk space for a writer that would otherwise be refused. It never drops a record that retention would keep."""

import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from jjq.engine.maintenance.run import Maintenance
from jjq.errors import JjqError
from jjq.storage.context import Context
from jjq.storage.space import Reclaim

_log = logging.getLogger("jjq.maintenance")

_BUSY_WAIT_S = 5.0  # for another run of maintenance, which frees space too
_POLL_S = 0.1
_QUICK_S = 1.0  # an attempt that fails after longer than this is not repeated at once


@dataclass
class _Pause:
    """Spaces out slow attempts that fail. It ends early if a topic's settings change, because that may be the remedy."""

    until: float = 0.0
    settings_by_topic: Mapping[str, object] | None = None


def reclaimer(context: Context) -> Reclaim:
    """Returns a function that reclaims a store's disk space.

    That function refers to the store weakly, so that an unclosed store can be garbage collected.
    """
    context_ref = weakref.ref(context)
    pause = _Pause()

    def reclaim(has_room: Callable[[], bool], stop: threading.Event) -> None:
        live_context = context_ref()
        if live_context is None:
            return
        try:
            _reclaim(live_context, has_room, stop, pause)
        except (JjqError, OSError) as error:  # the writer reports the lack of space
            if not live_context.closed:
                _log.warning("could not reclaim space in %s: %s", live_context.location, error)

    return reclaim


def _reclaim(context: Context, has_room: Callable[[], bool], stop: threading.Event, pause: _Pause) -> None:
    """Frees disk space until `has_room` returns True.

    A slow attempt that fails starts a `pause` of the same length, during which only obsolete files are removed.
    """
    started_at = time.monotonic()
    settings_by_topic = {topic.id: topic.stored for topic in context.catalog.awake_topics()}
    is_paused = started_at < pause.until and settings_by_topic == pause.settings_by_topic
    while True:
        with Maintenance(context, stop=stop) as maintenance:
            maintenance.remove_obsolete(has_room)
            if is_paused or stop.is_set() or has_room():
                return
            if not maintenance.report.busy:
                if maintenance.make_room(has_room):
                    return
                break
        if time.monotonic() > started_at + _BUSY_WAIT_S or stop.wait(_POLL_S):
            break
    duration_s = time.monotonic() - started_at
    if duration_s > _QUICK_S:
        pause.until = time.monotonic() + duration_s
        pause.settings_by_topic = settings_by_topic
