"""A note of a partition's last indexed message, which a writer leaves in the `lock` file when it closes the store.

A message can lack its index entry for two reasons: its writer died before adding the entry, or the index was truncated later.
If the note names the message, the entry once existed, so the index was truncated.

The note names one message exactly, so a note that is stale, torn or missing proves nothing, and it needs no lock or sync.
"""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path

from jjq.system import files

_NOTE = struct.Struct("<16sQq")  # the stream file's ID, the message's end in bytes, and its append time
_POSITION = 8  # writing the first byte wakes readers


def save(stream: Path, end_position: int, appended_at: int) -> None:
    """Note that a message of a stream file has its index entry. Raises OSError.

    The note of a later message in that file stays, because the caller may have read a truncated index.
    """
    fd = files.open_rw(stream.with_name("lock"))
    try:
        saved_bytes = files.pread(fd, _NOTE.size, _POSITION)
        if len(saved_bytes) == _NOTE.size:
            saved_id, saved_end, saved_at = _NOTE.unpack(saved_bytes)
            if saved_id.hex() == stream.stem and (saved_at, saved_end) >= (appended_at, end_position):
                return
        files.pwrite(fd, _pack_note(stream, end_position, appended_at), _POSITION)
    finally:
        files.close(fd)


def was_indexed(stream: Path, end_position: int, appended_at: int) -> bool:
    """Return whether the note names this message."""
    with contextlib.suppress(OSError):
        saved_bytes = files.read(stream.with_name("lock"))
        return saved_bytes.startswith(_pack_note(stream, end_position, appended_at), _POSITION)
    return False


def _pack_note(stream: Path, end_position: int, appended_at: int) -> bytes:
    return _NOTE.pack(bytes.fromhex(stream.stem), end_position, appended_at)
