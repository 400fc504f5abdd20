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
from jjq.storage.bucket.packs import PackMember, locate_member
from jjq.system import files

SPOOL_BYTES = 1 << 30  # of temporary disk space. Further parts are fetched one by one.


@dataclass
class _PackRange:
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
        parts_by_pack: dict[str, list[PackMember]] = {}
        for part in filter(None, (locate_member(segment.key) for segment in segments)):
            parts_by_pack.setdefault(part.pack, []).append(part)
        self._pack_ranges: dict[str, _PackRange] = {}
        used_bytes = 0
        for pack, parts in parts_by_pack.items():
            start = min(part.start for part in parts)
            end = max(part.start + part.length for part in parts)
            is_dense = len(parts) > 1 and 2 * sum(part.length for part in parts) >= end - start
            if is_dense and used_bytes + end - start <= SPOOL_BYTES:
                self._pack_ranges[pack] = _PackRange(start, end, used_bytes)
                used_bytes += end - start
        if self._pack_ranges:
            self.objects = objects()
            self._spool = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see `close`

    def has(self, segment: Segment) -> bool:
        return (part := locate_member(segment.key)) is not None and part.pack in self._pack_ranges

    def open(self, key: str) -> ObjectFile:
        """Like `ObjectStore.open`, for the key of a segment that `has` accepts."""
        part = locate_member(key)
        assert part is not None
        pack_range = self._pack_ranges[part.pack]
        with pack_range.mutex:
            if not pack_range.is_tried:
                pack_range.is_tried = True
                pack_range.is_stored = self._download(part.pack, pack_range)
        if not pack_range.is_stored:
            return self.objects.open(key)
        part_position = pack_range.position + part.start - pack_range.start

        def fetch(position: int, length: int) -> pa.Buffer:
            return pa.py_buffer(os.pread(self._spool.fileno(), length, part_position + position))

        return ObjectFile(self.objects, key, part.length, fetch)

    def _download(self, pack: str, pack_range: _PackRange) -> bool:
        """Returns False if the pack is missing or truncated, or the disk is full. Each part then meets its own fate."""
        try:
            source = self.objects.open(pack)
            if source.size < pack_range.end:
                return False
            for position in range(pack_range.start, pack_range.end, CHUNK_BYTES):
                data = source.read(position, min(CHUNK_BYTES, pack_range.end - position))
                files.pwrite(self._spool.fileno(), data, pack_range.position + position - pack_range.start)
        except OSError:
            return False
        return True

    def close(self) -> None:
        if self._pack_ranges:
            self._spool.close()
