"""Reads one partition ahead of a feed's position, and decodes the records."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.columns.records import METADATA, plain_records, to_records
from jjq.engine.consume.live import LiveRecords
from jjq.engine.read import MAX_ROWS, Loss, Part, Wanted, read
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
class Window:
    """One partition's read-ahead. `ready` starts at `offset`, and the rest of `batch` follows it."""

    partition: int
    offset: int
    lineage: int
    rows: int = _FIRST_ROWS  # the size of the next read
    batch: pa.RecordBatch | None = None
    batch_bytes: int = 0
    decoded: int = 0  # rows of `batch` already moved to `ready`
    ready: deque[Record] = field(default_factory=deque)
    bytes: int = 0  # an upper bound of the Arrow size of `ready`
    most_bytes: int = 0  # the same, as measured by `bytes_of`
    checked: bool = False  # the position was checked against the catalog; needed once per file
    file: str = ""  # the active file at that check; a later one may belong to another lineage
    end: int = 0  # the offset after the read-ahead
    wants_prefetch: bool = False  # the next take should start a prefetch
    at_end: bool = False  # `ready` reached the end of the partition when it was read
    crossed: bool = False  # the read-ahead includes segments other than the active one
    part: Part | None = None  # from the last refresh; once it is used up, the window stays empty until the next one
    charged_to: DecodedCache | None = None  # the cache that counts the read-ahead

    def has_records(self) -> bool:
        """Whether any are buffered, or known from a refresh."""
        if self.ready or self.batch is not None:
            return True
        return self.part is not None and self.part.wanted.offset == self.offset and self.part.known_rows > 0

    def clear(self) -> None:
        self.part = None
        self.batch = None
        self.decoded = 0
        self.checked = False
        self.wants_prefetch = False
        self.at_end = False
        self.ready.clear()
        self.end_charge()

    def end_charge(self) -> None:
        """Tells the cache if the read-ahead is used up."""
        if self.charged_to is not None and self.batch is None and not self.ready:
            self.charged_to.charge(self, 0)
            self.charged_to = None


class WindowReader:
    """Fills the windows of one feed. `pins` caches and prefetches segments."""

    def __init__(self, topic: Topic, columns: Sequence[str] | None, pins: SegmentPins | None) -> None:
        self._topic = topic
        self._columns = columns
        self._pins = pins
        self._cache = context_of(topic).hot.decoded
        self._raw = topic.schema is None and columns is None
        self._bytes = _WINDOW_BYTES[1]
        self.read_ahead = log_reader(topic).source.read_ahead
        self.may_have_grown = False  # partitions may have been added since the feed last reset this

    def share(self, windows: int) -> None:
        """Divides the read-ahead among this many windows."""
        low, high = _WINDOW_BYTES
        self._bytes = max(low, min(high, self.read_ahead.max_bytes // max(1, windows)))

    def release(self) -> None:
        if self._pins is not None:
            self._pins.leave()

    def load(self, window: Window, rows: int) -> bool:
        """Whether a window has a decoded record, after reading and decoding about `rows` if necessary."""
        return bool(window.ready) or self._decode(window, rows) or (self._fill(window) and self._decode(window, rows))

    def refresh(self, empty: Collection[Window], filled: int) -> dict[int, int]:
        """Prepares the next fill of several windows in one read. Returns their partitions' ends.

        `filled` is the number of other windows that hold records.
        """
        self.may_have_grown = True
        high = _WINDOW_BYTES[1]
        budget = max(self.read_ahead.max_bytes - filled * high, self._bytes * len(empty))
        max_bytes = self._cache.read_ahead_bytes()
        parts = read([self._wanted(window, max_bytes) for window in empty], budget)
        for window, part in zip(empty, parts, strict=True):
            window.part = part
        return {each.wanted.partition: each.offsets.end for each in parts}

    def fill_with(self, window: Window, batches: Sequence[LiveRecords]) -> None:
        """Gives an empty window the records from its position to the end of the partition."""
        records = [record for batch in batches for record in batch][window.offset - batches[0][0].offset :]
        window.bytes = window.most_bytes = sum(batch.size for batch in batches)
        window.end = records[-1].offset + 1
        window.part = None
        window.wants_prefetch = False
        window.at_end = True
        window.checked = False
        window.ready.extend(records)
        self._pin_active(window)

    def _wanted(self, window: Window, max_bytes: int) -> Wanted:
        return Wanted(self._topic, window.partition, window.offset, window.lineage, window.rows, max_bytes)

    def _decode(self, window: Window, rows: int) -> bool:
        while window.batch is not None and not window.ready:
            part = window.batch.slice(window.decoded, max(rows, DECODE_ROWS))
            size = window.batch_bytes
            while size > _DECODE_BYTES and (size := part.nbytes) > _DECODE_BYTES and part.num_rows > 1:
                part = part.slice(0, max(1, min(part.num_rows // 2, part.num_rows * _DECODE_BYTES // size)))
            records = to_records(self._topic.name, part, self._raw)
            window.bytes, window.most_bytes = size, size if self._raw else self._most_bytes(part, size)
            window.decoded += part.num_rows  # as in `take`
            window.ready.extend(records)
            if window.decoded >= window.batch.num_rows:
                window.batch = None
                window.decoded = 0
            # The position may have moved past rows that were not yet decoded.
            while window.ready and window.ready[0].offset < window.offset:
                window.ready.popleft()
        return bool(window.ready)

    def _most_bytes(self, part: pa.RecordBatch, size: int) -> int:
        """An upper bound of `bytes_of` for typed rows."""
        own = part.num_columns - len(METADATA)
        # Nested values have no cheap bound: each element counts, but may take only a bit in Arrow.
        if any(pa.types.is_nested(part.schema.field(index).type) for index in range(own)):
            return MAX_INT
        values: int = own * part.num_rows
        return size + values * _VALUE_BYTES

    def _fill(self, window: Window) -> bool:
        """Reads ahead from the position. Returns False at the end of the partition."""
        window.at_end = False
        if (part := window.part) is not None:
            if part.wanted.offset != window.offset:
                return False
            window.part = None  # after an error, the next refresh checks the partition again
            found = self._read(window, part)
            window.part = part
            return found
        partition = window.partition
        reader = log_reader(self._topic)
        if window.checked and self._raw:
            rows, last = reader.live.singles(partition, window.offset)
            if rows and self._same_file(window):
                window.at_end = last
                self._pin_active(window)
                at = window.offset
                stamps, keys, values = zip(*rows, strict=True)
                window.bytes = sum(map(len, filter(None, values))) + sum(map(len, filter(None, keys)))
                window.most_bytes = window.bytes
                window.ready.extend(plain_records(self._topic.name, partition, at, stamps, keys, values))
                window.end = at + len(rows)
                window.wants_prefetch = False
                return True
        if window.checked:
            user = self._topic.select(self._topic._with_deleted(self._columns))
            live = reader.live.tail(partition, window.offset, window.rows, user, METADATA, self._bytes)
            if live is not None and self._same_file(window):
                self._pin_active(window)
                return self._buffer(window, live, self._bytes)
        # Adding partitions closes all active files, so every reader passes here afterwards.
        self.may_have_grown = True
        part = Part(self._wanted(window, min(self._bytes, self._cache.read_ahead_bytes())))
        part.offsets  # noqa: B018 - opens the active file
        if not self._same_file(window) and (active := reader.live.segments(partition)):
            window.checked, window.file = False, active[0].uuid
            part = Part(part.wanted)  # the lineage must be read after the file is noted
        return self._read(window, part)

    def _read(self, window: Window, part: Part) -> bool:
        """Buffers a part's batch. Returns False if there is none, and raises DataLoss."""
        # Later archived segments are left to prefetching, which a peek does not start.
        found = part.read(self._columns, max_objects=1, pins=self._pins)
        if not isinstance(found, Loss) or found.kind != "rewound":
            window.lineage = max(window.lineage, part.offsets.lineage)
        if isinstance(found, Loss):
            raise found.error
        window.checked = True
        if found is None:
            return False
        self._buffer(window, found, part.max_bytes)
        if self._pins is not None:
            reader = part.reader.origin
            slices = part.slices
            self._pins.enter(
                reader, window.partition, [s.segment for s in slices if s.segment and s.start < window.end]
            )
            here = next((each for each in slices if window.end < each.end), slices[-1]).segment
            window.crossed = True
            if here is not None and window.end < part.offsets.end:
                stop = window.end + window.rows
                compressed = self._topic.config.compression is not None
                window.wants_prefetch = reader.is_worth_loading(window.partition, here, stop, compressed)
        return True

    def _same_file(self, window: Window) -> bool:
        """Whether the shared live reader is still on the checked file. Another consumer may have moved it on."""
        return log_reader(self._topic).live.mapped(window.partition, window.file) is not None

    def _pin_active(self, window: Window) -> None:
        """Tells the cache that the reader now needs only the active segment."""
        if window.crossed and self._pins is not None:
            window.crossed = False
            reader = log_reader(self._topic)
            self._pins.enter(reader, window.partition, reader.live.segments(window.partition))

    def prefetch(self, window: Window) -> None:
        window.wants_prefetch = False
        assert self._pins is not None
        self._pins.ask(log_reader(self._topic), window.partition, window.end, window.rows)

    def _buffer(self, window: Window, batch: pa.RecordBatch, max_bytes: int) -> bool:
        window.batch = batch
        window.batch_bytes = batch.nbytes
        window.charged_to = self._cache
        self._cache.charge(window, window.batch_bytes)
        window.decoded = 0
        window.end = window.offset + batch.num_rows
        window.wants_prefetch = False
        row_bytes = max(1, window.batch_bytes // batch.num_rows)
        window.rows = max(16, min(MAX_ROWS, max_bytes // row_bytes))
        return True
