"""The interface of an open snapshot, and the reader of full ones. Rows have the columns that the topic has now."""

import bisect
import contextlib
import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence

import pyarrow as pa

from jjq.columns.buffers import integer_array, numbers_of
from jjq.engine.snapshots.caching import cache_on_disk
from jjq.engine.snapshots.lookup_cost import CACHED_BATCH_ROWS, LookupCost
from jjq.errors import DamagedSegment
from jjq.format.layout import FieldNumbers
from jjq.format.projection import fields_to_read, output_schema, project
from jjq.format.sealed import SEALED_BATCH_BYTES, SealedReader
from jjq.format.snapshots import SnapshotIndex
from jjq.format.statistics import Outline
from jjq.model import Segment, Slice, TableSnapshot
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.context import Context
from jjq.storage.decoded_cache import CacheUse

_indexes: weakref.WeakKeyDictionary[SealedReader, SnapshotIndex] = weakref.WeakKeyDictionary()


class UnusableSnapshot(Exception):
    """A snapshot's file is missing or damaged."""

    def __init__(self, snapshot: TableSnapshot, path: str, problem: str) -> None:
        super().__init__(f"{path}: the snapshot {problem}")
        self.snapshot = snapshot
        self.path = path


class SnapshotFile(ABC):
    """An open snapshot of either kind. Opening and reading raise UnusableSnapshot.

    With `sequence_by`, the rows include deletes, whose key is either plain or erased; see `merging`.
    """

    def __init__(self, context: Context, topic: str, snapshot: TableSnapshot) -> None:
        self.snapshot = snapshot
        self._reader = context.reader(snapshot.topic_id, topic)
        self._open_files = context.hot.plain_access
        self._decoded_cache = context.hot.decoded
        self._slice = Slice(
            snapshot.topic_id, self._reader.topic, snapshot.partition, snapshot.start, snapshot.end, 0, 0
        )
        with self._translate_errors():
            self._file = self._open(snapshot.file)

    def _open(self, segment: Segment) -> SealedReader:
        partition = self.snapshot.partition
        source = self._reader.source
        return self._open_files.file(self._reader, partition, segment, lambda: source.open_sealed(partition, segment))

    def _match_keys(
        self,
        file: SealedReader,
        number: int,
        positions: Sequence[int],
        keys: Collection[bytes],
        columns: FieldNumbers | None,
        cost: LookupCost,
    ) -> tuple[pa.RecordBatch, list[int]]:
        """Returns a batch of a file, and those of the positions in it that have one of the keys."""
        is_cached = self._decoded_cache.has_batch(file, number, columns)
        batch = self._decoded_cache.batch(file, number, columns)
        cost.add(min(len(batch), CACHED_BATCH_ROWS) if is_cached else len(batch))
        stored_keys = batch.column("_key")
        return batch, [row for row in positions if stored_keys[row].as_py() in keys]

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            path = self._reader.source.missing_error(self.snapshot.partition, self.snapshot.file, 0, 0).path
            raise UnusableSnapshot(self.snapshot, path, "is missing") from error
        except DamagedSegment as error:
            raise UnusableSnapshot(self.snapshot, error.path, "is damaged") from error

    @abstractmethod
    def prefetch(
        self, offset_ranges: Sequence[tuple[int, int]], budget: int, user_schema: pa.Schema, metadata: Sequence[str]
    ) -> None:
        """Starts to fetch the first rows of the offset ranges, if they are in object storage."""

    @abstractmethod
    def rows(
        self, offset_ranges: Sequence[tuple[int, int]], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yields the rows with an offset in one of the ordered ranges. `metadata` must have `_offset`."""

    @abstractmethod
    def rows_with(
        self, keys: Collection[bytes], user_schema: pa.Schema, metadata: Sequence[str], cost: LookupCost
    ) -> Iterator[pa.RecordBatch]:
        """Yields the rows with one of the keys, in offset order. `metadata` must have `_key` and `_offset`."""

    @abstractmethod
    def ranges_since(self, ts: int) -> list[tuple[int, int]]:
        """Returns offset ranges that have all rows with a timestamp of at least `ts`."""

    @abstractmethod
    def outline(self, names: Sequence[str]) -> Outline:
        """Returns the first offset and row count of each batch, with statistics that cover the named columns."""

    @abstractmethod
    def check(self) -> None:
        """Reads the snapshot's whole file."""


class FullSnapshotFile(SnapshotFile):
    """A snapshot that has a copy of its rows, as every base does. `cached` keeps a bucket's bytes on local disk."""

    def __init__(self, context: Context, topic: str, snapshot: TableSnapshot, *, cached: bool = True) -> None:
        if cached and context.reader(snapshot.topic_id, topic).is_remote:
            cache_on_disk(context, snapshot.file)
        super().__init__(context, topic, snapshot)
        self._index = _indexes.get(self._file) or _indexes.setdefault(self._file, SnapshotIndex(self._file))

    def prefetch(
        self, offset_ranges: Sequence[tuple[int, int]], budget: int, user_schema: pa.Schema, metadata: Sequence[str]
    ) -> None:
        if (
            isinstance(self._file, ColdReader)
            and offset_ranges
            and (batches := self._index.batches_in(*offset_ranges[0]))
        ):
            columns = fields_to_read(self._file.schema, user_schema, metadata)
            self._file.prefetch(*self._index.row_range(self._file, batches), budget, columns)

    def rows(
        self,
        offset_ranges: Sequence[tuple[int, int]],
        user_schema: pa.Schema,
        metadata: Sequence[str],
        *,
        is_consumer: bool = False,
    ) -> Iterator[pa.RecordBatch]:
        """With `is_consumer`, decoded batches stay in the cache, because a consumer may stop within a batch."""
        cache_use = CacheUse(self.snapshot.uuid, SEALED_BATCH_BYTES if is_consumer else None)
        columns = fields_to_read(self._file.schema, user_schema, metadata)
        output = output_schema(user_schema, metadata)
        with self._translate_errors():
            for start, end in offset_ranges:
                if start >= self.snapshot.end or not (batches := self._index.batches_in(start, end)):
                    continue
                for _, batch in self._decoded_cache.scan(
                    self._file, *self._index.row_range(self._file, batches), columns, cache_use
                ):
                    offsets = numbers_of(batch.column("_offset"))
                    start_row, end_row = bisect.bisect_left(offsets, start), bisect.bisect_left(offsets, end)
                    if start_row < end_row:
                        yield project(
                            batch[start_row:end_row], self._file.schema, 0, self._slice, user_schema, metadata, output
                        )

    def rows_with(
        self, keys: Collection[bytes], user_schema: pa.Schema, metadata: Sequence[str], cost: LookupCost
    ) -> Iterator[pa.RecordBatch]:
        columns = fields_to_read(self._file.schema, user_schema, metadata)
        output = output_schema(user_schema, metadata)
        with self._translate_errors():
            for number, positions in self._index.candidate_rows(self._file, keys).items():
                batch, matches = self._match_keys(self._file, number, positions, keys, columns, cost)
                if matches:
                    rows = batch.take(integer_array(matches, pa.int32()))
                    yield project(rows, self._file.schema, 0, self._slice, user_schema, metadata, output)

    def ranges_since(self, ts: int) -> list[tuple[int, int]]:
        ranges = itertools.pairwise([*self._index.offsets, self.snapshot.end])
        with self._translate_errors():
            return [bounds for number, bounds in enumerate(ranges) if self._file.field(number).max_ts >= ts]

    def outline(self, names: Sequence[str]) -> Outline:
        with self._translate_errors():
            return self._index.outline(self._file, names)

    @property
    def first_offset(self) -> int:
        """The offset of the first row. The snapshot must have one."""
        return self._index.offsets[0]

    @property
    def deletes_from(self) -> int:
        """The offset from which the snapshot has every delete that no later record has replaced, with its key."""
        return self.snapshot.end if self._index.deletes_from is None else self._index.deletes_from

    def batch_times(self) -> list[tuple[int, int, int]]:
        """The range of offsets and the highest timestamp of each batch."""
        bounds = [*self._index.offsets, self.snapshot.end]
        with self._translate_errors():
            return [(bounds[n], bounds[n + 1], self._file.field(n).max_ts) for n in range(len(bounds) - 1)]

    def check(self) -> None:
        with self._translate_errors():
            self._index.check(self._file)
