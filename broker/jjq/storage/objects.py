"""Hashing and verifying large objects, wherever they are kept."""

import contextlib
import hashlib
import io
from collections.abc import Callable
from pathlib import Path
from typing import IO

from jjq.errors import DamagedSegment, InvalidArgument
from jjq.system import files


class ObjectUpload:
    """An object that is being written and hashed in the temporary file `path`."""

    def __init__(
        self, path: Path, fd: int, keep: Callable[[ObjectUpload], None], admit: Callable[[int], None] | None = None
    ) -> None:
        self._admit = admit  # raises an error if a chunk of this size does not fit
        self.path = path
        self.fd = fd
        self._keep = keep
        self._hash = hashlib.sha256()
        self.size = 0

    def add(self, chunk: bytes) -> None:
        if self._admit is not None:
            self._admit(len(chunk))
        self._hash.update(chunk)
        with files.translate_errors("write", self.path):
            files.pwrite(self.fd, chunk, self.size)
        self.size += len(chunk)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def keep(self) -> None:
        """Stores the object durably under its digest. An existing intact copy is left in place."""
        self._keep(self)


def open_verified(digest: str, location: str | Path, open_file: Callable[[], io.BufferedReader]) -> IO[bytes]:
    """Implements `LargeObjects.open`. `open_file` raises FileNotFoundError if the object is missing."""
    with files.translate_errors("read", location), contextlib.ExitStack() as stack:
        try:
            stream = stack.enter_context(open_file())
        except FileNotFoundError as error:
            raise InvalidArgument(
                f"the store has no object {digest}; retention may have removed its last record"
            ) from error
        if hashlib.file_digest(stream, "sha256").hexdigest() != digest:
            raise DamagedSegment(
                f"{location}: the object does not match its checksum; restore the file, or push it again",
                path=str(location),
                position=0,
                lost=None,
            )
        stream.seek(0)
        stack.pop_all()  # the caller closes it
        return stream
