"""Finds what the attempts of a write have left in a store."""

from pathlib import Path

import jjq
from jjq.directory import layout, sidecars


def count_uncommitted_files(location):
    """Count the staged files of a directory, or the pending uploads of a shared store."""
    if "://" not in str(location):
        return sum(sidecars.is_staged(layout.read_json(path)) for path in Path(location).glob("topics/*/*/*.json"))
    with jjq.open(location, maintenance=False) as store:
        file_count, _ = store.context.catalog.uploads.totals().get("pending", (0, 0))
    return file_count
