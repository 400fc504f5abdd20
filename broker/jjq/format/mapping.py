"""Mapping the files of a log into memory."""

import errno
import mmap
import os
import stat
from pathlib import Path

import pyarrow as pa


def map_descriptor(fd: int) -> pa.Buffer:
    """Map an entire open file, which needs no name and can then be closed. Raises OSError."""
    size = os.fstat(fd).st_size
    if not size:
        return pa.py_buffer(b"")
    return pa.py_buffer(mmap.mmap(fd, size, access=mmap.ACCESS_READ, trackfd=False))


def map_file(path: Path) -> pa.Buffer:
    """Map an entire file. Raises OSError, including for anything but a regular file."""
    if not stat.S_ISREG(os.stat(path).st_mode):  # opening a pipe would block
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    # Pass bytes, because Arrow rejects a str path that is not valid UTF-8.
    with pa.memory_map(os.fsencode(path)) as file:
        return file.read_buffer() if file.size() else pa.py_buffer(b"")
