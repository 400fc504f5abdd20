"""Reads a remote store's sealed files directly from its directory or its cold store.

Sealed files are immutable and the plan carries their checksums, so this needs no lock or catalog and works on a network
mount. Any problem with a file falls back to the broker.
"""

import contextlib
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.base.forks import register_at_fork
from jjq.config import HOT_BYTES
from jjq.errors import DamagedSegment, InvalidArgument, ObjectStoreUnavailable, StoreError
from jjq.filters.probe import Probe
from jjq.format.mapping import map_file
from jjq.format.projection import fields_to_read, output_schema, project
from jjq.format.sealed import SealedReader, rebatch, sealed_path
from jjq.model import Segment, Slice, is_id
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.object_url import check_url
from jjq.storage.bucket.reader import ColdReader, read_ahead
from jjq.storage.decoded_cache import CacheUse, DecodedCache
from jjq.storage.probing import probe_slices
from jjq.system import files

# The file is missing, unreadable or not the planned one.
_READ_ERRORS = (OSError, pa.ArrowException, StoreError, DamagedSegment, InvalidArgument)
_RETRY_S = 300.0  # how long the broker is used after the bucket has failed
log = logging.getLogger("jjq.client")

_DECODED_CACHE = DecodedCache(HOT_BYTES // 4)  # for all clients of this process, which have no hot store
register_at_fork(after_in_child=_DECODED_CACHE.reset)


class LocalFiles:
    """A store directory that may be visible on this machine. Thread-safe."""

    def __init__(self, directory: str | Path, store_id: str) -> None:
        self.directory = Path(directory)
        self._store_id = store_id
        self._is_available = False

    def is_available(self) -> bool:
        """Whether the store is visible. Raises InvalidArgument if the directory holds another store."""
        if not self._is_available:
            try:
                store_id = json.loads((self.directory / "jjq.json").read_bytes())["id"]
            except OSError, ValueError, LookupError, TypeError, RecursionError:  # no readable store
                return False
            if store_id != self._store_id:
                raise InvalidArgument(
                    f"{self.directory} holds another store (id {store_id}), not the broker's ({self._store_id}); give the "
                    "broker's directory, or omit it"
                )
            self._is_available = True
        return self._is_available

    def open(self, log_slice: Slice, segment: Segment) -> SealedReader:
        if not is_id(log_slice.topic_id) or not is_id(segment.uuid):
            raise FileNotFoundError
        directory = self.directory / "topics" / log_slice.topic_id / str(log_slice.partition)
        path = sealed_path(directory, segment.uuid)
        with files.translate_read_errors(path), pa.ipc.open_file(map_file(path)) as file:
            physical_schema = file.schema  # covered by the checksum that SealedReader verifies
        return SealedReader(directory, segment, physical_schema)


class DirectReader:
    """Reads from the sources that the user has enabled. Thread-safe."""

    def __init__(self) -> None:
        self.files: LocalFiles | None = None
        self.use_bucket = False
        self._retry_at = 0.0
        # Files that `matching_slices` has opened, for the next read.
        self._probed_files: dict[Segment, SealedReader] = {}

    def _bucket_is_usable(self) -> bool:
        return self.use_bucket and time.monotonic() >= self._retry_at

    def applies_to(self, slices: Sequence[Slice]) -> bool:
        if self.files is not None and self.files.is_available():
            return True
        return self._bucket_is_usable() and any(log_slice.cold_url for log_slice in slices)

    def _open(self, log_slice: Slice, segment: Segment) -> SealedReader:
        if (file := self._probed_files.pop(segment, None)) is not None:
            return file
        url = log_slice.cold_url if segment.key and self._bucket_is_usable() else None
        if self.files is not None:
            # If the local file cannot be read and there is an archived copy, use the copy.
            with contextlib.suppress(*_READ_ERRORS if url else ()):
                return self.files.open(log_slice, segment)
        if url is None:
            raise FileNotFoundError("it is not accessible from here")
        return ColdReader(ObjectStore(check_url(url)), segment)

    def matching(self, slices: Sequence[Slice], probe: Probe) -> list[Slice]:
        """Narrows slices to the batches that match `probe`. Only files that are readable from here are probed."""
        matches = list(slices)
        open_files = dict[Segment, SealedReader]()
        if self.applies_to(slices):
            with self._falling_back():
                matches = probe_slices(
                    slices, probe, lambda log_slice, file: open_files.setdefault(file, self._open(log_slice, file))
                )
            self._probed_files = {
                match.segment: open_files[match.segment] for match in matches if match.segment in open_files
            }
        return matches

    def read_all(
        self,
        fetch: Callable[..., Iterator[pa.RecordBatch]],
        slices: Sequence[Slice],
        schema: pa.Schema,
        metadata: Sequence[str],
        target_bytes: int,
    ) -> Iterator[pa.RecordBatch]:
        """Reads slices in order, using `fetch` for the rows that are not in a readable sealed file."""
        remote_slices: list[Slice] = []
        for log_slice, file in read_ahead(
            slices, self._open, lambda file: fields_to_read(file.schema, schema, metadata)
        ):
            offset = log_slice.start
            for batch in rebatch(self._read(log_slice, file, schema, metadata), target_bytes):
                if remote_slices:
                    yield from fetch(remote_slices, schema, metadata, target_bytes)
                    remote_slices = []
                offset += batch.num_rows
                yield batch
            if offset < log_slice.end:
                remote_slices.append(log_slice if offset == log_slice.start else log_slice.part(offset, log_slice.end))
        if remote_slices:
            yield from fetch(remote_slices, schema, metadata, target_bytes)

    @contextlib.contextmanager
    def _falling_back(self) -> Iterator[None]:
        """Logs and suppresses the errors of a direct read, so that the caller can read through the store instead."""
        try:
            yield
        except ObjectStoreUnavailable as error:
            if self._bucket_is_usable():
                log.warning("cannot read the bucket directly, so reading through the store: %s", error)
            self._retry_at = time.monotonic() + _RETRY_S
        except _READ_ERRORS as error:
            log.info("fetching a segment from the broker: %s", error)

    def _read(
        self,
        log_slice: Slice,
        open_file: Callable[[], SealedReader],
        user_schema: pa.Schema,
        metadata: Sequence[str],
    ) -> Iterator[pa.RecordBatch]:
        """Reads a slice from its sealed file. It may stop after any batch; the caller fetches the rest."""
        if log_slice.segment is None:
            return
        with self._falling_back():
            reader = open_file()
            output = output_schema(user_schema, metadata)
            next_offset = log_slice.start
            columns = fields_to_read(reader.schema, user_schema, metadata)
            cache_use = CacheUse((log_slice.topic_id, log_slice.partition))
            for base_offset, batch in _DECODED_CACHE.scan(reader, log_slice.start, log_slice.end, columns, cache_use):
                start, end = max(base_offset, next_offset), min(base_offset + batch.num_rows, log_slice.end)
                if start == next_offset and start < end:
                    rows = batch.slice(start - base_offset, end - start)
                    yield project(rows, reader.schema, start, log_slice, user_schema, metadata, output)
                    next_offset = end
