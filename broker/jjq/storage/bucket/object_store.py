"""Objects under one URL, on any file system that pyarrow supports.

Providers report a missing bucket and a missing object alike. An object therefore counts as missing
(FileNotFoundError) only while the `owner` object beside it is visible. Every other failed request raises
ObjectStoreUnavailable.

The methods that read also take the key of a pack member, or an alias; see `packs`.
"""

import contextlib
import errno
import math
import os
import random
import re
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa

from jjq.base.activity import BUCKET
from jjq.base.checks import format_bytes
from jjq.errors import ObjectStoreUnavailable, RecordTooLarge
from jjq.storage.bucket import object_url, request_pool
from jjq.storage.bucket.object_client import Fetch, ObjectClient
from jjq.storage.bucket.packs import file_of, locate_member, object_of
from jjq.system import files

OWNER = "owner"
CHUNK_BYTES = 8 << 20
# By URL scheme. pyarrow uploads parts of 10 MiB, of which S3 accepts 10,000 and Azure 50,000.
MAX_OBJECT_BYTES = {
    "s3": 10_000 * (10 << 20),
    "abfs": 50_000 * (10 << 20),
    "abfss": 50_000 * (10 << 20),
    "gs": 5 << 40,
    "gcs": 5 << 40,
}
MAX_CLIENTS = 16  # each keeps its idle connections open
# The providers' clients give up after a few attempts. Raising their limit would also prolong every outage.
THROTTLED_S = 60.0
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 5.0
# The reply to a HEAD request has no body, so S3's SlowDown then appears as SERVICE_UNAVAILABLE.
_THROTTLED = re.compile(
    r"AWS Error (SLOW_DOWN|THROTTLING|SERVICE_UNAVAILABLE)|HTTP status (429|503)\b|Azure Error: \[\w*\] (429|503)\b"
)
# pyarrow loses an S3 error that is longer than the requested range. If the object is readable, assume throttling.
_ERROR_TOO_LONG = "Failed to flush response stream"
# If the request that completes a multipart upload is refused once, the AWS SDK repeats it with success. pyarrow still
# remembers the refusal and sends a third request, for an upload that has ended. A lost reply has the same result.
_COMPLETED_TWICE = "NO_SUCH_UPLOAD during CompleteMultipartUpload"
_UNREACHABLE = "NETWORK_CONNECTION"

# By process ID and URL. A forked child must neither use nor close its parent's connections.
_clients: dict[tuple[int, str], ObjectClient] = {}


@dataclass(frozen=True, slots=True)
class ObjectStore:
    """The objects under a URL from `check_url`. It has no other state, so it is cheap, picklable and thread-safe."""

    url: str

    def location(self, key: str) -> str:
        """The URL of an object without options, for display."""
        return f"{self.url.partition('?')[0]}/{file_of(key)}"

    def request[Result](self, operation: str, key: str, action: Callable[[ObjectClient, str], Result]) -> Result:
        """Call `action` with the client and the key's path. Repeat it while throttled, and translate failures."""
        client_id = (os.getpid(), self.url)
        deadline = math.inf  # set at the first failure, because an upload alone may take longer than THROTTLED_S
        pause_s = _FIRST_PAUSE_S
        while True:
            BUCKET[operation].add(count=1)
            try:
                client = _clients.get(client_id) or _connect(*client_id)
                return action(client, f"{client.connect()}/{key}".rstrip("/"))
            except (OSError, ImportError, pa.ArrowException) as error:
                is_throttled = _THROTTLED.search(str(error))
                if not is_throttled and operation == "read" and _may_be_missing(error):
                    self._check_exists(key)
                BUCKET[operation].add(errors=1)
                if not is_throttled and not any(text in str(error) for text in (_ERROR_TOO_LONG, _COMPLETED_TWICE)):
                    # Keep the client in an outage, because creating another would wait for all running requests to
                    # fail.
                    if _UNREACHABLE not in str(error):
                        _clients.pop(client_id, None)  # the next client picks up corrected credentials
                elif time.monotonic() < deadline:
                    deadline = min(deadline, time.monotonic() + THROTTLED_S)
                    time.sleep(random.uniform(pause_s / 2, pause_s))  # noqa: S311 - jitter
                    pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
                    continue
                raise self.unavailable(operation, key, object_url.without_secrets(str(error))) from None

    def _check_exists(self, key: str) -> None:
        if self.size(key) is not None:
            return
        if key == OWNER or self.size(OWNER) is not None:
            raise FileNotFoundError(errno.ENOENT, "the object is missing", self.location(key)) from None
        raise self.unavailable("read", key, "the bucket or prefix does not exist") from None

    def unavailable(self, operation: str, key: str, reason: str) -> ObjectStoreUnavailable:
        return ObjectStoreUnavailable(
            f"cannot {operation} {self.location(key)} in object storage: {reason.strip()}; "
            f"check that the bucket exists, is reachable and accepts this process's credentials",
            operation=operation,
            path=self.location(key),
        )

    # One object

    def check_size(self, size: int) -> None:
        """Raise RecordTooLarge if a file of this size cannot be uploaded. Makes no request."""
        limit = MAX_OBJECT_BYTES.get(self.url.partition(":")[0], math.inf)
        if size > limit:
            raise RecordTooLarge(
                f"a file of {size:,} bytes cannot be uploaded to {self.location('')}, where the limit is {limit:,} "
                f"({format_bytes(limit)}); push a large object in parts, or copy the records to a topic with a lower "
                "segment_bytes or, if it has a key, with more partitions"
            )

    def put(self, key: str, data: bytes | pa.Buffer) -> None:
        """Write or replace an object with bytes from memory. It is durable on return, and a failure changes nothing."""
        self.request("write", key, lambda client, path: client.replace(path, data))
        BUCKET["write"].add(bytes=len(data))

    def put_new(self, key: str, data: bytes | pa.Buffer) -> None:
        """Like `put` for an unused key, and cheaper on Azure. A failure may leave a partial object."""
        self.request("write", key, lambda client, path: client.write(path, [data]))
        BUCKET["write"].add(bytes=len(data))

    def put_file(self, key: str, path: Path) -> None:
        """Upload a finished file beside `owner` and check the stored length. A failure may leave a partial object."""
        with self._beside_owner(key):
            self._put_file(key, path)

    def _put_file(self, key: str, path: Path) -> None:
        with files.translate_read_errors(path):
            source = path.open("rb", buffering=0)

        def upload(client: ObjectClient, target: str) -> None:
            source.seek(0)
            client.write(target, iter(lambda: source.read(CHUNK_BYTES), b""))

        with source:
            self.check_size(os.fstat(source.fileno()).st_size)
            self.request("write", key, upload)
            BUCKET["write"].add(bytes=source.tell())
            if (stored_bytes := self.size(key)) != source.tell():
                raise self.unavailable("write", key, f"{stored_bytes or 0} of {source.tell()} bytes were stored")

    @contextlib.contextmanager
    def _beside_owner(self, key: str) -> Iterator[None]:
        self._check_present(key)
        yield
        if object_url.local_path(self.url):  # the volume may have been unmounted in the meantime
            self._check_present(key)

    def _check_present(self, key: str) -> None:
        """Raise ObjectStoreUnavailable unless the `owner` object exists.

        Records written to an empty mount point, or to another server's bucket, would be lost.
        """
        if self.size(OWNER) is None:
            raise self.unavailable("write", key, f"`{OWNER}` is missing, so the location is unmounted or was removed")

    def open(self, key: str) -> ObjectFile:
        key = file_of(key)  # so that all aliases of a file share its cache entries
        if (member := locate_member(key)) is not None:
            pack = self.open(member.pack)
            start = member.start
            return ObjectFile(
                self, key, member.stored_length(pack.size), lambda position, size: pack._fetch(start + position, size)
            )

        def open_if_present(client: ObjectClient, path: str) -> tuple[int, Fetch] | None:
            with contextlib.suppress(FileNotFoundError):
                return client.open(path)
            return None

        if (open_object := self.request("read", key, open_if_present)) is None:
            self._check_exists(key)
            open_object = self.request("read", key, ObjectClient.open)  # another process has just written it
        return ObjectFile(self, key, *open_object)

    def get(self, key: str) -> bytes:
        return b"".join(self.open(key).chunks())

    def size(self, key: str) -> int | None:
        """The length of an object, or None if it or its bucket is missing."""
        return _size_of(key, self.request("find", object_of(key), ObjectClient.size))

    def list(self, directory: str = "") -> dict[str, int | None]:
        """The sizes of a directory's entries by key, with None for subdirectories. Empty if it is missing."""
        entries = self.request("list", directory, ObjectClient.list)
        return {f"{directory}/{name}".lstrip("/"): size for name, size in entries.items()}

    def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        self.request("delete", key, ObjectClient.delete)

    # Many objects. The requests overlap. The first failure is raised once the requests in flight have ended.

    @staticmethod
    def map[Item, Result](
        call: Callable[[Item], Result], items: Iterable[Item], size: Callable[[Item], int] | None = None
    ) -> Generator[Result]:
        """Yield `call(item)` in order, from the process's pool. See `request_pool.map_in_order`."""
        return request_pool.map_in_order(call, items, size)

    def put_many(self, sources: Mapping[str, bytes | pa.Buffer | Path]) -> None:
        """Upload bytes or finished files under unused keys beside `owner`. A failure may leave partial objects."""

        def put(key: str) -> None:
            source = sources[key]
            return self._put_file(key, source) if isinstance(source, Path) else self.put_new(key, source)

        def size(key: str) -> int:
            if not isinstance(source := sources[key], Path):
                return len(source)
            with files.translate_read_errors(source):
                return source.stat().st_size

        if sources:
            with self._beside_owner(next(iter(sources))):
                deque(self.map(put, sources, size), maxlen=0)

    def sizes(self, keys: Iterable[str]) -> dict[str, int | None]:
        """`size` by key, with one request for each object."""
        objects = {key: object_of(key) for key in keys}
        object_sizes = dict(self.map(lambda key: (key, self.size(key)), dict.fromkeys(objects.values())))
        return {key: _size_of(key, object_sizes[object_key]) for key, object_key in objects.items()}

    def get_many(self, keys: Iterable[str]) -> dict[str, bytes | None]:
        """The contents of small objects by key, with None for missing ones. A missing bucket is an outage."""

        def get(key: str) -> tuple[str, bytes | None]:
            try:
                return key, self.get(key)
            except FileNotFoundError:
                return key, None

        return dict(self.map(get, keys))

    def delete_many(self, keys: Iterable[str]) -> None:
        """Delete those of the objects that exist, in no particular order."""
        deque(self.map(self.delete, keys), maxlen=0)


@dataclass(frozen=True, slots=True)
class ObjectFile:
    """An object that is open for ranged reads. Thread-safe, and closed when it is no longer referenced."""

    store: ObjectStore
    key: str
    size: int
    _fetch: Fetch

    def read(self, position: int, length: int) -> pa.Buffer:
        """Fetch a range within the object with one request."""
        data = self.store.request("read", self.key, lambda *_: self._fetch(position, length))
        BUCKET["read"].add(bytes=len(data))
        if len(data) != length:
            raise self.store.unavailable("read", self.key, f"received {len(data)} of {length} bytes")
        return data

    def chunks(self) -> Iterator[pa.Buffer]:
        for position in range(0, self.size, CHUNK_BYTES):
            yield self.read(position, min(CHUNK_BYTES, self.size - position))


def _size_of(key: str, object_size: int | None) -> int | None:
    member = locate_member(key)
    return object_size if member is None or object_size is None else member.stored_length(object_size)


def _connect(pid: int, url: str) -> ObjectClient:
    """Create and cache a client, evicting the oldest beyond MAX_CLIENTS. An evicted client closes when unused."""
    client = _clients.setdefault((pid, url), ObjectClient(url))
    for client_id in [cached_id for cached_id in list(_clients) if cached_id[0] == pid][:-MAX_CLIENTS]:
        _clients.pop(client_id, None)
    return client


def _may_be_missing(error: Exception) -> bool:
    """Return whether a failed read calls for a check that the object still exists.

    An object deleted after it was opened raises a plain OSError. Checking after a timeout would double the wait.
    """
    return isinstance(error, OSError) and not any(text in str(error) for text in (_UNREACHABLE, "ACCESS_DENIED"))
