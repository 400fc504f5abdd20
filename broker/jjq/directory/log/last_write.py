"""A record of a partition's last indexed message, which a writer leaves in the `lock` file when it closes the store.

A message can lack its index entry for two reasons: its writer died before adding the entry, or the index was truncated
later. If the record names the message, the entry once existed, so the index was truncated.

The record names one message exactly, so a stale, torn or missing one proves nothing, and it needs no lock or sync.
"""

import contextlib
import struct
from pathlib import Path

from jjq.system import files

_LAST_WRITE = struct.Struct("<16sQq")  # the stream file's ID, the message's end in bytes, and its append time
_POSITION = 8  # writing the first byte wakes readers


def save(stream: Path, end_position: int, appended_at: int) -> None:
    """Note in the partition's `lock` file that a message of `stream` has its index entry. Raises OSError.

    An existing note about a later message of the same stream is kept, because the caller may have read a truncated
    index.
    """
    fd = files.open_rw(stream.with_name("lock"))
    try:
        saved_bytes = files.pread(fd, _LAST_WRITE.size, _POSITION)
        if len(saved_bytes) == _LAST_WRITE.size:
            saved_id, saved_end, saved_at = _LAST_WRITE.unpack(saved_bytes)
            if saved_id.hex() == stream.stem and (saved_at, saved_end) >= (appended_at, end_position):
                return
        files.pwrite(fd, _pack_last_write(stream, end_position, appended_at), _POSITION)
    finally:
        files.close(fd)


def was_indexed(stream: Path, end_position: int, appended_at: int) -> bool:
    """Return whether this message is the recorded last write."""
    with contextlib.suppress(OSError):
        saved_bytes = files.read(stream.with_name("lock"))
        return saved_bytes.startswith(_pack_last_write(stream, end_position, appended_at), _POSITION)
    return False


def _pack_last_write(stream: Path, end_position: int, appended_at: int) -> bytes:
    return _LAST_WRITE.pack(bytes.fromhex(stream.stem), end_position, appended_at)
