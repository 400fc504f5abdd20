"""Decides which files to upload and which local copies to evict. Times are in microseconds."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from jjq.catalog.uploads import LocalObject
from jjq.config import TopicConfig
from jjq.model import Segment

# A batch is large enough for requests to overlap, and small enough to finish soon after a request to stop.
_BATCH_FILES = 64
_BATCH_BYTES = 256 << 20


def select_uploads(segments: Sequence[Segment], config: TopicConfig, settled_before: int | None) -> list[Segment]:
    """Returns a partition's sealed segments that have not been uploaded yet.

    Small segments at the end that were appended after `settled_before` are left out, because compaction is likely to
    merge them.
    """
    due_segments = [segment for segment in segments if segment.kind == "arrow" and segment.key is None]
    if settled_before is not None:
        while (
            due_segments
            and due_segments[-1].length < config.roll_bytes // 2
            and due_segments[-1].appended_at > settled_before
        ):
            due_segments.pop()
    return due_segments


def evicts(config: TopicConfig) -> bool:
    return config.local_retention_us is not None or config.local_retention_bytes is not None


def select_evictions[File: (Segment, LocalObject)](
    local_files: Sequence[File], config: TopicConfig, now: int
) -> list[File]:
    """Returns the archived files beyond the local retention. `local_files` has the files on disk, oldest first."""
    max_age_us = config.local_retention_us
    max_bytes = config.local_retention_bytes
    excess_bytes = 0 if max_bytes is None else sum(file.length for file in local_files) - max_bytes
    evictable_files = []
    for file in local_files:
        is_too_old = max_age_us is not None and file.appended_at < now - max_age_us
        if file.key is not None and (max_bytes == 0 or excess_bytes > 0 or is_too_old):
            evictable_files.append(file)
            excess_bytes -= file.length
    return evictable_files


def next_work_at[File: (Segment, LocalObject)](
    local_files: Sequence[File], config: TopicConfig, now: int
) -> int | None:
    """Returns when one of the files is next due for an upload or an eviction, if ever."""
    if any(file.key is None for file in local_files) or select_evictions(local_files, config, now):
        return now
    if config.local_retention_us is None or not local_files:
        return None
    return min(file.appended_at for file in local_files) + config.local_retention_us + 1


def batches[Job](jobs: Iterable[Job], size: Callable[[Job], int]) -> Iterator[list[Job]]:
    batch: list[Job] = []
    for job in jobs:
        batch.append(job)
        if len(batch) == _BATCH_FILES or sum(map(size, batch)) >= _BATCH_BYTES:
            yield batch
            batch = []
    if batch:
        yield batch
