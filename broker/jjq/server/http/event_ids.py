"""Event IDs: version 6 UUIDs that encode a record's position and sort in record order.

    time, 60 bits      the record's timestamp, in 100 ns since 1582-10-15
    clock sequence, 14 the partition (10 bits), and the highest 4 of the offset
    node, 48           the other bits of the offset

IDs are never stored: the position to resume from is decoded from the ID itself.
"""

import re
from typing import NamedTuple

_EPOCH_100NS = 0x01B21DD213814000  # from 1582-10-15 to 1970-01-01
_PARTITION_BITS = 10
_OFFSET_BITS = 52
_FORM = re.compile(r"([0-9a-f]{8})-?([0-9a-f]{4})-?6([0-9a-f]{3})-?([89ab][0-9a-f]{3})-?([0-9a-f]{12})", re.IGNORECASE)


class EventPosition(NamedTuple):
    """A decoded ID. The time is in units of 100 ns since 1970."""

    time_100ns: int
    partition: int
    offset: int


def event_id(timestamp: int, partition: int, offset: int) -> str:
    """Encode a position. `timestamp` is in microseconds since 1970."""
    time = timestamp * 10 + _EPOCH_100NS
    position_bits = partition << _OFFSET_BITS | offset
    return (
        f"{time >> 28:08x}-{time >> 12 & 0xFFFF:04x}-6{time & 0xFFF:03x}-"
        f"{0x8000 | position_bits >> 48:04x}-{position_bits & 0xFFFFFFFFFFFF:012x}"
    )


def parse_event_id(text: str) -> EventPosition | None:
    """Decode an ID, or return None if the text is not a version 6 UUID."""
    match = _FORM.fullmatch(text.strip())
    if match is None:
        return None
    high, mid, low, clock, node = (int(digits, 16) for digits in match.groups())
    position_bits = (clock & 0x3FFF) << 48 | node
    time = (high << 28 | mid << 12 | low) - _EPOCH_100NS
    return EventPosition(time, position_bits >> _OFFSET_BITS, position_bits & ((1 << _OFFSET_BITS) - 1))
