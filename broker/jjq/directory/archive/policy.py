"""Decides which files to upload and which local copies to evict. Times are in microseconds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from jjq.catalog.uploads import LocalObject
from jjq.config import TopicConfig
from jjq.model import Segment

File = TypeVar("File", Segment, LocalObject)
Job = TypeVar("Job")
# A batch is large enough for requests to overlap, and small enough to finish soon after a request to stop.
_BATCH_FILES = 64
_BATCH_BYTES = 256 << 20


def to_upload(segments: Sequence[Segment], config: TopicConfig, settled_before: int | None) -> list[Segment]:
    """Returns the sealed segments of a partition that have no object.

    With `settled_before`, newer small segments at the end wait, because compaction is likely to merge them.
    """
    due = [each for each in segments if each.kind == "arrow" and each.key is None]
    if settled_before is not None:
        while due and due[-1].length < config.segment_bytes // 2 and due[-1].appended_at > settled_before:
            due.pop()
    return due


def evicts(config: TopicConfig) -> bool:
    return config.local_retention_us is not None or config.local_retention_bytes is not None


def to_evict(local: Sequence[File], config: TopicConfig, now: int) -> list[File]:
    """Returns the archived files beyond the local retention. `local` has the files on disk, oldest first."""
    age = config.local_retention_us
    size = config.local_retention_bytes
    excess = 0 if size is None else sum(each.length for each in local) - size
    chosen = []
    for each in local:
        if each.key is not None and (size == 0 or excess > 0 or (age is not None and each.appended_at < now - age)):
            chosen.append(each)
            excess -= each.length
    return chosen


def batches(jobs: Iterable[Job], size: Callable[[Job], int]) -> Iterator[list[Job]]:
    batch: list[Job] = []
    for job in jobs:
        batch.append(job)
        if len(batch) == _BATCH_FILES or sum(map(size, batch)) >= _BATCH_BYTES:
            yield batch
            batch = []
    if batch:
        yield batch
