"""The results that differ on purpose from the last release's recordings. Empty the list when you pin a release.

Each change names its upgrade step in the changelog. If a probe can no longer run at all, because a call is now refused,
follow the upgrade step in the probe, and record it again.
"""

from typing import Any, NamedTuple

REMOVED = "<removed>"  # the new value of a key that no longer exists


class IntendedChange(NamedTuple):
    """One value that the probes now observe instead of the recorded one."""

    upgrade_step: str  # words of that step, in the changelog's open section
    recording_name: str
    path: tuple[str | int, ...]  # the keys and indexes that lead to the value
    released_value: Any
    new_value: Any

    def apply(self, recording: Any) -> None:
        """Put the new value in place of the released one, which the recording must have."""
        *parent_keys, last_key = self.path
        parent = recording
        for key in parent_keys:
            parent = parent[key]
        if parent[last_key] != self.released_value:
            raise ValueError(f"{self.path} was recorded as {parent[last_key]!r}, not as {self.released_value!r}")
        if self.new_value == REMOVED:
            del parent[last_key]
        else:
            parent[last_key] = self.new_value


_PROTOCOL_STEP = "The protocol's number is now 3"
_VACUUM_STEP = "A vacuum returns a report"
_VACUUM_REQUEST = 'POST /api/topics/stock/vacuum json {"hours": 0}'

INTENDED_CHANGES: list[IntendedChange] = [
    IntendedChange("The logger `jjq.topics` is gone", "loggers", ("jjq.topics",), True, REMOVED),
    IntendedChange(_PROTOCOL_STEP, "flight", ("hello", "protocol"), 2, 3),
    IntendedChange(_PROTOCOL_STEP, "flight", ("missing topic", "failed", "protocol"), 2, 3),
    IntendedChange(_PROTOCOL_STEP, "flight", ("unknown action", "failed", "protocol"), 2, 3),
    IntendedChange(_VACUUM_STEP, "embedded", ("vacuum",), None, {"topic": "current", "hours": 0, "copies": []}),
    IntendedChange(_VACUUM_STEP, "remote", ("vacuum",), None, {"topic": "current", "hours": 0, "copies": []}),
    IntendedChange(
        _VACUUM_STEP,
        "http",
        (_VACUUM_REQUEST,),
        {"status": 204, "type": "", "headers": {}, "body": ""},
        {"status": 200, "type": "application/json", "body": {"topic": "stock", "hours": 0.0, "copies": []}},
    ),
]
