"""The headers with which Spark's sink tells a pipe whether a dead letter can be retried."""

import json
from typing import NamedTuple

POSITION_HEADER = "jjq-dead-position"
TRUNCATED_HEADER = "jjq-dead-truncated"


class TargetPosition(NamedTuple):
    """The end offsets of a keyed topic before the commit that left a row out. `origin` is the table's ID."""

    origin: str
    topic_id: str
    end_offsets: list[int]

    def to_header(self) -> bytes:
        return json.dumps(self._asdict(), separators=(",", ":")).encode()

    @classmethod
    def from_header(cls, value: bytes | None) -> TargetPosition | None:
        """Returns None for a missing or malformed header."""
        try:
            fields = json.loads(value or b"")
            end_offsets = [int(offset) for offset in fields["end_offsets"]]
            return cls(str(fields["origin"]), str(fields["topic_id"]), end_offsets)
        except ValueError, LookupError, TypeError, OverflowError, RecursionError:
            return None

    def end_of(self, partition: int) -> int:
        return self.end_offsets[partition] if partition < len(self.end_offsets) else 0
