"""Reads one partition ahead of a fetcher's position, and decodes the records."""

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.columns.records import METADATA, plain_records, to_records
from jjq.engine.consume.live import LiveRecords
from jjq.engine.read import MAX_ROWS, PartitionRead, PartitionRequest, ReadLoss, read
from jjq.engine.topic_log import context_of, log_reader
from jjq.model import Record
from jjq.storage.cache import SegmentPins
from jjq.storage.decoded_cache import DecodedCache

_WINDOW_BYTES = (64 << 10, 1 << 20)  # minimum and maximum per partition
_FIRST_ROWS = 1024
DECODE_ROWS = 256  # decode lazily, because Python objects take five times the memory
_DECODE_BYTES = 2 << 20  # the byte limit of one decoding step
_VALUE_BYTES = 8  # the size that `bytes_of` assigns to values other than text and bytes


@dataclass(slots=True, weakref_slot=True)
class ReadWindow:
    """One partition's read-ahead. `records` starts at `offset`, or later in a base, and the rest of `batch` follows it."""

    partition: int
    offset: int
    lineage: int
    rows: int = _FIRST_ROWS  # the size of the next read
    batch: pa.RecordBatch | None = None
    batch_bytes: int = 0
    decoded_rows: int = 0  # rows of `batch` already moved to `records`
    records: deque[Record] = field(default_factory=deque)
    bytes: int = 0  # an upper bound of the Arrow size of `records`
    max_bytes: int = 0  # the same, as measured by `bytes_of`
    is_checked: bool = False  # the position was checked against the catalog; needed once per file
    checked_file: str = ""  # the active file at that check; a later one may belong to another lineage
    end: int = 0  # the offset after the read-ahead
    wants_prefetch: bool = False  # the next take should start a prefetch
    at_end: bool = False  # `records` reached the end of the partition when it was read
    has_closed_segments: bool = False  # the read-ahead includes segments other than the active one
    # From the last refresh. Once it is used up, the window stays empty until the next one.
    partition_read: PartitionRead | None = None
    charged_to: DecodedCache | None = None  # the cache that counts the read-ahead

    def has_records(self) -> bool:
        """Whether any records are buffered, or known from a refresh."""
        if self.records or self.batch is not None:
            return True
        return (
            self.partition_read is not None
            and self.partition_read.request.offset == self.offset
            and self.partition_read.known_rows > 0
        )

    def clear(self) -> None:
        self.partition_read = None
        self.batch = None
        self.decoded_rows = 0
        self.is_checked = False
        self.wants_prefetch = False
        self.at_end = False
        self.records.clear()
        self.end_charge()

    def end_charge(self) -> None:
        """Tells the cache if the read-ahead is used up."""
        if self.charged_to is not None and self.batch is None and not self.records:
            self.charged_to.charge(self, 0)
            self.charged_to = None


class WindowReader:
    """Fills the windows of one fetcher. `pins` caches and prefetches segments. See `Fetcher` for `with_base`."""

    def __init__(self, topic: Topic, columns: Sequence[str] | None, pins: SegmentPins | None, with_base: bool) -> None:
        self._with_base = with_base
        self._topic = topic
        self._columns = columns
        self._pins = pins
        self._cache = context_of(topic).hot.decoded
        self._is_raw = topic.schema is None and columns is None
        self._window_bytes = _WINDOW_BYTES[1]
        self.read_ahead = log_reader(topic).source.read_ahead
        self.may_have_grown = False  # partitions may have been added since the fetcher last reset this

    def divide_read_ahead(self, window_count: int) -> None:
        """Divides the read-ahead among this many windows."""
        min_bytes, max_bytes = _WINDOW_BYTES
        self._window_bytes = max(min_bytes, min(max_bytes, self.read_ahead.max_bytes // max(1, window_count)))

    def release(self) -> None:
        if self._pins is not None:
            self._pins.unpin_all()

    def load(self, window: ReadWindow, rows: int) -> bool:
        """Whether a window has a decoded record, after reading and decoding about `rows` if necessary."""
        return bool(window.records) or self._decode(window, rows) or (self._fill(window) and self._decode(window, rows))

    def refresh(self, empty_windows: Collection[ReadWindow], filled_count: int) -> dict[int, int]:
        """Prepares the next fill of several windows in one read. Returns their partitions' end offsets.

        `filled_count` is the number of other windows that hold records.
        """
        self.may_have_grown = True
        window_bytes = _WINDOW_BYTES[1]
        unused_bytes = self.read_ahead.max_bytes - filled_count * window_bytes
        budget = max(unused_bytes, self._window_bytes * len(empty_windows))
        max_bytes = self._cache.read_ahead_bytes()
        reads = read([self._read_request(window, max_bytes) for window in empty_windows], budget)
        for window, partition_read in zip(empty_windows, reads, strict=True):
            window.partition_read = partition_read
        return {partition_read.request.partition: partition_read.offsets.end for partition_read in reads}

    def fill_with(self, window: ReadWindow, batches: Sequence[LiveRecords]) -> None:
        """Gives an empty window the records from its position to the end of the partition."""
        records = [*batch for batch in batches][window.offset - batches[0][0].offset :]
        window.bytes = window.max_bytes = sum(batch.size for batch in batches)
        window.end = records[-1].offset + 1
        window.partition_read = None
        window.wants_prefetch = False
        window.at_end = True
        window.is_checked = False
        window.records.extend(records)
        self._pin_active(window)

    def _read_request(self, window: ReadWindow, max_bytes: int) -> PartitionRequest:
        position = window.partition, window.offset, window.lineage
        return PartitionRequest(
            self._topic, *position, window.rows, max_bytes, with_base=self._with_base, reports_gaps=self._with_base
        )

    def _decode(self, window: ReadWindow, rows: int) -> bool:
        """Decodes about `rows` buffered rows into an empty `window.records`. Returns whether it now has a record."""
        while window.batch is not None and not window.records:
            chunk = window.batch.slice(window.decoded_rows, max(rows, DECODE_ROWS))
            size = window.batch_bytes
            # Shrink the chunk until it fits in `_DECODE_BYTES` or has a single row.
            while size > _DECODE_BYTES and (size := chunk.nbytes) > _DECODE_BYTES and chunk.num_rows > 1:
                chunk = chunk.slice(0, max(1, min(chunk.num_rows // 2, chunk.num_rows * _DECODE_BYTES // size)))
            records = to_records(self._topic.name, chunk, self._is_raw)
            window.bytes, window.max_bytes = size, size if self._is_raw else self._max_record_bytes(chunk, size)
            # No call may come between the next two statements, so that an interrupt cannot separate them.
            window.decoded_rows += chunk.num_rows
            window.records.extend(records)
            if window.decoded_rows >= window.batch.num_rows:
                window.batch = None
                window.decoded_rows = 0
            # The position may have moved past rows that were not yet decoded.
            while window.records and window.records[0].offset < window.offset:
                window.records.popleft()
        return bool(window.records)

    def _max_record_bytes(self, chunk: pa.RecordBatch, size: int) -> int:
        """An upper bound of `bytes_of` for typed rows."""
        user_columns = chunk.num_columns - len(METADATA)
        # Nested values have no cheap bound: each element counts, but may take only a bit in Arrow.
        if any(pa.types.is_nested(chunk.schema.field(index).type) for index in range(user_columns)):
            return MAX_INT
        value_count: int = user_columns * chunk.num_rows
        return size + value_count * _VALUE_BYTES

    def _fill(self, window: ReadWindow) -> bool:
        """Buffers the records at a window's position. Returns False at the end of the partition.

        It uses the read that a refresh has prepared, if there is one. Otherwise it tries the active file, and then an
        ordinary read, which also checks the position against the catalog.
        """
        window.at_end = False
        if (partition_read := window.partition_read) is not None:
            if partition_read.request.offset != window.offset:
                return False
            window.partition_read = None  # after an error, the next refresh checks the partition again
            has_batch = self._read(window, partition_read)
            window.partition_read = partition_read
            return has_batch
        partition = window.partition
        reader = log_reader(self._topic)
        if window.is_checked and self._is_raw:
            rows, is_at_end = reader.live.read_single_rows(partition, window.offset)
            if rows and self._is_on_checked_file(window):
                window.at_end = is_at_end
                self._pin_active(window)
                base_offset = window.offset
                timestamps, keys, values = zip(*rows, strict=True)
                window.bytes = sum(map(len, filter(None, values))) + sum(map(len, filter(None, keys)))
                window.max_bytes = window.bytes
                window.records.extend(plain_records(self._topic.name, partition, base_offset, timestamps, keys, values))
                window.end = base_offset + len(rows)
                window.wants_prefetch = False
                return True
        if window.is_checked:
            user_schema = self._topic.select(self._topic._with_deleted(self._columns))
            live_batch = reader.live.tail(
                partition, window.offset, window.rows, user_schema, METADATA, self._window_bytes
            )
            if live_batch is not None and self._is_on_checked_file(window):
                self._pin_active(window)
                return self._buffer(window, live_batch, self._window_bytes)
        # Adding partitions closes all active files, so every reader passes here afterwards.
        self.may_have_grown = True
        partition_read = PartitionRead(
            self._read_request(window, min(self._window_bytes, self._cache.read_ahead_bytes()))
        )
        partition_read.offsets  # noqa: B018 - opens the active file
        if not self._is_on_checked_file(window) and (active_segments := reader.live.segments(partition)):
            window.is_checked, window.checked_file = False, active_segments[0].uuid
            # Read the lineage again, now that the file is recorded.
            partition_read = PartitionRead(partition_read.request)
        return self._read(window, partition_read)

    def _read(self, window: ReadWindow, partition_read: PartitionRead) -> bool:
        """Runs a read, buffers its batch, and pins its segments. Returns False without a batch. Raises DataLoss."""
        # Later archived segments are left to prefetching, which a peek does not start.
        outcome = partition_read.read(self._columns, max_objects=1, pins=self._pins)
        if not isinstance(outcome, ReadLoss) or outcome.kind != "rewound":
            window.lineage = max(window.lineage, partition_read.offsets.lineage)
        if isinstance(outcome, ReadLoss):
            raise outcome.error
        window.is_checked = True
        if outcome is None:
            return False
        self._buffer(window, outcome, partition_read.max_bytes)
        window.end = partition_read.next_offset
        if self._pins is not None and partition_read.base_snapshot is None:
            reader = partition_read.reader.unpinned
            slices = partition_read.slices
            self._pins.pin(reader, window.partition, [s.segment for s in slices if s.segment and s.start < window.end])
            segment = next((log_slice for log_slice in slices if window.end < log_slice.end), slices[-1]).segment
            window.has_closed_segments = True
            if segment is not None and window.end < partition_read.offsets.end:
                stop_offset = window.end + window.rows
                is_compressed = self._topic.config.compression is not None
                window.wants_prefetch = reader.is_worth_loading(window.partition, segment, stop_offset, is_compressed)
        return True

    def _is_on_checked_file(self, window: ReadWindow) -> bool:
        """Whether the shared live reader is still on the checked file. Another consumer may have moved it on."""
        return log_reader(self._topic).live.mapped_bytes(window.partition, window.checked_file) is not None

    def _pin_active(self, window: ReadWindow) -> None:
        """Tells the cache that the reader now needs only the active segment."""
        if window.has_closed_segments and self._pins is not None:
            window.has_closed_segments = False
            reader = log_reader(self._topic)
            self._pins.pin(reader, window.partition, reader.live.segments(window.partition))

    def prefetch(self, window: ReadWindow) -> None:
        window.wants_prefetch = False
        assert self._pins is not None
        self._pins.prefetch(log_reader(self._topic), window.partition, window.end, window.rows)

    def _buffer(self, window: ReadWindow, batch: pa.RecordBatch, max_bytes: int) -> bool:
        window.batch = batch
        window.batch_bytes = batch.nbytes
        window.charged_to = self._cache
        self._cache.charge(window, window.batch_bytes)
        window.decoded_rows = 0
        window.end = window.offset + batch.num_rows
        window.wants_prefetch = False
        row_bytes = max(1, window.batch_bytes // batch.num_rows)
        window.rows = max(16, min(MAX_ROWS, max_bytes // row_bytes))
        return True
