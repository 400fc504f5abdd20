"""Reads and checks the archived copies of large objects."""

import contextlib
import hashlib
from collections.abc import Callable
from typing import IO

from jjq.errors import DamagedSegment
from jjq.storage.bucket.object_store import ObjectStore
from jjq.system import files


def check_archived(objects: ObjectStore, key: str, digest: str, consume: Callable[[bytes], object] = len) -> None:
    """Passes an object's chunks to `consume`. Raises DamagedSegment at the end unless it has this SHA-256."""
    checksum = hashlib.sha256()
    try:
        for chunk in objects.open(key).chunks():
            checksum.update(chunk)
            consume(chunk)
    except FileNotFoundError:
        fault = "is missing"
    else:
        if checksum.hexdigest() == digest:
            return
        fault = "is not what was pushed"
    location = objects.location(key)
    raise DamagedSegment(f"{location}: the object {fault}; restore it, or push it again", path=location, lost=None)


def download(objects: ObjectStore, key: str, digest: str, create: Callable[[], IO[bytes]], location: str) -> IO[bytes]:
    """Copies an object to a temporary file from `create`, and verifies it. `location` names that file's disk."""
    with files.translate_errors("download an object to", location), contextlib.ExitStack() as stack:
        stream = stack.enter_context(create())
        check_archived(objects, key, digest, stream.write)
        stream.seek(0)
        stack.pop_all()  # the caller closes it
        return stream
