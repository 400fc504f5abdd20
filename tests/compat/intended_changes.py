"""The results that differ on purpose from the last release's recordings. Empty the list when you pin a release.

Each change names its upgrade step in the changelog. If a probe can no longer run at all, because a call is now refused,
follow the upgrade step in the probe, and record it again.
"""

from typing import Any, NamedTuple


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
        parent[last_key] = self.new_value


_ASK_FOR_LOG = "Add `latest_by_key=False`"
_TABLE_READS = ("count", "head", "scan_polars", "to_pandas", "to_polars")
_TOPIC_MEMBERS = (("names", "jjq:Topic"), ("members", "embedded jjq:Topic"), ("members", "remote jjq:Topic"))
_KEYED_EXPORT = 'export stock filtered.jsonl --where "number > 1" --json'
_EXPORT_RESULT = {"topic": "stock", "file": "filtered.jsonl", "format": "json", "records": 1}

INTENDED_CHANGES = [
    # Without a start, these calls give a keyed topic's current rows.
    *(
        IntendedChange(_ASK_FOR_LOG, recording, (key, "members", method, "defaults", "start"), "'earliest'", "None")
        for recording, key in _TOPIC_MEMBERS
        for method in _TABLE_READS
    ),
    # An export of a keyed topic must choose rows or changes.
    IntendedChange("Add `--changes` for", "cli", (_KEYED_EXPORT, "exit"), 0, 2),
    IntendedChange("Add `--changes` for", "cli", (_KEYED_EXPORT, "stdout"), [_EXPORT_RESULT], []),
]
