"""The thread that waits for all of a process's channels, and runs their dispatches in one transaction."""

import contextlib
import logging
import math
import threading
from collections.abc import Callable
from typing import Protocol

from jjq.base.clock import monotonic
from jjq.catalog.channel_requests import ChannelRequest, ChannelRequests
from jjq.system.notification import Listener, dispatch_unread

_IDLE_S = 2.0  # the thread ends after this long without waiting receives
_MAX_SLEEP_S = 3600.0  # `poll` refuses a timeout of more than 24 days
_log = logging.getLogger("jjq.channel")


class DispatchOwner(Protocol):
    def begin_shared_dispatch(self) -> tuple[list[ChannelRequest], Callable[[], None]] | None:
        """The requests of a dispatch and the function that ends it, or None if there is nothing to do here."""


class Dispatcher:
    """Runs the dispatches that are due. Thread-safe. Nothing in it waits for a channel's lock, a sync or a bucket."""

    def __init__(self, requests: ChannelRequests) -> None:
        self._requests = requests
        self._mutex = threading.RLock()
        self._due_times: dict[DispatchOwner, float] = {}
        self._watching_owners: set[DispatchOwner] = set()
        self._owners_with_acks: set[DispatchOwner] = set()  # their acknowledgements can join any transaction
        self._alarm = Listener(list)
        self._alarm.is_notified = True  # so its `sleep` reads the process's file events, if there are any
        self._thread: threading.Thread | None = None
        self._sleep: tuple[float, bool] | None = None  # when the current sleep ends, and whether it reads file events

    def call_at(self, owner: DispatchOwner, due_at: float, is_watching: bool, has_acks: bool) -> None:
        """Schedules an owner's next dispatch for the monotonic time `due_at`. Infinity cancels the dispatch."""
        with self._mutex:
            (self._watching_owners.add if is_watching else self._watching_owners.discard)(owner)
            (self._owners_with_acks.add if has_acks else self._owners_with_acks.discard)(owner)
            if due_at == math.inf:
                self._due_times.pop(owner, None)
                return
            self._due_times[owner] = due_at
            if self._thread is None or not self._thread.is_alive():
                self._sleep, self._thread = None, threading.Thread(target=self._run, name="jjq-dealer", daemon=True)
                self._thread.start()
            elif self._sleep is not None and (due_at < self._sleep[0] or (is_watching and not self._sleep[1])):
                # The thread would sleep too long, or would not see the file events that this owner needs.
                self._alarm.wake()
                self._sleep = None

    def _run(self) -> None:
        while self._wait():
            try:
                self._dispatch()
            except Exception:  # noqa: BLE001 - other channels still need the thread
                _log.exception("cannot dispatch the records of a channel")

    def _wait(self) -> bool:
        """Sleeps until a dispatch may be due. Returns False if the thread is no longer needed."""
        alarm = self._alarm
        with self._mutex:
            now = monotonic()
            token = alarm.token
            earliest_due_at = min(self._due_times.values(), default=now + _IDLE_S)
            wake_at = min(earliest_due_at, now + _MAX_SLEEP_S)
            _, is_watching = self._sleep = wake_at, bool(self._watching_owners)
        if wake_at > now and is_watching:
            alarm.sleep(token, wake_at - now)
        elif wake_at > now:  # file events stay unread, so appends do not wake a process that watches no channel
            alarm.wait(lambda: alarm.was_woken(token), wake_at - now)
        with self._mutex:
            self._sleep = None
            if not self._due_times and monotonic() >= now + _IDLE_S:
                self._thread = None
                return False
        dispatch_unread()
        return True

    def _dispatch(self) -> None:
        """Runs the due dispatches and all pending acknowledgements in one transaction."""
        with self._mutex:
            now = monotonic()
            if not (due_owners := [owner for owner, due_at in self._due_times.items() if due_at <= now]):
                return
            due_owners += self._owners_with_acks.difference(due_owners)
            # Cancel the schedules. Each owner schedules its next dispatch itself.
            for owner in due_owners:
                self.call_at(owner, math.inf, False, False)
        requests: list[ChannelRequest] = []
        with contextlib.ExitStack() as end_callbacks:
            for owner in due_owners:
                if (dispatch := owner.begin_shared_dispatch()) is not None:
                    requests += dispatch[0]
                    end_callbacks.callback(dispatch[1])
            if requests:
                self._requests.try_serve(requests)
