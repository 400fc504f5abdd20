"""The state of a topic that a version of the Delta table holds."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jjq.access.read_point import ReadPoint

_STATE_KEY = "jjq.position"


class ExportPosition(NamedTuple):
    """The state of a topic that an export has copied. The sequences are by partition.

    It is stored as JSON in each commit, so a new field needs a default.
    """

    origin: str  # identifies the table across corrections, replacements and renames
    topic_id: str = ""  # empty until the first rows are committed
    emptied_at: int = 0
    redacted_at: int = 0
    starts: Sequence[int] = ()
    ends: Sequence[int] = ()
    lineages: Sequence[int] = ()
    name: str = ""  # the value of the column `_topic`

    @property
    def records(self) -> int:
        return sum(self.ends) - sum(self.starts)

    def as_outdated(self) -> ExportPosition:
        """Return these offsets for a copy whose rows must be compared again. No topic extends it, in any release."""
        return self._replace(redacted_at=-1)

    def has_moved_back(self, earlier: ExportPosition, partition: int) -> bool:
        """Whether a recovery may have given some offsets of `earlier` to other records."""
        if self.topic_id != earlier.topic_id or partition >= len(earlier.ends):
            return False
        return self.lineages[partition] != earlier.lineages[partition] or self.ends[partition] < earlier.ends[partition]

    def extends(self, earlier: ExportPosition) -> bool:
        """Whether records have only been appended or have expired since `earlier`."""
        return (
            (self.topic_id, self.emptied_at, self.redacted_at)
            == (earlier.topic_id, earlier.emptied_at, earlier.redacted_at)
            and self.lineages[: len(earlier.lineages)] == earlier.lineages
            and all(new >= old for new, old in zip(self.starts, earlier.starts, strict=False))
            and all(new >= old for new, old in zip(self.ends, earlier.ends, strict=False))
        )

    def expired_since(self, earlier: ExportPosition) -> dict[int, int]:
        """The new start of each partition that has lost some of the records of `earlier`."""
        bounds = enumerate(zip(self.starts, earlier.starts, earlier.ends, strict=False))
        return {partition: start for partition, (start, old_start, end) in bounds if old_start < min(start, end)}

    def read_point(self, name: str) -> ReadPoint:
        return ReadPoint(self.topic_id, name, tuple(zip(self.ends, self.lineages, strict=True)), self.emptied_at)


class SavedState(NamedTuple):
    """What the description of each commit holds. `version` is that commit's.

    `ended_at` has the times at which partition values that the log may still name lost their last rows. Each commit
    carries them, because neither a file nor a removal shows that after another engine's checkpoint and vacuum.
    `exact_removals` is false for releases up to 0.13.0, whose removals could miss a file; see `direct_commit`.
    """

    position: ExportPosition
    version: int
    ended_at: Sequence[float] = ()
    exact_removals: bool = True

    @classmethod
    def from_description(cls, description: Mapping[str, Any]) -> SavedState | None:
        """Return the state, or None for the commit of another engine."""
        if _STATE_KEY not in description:
            return None
        document = json.loads(description[_STATE_KEY])
        position = ExportPosition(**{name: document[name] for name in ExportPosition._fields if name in document})
        return cls(position, document["version"], document.get("ended_at", ()), document.get("exact_removals", False))

    def description(self) -> dict[str, str]:
        document = {"version": self.version, "ended_at": self.ended_at, **self.position._asdict()}
        document["exact_removals"] = self.exact_removals
        return {_STATE_KEY: json.dumps(document)}
