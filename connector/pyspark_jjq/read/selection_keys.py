"""Adds a source's selection to its offsets, so that the store can tell which records the query has yet to read."""

from __future__ import annotations

from typing import Any

from pyspark_jjq.options.selection import Selection, compiled


def with_selection(offsets: dict[str, Any], selection: Selection) -> dict[str, Any]:
    """Return the offsets with `pattern`, `assigned` and `unselected`, where those apply."""
    described = dict(offsets)
    if selection.pattern is not None:
        described["pattern"] = compiled(selection.pattern).pattern
    if selection.assigned is not None:
        described["assigned"] = {name: list(partitions) for name, partitions in sorted(selection.assigned.items())}
    unselected = [name for name in offsets["topics"] if not selection.wants(name)]
    if unselected:
        described["unselected"] = unselected
    return described
