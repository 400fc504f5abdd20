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


_ASK_FOR_LOG = "Add `latest_by_key=False`"
_TABLE_READS = ("count", "head", "scan_polars", "to_pandas", "to_polars")
_TOPIC_MEMBERS = (("names", "jjq:Topic"), ("members", "embedded jjq:Topic"), ("members", "remote jjq:Topic"))
_KEYED_EXPORT = 'export stock filtered.jsonl --where "number > 1" --json'
_EXPORT_RESULT = {"topic": "stock", "file": "filtered.jsonl", "format": "json", "records": 1}
_SEND_NUMBER = 'Add `"protocol": 2`'
_FEATURES = """
cold tables table_filters swaps change_feeds table_writers versions redacts views loads keeps_segments keeps_ages
continues marks releases resumes_parts appends_rows feed_versions queries failovers backdated job_progress
stages_objects lookups writer_positions job_failures revives_chosen table_queries value_lists version_details
staged_keys optimizes failed_starts
"""
_COUNT_FROM_START = "no longer starts at offset 0"
_CLI_PARTITION = ("stdout", 0, "partitions", 0)
_PUSHED_PARTITION = ("stdout", 0, "partitions", "0")
_HTTP_PARTITION = ("body", "partitions", 0)
_VERSIONED_PUSH = r"push versioned --writer shown --batch 3 --json <<< third\n"
_RENAME = 'POST /api/topics/prices/rename json {"name": "sales.prices"}'
_HIGHER_OFFSETS = (  # the recording, the call, the path to the offsets, their released values, and their increase
    ("cli", "topic revert decoded --force --json", _CLI_PARTITION, {"start": 0, "end": 2}, 5),
    ("cli", _VERSIONED_PUSH, _PUSHED_PARTITION, {"first": 1, "last": 1}, 2),
    ("cli", "subscriber create versioned listed --json", _CLI_PARTITION, {"position": 0, "start": 0, "end": 2}, 2),
    ("cli", "topic alter parts --key id --history 30d --json", _CLI_PARTITION, {"start": 0, "end": 2}, 2),
    ("cli", r'push parts --json <<< {"id": 1, "units": 6}\n', _PUSHED_PARTITION, {"first": 2, "last": 2}, 2),
    ("cli", "get parts 1 --json", ("stdout", 0), {"offset": 2}, 2),
    ("http", "POST /api/topics/prices/revert?force=true", _HTTP_PARTITION, {"start": 0, "end": 0}, 1),
    ("http", _RENAME, _HTTP_PARTITION, {"start": 0, "end": 0}, 1),
)

INTENDED_CHANGES = [
    # One number replaces the features in `hello`, and the arguments that asked for newer fields.
    IntendedChange(_SEND_NUMBER, "flight", ("hello", "protocol"), 1, 2),
    *(IntendedChange(_SEND_NUMBER, "flight", ("hello", name), True, REMOVED) for name in _FEATURES.split()),
    IntendedChange(_SEND_NUMBER, "flight", ("hello", "parts"), False, REMOVED),
    *(IntendedChange(_SEND_NUMBER, "flight", (name, "streams"), "<boolean>", REMOVED) for name in ("hello", "ping")),
    *(
        IntendedChange(_SEND_NUMBER, "flight_actions", path, True, REMOVED)
        for path in (
            ("segments", "cold"),
            ("maintain", "cold"),
            ("maintain", "tables"),
            ("writers", "queries"),
            ("brokers", "other_urls"),
        )
    ),
    IntendedChange(_SEND_NUMBER, "flight_actions", ("keep_offsets",), {"topic_id": True}, REMOVED),
    # Without a start, these calls give a keyed topic's current rows.
    *(
        IntendedChange(_ASK_FOR_LOG, recording, (key, "members", method, "defaults", "start"), "'earliest'", "None")
        for recording, key in _TOPIC_MEMBERS
        for method in _TABLE_READS
    ),
    # A replacement or revert follows the old end.
    *(
        IntendedChange(_COUNT_FROM_START, name, (call, *path, key), old, old + increase)
        for name, call, path, fields, increase in _HIGHER_OFFSETS
        for key, old in fields.items()
    ),
    # An export of a keyed topic must choose rows or changes.
    IntendedChange("Add `--changes` for", "cli", (_KEYED_EXPORT, "exit"), 0, 2),
    IntendedChange("Add `--changes` for", "cli", (_KEYED_EXPORT, "stdout"), [_EXPORT_RESULT], []),
]
