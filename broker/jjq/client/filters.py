"""Encodes a filter for a broker. One that lacks the feature `value_lists` takes lists only as text."""

from __future__ import annotations

from typing import Any

from jjq import wire
from jjq.api.features import require
from jjq.client.session import ClientSession
from jjq.filters.value_lists import inline_lists
from jjq.model import Where, WhereWithLists


def supported_form(session: ClientSession, where: Where, max_characters: int) -> Where:
    """Returns a filter that the broker understands. `max_characters` is the broker's limit on the filter's text."""
    if isinstance(where, str) or session.current_features().value_lists:
        return where
    sql = inline_lists(where, max_characters)
    require(sql is not None, f"take lists in params that make a filter longer than {max_characters:,} characters")
    return sql or where


def pack_where(where: Where | None) -> dict[str, Any]:
    """Returns a filter's fields in a request. The lists are a message of their own, which is decoded only if needed."""
    if isinstance(where, WhereWithLists):
        return {"where": where.sql, "lists": wire.encode(where.lists)}
    return {"where": where}
