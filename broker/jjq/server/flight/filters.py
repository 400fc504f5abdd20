"""Decodes the filter of a request."""

from typing import Any

from jjq import wire
from jjq.errors import InvalidArgument
from jjq.filters.value_lists import with_received_lists
from jjq.model import Where


def unpack_where(where: Any, lists: object) -> Where:
    """Join a filter's text with any lists that were sent beside it."""
    if not isinstance(where, str):
        raise InvalidArgument(f"where must be SQL text, not {type(where).__name__}")
    if lists is None:
        return where
    if not isinstance(lists, bytes):
        raise InvalidArgument(f"lists must be the bytes of a message, not {type(lists).__name__}")
    return with_received_lists(where, wire.decode(lists))
