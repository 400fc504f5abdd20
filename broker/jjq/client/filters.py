"""Encodes a filter for a broker."""

from typing import Any

from jjq import wire
from jjq.model import Where, WhereWithLists


def pack_where(where: Where | None) -> dict[str, Any]:
    """Returns a filter's fields in a request. The lists are a message of their own, which is decoded only if needed."""
    if isinstance(where, WhereWithLists):
        return {"where": where.sql, "lists": wire.encode(where.lists)}
    return {"where": where}
