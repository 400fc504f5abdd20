"""What a process's channel consumers share: their transactions, and one periodic check of the catalog."""

from __future__ import annotations

import copy
import math
import os
import threading
import time
import weakref
from collections.abc import Generator, Sequence
from typing import NamedTuple, TypeVar

from jjq.base.blocking import WouldBlock
from jjq.catalog.channel_requests import ChannelRequests, Request
from jjq.catalog.leases import NEVER
from jjq.catalog.rows import Driver
from jjq.errors import JjqError

Result = TypeVar("Result")
# A call that yields its requests to the catalog, so that one thread can serve those of many calls together.
Steps = Generator[Request, None, Result]


class Summary(NamedTuple):
    """What can change in a channel without a notification, or if one is lost."""

    paused: bool
    partitions: int
    next_due: int
    holders: set[str]  # consumers with records in flight; the first consumer to check that one is alive removes it


class Survey(NamedTuple):
    began: float  # a `time.monotonic`
    channels: dict[int, Summary]


class OpenChannels:
    """Thread-safe."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self.requests = driver, ChannelRequests(driver)
        self._mutex = threading.RLock()
        self._survey, self._ids = Survey(-math.inf, {}), range(0)
        self._failure: JjqError | None = None

    def survey(self, channel_id: int, max_age_s: float) -> Survey:
        """The summaries of all the channels that have been asked for, except deleted ones."""
        oldest, earlier_failure = time.monotonic() - max_age_s, self._failure
        with self._mutex:
            if self._survey.began > oldest and channel_id in self._ids:
                return self._survey
            if self._failure is not None and self._failure is not earlier_failure:
                raise copy.copy(self._failure)  # or each caller would wait out an outage in turn
            bounds, began = (channel_id, *self._ids[:1], *self._ids[-1:]), time.monotonic()
            try:
                rows = self._driver.rows("channel_summaries", first=min(bounds), last=max(bounds))
            except JjqError as error:
                self._failure = copy.copy(error)
                raise
            channels = {
                number: Summary(bool(paused), partitions, NEVER if due is None else due, set((holders or "").split()))
                for number, paused, partitions, due, holders in rows
            }
            self._survey, self._ids = Survey(began, channels), range(min(bounds), max(bounds) + 1)
            return self._survey

    def run(self, call: Steps[Result]) -> Result:
        """Runs one call. All its requests are served."""
        while True:
            try:
                request = next(call)
            except StopIteration as end:
                result: Result = end.value
                return result
            self.requests.serve(request)

    def run_together(self, calls: Sequence[Steps[Result]]) -> list[Result | BaseException]:
        """The result or error of each call. A request that would hold up the others is left unserved."""
        results: dict[Steps[Result], Result | BaseException] = {}
        try:
            while running := [call for call in calls if call not in results]:
                requests = []
                for call in running:
                    try:
                        requests.append(next(call))
                    except StopIteration as end:
                        results[call] = end.value
                    except (Exception, WouldBlock) as error:  # noqa: BLE001 - it is returned
                        results[call] = error
                if requests:
                    self.requests.try_serve(requests)
        finally:
            for call in calls:
                call.close()  # it may hold a lock, which only this thread can release
        return [results[call] for call in calls]


_instances: weakref.WeakValueDictionary[tuple[Driver, int], OpenChannels] = weakref.WeakValueDictionary()


def open_channels(driver: Driver) -> OpenChannels:
    """The instance for a catalog, which ends with its last consumer. A forked child gets a new one."""
    return _instances.setdefault((driver, os.getpid()), OpenChannels(driver))
