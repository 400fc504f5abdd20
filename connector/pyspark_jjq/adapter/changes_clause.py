"""Spark's CHANGES clause, which is a read of the change feed with its commit columns."""

from collections.abc import Mapping
from typing import Any

from jjq import InvalidArgument
from pyspark_jjq.options.parse import parse_version
from pyspark_jjq.read.feed_ranges import time_of

# Spark has parsed these into the clause, but passes them to the scan too.
_CLAUSE_OPTIONS = frozenset(
    {"deduplicationmode", "computeupdates"}
    | {side + name for side in ("starting", "ending") for name in ("version", "timestamp", "boundinclusive")}
)


def without_clause_options(options: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in options.items() if name not in _CLAUSE_OPTIONS}


def range_options(clause: Mapping[str, Any]) -> dict[str, str]:
    """Return the source options for a clause that `TopicChangelog.java` has described. Raises InvalidArgument."""
    if clause["deduplication"].lower() == "netchanges":
        raise InvalidArgument(
            "netChanges needs one change of a key in each version, but pushes share a version; remove "
            "deduplicationMode, or compare the table VERSION AS OF both ends of the range"
        )
    if "unit" not in clause:
        return {}
    start = clause["start"]
    end = clause["end"]
    if clause["unit"] == "time":
        # An exclusive start moves its bound by one microsecond.
        options = {"startingtimestamp": time_of(start + (not clause["includes_start"])).isoformat()}
        if end is not None:
            options["endingtimestamp"] = time_of(end).isoformat()
            options["endingboundinclusive"] = str(clause["includes_end"])
        return options
    first_version = parse_version(start) + (not clause["includes_start"])
    if end is None:
        return {"startingversion": str(first_version)}
    last_version = parse_version(end) - (not clause["includes_end"])
    # Exclusive bounds can leave no version.
    if last_version < first_version and parse_version(start) <= parse_version(end):
        return {"startingversion": "latest"}
    return {"startingversion": str(first_version), "endingversion": str(max(0, last_version))}
