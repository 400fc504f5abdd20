"""Downloads each pack once for a reader that wants many of its parts, such as compaction."""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.model import Segment
from jjq.storage.bucket.object_store import CHUNK_BYTES, ObjectFile, ObjectStore
from jjq.storage.bucket.packs import Part, part_of
from jjq.system import files

SPOOL_BYTES = 1 << 30  # of temporary disk space. Further parts are fetched one by one.


@dataclass
class _Span:
    """The wanted range of a pack, and its position in the temporary file."""

    start: int
    end: int
    position: int
    mutex: threading.Lock = field(default_factory=threading.Lock)
    is_tried: bool = False
    is_stored: bool = False


class PackDownloads:
    """Thread-safe. A pack is downloaded when its first part is opened, to a file that has no name."""

    def __init__(self, objects: Callable[[], ObjectStore], segments: Iterable[Segment]) -> None:
        wanted: dict[str, list[Part]] = {}
        for part in filter(None, (part_of(each.key) for each in segments)):
            wanted.setdefault(part.pack, []).append(part)
        self._spans: dict[str, _Span] = {}
        used = 0
        for pack, parts in wanted.items():
            start = min(each.start for each in parts)
            end = max(each.start + each.length for each in parts)
            is_dense = len(parts) > 1 and 2 * sum(each.length for each in parts) >= end - start
            if is_dense and used + end - start <= SPOOL_BYTES:
                self._spans[pack] = _Span(start, end, used)
                used += end - start
        if self._spans:
            self.objects = objects()
            self._spool = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see `close`

    def has(self, segment: Segment) -> bool:
        return (part := part_of(segment.key)) is not None and part.pack in self._spans

    def open(self, key: str) -> ObjectFile:
        """Like `ObjectStore.open`, for the key of a segment that `has` accepts."""
        part = part_of(key)
        assert part is not None
        span = self._spans[part.pack]
        with span.mutex:
            if not span.is_tried:
                span.is_tried = True
                span.is_stored = self._download(part.pack, span)
        if not span.is_stored:
            return self.objects.open(key)
        first = span.position + part.start - span.start

        def fetch(position: int, length: int) -> pa.Buffer:
            return pa.py_buffer(os.pread(self._spool.fileno(), length, first + position))

        return ObjectFile(self.objects, key, part.length, fetch)

    def _download(self, pack: str, span: _Span) -> bool:
        """Returns False if the pack is missing or truncated, or the disk is full. Each part then meets its own fate."""
        try:
            source = self.objects.open(pack)
            if source.size < span.end:
                return False
            for at in range(span.start, span.end, CHUNK_BYTES):
                data = source.read(at, min(CHUNK_BYTES, span.end - at))
                files.pwrite(self._spool.fileno(), data, span.position + at - span.start)
        except OSError:
            return False
        return True

    def close(self) -> None:
        if self._spans:
            self._spool.close()
