"""Downloads each pack once for a reader that wants many of its members, such as compaction."""

import os
import tempfile
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.model import Segment
from jjq.storage.bucket.object_store import CHUNK_BYTES, ObjectFile, ObjectStore
from jjq.storage.bucket.packs import PackMember, file_of, locate_member
from jjq.system import files

SPOOL_BYTES = 1 << 30  # of temporary disk space. Further members are fetched one by one.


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
    """Downloads a pack to an unnamed temporary file when its first member is opened. Thread-safe."""

    def __init__(self, objects: Callable[[], ObjectStore], segments: Iterable[Segment]) -> None:
        members_by_pack: dict[str, list[PackMember]] = {}
        for member in filter(None, (locate_member(segment.key) for segment in segments)):
            members_by_pack.setdefault(member.pack, []).append(member)
        self._pack_ranges: dict[str, _PackRange] = {}
        used_bytes = 0
        for pack, members in members_by_pack.items():
            start = min(member.start for member in members)
            end = max(member.start + member.length for member in members)
            # Download a range at once only if the wanted members fill at least half of it.
            is_dense = len(members) > 1 and 2 * sum(member.length for member in members) >= end - start
            if is_dense and used_bytes + end - start <= SPOOL_BYTES:
                self._pack_ranges[pack] = _PackRange(start, end, used_bytes)
                used_bytes += end - start
        if self._pack_ranges:
            self.objects = objects()
            self._spool = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see `close`

    def has_segment(self, segment: Segment) -> bool:
        return (member := locate_member(segment.key)) is not None and member.pack in self._pack_ranges

    def open(self, key: str) -> ObjectFile:
        """Opens a pack member, and downloads its pack on first use. `has_segment` must be true for the key's segment.

        If the download fails, the member is read directly from the bucket.
        """
        member = locate_member(key)
        assert member is not None
        pack_range = self._pack_ranges[member.pack]
        with pack_range.mutex:
            if not pack_range.is_tried:
                pack_range.is_tried = True
                pack_range.is_stored = self._download(member.pack, pack_range)
        if not pack_range.is_stored:
            return self.objects.open(key)
        member_position = pack_range.position + member.start - pack_range.start

        def fetch(position: int, length: int) -> pa.Buffer:
            return pa.py_buffer(os.pread(self._spool.fileno(), length, member_position + position))

        return ObjectFile(self.objects, file_of(key), member.length, fetch)

    def _download(self, pack: str, pack_range: _PackRange) -> bool:
        """Copies a pack's range to the temporary file.

        Returns False if the pack is missing or truncated, or the disk is full. Its members are then read separately.
        """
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
