"""Detects commit manifests that overlap the files which a rebuild has already accepted."""

import bisect
from collections.abc import Sequence

from jjq.directory import sidecars

type PartitionId = tuple[str, int]  # topic id, partition


class OffsetClaims:
    """The offsets and files already claimed by stream files and accepted commits."""

    def __init__(self) -> None:
        self._file_ids: set[str] = set()
        self._stream_starts: dict[PartitionId, list[int]] = {}
        self._commit_ranges: dict[PartitionId, list[tuple[int, int]]] = {}

    def add_stream(self, partition_id: PartitionId, base_offset: int) -> None:
        bisect.insort(self._stream_starts.setdefault(partition_id, []), base_offset)

    def conflicts(self, linked_files: Sequence[sidecars.CommittedSegment]) -> bool:
        """Returns whether any of a commit's files conflicts with what has been claimed.

        A file conflicts if its ID is claimed, a stream file begins within its offsets, or it overlaps another commit.
        """
        for file in linked_files:
            partition_id = (file.topic_id, file.partition)
            segment = file.segment
            stream_starts = self._stream_starts.get(partition_id, [])
            ranges = self._commit_ranges.get(partition_id, [])
            index = bisect.bisect_left(stream_starts, segment.base)
            if segment.uuid in self._file_ids or (index < len(stream_starts) and stream_starts[index] < segment.end):
                return True
            index = bisect.bisect_left(ranges, (segment.end, 0))
            overlaps_commit = index and ranges[index - 1][1] > segment.base
            if overlaps_commit:
                return True
        return False

    def has_commit_from(self, partition_id: PartitionId, end: int) -> bool:
        """Whether a commit begins at or after an offset."""
        ranges = self._commit_ranges.get(partition_id, [])
        return bool(ranges) and ranges[-1][0] >= end

    def add_commit(self, linked_files: Sequence[sidecars.CommittedSegment]) -> None:
        for file in linked_files:
            self._file_ids.add(file.segment.uuid)
            bisect.insort(
                self._commit_ranges.setdefault((file.topic_id, file.partition), []),
                (file.segment.base, file.segment.end),
            )
