"""What a process's channels share: their transactions, their dispatcher, and one periodic check of the catalog."""

import copy
import math
import os
import threading
import weakref
from collections.abc import Hashable
from typing import NamedTuple

from jjq.base.clock import monotonic
from jjq.catalog.channel_requests import ChannelRequests
from jjq.catalog.leases import NEVER
from jjq.catalog.rows import Driver
from jjq.engine.channels.dispatcher import Dispatcher, DispatchOwner
from jjq.errors import JjqError


class ChannelSummary(NamedTuple):
    """What can change in a channel without a notification, or if one is lost."""

    paused: bool
    partitions: int
    next_due: int
    holders: set[str]  # consumers with records in flight; emptied once they have been checked


class ChannelSurvey(NamedTuple):
    began_at: float  # a `time.monotonic`
    channels: dict[int, ChannelSummary]


class OpenChannels:
    """The state that a process's channels in one store share. Thread-safe."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.requests = ChannelRequests(driver)
        self.dispatcher = Dispatcher(self.requests)
        self.owners: weakref.WeakValueDictionary[Hashable, DispatchOwner] = weakref.WeakValueDictionary()
        self.owners_lock = threading.RLock()  # guards `owners` and their consumers
        self._mutex = threading.RLock()
        self._survey = ChannelSurvey(-math.inf, {})
        self._ids = range(0)
        self._failure: JjqError | None = None

    def survey(self, channel_id: int, max_age_s: float) -> ChannelSurvey:
        """Returns recent summaries of this channel and all channels requested earlier, except deleted ones.

        The catalog is queried only if the cached survey is older than `max_age_s` or does not cover `channel_id`.
        """
        stale_before = monotonic() - max_age_s
        earlier_failure = self._failure
        with self._mutex:
            if self._survey.began_at > stale_before and channel_id in self._ids:
                return self._survey
            if self._failure is not None and self._failure is not earlier_failure:
                # A query failed while this thread waited. Share its error, or each thread would wait out the outage.
                raise copy.copy(self._failure)
            bounds = (channel_id, *self._ids[:1], *self._ids[-1:])
            began_at = monotonic()
            try:
                rows = self._driver.rows("channel_summaries", first=min(bounds), last=max(bounds))
            except JjqError as error:
                self._failure = copy.copy(error)
                raise
            channels = {
                channel_id: ChannelSummary(
                    bool(paused), partitions, NEVER if due_at is None else due_at, set((holders or "").split())
                )
                for channel_id, paused, partitions, due_at, holders in rows
            }
            self._survey, self._ids = ChannelSurvey(began_at, channels), range(min(bounds), max(bounds) + 1)
            return self._survey


_instances: weakref.WeakValueDictionary[tuple[Driver, int], OpenChannels] = weakref.WeakValueDictionary()


def open_channels(driver: Driver) -> OpenChannels:
    """The instance for a catalog, which ends with its last consumer. A forked child gets a new one."""
    key = driver, os.getpid()
    return _instances.get(key) or _instances.setdefault(key, OpenChannels(driver))
