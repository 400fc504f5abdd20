"""Read-ahead and reads by offset, for channel consumers."""

import bisect
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.leases import Lease, Offer
from jjq.columns.buffers import integer_array, numbers_of
from jjq.columns.deferral import deferred_rows
from jjq.columns.records import bytes_of, max_bytes_of, to_records
from jjq.engine.read import MAX_ROWS, PartitionRead, PartitionRequest, read
from jjq.engine.topic_log import context_of
from jjq.format.sealed import BATCH_BYTES
from jjq.model import LogPosition, Record

_FIRST_ROWS = 1024
_MEASURE_ROWS = 64  # decoded at once to find their sizes
_FETCH_BYTES = 8 << 20  # the most that is fetched ahead for reads by offset
_MAX_GAP_ROWS = 256  # closer offsets share one read, whose overhead equals a few hundred rows


class Lookahead:
    """The buffered rows of one partition. For one thread at a time."""

    def __init__(self, topic: Topic, partition: int) -> None:
        self._topic = topic
        self.partition = partition
        self.start = self.end = 0  # the buffered offsets
        self._offsets: Sequence[int] | None = None  # of the rows, if they have gaps, as those of a base do
        self._lineage = 0
        self._cache = context_of(topic).hot.decoded
        self._row_bytes = BATCH_BYTES // _FIRST_ROWS  # the average in the last read
        self._batch: pa.RecordBatch | None = None
        self._due_times: dict[int, int] = {}
        self._max_bytes = 0
        self._sizes: dict[int, int] = {}  # by offset, filled on demand

    def rows_from(self, position: LogPosition) -> int:
        """The number of buffered rows from a position on."""
        if not (self.start <= position.offset < self.end and self._lineage == position.lineage):
            return 0
        if self._offsets is None:
            return self.end - position.offset
        return len(self._offsets) - self._row_at(position.offset)

    def _row_at(self, offset: int) -> int:
        """The index of the first buffered row at or after an offset."""
        return offset - self.start if self._offsets is None else bisect.bisect_left(self._offsets, offset)

    def forget(self) -> None:
        if self._batch is not None:
            self._cache.charge(self, 0)
        self._batch = None
        self.start = 0
        self.end = 0
        self._offsets = None
        self._due_times = {}
        self._sizes = {}

    def next_request(self, position: LogPosition, rows: int, read_ahead_bytes: int) -> PartitionRequest:
        """The next read from a position. It exceeds `read_ahead_bytes` only for the `rows` that are needed now."""
        max_bytes = min(BATCH_BYTES, max(read_ahead_bytes, rows * self._row_bytes))
        max_rows = max(16, min(MAX_ROWS, max_bytes // self._row_bytes))
        limits = max_rows, min(BATCH_BYTES, 2 * max_bytes)
        return PartitionRequest(self._topic, self.partition, *position, *limits, with_base=True, reports_gaps=True)

    def fill(self, position: LogPosition, batch: pa.RecordBatch) -> None:
        """Buffers the rows that were read from a position."""
        offset, lineage = position
        self.forget()
        self._max_bytes = max_bytes_of(batch)
        self._batch = batch
        self.start = offset
        offsets = numbers_of(batch.column("_offset"))
        self.end = offsets[-1] + 1
        self._offsets = None if self.end - offset == batch.num_rows else offsets
        self._lineage = lineage
        self._due_times = {offsets[row]: due_at for row, due_at in deferred_rows(batch.column("_headers")).items()}
        size = batch.nbytes
        self._row_bytes = max(1, size // batch.num_rows)
        self._cache.charge(self, size)

    def offer(self) -> Offer:
        return Offer(
            self.partition,
            self.start,
            self.end,
            self._lineage,
            self._due_times,
            self._key_hash_at,
            self._size_at,
            self._max_bytes,
            self._offsets,
        )

    def _size_at(self, offset: int) -> int:
        assert self._batch is not None
        if offset not in self._sizes:
            rows = self._batch.slice(self._row_at(offset), _MEASURE_ROWS)
            records = to_records(self._topic.name, rows, self._topic.schema is None)
            self._sizes = {record.offset: bytes_of(record) for record in records}
        return self._sizes[offset]

    def _key_hash_at(self, offset: int) -> int | None:
        assert self._batch is not None
        return key_hash(self._batch.column("_key")[self._row_at(offset)].as_py())

    def records(self, lease: Lease) -> list[Record]:
        """The records of a lease within the buffer."""
        assert self._batch is not None
        if lease.done_bits:
            rows = self._batch.take(integer_array(list(map(self._row_at, lease.offsets())), pa.int64()))
        else:
            rows = self._batch.slice(self._row_at(lease.start), lease.end - lease.start)
        return list(to_records(self._topic.name, rows, self._topic.schema is None))


def key_hash(key: bytes | None) -> int | None:
    """A 64-bit hash. A collision only makes two keys wait for each other."""
    return None if key is None else int.from_bytes(blake2b(key, digest_size=8).digest(), "little", signed=True)


def rows_at(topic: Topic, runs: Iterable[tuple[int, Sequence[int]]]) -> list[Iterator[pa.RecordBatch]]:
    """Returns an iterator of rows with METADATA for each run, which is a partition and ascending offsets in it.

    They come from the log or its base. Missing rows are omitted.
    """
    grouped_runs = [(partition, list(_group_nearby_offsets(offsets))) for partition, offsets in runs]
    requests = [
        PartitionRequest(topic, p, group[0], max_rows=group[-1] + 1 - group[0])
        for p, groups in grouped_runs
        for group in groups
    ]
    reads = iter(read(requests, _FETCH_BYTES))
    return [_select_rows([(group, next(reads)) for group in groups]) for _, groups in grouped_runs]


def _select_rows(groups: Sequence[tuple[list[int], PartitionRead]]) -> Iterator[pa.RecordBatch]:
    for offsets, group_read in groups:
        offset_set = set(offsets)
        for batch in group_read.read_surviving():
            indices = [row for row, offset in enumerate(batch.column("_offset").to_pylist()) if offset in offset_set]
            if len(indices) == batch.num_rows:
                yield batch
            elif indices:
                yield batch.take(integer_array(indices, pa.int64()))


def _group_nearby_offsets(offsets: Sequence[int]) -> Iterator[list[int]]:
    group: list[int] = []
    for offset in offsets:
        if group and offset - group[-1] > _MAX_GAP_ROWS:
            yield group
            group = []
        group.append(offset)
    if group:
        yield group
