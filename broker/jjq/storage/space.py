"""The space that a store takes, and the space that it has left."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import NamedTuple, Protocol

from jjq.catalog.rows import Driver

# Frees space until the given test passes, nothing more can be freed, or the event is set.
Reclaim = Callable[[Callable[[], bool], threading.Event], None]

IS_DRAINING = ContextVar("is_draining", default=False)


@contextlib.contextmanager
def draining() -> Iterator[None]:
    """Let this thread's writes use some of the space that producers leave free.

    It is for a consumer that must write to advance. If its backlog has filled the disk, nothing else can free that.
    """
    token = IS_DRAINING.set(True)
    try:
        yield
    finally:
        IS_DRAINING.reset(token)


class Space(Protocol):
    """The free space on the disks of a directory store."""

    reclaim: Reclaim | None  # called before a write is refused

    def is_short(self) -> bool:
        """Whether a disk has so little room that obsolete files should not wait."""

    def is_exhausted(self) -> bool:
        """Whether a disk has so little room that new records are refused."""


class Usage(NamedTuple):
    """The bytes on a disk or in a bucket, by their purpose."""

    records_bytes: int  # with large objects
    snapshot_bytes: int
    replaced_bytes: int  # of replaced topics and drafts, unless a current topic has the same files
    obsolete_bytes: int  # awaiting deletion
    other_bytes: int


class StoreUsage(NamedTuple):
    disk: Usage | None
    bucket: Usage | None


def bucket_usage(driver: Driver) -> Usage:
    """Add up the objects that the catalog lists, with one statement and no request to the bucket."""
    sizes = dict.fromkeys(Usage._fields, 0)
    for purpose, size in driver.rows("bucket_usage"):
        sizes[purpose] += int(size or 0)
    return Usage(**sizes)
