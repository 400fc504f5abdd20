"""Remembers the sealed files that a redaction has searched, so that it reads each once, however many topics share it.

A file has other offsets in each topic, so positions within it are row numbers. This module does no I/O.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.model import Segment
from jjq.storage.contracts import OffsetRange
from jjq.storage.reused_files import Fingerprint


class FileKey(NamedTuple):
    """Segments with equal keys have the same matches, and the same redacted copy."""

    contents: Fingerprint
    rule: Hashable  # see `RedactionSelection.rule_for`


@dataclass(frozen=True)
class FileUse[Owner]:
    """One topic's use of a file: the redaction of that topic, and the file's position there."""

    owner: Owner
    partition: int
    base_offset: int


@dataclass
class SearchedFile[Owner]:
    """The matches in a file, and the uses of the file that have yet to be redacted."""

    rows: int
    matched_rows: pa.Array
    matched_ranges: list[tuple[int, int]]
    pending_uses: list[FileUse[Owner]] = field(default_factory=list)

    @classmethod
    def of(cls, segment: Segment, offsets: pa.Array, ranges: Sequence[OffsetRange]) -> SearchedFile[Owner]:
        """Describes a segment from the offsets of its matches, and the ranges that cover those."""
        row_ranges = [(start - segment.base, end - segment.base) for _, start, end in ranges]
        return cls(segment.rows, pc.subtract(offsets, segment.base), row_ranges)

    def offsets_in(self, use: FileUse[Owner]) -> pa.Array:
        return pc.add(self.matched_rows, use.base_offset)

    def ranges_in(self, use: FileUse[Owner]) -> list[OffsetRange]:
        base_offset = use.base_offset
        return [
            OffsetRange(use.partition, base_offset + start, base_offset + end) for start, end in self.matched_ranges
        ]
