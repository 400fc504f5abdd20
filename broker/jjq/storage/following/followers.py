"""Tracks which readers follow which partitions, checks the store once for all of them, and limits the cache's size."""

from __future__ import annotations

import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence

from jjq.base.blocking import WouldBlock
from jjq.model import PartitionOffsets
from jjq.storage.following.follower import Follower, Key, LogWatch, ReaderPosition, Tail, Unread, Wait
from jjq.storage.following.recent import RecentBatch
from jjq.system.notification import Listener, dispatch_unread

MEMORY_BYTES = 32 << 20
_MAX_BATCHES = 64  # for each partition; more are faster to read from storage, which joins them before decoding
_PATIENCE_S = 1.0  # a reader waits this long for another reader's check, and then asks the store itself
_SWEEP_SHARE = 20  # checks of all partitions use at most 1/20 (5%) of a core
_NO_PARTITIONS: dict[int, Follower] = {}

_Reading = list[tuple[Follower, int]]
_Reader = tuple[Collection[Key], set[Follower], weakref.ref[Listener]]


class Followers:
    """The followed partitions of one store. A partition is followed while any listener waits for it. Thread-safe."""

    def __init__(self, watch: Callable[[Followers], LogWatch]) -> None:
        self._new_watch = watch
        self.after_fork()

    def after_fork(self) -> None:
        self._mutex = threading.RLock()  # never held during I/O
        self._checking = threading.Lock()
        self._topics: dict[str, dict[int, Follower]] = {}
        self._readers: dict[weakref.ref[Listener], _Reader] = {}
        self._collected: deque[weakref.ref[Listener]] = deque()  # listeners that were garbage-collected while open
        self._sizes: OrderedDict[Follower, int] = OrderedDict()  # the least recently written first
        self._sweep_at = 0.0
        self.size = 0
        self.watch = self._new_watch(self)

    def get(self, topic_id: str, partition: int) -> Follower | None:
        return None if (topic := self._topics.get(topic_id)) is None else topic.get(partition)

    def all(self, topic_id: str | None = None) -> list[Follower]:
        topics = self._topics.copy().values() if topic_id is None else [self._topics.get(topic_id, {})]
        return [follower for topic in topics for follower in topic.copy().values()]

    # Readers

    def follow(self, listener: Listener, keys: Collection[Key]) -> bool:
        """Makes changes to exactly these partitions wake a listener. Returns False if it must also poll."""
        known, followers, _ = self._readers.get(weakref.ref(listener), (None, set[Follower](), None))
        due = self.watch.unwatched()
        if known != keys:
            reference = weakref.ref(listener, self._collected.append)
            followers = self._assign(reference, keys)
            due = [*due, *(follower for follower in followers if follower.tail is None and not self.watch.is_remote)]
        if due:
            try:
                with self._checking:
                    self._check(due, with_starts=True)
            except BaseException:
                self.leave(listener)  # so that the next call starts again
                raise
        if listener.is_closed:  # another thread closed it during this call
            self.leave(listener)
        self._drop_collected()
        return self.watch.notifies(followers)

    def has_reader(self, listener: Listener) -> bool:
        return weakref.ref(listener) in self._readers

    def leave(self, listener: Listener) -> None:
        self._assign(weakref.ref(listener), ())

    def close(self) -> None:
        for reference in self._readers.copy():
            self._assign(reference, ())

    def _drop_collected(self) -> None:
        while self._collected:
            with self._mutex:
                reference = self._collected.popleft() if self._collected else None
            if reference is not None:
                self._assign(reference, ())

    def _assign(self, reference: weakref.ref[Listener], keys: Collection[Key]) -> set[Follower]:
        followers = set()
        ended = []
        with self._mutex:
            # Reuse the listener's first weak reference. Once the listener is collected, no other one compares equal.
            _, before, reference = self._readers.pop(reference, ((), set[Follower](), reference))
            for key in keys:
                follower = self.get(*key) or self._topics.setdefault(key[0], {}).setdefault(key[1], Follower(key))
                follower.listeners.add(reference)
                followers.add(follower)
            # Remove only after adding, because other threads treat a follower without listeners as ended.
            for follower in before - followers:
                follower.listeners.discard(reference)
            if keys:
                self._readers[reference] = keys, followers, reference
            for follower in before:
                if not follower.listeners:
                    topic_id, partition = follower.key
                    del self._topics[topic_id][partition]
                    if not self._topics[topic_id]:
                        del self._topics[topic_id]
                    self._set_locked(follower, None)
                    ended.append(follower)
        for follower in ended:
            self.watch.forget(follower)
        return followers

    # Reading

    def unread(
        self, positions: Sequence[ReaderPosition], wait: Wait, *, whole_topic: bool = False, may_block: bool = True
    ) -> list[Unread | None]:
        """For each position, the batches after it, or None if the reader must plan a read from the store.

        That is so if it lags, or does not know the topic's name, the lineage or the schema of the batches. With
        `whole_topic`, it must know the number of partitions too.

        Raises StoreError. Without `may_block`, it raises WouldBlock instead of checking the store.
        """
        if (tails := self._poll(positions, wait) if may_block else self._peek(positions, wait)) is None:
            raise WouldBlock
        found: list[Unread | None] = []
        for (row, _, offset, lineage), tail in zip(positions, tails, strict=True):
            if (
                tail is None
                or tail.name != row.name
                or lineage not in (None, tail.offsets.lineage)
                or (whole_topic and tail.partitions != row.partitions)
                or (batches := tail.after(offset)) is None
                or (batches and batches[-1].version > row.schema_version)
            ):
                found.append(None)
            else:
                found.append(Unread(tail.offsets, batches))
        return found

    def _peek(
        self, positions: Sequence[ReaderPosition], wait: Wait, *, has_received: bool = False
    ) -> list[Tail] | None:
        """The form of `_poll` that never blocks. Returns None unless all positions are cached."""
        now = time.monotonic()
        tails = []
        topics = self._topics
        oldest = wait.oldest_check(now, self.watch.poll_s)
        for row, partition, offset, _ in positions:
            follower = topics.get(row.id, _NO_PARTITIONS).get(partition)
            if follower is None or follower.is_stale(oldest) or (tail := follower.tail) is None:
                return None
            if offset != tail.offsets.end:
                if tail.after(offset) is None:
                    return None
                if not has_received and follower.may_have_lost(offset, wait, now):
                    if self.watch.is_remote:
                        return None
                    # A local store sends its notification before a change to these records returns, so pending
                    # notifications reveal every such change.
                    self.watch.receive()
                    return self._peek(positions, wait, has_received=True)
                if follower.tail is not tail:  # the tail was replaced, so `may_have_lost` may have checked the new one
                    return None
            tails.append(tail)
        return tails

    def _poll(self, positions: Sequence[ReaderPosition], wait: Wait) -> Sequence[Tail | None]:
        """For each position, its partition's current tail, or None if the reader must ask the store."""
        dispatch_unread()
        if (tails := self._peek(positions, wait)) is not None:
            return tails
        found = [(self.get(row.id, partition), offset) for row, partition, offset, _ in positions]
        reading = [(follower, offset) for follower, offset in found if follower and not _lags(follower.tail, offset)]
        # If any position lags in a remote store, the reader must query the store anyway, and that query covers all.
        must_ask_store = not reading or (self.watch.is_remote and len(reading) < len(found))
        if must_ask_store or not self._update(reading, wait):
            return [None] * len(found)
        current = {follower: follower.tail for follower, _ in reading}
        return [current.get(follower) if follower else None for follower, _ in found]

    def _update(self, reading: _Reading, wait: Wait) -> bool:
        """Check the store and load new records, unless another reader has just done so.

        Returns False if another reader's check does not finish in time.
        """
        acquired: list[bool] = []
        try:
            # One call acquires the lock and records that, so an interrupt cannot come in between.
            acquired.extend(map(self._checking.acquire, (True,), (_PATIENCE_S,)))
            if acquired[0]:
                self._check_due(reading, wait)
                self._load(reading)
        finally:
            if acquired == [True]:
                self._checking.release()
        return acquired[0]

    def _check_due(self, reading: _Reading, wait: Wait) -> None:
        now = time.monotonic()
        poll_s = self.watch.poll_s
        self.watch.receive()
        oldest = wait.oldest_check(now, poll_s)
        due = [each for each, offset in reading if each.is_stale(oldest) or each.may_have_lost(offset, wait, now)]
        if not due:
            return
        is_idle = wait.is_last or any(0 < follower.checked_at < now - poll_s for follower in due)
        if is_idle and now >= self._sweep_at:  # check all partitions, or each idle reader would soon check its own
            self._drop_collected()
            cpu_before = time.thread_time()
            self._check(self.all(), now, with_starts=True)
            self._sweep_at = now + _SWEEP_SHARE * (time.thread_time() - cpu_before)
        else:
            self._check(
                [follower for follower, _ in reading] if self.watch.is_remote else due, now, with_starts=is_idle
            )

    def _check(self, followers: Iterable[Follower], began: float | None = None, *, with_starts: bool) -> None:
        """Refresh the followers' tails. Pass `began` only if pending notifications were received after that time."""
        if began is None:
            began = time.monotonic()
            self.watch.receive()
        before = {follower: (follower.notice, follower.tail) for follower in followers if follower.listeners}
        try:
            tails = self.watch.check(list(before), with_starts=with_starts) if before else []
            for (follower, (notice, earlier)), found in zip(before.items(), tails, strict=True):
                with self._mutex:
                    known, is_first = follower.tail, follower.checked_at < 0
                    tail = _merged(known, found, earlier) if follower.listeners else None
                    if tail is not known:
                        self._set_locked(follower, tail)
                    follower.seen = notice
                    follower.checked_at = began
                if not follower.listeners:
                    self.watch.forget(follower)
                elif tail is not known and not is_first:  # the notification may have been lost
                    if not (tail and known and tail.tag == known.tag):
                        follower.wake(is_append=False)
                    elif tail.offsets.end != known.offsets.end:
                        follower.wake(is_append=True)
        except BaseException:
            for follower in before:
                follower.seen = -1
            raise

    def _load(self, reading: _Reading) -> None:
        """Loads the records of active segments that the readers need and the tails lack."""
        # Sorted by falling offset, so the dict keeps each follower's lowest one.
        lowest = dict(sorted(reading, key=lambda position: -position[1]))
        wanted = []
        for follower, offset in lowest.items():
            tail = follower.tail
            if tail and tail.active and tail.after(offset) is None:
                start = tail.load_from(offset)
                if start is not None:
                    wanted.append((follower, tail.active, start))
        if not wanted:
            return
        for (follower, _, _), batch in zip(wanted, self.watch.load(wanted), strict=True):
            with self._mutex:
                tail = follower.tail
                if batch is not None and tail is not None:
                    self._set_locked(follower, tail._replace(batches=_spliced(tail.batches, batch)))

    # Writing

    def add(self, follower: Follower, tag: Hashable, batches: Sequence[RecentBatch], valid_at: float) -> None:
        """Cache consecutive batches that this process has written. Call it only once they are visible in the store.

        If they do not continue the known tail, readers get them from the store instead.
        """
        with self._mutex:
            tail = follower.tail
            if follows := tail is not None and tail.tag == tag and tail.offsets.end == batches[0].base:
                assert tail is not None
                for batch in batches:
                    batch.valid_at = valid_at
                old = tail.offsets
                held = tail.batches
                held = (*held, *batches) if held and held[-1].end == old.end else tuple(batches)
                offsets = PartitionOffsets(old.partition, old.start, batches[-1].end, old.lineage)
                self._set_locked(follower, Tail(offsets, tail.name, tail.partitions, tag, tail.active, held))
        if follows:
            follower.wake(is_append=True)
        else:
            follower.notify(is_append=True)
        self._drop_collected()

    def _set_locked(self, follower: Follower, tail: Tail | None) -> None:
        """Replaces a tail, and keeps the batches of all followers within the budget."""
        self.size -= self._sizes.pop(follower, 0)
        if tail is not None and (batches := tail.batches):
            size = _memory(batches)
            while len(batches) > 1 and (len(batches) > _MAX_BATCHES or size > MEMORY_BYTES // 8):
                batches = batches[len(batches) // 2 :]
                tail = tail._replace(batches=batches)
                size = _memory(batches)
            self._sizes[follower] = size
            self.size += size
        follower.tail = tail
        while self.size > MEMORY_BYTES and self._sizes:
            oldest, size = self._sizes.popitem(last=False)
            self.size -= size
            oldest.tail = oldest.tail and oldest.tail._replace(batches=())


def _memory(batches: Sequence[RecentBatch]) -> int:
    """Estimate the batches' memory, including Python objects and the converted copies kept for consumers."""
    return 4 * sum([batch.size for batch in batches]) + 300 * (batches[-1].end - batches[0].base)


def _lags(tail: Tail | None, offset: int) -> bool:
    """Whether a reader at this offset is too far behind for the cache, and must read from storage."""
    if tail is None or offset >= tail.offsets.end:
        return False
    return tail.after(offset) is None and tail.load_from(offset) is None


def _merged(known: Tail | None, found: Tail | None, earlier: Tail | None) -> Tail | None:
    """Combine the tail that a check `found` with the `known` one, keeping this process's appends during the check.

    `earlier` is the tail that was known when the check began.
    """
    if known is None or found is None or earlier is None or found is known:
        return found
    offsets = found.offsets
    if found.tag != known.tag or offsets.lineage != known.offsets.lineage or offsets.end < earlier.offsets.end:
        return found
    if offsets.end < known.offsets.end:
        offsets = PartitionOffsets(offsets.partition, offsets.start, known.offsets.end, offsets.lineage)
    merged = Tail(offsets, found.name, found.partitions, found.tag, found.active, known.batches)
    return known if merged == known else merged


def _spliced(batches: tuple[RecentBatch, ...], loaded: RecentBatch) -> tuple[RecentBatch, ...]:
    """Return the loaded batch, together with the cached batches that adjoin it on either side."""
    before = [batch for batch in batches if batch.end <= loaded.base]
    after = [batch for batch in batches if batch.base >= loaded.end]
    return (
        *(before if before and before[-1].end == loaded.base else ()),
        loaded,
        *(after if after and after[0].base == loaded.end else ()),
    )
