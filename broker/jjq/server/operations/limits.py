"""Limits on request and response sizes."""

from collections.abc import Callable
from typing import Any

from jjq.api.produce.received import check_limit as check_limit
from jjq.base.checks import check_byte_limit
from jjq.columns import records
from jjq.errors import JjqError
from jjq.model import Record

RESPONSE_BYTES = 8 << 20  # both the broker and the client hold a complete response in memory
_POSITION_BYTES = 64  # topic, offset and other metadata
MAX_RECORDS = RESPONSE_BYTES // _POSITION_BYTES


def response_bytes(max_bytes: Any) -> int:
    """Validate a client's `max_bytes` and cap it at the response limit."""
    return min(check_byte_limit(max_bytes, "max_bytes"), RESPONSE_BYTES)


def bytes_of(record: Record) -> int:
    """Estimate a record's size in a response."""
    return _POSITION_BYTES + records.bytes_of(record)


def pop_many(pop: Callable[[], Record | None], limit: int) -> list[Record]:
    """Pop records until the response is full or none are left.

    An error after the first record is left for the next request, because the cursor has already moved past the popped
    records.
    """
    popped_records: list[Record] = []
    size = 0
    while len(popped_records) < limit and size < RESPONSE_BYTES:
        try:
            record = pop()
        except JjqError:
            if not popped_records:
                raise
            break
        if record is None:
            break
        popped_records.append(record)
        size += bytes_of(record)
    return popped_records
