"""Copies sealed files for a draft: as hard links, and as aliases of their objects if they are archived."""

import contextlib
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.uploads import Alias
from jjq.directory import layout, sidecars
from jjq.format.sealed import sealed_path
from jjq.storage.bucket import packs
from jjq.storage.contracts import SegmentSink
from jjq.storage.reused_files import ReusedFile
from jjq.storage.upkeep import STAGED_US
from jjq.system import files
from jjq.system.syncs import Directory, sync_all

_CHUNK_BYTES = 8 << 20


class DirectoryCopier:
    """Implements `SegmentCopier`. Nothing changes a sealed file in place, so topics can share one."""

    def __init__(self, root: Path, catalog: Catalog, sink: SegmentSink) -> None:
        self._root = root
        self._catalog = catalog
        self._sink = sink

    def copy(self, source_id: str, reused_files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Copies sealed files from the topic `source_id` for a draft, and returns the copies that succeeded.

        Local files are hard-linked if possible, and archived files get a pending alias. It makes no request to the bucket.
        """
        linked_ids = set[str]()
        aliases = dict[str, Alias]()
        try:
            for file in reused_files:
                source = sealed_path(self._sink.location(source_id, file.partition), file.source.uuid)
                if self._link(source, file):
                    linked_ids.add(file.uuid)
                if (source_key := file.source.key) is not None:
                    key = packs.alias_key(source_key, file.topic_id, file.uuid)
                    aliases[file.uuid] = Alias(key, file.uuid, source_key, evicted=file.uuid not in linked_ids)
            with files.translate_errors("sync", self._root / layout.TOPICS):  # the contents are durable already
                sync_all([Directory(self._path(file).parent) for file in reused_files if file.uuid in linked_ids])
            # Date the rows in the future, because maintenance aborts all other pending uploads.
            pending_keys = self._catalog.uploads.begin_aliases(list(aliases.values()), now_us() + STAGED_US)
        except BaseException:
            self._sink.discard(reused_files)
            raise
        keys = {alias.subject: alias.key for alias in aliases.values() if alias.key in pending_keys}
        return [
            replace(file, key=keys.get(file.uuid))
            for file in reused_files
            if file.uuid in linked_ids or file.uuid in keys
        ]

    def _path(self, file: ReusedFile) -> Path:
        return sealed_path(self._sink.location(file.topic_id, file.partition), file.uuid)

    def _link(self, source: Path, file: ReusedFile) -> bool:
        """Stages `source` as `file`, with a marker file and a hard link or copy.

        Returns False if the source is missing or has the wrong length.
        """
        path = self._path(file)
        marker = {"staged": file.uuid, "topic": file.topic_id, "partition": file.partition, "owner": None}
        with files.translate_errors("stage records in", path.parent):
            try:
                if source.stat().st_size != file.length:
                    return False
                fd = files.create(path.with_suffix(layout.JSON))
                try:
                    files.pwrite(fd, json.dumps(marker).encode(), 0)
                finally:
                    files.close(fd)
                try:
                    files.link(source, path)
                except OSError:  # some file systems have no hard links
                    _copy_file(source, path)
            except FileNotFoundError:
                files.unlink(path.with_suffix(layout.JSON))
                return False
        return True

    def record_committed(self, copies: Sequence[ReusedFile]) -> None:
        """Writes a local sidecar for each committed copy that exists only in the bucket, as eviction would."""
        for file in copies:
            is_evicted = file.key is not None and not filesystem.exists(self._path(file))
            if is_evicted and (segment_row := self._catalog.segment(file.uuid)) is not None:
                topic_id, partition, segment = segment_row
                path = self._path(file).with_suffix(layout.JSON)
                with files.translate_errors("write", path):
                    sidecars.write_sidecar(path, topic_id, partition, segment, [segment], [])

    def discard(self, copies: Sequence[ReusedFile]) -> None:
        self._sink.discard(copies)
        self._catalog.uploads.abort([file.key for file in copies if file.key is not None])

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        """Returns, by topic, the bytes of sealed files that earlier `topic_ids` have too.

        A local file is shared if it is a hard link to one of theirs, and an evicted file if they have its object.
        """
        bytes_by_topic = dict.fromkeys(topic_ids, 0)
        seen_inodes = set[tuple[int, int]]()
        seen_keys = set[str]()
        for topic_id in topic_ids:
            for upload in self._catalog.uploads.segment_uploads(topic_id):
                if upload.evicted and upload.file_key in seen_keys:
                    bytes_by_topic[topic_id] += upload.length
                seen_keys.add(upload.file_key)
            with contextlib.suppress(OSError):  # the topic was deleted
                for path in filesystem.entries(self._root / layout.TOPICS / topic_id, f"[0-9]*/*{layout.SEALED}"):
                    with contextlib.suppress(OSError):
                        status = path.stat()
                        is_shared = (status.st_dev, status.st_ino) in seen_inodes
                        bytes_by_topic[topic_id] += status.st_size * is_shared
                        seen_inodes.add((status.st_dev, status.st_ino))
        return bytes_by_topic


def _copy_file(source: Path, target: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback(files.close, source_fd := files.open_ro(source))
        stack.callback(files.close, target_fd := files.create(target))
        position = 0
        while chunk := files.pread(source_fd, _CHUNK_BYTES, position):
            position += files.pwrite(target_fd, chunk, position)
        files.datasync(target_fd)
