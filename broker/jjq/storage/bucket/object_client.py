"""A connection to one object storage URL, which evens out the differences between pyarrow's file systems.

Paths are those of the file system, and failures are pyarrow's own.
"""

import contextlib
import errno
import threading
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
lazy from pyarrow.fs import FileSelector

from jjq.base import filesystem
from jjq.base.imports import hide_lazy_imports
from jjq.storage.bucket import object_url
from jjq.storage.bucket.s3_lock import S3_LOCK
from jjq.system import files
lazy from jjq.storage.bucket import gcs

__dir__ = hide_lazy_imports(globals())

type Fetch = Callable[[int, int], pa.Buffer]  # reads a position and a length
_CHUNKS_IN_FLIGHT = 4


class ObjectClient:
    """A thread-safe client. It connects on first use, and overlapping requests share its connections and login."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._lock = threading.Lock()
        self._root: str | None = None
        self._deleters: dict[str, Any] = {}
        self._deleters_lock = threading.Lock()
        self._request_lock = S3_LOCK if url.startswith("s3:") else contextlib.nullcontext()

    def connect(self) -> str:
        """Return the URL's path. Call this before any other method."""
        with self._lock:
            if self._root is None:
                self._fs, root = object_url.connect(self._url)
                self._kind = self._fs.type_name
                self._read_range = None
                if self._kind == "gcs":
                    self._read_range = gcs.range_reader(self._url)
                self._root = root
            return self._root

    def write(self, path: str, chunks: Iterable[bytes | pa.Buffer]) -> None:
        """Write an object that has no other writer."""
        if self._kind == "local":
            _write_local(Path(path), chunks, Path(f"{path}.new"))  # a fixed name, which `delete` removes after a crash
            return
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._request_lock)
            with self._fs.open_output_stream(path, compression=None) as stream:
                for count, chunk in enumerate(chunks, 1):
                    stream.write(chunk)
                    if count % _CHUNKS_IN_FLIGHT == 0:
                        stream.flush()  # pyarrow would otherwise queue the whole file in memory
                        # Release the lock briefly, so that creating a new S3 client need not wait for the entire
                        # upload.
                        stack.close()
                        stack.enter_context(self._request_lock)

    def replace(self, path: str, data: bytes | pa.Buffer) -> None:
        """Write a small object atomically."""
        temporary_path = f"{path}.{uuid.uuid4().hex}.new"
        is_top_level = path.rpartition("/")[0] == self._root
        if is_top_level and "allow_bucket_creation" in self._url:
            with self._request_lock:
                self._fs.create_dir(path.partition("/")[0])
        if self._kind == "local" and is_top_level:  # several processes may write an object such as `owner` at once
            _write_local(Path(path), [data], Path(temporary_path))
        elif self._kind == "abfs":  # pyarrow empties a blob when it opens it for writing
            self.write(temporary_path, [data])
            self._fs.copy_file(temporary_path, path)
            # Delete the source only after a successful copy. Otherwise a pending copy could fail and empty its target.
            with contextlib.suppress(OSError):
                self._fs.delete_file(temporary_path)
        else:
            self.write(path, [data])

    def open(self, path: str) -> tuple[int, Fetch]:
        """Return an object's length and a function that reads it. Raises FileNotFoundError."""
        if self._read_range is not None:
            if (size := self.size(path)) is None:
                raise FileNotFoundError(errno.ENOENT, "the object is missing", path)
            return size, partial(self._read_range, path)
        with self._request_lock:
            file = self._fs.open_input_file(path)
        return file.size(), partial(self._read, file)

    def _read(self, file: Any, position: int, length: int) -> pa.Buffer:
        with self._request_lock:
            return file.get_stream(position, length).read_buffer(length)

    def size(self, path: str) -> int | None:
        with self._request_lock:
            info = self._fs.get_file_info(path)
        return int(info.size) if info.is_file else None

    def list(self, path: str) -> dict[str, int | None]:
        """The sizes of a directory's entries by name, with None for subdirectories."""
        # On GCS, a listing that is not recursive omits the subdirectories that have no marker object.
        entries: dict[str, int | None] = {}
        with self._request_lock:
            infos = self._fs.get_file_info(FileSelector(path, allow_not_found=True, recursive=self._kind == "gcs"))
        for info in infos:
            name, _, subpath = (info.path[len(path) + 1 :] if self._kind == "gcs" else info.base_name).partition("/")
            entries[name] = None if subpath else info.size
        return entries

    def delete(self, path: str) -> None:
        client, path = self._s3_deleter(path) if self._kind == "s3" else (self._fs, path)
        if self._kind == "local":
            files.unlink(Path(f"{path}.new"))
        with contextlib.suppress(FileNotFoundError), self._request_lock:
            client.delete_file(path)

    def _s3_deleter(self, path: str) -> tuple[Any, str]:
        """Return the file system and path through which to delete an S3 object without leaving a directory marker.

        After a deletion, pyarrow writes a marker for the parent directory, unless the parent is the bucket. Markers are
        harmful: Cloudflare R2 limits the writes to one key, and versioned buckets keep every marker. So the returned
        file system has the parent's ancestors in its endpoint, and treats the parent as a bucket. The object's URL
        stays the same.
        """
        *ancestors, parent, name = path.split("/")
        directory = "/".join(ancestors)
        with self._deleters_lock:
            if directory and directory not in self._deleters:
                self._deleters[directory] = object_url.connect_below(self._url, self._fs.region, directory)
        client = self._deleters.get(directory)
        return (self._fs, path) if client is None else (client, f"{parent}/{name}")


def _write_local(path: Path, chunks: Iterable[bytes | pa.Buffer], temporary_path: Path) -> None:
    """Write atomically and durably, which pyarrow's local file system does not."""
    new_directories = [parent for parent in path.parents if not filesystem.exists(parent)]
    files.make_dirs(path.parent)
    with temporary_path.open("wb") as file:
        file.writelines(chunks)
        file.flush()
        files.datasync(file.fileno())
    files.replace(temporary_path, path)
    for entry in (path, *new_directories):
        files.sync_dir(entry.parent)
