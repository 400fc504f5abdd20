"""Adds a source's selection to its offsets, so that the store can tell which records the query has yet to read."""

from __future__ import annotations

from typing import Any

from pyspark_jjq.options.selection import Selection, compiled


def with_selection(offsets: dict[str, Any], selection: Selection) -> dict[str, Any]:
    """Return the offsets with `pattern`, `assigned` and `unselected`, where those apply."""
    full_offsets = dict(offsets)
    if selection.pattern is not None:
        full_offsets["pattern"] = compiled(selection.pattern).pattern
    if selection.assigned is not None:
        full_offsets["assigned"] = {name: list(partitions) for name, partitions in sorted(selection.assigned.items())}
    unselected_names = [name for name in offsets["topics"] if not selection.wants(name)]
    if unselected_names:
        full_offsets["unselected"] = unselected_names
    return full_offsets
