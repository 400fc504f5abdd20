"""Synced pushes preallocate zeros. Overwriting them changes no file metadata, which makes a sync a third faster.

See docs/decisions/0024.
"""

_MAX_BYTES = 128 << 10
_MAX_PUSHES = 64
MIN_PREALLOCATED_PUSHES = 8  # preallocating for fewer pushes does not pay


def zeros_after(start: int, length: int) -> bytes:
    """The zeros to preallocate after a write. They at most double the file, and a full disk may refuse them."""
    room = min(_MAX_BYTES, start, length * _MAX_PUSHES)
    return bytes(room) if room >= length * MIN_PREALLOCATED_PUSHES else b""
