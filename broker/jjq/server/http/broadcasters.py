"""Broadcasters, which read and encode a topic's new records and chunks of history once for all its event streams."""

import asyncio
import bisect
import functools
import itertools
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.columns.records import to_records
from jjq.errors import DataLoss, JjqError
from jjq.model import LogPosition, Record
from jjq.server.http.cursors import offsets_text
from jjq.server.http.errors import error_body
from jjq.server.http.outbox import Outbox
from jjq.server.operations.internals import (
    Fetcher,
    PartitionRead,
    PartitionRequest,
    ReadLoss,
    RedactionWatch,
    Wait,
    WaitLoop,
    internals,
    read,
    read_matching,
)
from jjq.server.operations.limits import bytes_of
from jjq.store import Store

_CHUNK_ROWS = 1024  # per chunk
_CHUNK_BYTES = 1 << 20
_TAKE_ROWS = 64
_CACHED_CHUNKS = 16  # history chunks cached for other streams
_RENDER_CACHE_FACTOR = 4  # a chunk caches rendered variants up to this multiple of its size
_SMALL_BYTES = 4096  # minimum size assumed for that budget
_SCAN_ROWS = 64 << 10  # rows per filter scan
# Roughly the cost of one write. Pausing this long per client lets new records accumulate into larger writes.
_PAUSE_PER_CLIENT_S = 100e-6
_LONGEST_PAUSE_S = 0.05
_PAUSE_PER_OBSERVER_S = 1e-3  # each notified stream lists the topics again


class StreamEncoding(Protocol):
    """Converts records to events. Without `has_own_ids`, an event's ID is the stream's position after it."""

    name: str
    has_own_ids: bool

    def encode(self, records: Sequence[Record]) -> list[bytes]: ...

    def event_types(self, records: Sequence[Record]) -> list[str] | None:
        """Return the values that a filter tests."""


class Recipient(Protocol):
    """Receives a broadcaster's chunks for one stream."""

    positions: dict[int, int]
    lineages: dict[int, int]
    history_partition: int  # the partition of its latest chunk of history, or -1

    def put(self, chunk: EventChunk) -> None: ...

    def finish(self, reason: dict[str, Any]) -> None: ...


class RecordFilter(Protocol):
    """A filter on the column of event types. Filters with equal keys are interchangeable."""

    key: str
    column: str

    def matching_rows(self, event_types: Sequence[str]) -> list[int]:
        """Return the indexes of matching values."""

    def mask(self, column: pa.Array) -> pa.Array:
        """Return a boolean array that marks matching values."""


class EventChunk:
    """The encoded records of one partition in `[start, end)`, excluding lost and filtered ones.

    `earliest_offset` was the partition's earliest offset when they were read, and `lineage` its lineage.
    """

    def __init__(
        self,
        partition: int,
        start: int,
        end: int,
        offsets: list[int],
        frames: list[bytes],
        event_types: list[str] | None,
        earliest_offset: int = 0,
        lineage: int = 0,
    ) -> None:
        self.partition = partition
        self.start = start
        self.end = end
        self.earliest_offset = earliest_offset
        self.offsets = offsets
        self.frames = frames
        self.event_types = event_types
        self.lineage = lineage
        self.size = sum(map(len, frames))
        self._render_cache: dict[Any, bytes] = {}
        self._rendered_bytes = 0

    def truncate(self, position: int, id_bytes: int) -> EventChunk:
        """Return a chunk whose event IDs, from offset `position` on, take at most _CHUNK_BYTES.

        `id_bytes` is the size of one ID. A shortened chunk keeps at least one event.
        """
        begin = bisect.bisect_left(self.offsets, position)
        max_events = max(1, _CHUNK_BYTES // max(1, id_bytes))
        end = begin + max_events
        if end >= len(self.offsets):
            return self
        event_types = None if self.event_types is None else self.event_types[begin:end]
        return EventChunk(
            self.partition,
            max(position, self.start),
            self.offsets[end],
            self.offsets[begin:end],
            self.frames[begin:end],
            event_types,
            self.earliest_offset,
            self.lineage,
        )

    def render(
        self,
        position: int,
        record_filter: RecordFilter | None,
        id_offsets: Mapping[int, int] | None,
        id_affixes: tuple[str, str] = ("", ""),
    ) -> bytes:
        """Render the events from offset `position` on, caching the result for other streams.

        If `id_offsets` is given, each event gets an ID that lists the next offset of every partition. `id_offsets` has
        the offsets of the other partitions, and `id_affixes` has the text before and after the list.
        """
        begin = max(position, self.start)
        offsets_key = None if id_offsets is None else tuple(sorted(id_offsets.items()))
        key = (begin, None if record_filter is None else record_filter.key, offsets_key, id_affixes)
        events = self._render_cache.get(key)
        if events is None:
            events = self._render_events(begin, record_filter, id_offsets, id_affixes)
            self._rendered_bytes += len(events)
            cache_budget_bytes = _RENDER_CACHE_FACTOR * max(self.size, _SMALL_BYTES)
            if self._rendered_bytes <= cache_budget_bytes:
                self._render_cache[key] = events
        return events

    def _render_events(
        self,
        begin: int,
        record_filter: RecordFilter | None,
        id_offsets: Mapping[int, int] | None,
        id_affixes: tuple[str, str],
    ) -> bytes:
        """Join the matching events from offset `begin` on. With `id_offsets`, each event gets a cursor as its ID."""
        rows: Sequence[int] = range(len(self.frames))
        if record_filter is not None and self.event_types is not None:
            rows = record_filter.matching_rows(self.event_types)
        if begin > self.start:
            rows = [i for i in rows if self.offsets[i] >= begin]
        if id_offsets is None:
            return b"".join([self.frames[i] for i in rows])
        # A cursor lists offsets as in `0:17,1:4`. Only this partition's offset changes between events, so the text for
        # the lower and higher partitions is rendered once.
        lower_text = offsets_text({other: offset for other, offset in id_offsets.items() if other < self.partition})
        upper_text = offsets_text({other: offset for other, offset in id_offsets.items() if other > self.partition})
        comma_before = lower_text and ","
        id_prefix = f"id: {id_affixes[0]}{lower_text}{comma_before}{self.partition}:".encode()
        comma_after = upper_text and ","
        id_suffix = f"{comma_after}{upper_text}{id_affixes[1]}\n".encode()
        return b"".join([b"%b%d%b%b" % (id_prefix, self.offsets[i] + 1, id_suffix, self.frames[i]) for i in rows])


class TopicBroadcaster:
    """Sends one topic to all streams that use one encoding. Used from the event loop; reads run in threads."""

    def __init__(self, store: Store, topic: Topic, encoding: StreamEncoding, forget: Callable[[], object]) -> None:
        self._store = store
        self.topic = topic
        self.encoding = encoding
        self._forget = forget
        self._recipients: set[Recipient] = set()
        self._live_recipients: dict[Recipient, None] = {}
        self._start_lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._fetcher: Fetcher | None = None
        self._polled_chunks: list[EventChunk] = []
        self._history_chunks: OrderedDict[tuple[int, int, int, str], asyncio.Future[EventChunk]] = OrderedDict()
        self._redactions = RedactionWatch(topic)
        self.positions: dict[int, int] = {}
        self.has_ended = False

    async def start(self, recipient: Recipient) -> None:
        """Keep the broadcaster running until this recipient leaves."""
        self._recipients.add(recipient)
        async with self._start_lock:
            if self._task is None:
                partitions = await asyncio.to_thread(self.topic.offsets)
                end_positions = {bounds.partition: LogPosition(bounds.end, bounds.lineage) for bounds in partitions}
                self.positions = {partition: end for partition, (end, _) in end_positions.items()}
                self._fetcher = Fetcher(self.topic, end_positions, shared=True)
                self._task = asyncio.ensure_future(self._poll_forever())

    def is_caught_up(self, recipient: Recipient) -> bool:
        """Whether a recipient has caught up with the broadcaster."""
        return all(recipient.positions.get(partition, 0) >= end for partition, end in self.positions.items())

    def join(self, recipient: Recipient) -> bool:
        """Start live delivery if the recipient has caught up, and return whether it has."""
        if not self.is_caught_up(recipient):
            return False
        self._live_recipients[recipient] = None
        return True

    def suspend(self, recipient: Recipient) -> None:
        """Suspend live delivery until the recipient joins again."""
        self._live_recipients.pop(recipient, None)

    def leave(self, recipient: Recipient) -> None:
        self.suspend(recipient)
        self._recipients.discard(recipient)
        if not self._recipients:
            self._end()

    def _end(self) -> None:
        self.has_ended = True
        self._forget()
        if self._task is not None:
            self._task.cancel()

    async def _poll_forever(self) -> None:
        listener = internals(self._store).listen(lambda: [self.topic])
        try:
            while True:
                await WaitLoop(listener).until_in_thread(self._poll)
                chunks = self._polled_chunks
                self._polled_chunks = []
                for chunk in chunks:
                    self._publish(chunk)
                await asyncio.sleep(min(_LONGEST_PAUSE_S, _PAUSE_PER_CLIENT_S * len(self._live_recipients)))
        except Exception as error:  # noqa: BLE001 - reported to every client
            self.has_ended = True
            self._forget()
            reason = error_body(error, self._store, streaming=True)
            for recipient in self._recipients:
                recipient.finish(reason)
        finally:
            listener.close()

    def _poll(self, wait: Wait) -> bool:
        """Read available records into `_polled_chunks`, and return whether there are chunks. Runs in a thread.

        Records that were deleted before they could be read become an empty chunk that spans their offsets.
        """
        assert self._fetcher is not None
        records: list[Record] = []
        size = 0
        try:
            while len(records) < _CHUNK_ROWS and size < _CHUNK_BYTES:
                new_records = self._fetcher.take_many(_TAKE_ROWS, _CHUNK_BYTES - size, wait)
                if not new_records:
                    break
                records += new_records
                size += sum(map(bytes_of, new_records))
        except DataLoss as loss:
            if loss.earliest < loss.asked:  # the log was truncated, so clients may hold records that no longer exist
                raise
            lineage = self._fetcher.position(loss.partition).lineage
            self._fetcher.move(loss.partition, LogPosition(loss.earliest, lineage))
            self._polled_chunks += self._encode_runs(records)
            self._polled_chunks.append(
                EventChunk(loss.partition, loss.asked, loss.earliest, [], [], [], loss.earliest, lineage)
            )
            return True
        except JjqError:
            if not records:
                raise  # otherwise the next poll raises it
        self._polled_chunks += self._encode_runs(records)
        return bool(self._polled_chunks)

    def _encode_runs(self, records: Sequence[Record]) -> list[EventChunk]:
        """Encode each run of one partition as a chunk, preserving the order for event IDs."""
        assert self._fetcher is not None
        chunks = []
        for partition, group in itertools.groupby(records, lambda record: record.partition):
            run = list(group)
            lineage = self._fetcher.position(partition).lineage
            chunks.append(self._encode_chunk(partition, run[0].offset, run[-1].offset + 1, run, 0, lineage))
        return chunks

    def _encode_chunk(
        self, partition: int, start: int, end: int, records: Sequence[Record], earliest_offset: int, lineage: int
    ) -> EventChunk:
        encoding = self.encoding
        offsets = [record.offset for record in records]
        return EventChunk(
            partition,
            start,
            end,
            offsets,
            encoding.encode(records),
            encoding.event_types(records),
            earliest_offset,
            lineage,
        )

    def _publish(self, chunk: EventChunk) -> None:
        self.positions[chunk.partition] = chunk.end
        for recipient in list(self._live_recipients):
            if recipient.positions.get(chunk.partition, 0) < chunk.end:
                recipient.put(chunk)

    async def next_history_chunk(self, recipient: Recipient, record_filter: RecordFilter | None) -> EventChunk | None:
        """Return the next chunk for a lagging stream, or None if it has caught up.

        The lagging partitions take turns, so that a partition that grows faster than the client reads cannot starve the
        others. Unfiltered chunks are cached for other streams.
        """
        positions = recipient.positions
        lagging_partitions = sorted(
            partition for partition, end in self.positions.items() if positions.get(partition, 0) < end
        )
        if not lagging_partitions:
            return None
        index = bisect.bisect(lagging_partitions, recipient.history_partition) % len(lagging_partitions)
        partition = recipient.history_partition = lagging_partitions[index]
        start = positions.get(partition, 0)
        end = self.positions[partition]
        if record_filter is not None:
            return await asyncio.to_thread(
                self._read_chunk, partition, start, min(end, start + _SCAN_ROWS), record_filter
            )
        if self._redactions.is_due():
            await asyncio.to_thread(self._redactions.must_drop_buffers, bool(self._history_chunks))
        # The key includes the lineage and the redaction state, because a failover or a redaction can change the records
        # at an offset.
        key = partition, start, recipient.lineages.get(partition, 0), self._redactions.last_state
        chunk_future = self._history_chunks.get(key)
        if chunk_future is None or (chunk_future.done() and not _covers_offset(chunk_future, start)):
            # Chunks end on multiples of _CHUNK_ROWS, so streams with different starts soon share chunks.
            chunk_read = asyncio.to_thread(
                self._read_chunk, partition, start, min(end, (start // _CHUNK_ROWS + 1) * _CHUNK_ROWS)
            )
            chunk_future = self._history_chunks[key] = asyncio.ensure_future(chunk_read)
            while len(self._history_chunks) > _CACHED_CHUNKS:
                self._history_chunks.popitem(last=False)
        chunk = await asyncio.shield(chunk_future)
        if chunk.size > _CHUNK_BYTES:
            self._history_chunks.pop(key, None)
        return chunk

    def _read_chunk(
        self, partition: int, start: int, end: int, record_filter: RecordFilter | None = None
    ) -> EventChunk:
        """Read and encode one chunk of the offsets [start, end).

        If the records at `start` are lost, the chunk is empty and ends at the next readable offset.
        """
        topic = self.topic
        max_bytes = _CHUNK_BYTES if record_filter is None else MAX_INT
        (partition_read,) = read([PartitionRequest(topic, partition, start, max_rows=end - start, max_bytes=max_bytes)])
        outcome = (
            _next_batch(partition_read)
            if record_filter is None
            else read_matching(partition_read, record_filter.column, record_filter.mask, _CHUNK_BYTES)
        )
        if isinstance(outcome, ReadLoss) and outcome.kind == "rewound":
            raise outcome.error
        batches, stop = ([], outcome.error.earliest) if isinstance(outcome, ReadLoss) else outcome
        records = [*to_records(topic.name, batch, topic.schema is None) for batch in batches]
        return self._encode_chunk(
            partition, start, stop, records, partition_read.offsets.start, partition_read.offsets.lineage
        )


class TopicObserver(Protocol):
    """Notified in the event loop when topics are created or deleted."""

    def topics_changed(self, created: Collection[str], deleted: Collection[str]) -> None:
        """Receive the names of new topics and the IDs of deleted ones."""

    def finish(self, reason: dict[str, Any]) -> None:
        """Called when the watcher fails."""


class TopicWatcher:
    """Watches the list of topics for streams that follow patterns. Used from the event loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._observers: set[TopicObserver] = set()
        self._start_lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._names: dict[str, str] = {}  # by id
        self._polled_names: dict[str, str] = {}

    async def start(self, observer: TopicObserver) -> None:
        """Notify an observer of changes until it leaves."""
        self._observers.add(observer)
        async with self._start_lock:
            if self._task is None:
                self._names = await asyncio.to_thread(internals(self._store).topic_ids)
                self._task = asyncio.ensure_future(self._poll_forever())

    def leave(self, observer: TopicObserver) -> None:
        self._observers.discard(observer)
        if not self._observers and self._task is not None:
            self._task.cancel()
            self._task = None

    async def _poll_forever(self) -> None:
        listener = internals(self._store).listen(list, topic_list=True)
        try:
            while True:
                await WaitLoop(listener).until_in_thread(lambda _: self._poll())
                old_names = self._names
                new_names = self._polled_names
                self._names = new_names
                created_names = {name for topic_id, name in new_names.items() if old_names.get(topic_id) != name}
                deleted_ids = {topic_id for topic_id, _ in old_names.items() - new_names.items()}
                for observer in list(self._observers):
                    observer.topics_changed(created_names, deleted_ids)
                await asyncio.sleep(min(_LONGEST_PAUSE_S, _PAUSE_PER_OBSERVER_S * len(self._observers)))
        except Exception as error:  # noqa: BLE001 - reported to every client
            self._task = None
            reason = error_body(error, self._store, streaming=True)
            for observer in list(self._observers):
                observer.finish(reason)
        finally:
            listener.close()

    def _poll(self) -> bool:
        self._polled_names = internals(self._store).topic_ids()
        return self._polled_names != self._names


class OpenStream(Protocol):
    outbox: Outbox


class StreamHub:
    """All broadcasters and open streams of a server."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._broadcasters: dict[tuple[str, ...], TopicBroadcaster] = {}
        self.streams: set[OpenStream] = set()
        self.watcher = TopicWatcher(store)

    def broadcaster_for(self, topic: Topic, encoding: StreamEncoding) -> TopicBroadcaster:
        key = topic.id, topic.name, encoding.name
        broadcaster = self._broadcasters.get(key)
        if broadcaster is None or broadcaster.has_ended:
            broadcaster = self._broadcasters[key] = TopicBroadcaster(
                self._store, topic, encoding, functools.partial(self._forget, key)
            )
        return broadcaster

    def _forget(self, key: tuple[str, ...]) -> None:
        broadcaster = self._broadcasters.get(key)
        if broadcaster is not None and broadcaster.has_ended:
            del self._broadcasters[key]


def _covers_offset(chunk_future: asyncio.Future[EventChunk], offset: int) -> bool:
    if chunk_future.cancelled() or chunk_future.exception() is not None:
        return False
    chunk = chunk_future.result()
    return chunk.start <= offset < chunk.end


def _next_batch(partition_read: PartitionRead) -> tuple[list[pa.RecordBatch], int] | ReadLoss:
    outcome = partition_read.read()
    start = partition_read.request.offset
    if outcome is None:
        return [], start
    return outcome if isinstance(outcome, ReadLoss) else ([outcome], start + outcome.num_rows)
