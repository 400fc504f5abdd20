"""The state of a topic that a version of the Delta table holds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from jjq.access.read_point import ReadPoint


class Position(NamedTuple):
    """It is stored as JSON in each commit, so a new field needs a default. The sequences are by partition."""

    origin: str  # identifies the table across corrections, replacements and renames
    topic_id: str = ""  # empty until the first rows are committed
    emptied_at: int = 0
    redacted_at: int = 0
    starts: Sequence[int] = ()
    ends: Sequence[int] = ()
    lineages: Sequence[int] = ()

    def extends(self, earlier: Position) -> bool:
        """Whether records have only been appended or have expired since `earlier`."""
        return (
            (self.topic_id, self.emptied_at, self.redacted_at)
            == (earlier.topic_id, earlier.emptied_at, earlier.redacted_at)
            and self.lineages[: len(earlier.lineages)] == earlier.lineages
            and all(new >= old for new, old in zip(self.starts, earlier.starts, strict=False))
            and all(new >= old for new, old in zip(self.ends, earlier.ends, strict=False))
        )

    def expired_since(self, earlier: Position) -> dict[int, int]:
        """The new start of each partition that has lost some of the records of `earlier`."""
        bounds = enumerate(zip(self.starts, earlier.starts, earlier.ends, strict=False))
        return {partition: start for partition, (start, first, end) in bounds if first < min(start, end)}

    def read_point(self, name: str) -> ReadPoint:
        return ReadPoint(self.topic_id, name, tuple(zip(self.ends, self.lineages, strict=True)), self.emptied_at)
