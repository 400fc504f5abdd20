"""What all the channel consumers of a store have in common within a process."""

from __future__ import annotations

import os
import weakref

from jjq.catalog.channel_requests import ChannelRequests
from jjq.catalog.rows import Driver


class OpenChannels:
    """Thread-safe."""

    def __init__(self, driver: Driver) -> None:
        self.requests = ChannelRequests(driver)


_instances: weakref.WeakValueDictionary[tuple[Driver, int], OpenChannels] = weakref.WeakValueDictionary()


def open_channels(driver: Driver) -> OpenChannels:
    """The instance for a catalog, which ends with its last consumer. A forked child gets a new one."""
    return _instances.setdefault((driver, os.getpid()), OpenChannels(driver))
