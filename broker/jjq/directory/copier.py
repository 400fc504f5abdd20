"""Copies sealed files for a draft: as hard links, or within the bucket if they are evicted."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from jjq.base.clock import MINUTE_US, now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import Statements
from jjq.directory import layout, sidecars
from jjq.format.sealed import sealed_path
from jjq.storage.bucket import cold, packs
from jjq.storage.contracts import SegmentSink
from jjq.storage.reused_files import ReusedFile, copy_objects
from jjq.system import files
from jjq.system.syncs import Directory, sync_all

_CHUNK_BYTES = 8 << 20
_COPY_US = 60 * MINUTE_US  # maintenance aborts every pending upload that is not dated in the future


class DirectoryCopier:
    """Implements `SegmentCopier`. Nothing changes a sealed file in place, so topics can share one."""

    def __init__(self, root: Path, catalog: Catalog, sink: SegmentSink, cold_store: cold.ColdStore) -> None:
        self._root = root
        self._catalog = catalog
        self._sink = sink
        self._cold = cold_store

    def copy(self, source_id: str, reused_files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Copies sealed files from the topic `source_id` for a draft, and returns the copies that succeeded.

        Local files are hard-linked if possible, and evicted files are copied within the bucket.
        """
        linked_files = list[ReusedFile]()
        evicted_files = list[ReusedFile]()
        try:
            for file in reused_files:
                source = sealed_path(self._sink.location(source_id, file.partition), file.source.uuid)
                if self._link(source, file):
                    linked_files.append(file)
                elif file.source.key is not None and packs.locate_member(file.source.key) is None:
                    evicted_files.append(replace(file, key=cold.staged_key(file)))
            with files.translate_errors("sync", self._root / layout.TOPICS):  # the contents are durable already
                sync_all([Directory(self._path(file).parent) for file in linked_files])
            return [*linked_files, *self._copy_evicted(evicted_files)]
        except BaseException:
            self.discard([*reused_files, *evicted_files])
            raise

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

    def _copy_evicted(self, evicted_files: list[ReusedFile]) -> list[ReusedFile]:
        """Copies the objects of evicted files within the bucket, and returns the files whose copies are complete."""
        if not evicted_files or self._cold.ownership_problem():
            return []
        with self._catalog.driver.write(durable=True) as tx:
            # Date the uploads in the future, because maintenance aborts all other pending uploads.
            _add_uploads(tx, evicted_files, "pending", now_us() + _COPY_US)
        objects = self._cold.objects()
        sources = {str(file.key): str(file.source.key) for file in evicted_files}
        sizes = objects.sizes(sources.keys() - copy_objects(objects, sources))
        self.discard([file for file in evicted_files if sizes.get(str(file.key)) != file.length])
        return [file for file in evicted_files if sizes.get(str(file.key)) == file.length]

    def record_committed(self, copies: Sequence[ReusedFile]) -> None:
        """Writes a local sidecar and one in the bucket for each committed copy that exists only in the bucket."""
        from jjq.directory.archive.archiver import bucket_sidecar, encode_with_time  # slow to import

        bucket_sidecars = {}
        for file in copies:
            if file.key is not None and (segment_row := self._catalog.segment(file.uuid)) is not None:
                topic_id, partition, segment = segment_row
                path = self._path(file).with_suffix(layout.JSON)
                with files.translate_errors("write", path):
                    sidecars.write_sidecar(path, topic_id, partition, segment, [segment], [])
                bucket_sidecars[file.key + cold.SIDECAR] = encode_with_time(bucket_sidecar(self._catalog, *segment_row))
        if bucket_sidecars:
            self._cold.objects().put_many(bucket_sidecars)

    def discard(self, copies: Sequence[ReusedFile]) -> None:
        self._sink.discard(copies)
        if evicted_files := [file for file in copies if file.key is not None]:
            with self._catalog.driver.write(durable=True) as tx:
                tx.run_many("abort_upload", [{"key": file.key, "now": now_us()} for file in evicted_files])
                _add_uploads(tx, evicted_files, "dead", now_us())  # a copy may have arrived after its row was collected

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        """Returns, by topic, the bytes of sealed files that are hard links to files of earlier `topic_ids`."""
        bytes_by_topic = dict.fromkeys(topic_ids, 0)
        seen_inodes = set[tuple[int, int]]()
        for topic_id in topic_ids:
            with contextlib.suppress(OSError):  # the topic was deleted
                for path in (self._root / layout.TOPICS / topic_id).glob(f"[0-9]*/*{layout.SEALED}"):
                    with contextlib.suppress(OSError):
                        status = path.stat()
                        is_shared = (status.st_dev, status.st_ino) in seen_inodes
                        bytes_by_topic[topic_id] += status.st_size * is_shared
                        seen_inodes.add((status.st_dev, status.st_ino))
        return bytes_by_topic


def _add_uploads(tx: Statements, copies: Sequence[ReusedFile], state: str, changed_at: int) -> None:
    """Adds an upload row for each copy that has none."""
    common_fields = {"state": state, "evicted": 1, "now": changed_at}
    tx.run_many(
        "add_upload", [{"key": file.key, "subject": file.uuid, "bytes": file.length} | common_fields for file in copies]
    )


def _copy_file(source: Path, target: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback(files.close, source_fd := files.open_ro(source))
        stack.callback(files.close, target_fd := files.create(target))
        position = 0
        while chunk := files.pread(source_fd, _CHUNK_BYTES, position):
            position += files.pwrite(target_fd, chunk, position)
        files.datasync(target_fd)
