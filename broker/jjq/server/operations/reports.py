"""Reports as clients may see them."""

from typing import Any

from jjq import wire
from jjq.store import Store


def hide_location(store: Store, report: dict[str, Any]) -> dict[str, Any]:
    """Make the paths in a report relative to the store."""
    return dict(wire.hide_store_path(report, store.location))
