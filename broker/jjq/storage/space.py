"""The space that a store takes, and the space that it has left."""

import contextlib
import enum
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, Protocol

from jjq.catalog.rows import Driver

# Frees space until the given test passes, nothing more can be freed, or the event is set.
# Obsolete files are removed even if the event is already set.
type Reclaim = Callable[[Callable[[], bool], threading.Event], None]


class WritePurpose(enum.Enum):
    """Why a thread writes. Each value is the share of the disk's margin that such a write must leave free.

    Retention waits for pipes and for rejected jobs. If their backlog has filled the disk, only their writes can free it.
    """

    GROWTH = 1.0  # new records, and snapshots that only speed up reads
    PIPE = 0.5
    DEAD_LETTERS = 0.25
    REWRITE = 0.125  # the rest is for the catalog


PURPOSE = ContextVar[WritePurpose]("purpose")


@contextlib.contextmanager
def writing_for(purpose: WritePurpose) -> Iterator[None]:
    """Set how much of the margin this thread's writes may use."""
    token = PURPOSE.set(purpose)
    try:
        yield
    finally:
        PURPOSE.reset(token)


def writing_for_pipe() -> contextlib.AbstractContextManager[None]:
    """Let a pipe's writes use some of the space that producers leave free."""
    return writing_for(WritePurpose.PIPE)


class Space(Protocol):
    """The free space on the disks of a directory store."""

    reclaim: Reclaim | None  # called before a write is refused

    def remove_obsolete(self) -> None:
        """Remove all obsolete files now. The caller may hold the maintenance lock, but no partition lock."""

    def hold_writers(self) -> None:
        """Make the writers of all processes wait, as on a full disk. The caller holds the maintenance lock."""

    def release_writers(self) -> None:
        """End any hold, including that of a process that has died. The caller holds the maintenance lock."""

    def is_short(self) -> bool:
        """Whether a disk has so little room that obsolete files should not wait."""

    def is_exhausted(self) -> bool:
        """Whether a disk has so little room that new records are refused."""

    def is_full(self, directory: Path) -> bool:
        """Whether a directory's disk refuses large writes, which are those of the size of its margin."""

    def room_for_rewrite(self, directory: Path) -> int:
        """The bytes that a file which replaces others may take in a directory."""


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
