"""The large objects of a shared store."""

import contextlib
import io
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from jjq.catalog.objects import object_scope
from jjq.catalog.uploads import UploadCatalog
from jjq.errors import JjqError, StoreError
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.sink import Bucket
from jjq.storage.bucket.cold import object_key
from jjq.storage.objects import ObjectUpload, open_verified
from jjq.system.scratch import ScratchDirectory


class PostgresObjects:
    """Implements `LargeObjects`.

    An upload row maps each hash to a unique key, so a deletion cannot hit a later upload of the same content.
    """

    keeps_local_copy = False

    def __init__(self, driver: PostgresDriver, uploads: UploadCatalog, bucket: Bucket) -> None:
        self._driver = driver
        self._uploads = uploads
        self._bucket = bucket

    def location(self, digest: str) -> str:
        return self._bucket.objects().location(self._uploads.live_key(digest) or object_key(digest, ""))

    @contextlib.contextmanager
    def upload(self) -> Iterator[ObjectUpload]:
        with ScratchDirectory() as directory, (directory / "object").open("x+b") as file:
            yield ObjectUpload(Path(file.name), file.fileno(), self._store_object)

    def open(self, digest: str) -> IO[bytes]:
        return open_verified(digest, self.location(digest), lambda: self._open_unverified(digest))

    def _open_unverified(self, digest: str) -> io.BufferedReader:
        if (key := self._uploads.live_key(digest)) is None:
            raise FileNotFoundError
        with self._bucket.temporary_copy(key, digest) as path:
            return path.open("rb")

    def _store_object(self, upload: ObjectUpload) -> None:
        """Uploads an object, unless an intact copy exists."""
        digest = upload.digest
        objects = self._bucket.objects()
        objects.check_size(upload.size)
        key = object_key(digest, uuid.uuid4().hex)
        with contextlib.suppress(JjqError):
            self.open(digest).close()
            return
        self._uploads.begin(key, digest, upload.size, evicted=True)
        objects.put_file(key, upload.path)
        self._driver.retry(lambda: self._finish_upload(digest, key))

    def _finish_upload(self, digest: str, key: str) -> None:
        with self._driver.scoped(object_scope(digest)).enclose():
            self._uploads.retire(digest)
            if not self._uploads.finish(key):
                raise StoreError(f"the upload of object {digest} expired while this process was paused; push it again")

    def remove(self, digest: str) -> None:
        """The catalog marks the upload as dead, and collection deletes it."""

    def has_unfinished(self) -> bool:
        return False

    def remove_unfinished(self) -> None:
        """Interrupted uploads expire."""
