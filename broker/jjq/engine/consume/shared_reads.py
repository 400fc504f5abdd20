"""One read for all the subscribers that wait at the same positions of a topic.

A shared read is only an optimisation. It ends at the first records, error or notification, and a subscriber that gets
no records from it checks the log and its cursor itself. Subscribers get the same record objects, so only a broker,
which never modifies them, shares reads.
"""

from __future__ import annotations

import contextlib
import threading
from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator, Mapping

from jjq.api.topic import Topic
from jjq.columns.records import bytes_of
from jjq.engine.consume.feed import Feed
from jjq.errors import JjqError
from jjq.model import Place, Record
from jjq.storage.context import Context

ALONE = 8  # this many subscribers read for themselves, which has less latency than a handover
_ROWS = 500  # the default size of a poll
_BYTES = 1 << 20
_SAFETY_S = 5.0  # in case a notification is lost
_POLL_S = 0.02  # without notifications


class SharedRecords(list[Record]):
    """The result of a shared read. `end` holds the positions after it, and `encoded` caches replies."""

    def __init__(self, records: list[Record], end: dict[int, Place]) -> None:
        super().__init__(records)
        self.end, self.size = end, sum(map(bytes_of, records))
        self.encoded: dict[Hashable, bytes] = {}


class SharedRead:
    """A pending read and the events of those who wait for it."""

    def __init__(self, context: Context, topic: Topic, start: Mapping[int, Place]) -> None:
        self.start = start
        self.waiters: OrderedDict[threading.Event, None] = OrderedDict()
        self.records: SharedRecords | None = None
        self.asleep = False  # it has found nothing, and is waiting for a change
        self._feed = Feed(topic, start)
        self.listener = context.listen(lambda: [topic])
        self._armed = self.listener.arm()  # before anyone joins, so that every later change is noticed

    def run(self) -> None:
        armed, notified = self._armed, False
        while not (records := self._feed.take_many(_ROWS, _BYTES)):
            if notified or not self.waiters:
                return
            self.asleep = True
            self.listener.sleep(armed, _SAFETY_S if self.listener.is_notified else _POLL_S)
            self.asleep = False
            self.listener.arm()  # delivers pending notifications
            notified = self.listener.woken(armed)
        end = self._feed.places()
        # New partitions and lineages are left to each subscriber's own checks.
        if _lineages(end) == _lineages(self.start):
            self.records = SharedRecords(records, end)


class SharedReads:
    """The pending shared reads of a store. Thread-safe."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._mutex = threading.Lock()
        self._alone: Counter[Hashable] = Counter()
        self._pending: dict[Hashable, SharedRead] = {}

    @contextlib.contextmanager
    def join(self, topic: Topic, places: Mapping[int, Place], done: threading.Event) -> Iterator[SharedRead | None]:
        """Yields a read that sets `done` when it has ended, or None if the caller should wait by itself."""
        key = topic.id, frozenset(places.items())
        with self._mutex:
            read = self._pending.get(key)
            if read is not None:
                read.waiters[done] = None
            elif self._alone[key] < ALONE:
                self._alone[key] += 1
            else:
                read = SharedRead(self._context, topic, places)
                read.waiters[done] = None
                threading.Thread(target=self._run, args=(key, read), name="jjq-shared-read", daemon=True).start()
                self._pending[key] = read
        try:
            yield read
        finally:
            with self._mutex:
                if read is None:
                    self._alone[key] -= 1
                    if not self._alone[key]:
                        del self._alone[key]
                else:
                    del read.waiters[done]
                    if self._pending.get(key) is not read:
                        _wake_next(read)
                    elif not read.waiters:
                        read.listener.wake()

    def _run(self, key: Hashable, read: SharedRead) -> None:
        try:
            with contextlib.suppress(JjqError):  # each subscriber meets the error itself, and applies its own policy
                read.run()
        finally:
            with self._mutex:
                del self._pending[key]
                _wake_next(read)
            read.listener.close()


def _wake_next(read: SharedRead) -> None:
    """Waiters wake each other in turn. Woken together, they would spend their time competing for the GIL."""
    if read.waiters:
        next(iter(read.waiters)).set()


def _lineages(places: Mapping[int, Place]) -> dict[int, int]:
    return {partition: lineage for partition, (_, lineage) in places.items()}
