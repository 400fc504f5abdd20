"""Adds a source's selection to its offsets, so that the store can tell which records the query has yet to read."""

from typing import Any

from pyspark_jjq.options.boundaries import Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.selection import compile_java_pattern

STARTING_VERSION = "starting_version"


def with_selection(offsets: dict[str, Any], options: SourceOptions) -> dict[str, Any]:
    """Return the offsets with `feed`, `starting_version`, `pattern`, `assigned` and `unselected`, where those apply."""
    selection = options.selection
    full_offsets = dict(offsets)
    if options.change_feed:
        full_offsets["feed"] = True
    elif isinstance(options.starting, Version):
        full_offsets[STARTING_VERSION] = options.starting.number
    if selection.pattern is not None:
        full_offsets["pattern"] = compile_java_pattern(selection.pattern).pattern
    if selection.assignment is not None:
        full_offsets["assigned"] = {name: list(partitions) for name, partitions in sorted(selection.assignment.items())}
    unselected_names = [name for name in offsets["topics"] if not selection.selects(name)]
    if unselected_names:
        full_offsets["unselected"] = unselected_names
    return full_offsets
