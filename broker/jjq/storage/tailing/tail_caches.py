"""Tracks which readers tail which partitions, checks the store once for all of them, and limits the cache's size."""

import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence

from jjq.base.blocking import WouldBlock
from jjq.model import PartitionOffsets
from jjq.storage.tailing.recent import RecentBatch
from jjq.storage.tailing.tail_cache import LogWatch, PartitionKey, ReaderPosition, Tail, TailCache, UnreadTail, Wait
from jjq.system.notification import Listener, dispatch_unread

MEMORY_BYTES = 32 << 20
_MAX_BATCHES = 64  # for each partition; more are faster to read from storage, which joins them before decoding
_PATIENCE_S = 1.0  # a reader waits this long for another reader's check, and then asks the store itself
_SWEEP_SHARE = 20  # checks of all partitions use at most 1/20 (5%) of a core
_NO_PARTITIONS: dict[int, TailCache] = {}

type _ReadPositions = list[tuple[TailCache, int]]
type _Reader = tuple[Collection[PartitionKey], set[TailCache], weakref.ref[Listener]]


class TailCaches:
    """Caches the end of each partition of a store for as long as any listener waits for it. Thread-safe."""

    def __init__(self, watch: Callable[[TailCaches], LogWatch]) -> None:
        self._new_watch = watch
        self.after_fork()

    def after_fork(self) -> None:
        self._mutex = threading.RLock()  # never held during I/O
        self._check_lock = threading.Lock()
        self._topics: dict[str, dict[int, TailCache]] = {}
        self._readers: dict[weakref.ref[Listener], _Reader] = {}
        # Listeners that were garbage-collected while open.
        self._collected_listeners: deque[weakref.ref[Listener]] = deque()
        self._sizes: OrderedDict[TailCache, int] = OrderedDict()  # the least recently written first
        self._sweep_at = 0.0
        self.size = 0
        self.watch = self._new_watch(self)

    def get(self, topic_id: str, partition: int) -> TailCache | None:
        return None if (topic := self._topics.get(topic_id)) is None else topic.get(partition)

    def all(self, topic_id: str | None = None) -> list[TailCache]:
        topics = self._topics.copy().values() if topic_id is None else [self._topics.get(topic_id, {})]
        return [*topic.copy().values() for topic in topics]

    # Readers

    def start_tailing(self, listener: Listener, keys: Collection[PartitionKey]) -> bool:
        """Makes changes to exactly these partitions wake a listener. Returns False if it must also poll."""
        known_keys, caches, _ = self._readers.get(weakref.ref(listener), (None, set[TailCache](), None))
        caches_to_check = self.watch.list_unwatched()
        if known_keys != keys:
            reference = weakref.ref(listener, self._collected_listeners.append)
            caches = self._assign(reference, keys)
            caches_to_check = [
                *caches_to_check,
                *(cache for cache in caches if cache.tail is None and not self.watch.is_remote),
            ]
        if caches_to_check:
            try:
                with self._check_lock:
                    self._check(caches_to_check, with_starts=True)
            except BaseException:
                self.stop_tailing(listener)  # so that the next call starts again
                raise
        if listener.is_closed:  # another thread closed it during this call
            self.stop_tailing(listener)
        self._drop_collected()
        return self.watch.notifies(caches)

    def has_reader(self, listener: Listener) -> bool:
        return weakref.ref(listener) in self._readers

    def stop_tailing(self, listener: Listener) -> None:
        self._assign(weakref.ref(listener), ())

    def close(self) -> None:
        for reference in self._readers.copy():
            self._assign(reference, ())

    def _drop_collected(self) -> None:
        while self._collected_listeners:
            with self._mutex:
                reference = self._collected_listeners.popleft() if self._collected_listeners else None
            if reference is not None:
                self._assign(reference, ())

    def _assign(self, reference: weakref.ref[Listener], keys: Collection[PartitionKey]) -> set[TailCache]:
        """Sets the partitions that a listener tails, and returns their caches. Drops caches without listeners."""
        caches = set()
        ended_caches = []
        with self._mutex:
            # Reuse the listener's first weak reference. Once the listener is collected, no other one compares equal.
            _, old_caches, reference = self._readers.pop(reference, ((), set[TailCache](), reference))
            for key in keys:
                cache = self.get(*key) or self._topics.setdefault(key[0], {}).setdefault(key[1], TailCache(key))
                cache.listeners.add(reference)
                caches.add(cache)
            # Remove only after adding, because other threads treat a cache without listeners as ended.
            for cache in old_caches - caches:
                cache.listeners.discard(reference)
            if keys:
                self._readers[reference] = keys, caches, reference
            for cache in old_caches:
                if not cache.listeners:
                    topic_id, partition = cache.key
                    del self._topics[topic_id][partition]
                    if not self._topics[topic_id]:
                        del self._topics[topic_id]
                    self._set_locked(cache, None)
                    ended_caches.append(cache)
        for cache in ended_caches:
            self.watch.forget(cache)
        return caches

    # Reading

    def find_unread(
        self, positions: Sequence[ReaderPosition], wait: Wait, *, whole_topic: bool = False, may_block: bool = True
    ) -> list[UnreadTail | None]:
        """Returns the cached batches after each position, or None for a position that must be read from the store.

        A position gets None if it lags behind the cache, or if its topic name, lineage or schema is out of date. With
        `whole_topic`, its partition count must be current too. Raises StoreError. Without `may_block`, raises
        WouldBlock instead of checking the store.
        """
        if (tails := self._poll(positions, wait) if may_block else self._peek(positions, wait)) is None:
            raise WouldBlock
        unread_tails: list[UnreadTail | None] = []
        for (row, _, offset, lineage), tail in zip(positions, tails, strict=True):
            if (
                tail is None
                or tail.name != row.name
                or lineage not in (None, tail.offsets.lineage)
                or (whole_topic and tail.partitions != row.partitions)
                or (batches := tail.batches_from(offset)) is None
                or (batches and batches[-1].version > row.schema_version)
            ):
                unread_tails.append(None)
            else:
                unread_tails.append(UnreadTail(tail.offsets, batches))
        return unread_tails

    def _peek(
        self, positions: Sequence[ReaderPosition], wait: Wait, *, has_received: bool = False
    ) -> list[Tail] | None:
        """Returns each position's cached tail without blocking, or None if any tail is missing or may be stale.

        `has_received` means that pending notifications have just been processed.
        """
        now = time.monotonic()
        tails = []
        topics = self._topics
        oldest_check = wait.oldest_check(now, self.watch.poll_s)
        for row, partition, offset, _ in positions:
            cache = topics.get(row.id, _NO_PARTITIONS).get(partition)
            if cache is None or cache.is_stale(oldest_check) or (tail := cache.tail) is None:
                return None
            if offset != tail.offsets.end:
                if tail.batches_from(offset) is None:
                    return None
                if not has_received and cache.may_have_lost(offset, wait, now):
                    if self.watch.is_remote:
                        return None
                    # A local store sends its notification before a change to these records returns, so pending
                    # notifications reveal every such change.
                    self.watch.receive()
                    return self._peek(positions, wait, has_received=True)
                if cache.tail is not tail:  # the tail was replaced, so `may_have_lost` may have checked the new one
                    return None
            tails.append(tail)
        return tails

    def _poll(self, positions: Sequence[ReaderPosition], wait: Wait) -> Sequence[Tail | None]:
        """For each position, its partition's current tail, or None if the reader must ask the store."""
        dispatch_unread()
        if (tails := self._peek(positions, wait)) is not None:
            return tails
        candidates = [(self.get(row.id, partition), offset) for row, partition, offset, _ in positions]
        cached_reads = [(cache, offset) for cache, offset in candidates if cache and not _lags(cache.tail, offset)]
        # If any position lags in a remote store, the reader must query the store anyway, and that query covers all.
        must_ask_store = not cached_reads or (self.watch.is_remote and len(cached_reads) < len(candidates))
        if must_ask_store or not self._update(cached_reads, wait):
            return [None] * len(candidates)
        current_tails = {cache: cache.tail for cache, _ in cached_reads}
        return [current_tails.get(cache) if cache else None for cache, _ in candidates]

    def _update(self, reads: _ReadPositions, wait: Wait) -> bool:
        """Check the store and load new records, unless another reader has just done so.

        Returns False if another reader's check does not finish in time.
        """
        acquired: list[bool] = []
        try:
            # One call acquires the lock and records that, so an interrupt cannot come in between.
            acquired.extend(map(self._check_lock.acquire, (True,), (_PATIENCE_S,), strict=False))
            if acquired[0]:
                self._check_due(reads, wait)
                self._load(reads)
        finally:
            if acquired == [True]:
                self._check_lock.release()
        return acquired[0]

    def _check_due(self, reads: _ReadPositions, wait: Wait) -> None:
        """Checks the store for the reads whose cached tails may be stale."""
        now = time.monotonic()
        poll_s = self.watch.poll_s
        self.watch.receive()
        oldest_check = wait.oldest_check(now, poll_s)
        due_caches = [
            cache for cache, offset in reads if cache.is_stale(oldest_check) or cache.may_have_lost(offset, wait, now)
        ]
        if not due_caches:
            return
        is_idle = wait.is_last or any(0 < cache.checked_at < now - poll_s for cache in due_caches)
        if is_idle and now >= self._sweep_at:  # check all partitions, or each idle reader would soon check its own
            self._drop_collected()
            cpu_before = time.thread_time()
            self._check(self.all(), now, with_starts=True)
            self._sweep_at = now + _SWEEP_SHARE * (time.thread_time() - cpu_before)
        else:
            self._check([cache for cache, _ in reads] if self.watch.is_remote else due_caches, now, with_starts=is_idle)

    def _check(self, caches: Iterable[TailCache], started_at: float | None = None, *, with_starts: bool) -> None:
        """Refresh the caches' tails. Pass `started_at` only if pending notifications were received after that time."""
        if started_at is None:
            started_at = time.monotonic()
            self.watch.receive()
        old_states = {cache: (cache.notice, cache.tail) for cache in caches if cache.listeners}
        try:
            tails = self.watch.check(list(old_states), with_starts=with_starts) if old_states else []
            for (cache, (notice, initial_tail)), checked_tail in zip(old_states.items(), tails, strict=True):
                with self._mutex:
                    cached_tail, is_first = cache.tail, cache.checked_at < 0
                    tail = _merge_tails(cached_tail, checked_tail, initial_tail) if cache.listeners else None
                    if tail is not cached_tail:
                        self._set_locked(cache, tail)
                    cache.checked_notice = notice
                    cache.checked_at = started_at
                if not cache.listeners:
                    self.watch.forget(cache)
                elif tail is not cached_tail and not is_first:  # the notification may have been lost
                    if not (tail and cached_tail and tail.tag == cached_tail.tag):
                        cache.wake(is_append=False)
                    elif tail.offsets.end != cached_tail.offsets.end:
                        cache.wake(is_append=True)
        except BaseException:
            for cache in old_states:
                cache.checked_notice = -1
            raise

    def _load(self, reads: _ReadPositions) -> None:
        """Loads the records of active segments that the readers need and the tails lack."""
        # Sorted by falling offset, so the dict keeps each cache's lowest one.
        lowest_offsets = dict(sorted(reads, key=lambda position: -position[1]))
        requests = []
        for cache, offset in lowest_offsets.items():
            tail = cache.tail
            if tail and tail.active_segment and tail.batches_from(offset) is None:
                start = tail.load_from(offset)
                if start is not None:
                    requests.append((cache, tail.active_segment, start))
        if not requests:
            return
        for (cache, _, _), batch in zip(requests, self.watch.load(requests), strict=True):
            with self._mutex:
                tail = cache.tail
                if batch is not None and tail is not None:
                    self._set_locked(cache, tail._replace(batches=_splice_batch(tail.batches, batch)))

    # Writing

    def add(self, cache: TailCache, tag: Hashable, batches: Sequence[RecentBatch], valid_at: float) -> None:
        """Cache consecutive batches that this process has written. Call it only once they are visible in the store.

        If they do not continue the known tail, readers get them from the store instead.
        """
        with self._mutex:
            tail = cache.tail
            if continues_tail := tail is not None and tail.tag == tag and tail.offsets.end == batches[0].base_offset:
                assert tail is not None
                for batch in batches:
                    batch.valid_at = valid_at
                old_offsets = tail.offsets
                cached_batches = tail.batches
                cached_batches = (
                    (*cached_batches, *batches)
                    if cached_batches and cached_batches[-1].end == old_offsets.end
                    else tuple(batches)
                )
                offsets = PartitionOffsets(
                    old_offsets.partition, old_offsets.start, batches[-1].end, old_offsets.lineage
                )
                self._set_locked(
                    cache, Tail(offsets, tail.name, tail.partitions, tag, tail.active_segment, cached_batches)
                )
        if continues_tail:
            cache.wake(is_append=True)
        else:
            cache.notify(is_append=True)
        self._drop_collected()

    def _set_locked(self, cache: TailCache, tail: Tail | None) -> None:
        """Replaces a tail, and keeps the batches of all caches within the budget."""
        self.size -= self._sizes.pop(cache, 0)
        if tail is not None and (batches := tail.batches):
            size = _estimate_memory(batches)
            while len(batches) > 1 and (len(batches) > _MAX_BATCHES or size > MEMORY_BYTES // 8):
                batches = batches[len(batches) // 2 :]
                tail = tail._replace(batches=batches)
                size = _estimate_memory(batches)
            self._sizes[cache] = size
            self.size += size
        cache.tail = tail
        while self.size > MEMORY_BYTES and self._sizes:
            victim, size = self._sizes.popitem(last=False)
            self.size -= size
            victim.tail = victim.tail and victim.tail._replace(batches=())


def _estimate_memory(batches: Sequence[RecentBatch]) -> int:
    """Estimate the batches' memory, including Python objects and the converted copies kept for consumers."""
    return 4 * sum([batch.size for batch in batches]) + 300 * (batches[-1].end - batches[0].base_offset)


def _lags(tail: Tail | None, offset: int) -> bool:
    """Whether a reader at this offset is too far behind for the cache, and must read from storage."""
    if tail is None or offset >= tail.offsets.end:
        return False
    return tail.batches_from(offset) is None and tail.load_from(offset) is None


def _merge_tails(cached_tail: Tail | None, new_tail: Tail | None, initial_tail: Tail | None) -> Tail | None:
    """Combine `new_tail`, which a check of the store found, with the records that `cached_tail` has in memory.

    This keeps the appends that this process made during the check. `initial_tail` was cached when the check began.
    """
    if cached_tail is None or new_tail is None or initial_tail is None or new_tail is cached_tail:
        return new_tail
    offsets = new_tail.offsets
    cached_records_are_invalid = (
        new_tail.tag != cached_tail.tag
        or offsets.lineage != cached_tail.offsets.lineage
        or offsets.end < initial_tail.offsets.end
    )
    if cached_records_are_invalid:
        return new_tail
    if offsets.end < cached_tail.offsets.end:
        offsets = PartitionOffsets(offsets.partition, offsets.start, cached_tail.offsets.end, offsets.lineage)
    merged_tail = Tail(
        offsets, new_tail.name, new_tail.partitions, new_tail.tag, new_tail.active_segment, cached_tail.batches
    )
    return cached_tail if merged_tail == cached_tail else merged_tail


def _splice_batch(batches: tuple[RecentBatch, ...], loaded_batch: RecentBatch) -> tuple[RecentBatch, ...]:
    """Return the loaded batch, together with the cached batches that adjoin it on either side."""
    earlier_batches = [batch for batch in batches if batch.end <= loaded_batch.base_offset]
    later_batches = [batch for batch in batches if batch.base_offset >= loaded_batch.end]
    return (
        *(earlier_batches if earlier_batches and earlier_batches[-1].end == loaded_batch.base_offset else ()),
        loaded_batch,
        *(later_batches if later_batches and later_batches[0].base_offset == loaded_batch.end else ()),
    )
