"""Large objects in a store directory: `objects/<first two digits>/<SHA-256>`."""

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from jjq.base import filesystem
from jjq.catalog.base import Catalog
from jjq.directory import layout
from jjq.directory.space import DiskSpace
from jjq.errors import JjqError
from jjq.storage.objects import ObjectUpload, open_verified
from jjq.system import files


class ObjectFiles:
    """Implements `LargeObjects`."""

    keeps_local_copy = True

    def __init__(self, root: Path, space: DiskSpace | None = None) -> None:
        self._space = space
        self._directory = root / layout.OBJECTS

    def location(self, digest: str) -> Path:
        return self._directory / digest[:2] / digest

    def sidecar(self, digest: str) -> Path:
        """The file that names an archived object's key and topics."""
        return self.location(digest).with_suffix(layout.JSON)

    def sidecars(self) -> list[dict[str, Any]]:
        return [
            body
            for path in filesystem.entries(self._directory, f"*/*{layout.JSON}")
            if (body := layout.read_json(path))
        ]

    def unlisted_paths(self, catalog: Catalog) -> list[Path]:
        """The objects that the catalog lacks. It is then outdated, because a row is added first and removed last."""
        keys = filter(layout.OBJECT_PATH.fullmatch, layout.walk(self._directory, f"{layout.OBJECTS}/"))
        paths = (self._directory.parent / key for key in keys)
        return [path for path in paths if not catalog.objects.has(path.name) and filesystem.is_file(path)]

    @contextlib.contextmanager
    def upload(self) -> Iterator[ObjectUpload]:
        """A new object, which is discarded at the end of the block unless it was stored."""
        path = self._directory / f"{uuid.uuid4().hex}.new"
        with files.translate_errors("create", path):
            files.make_dirs(self._directory, within=self._directory.parent)
            fd = files.create(path)
        try:
            yield ObjectUpload(path, fd, self._store_object, self._admit)
        finally:
            files.close(fd)
            with contextlib.suppress(OSError):
                files.unlink(path)

    def _admit(self, size: int) -> None:
        if self._space is not None:
            self._space.disk_of(self._directory).admit(self._directory, size)

    def _store_object(self, upload: ObjectUpload) -> None:
        """Moves an upload to the path for its hash, unless an intact copy is already there."""
        path = self.location(upload.digest)
        with files.translate_errors("write", path):
            try:
                self.open(upload.digest).close()
            except JjqError:
                files.datasync(upload.fd)
                files.make_dirs(path.parent)
                files.replace(upload.path, path)
            # Sync the directories even for an existing copy, whose writer may not have synced them yet.
            for directory in path.parents[:3]:
                files.sync_dir(directory)

    def open(self, digest: str) -> IO[bytes]:
        path = self.location(digest)
        # open_ro does not block on a FIFO that has taken the file's place.
        return open_verified(digest, path, lambda: open(path, "rb", opener=lambda name, _: files.open_ro(name)))

    def remove(self, digest: str) -> None:
        with files.translate_errors("remove", self.location(digest)):
            files.unlink(self.location(digest))
            files.unlink(self.sidecar(digest))
            with contextlib.suppress(FileNotFoundError):  # after power loss, the file must not outlive its row
                files.sync_dir(self.location(digest).parent)

    def has_unfinished(self) -> bool:
        with files.translate_errors("list", self._directory):
            return bool(filesystem.entries(self._directory, "*.new"))

    def remove_unfinished(self) -> None:
        """Removes interrupted uploads. The caller holds the objects lock exclusively."""
        with files.translate_errors("remove the uploads in", self._directory):
            for path in filesystem.entries(self._directory, "*.new"):
                files.unlink(path)
