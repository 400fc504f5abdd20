"""Gives a draft the sealed files of another topic without decoding them. They contain neither offsets nor a topic's ID."""

import uuid
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Protocol

from jjq.model import Segment, StagedFile, TopicRow

Fingerprint = tuple[int, ...]


def fingerprint(segment: Segment) -> Fingerprint:
    """Identifies the contents of a sealed file, in whichever topic it is."""
    return segment.length, segment.crc, segment.meta_crc, segment.min_ts, segment.max_ts


@dataclass(frozen=True, slots=True)
class AgedFile(StagedFile):
    """Copied records, which keep the time of their first append. Only the engine creates one."""

    appended_at: int | None  # None for the time of the commit


def with_append_time(file: StagedFile, appended_at: int | None) -> StagedFile:
    if type(file) is not StagedFile:
        return file
    return AgedFile(**{field.name: getattr(file, field.name) for field in fields(file)}, appended_at=appended_at)


def append_times(files: Sequence[StagedFile]) -> dict[str, int]:
    """By ID, the times that a commit gives to files in place of its own."""
    return {file.uuid: file.appended_at for file in files if isinstance(file, AgedFile) and file.appended_at}


@dataclass(frozen=True, slots=True)
class ReusedFile(AgedFile):
    """The file of another topic's segment, which a commit need not read. Only the engine creates one; clients cannot describe it."""

    source: Segment
    key: str | None = None  # of its pending row in `uploads`, if it has one

    @classmethod
    def of(cls, segment: Segment, draft: TopicRow, partition: int) -> ReusedFile:
        contents = segment.rows, segment.length, segment.crc, segment.meta_crc, draft.schema_version
        times = segment.min_ts, segment.max_ts, segment.appended_at
        return cls(draft.id, draft.name, partition, uuid.uuid4().hex, *contents, *times, segment)


class SegmentCopier(Protocol):
    """Gives `ReusedFile`s their own names: hard links, or aliases in a bucket. A file stays until its last name is gone."""

    def copy(self, source_id: str, reused_files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Durably stages copies of a topic's segments, and returns them, perhaps with new IDs.

        It leaves out those that are gone or cannot be copied as they are. After an error, nothing stays staged.
        """

    def record_committed(self, copies: Sequence[ReusedFile]) -> None:
        """Records the offsets of committed copies, as far as repair needs them."""

    def discard(self, copies: Sequence[ReusedFile]) -> None:
        """Removes the copies that no commit has taken."""

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        """By ID, the size of a topic's files that take no space because an earlier topic in the list has them too."""
