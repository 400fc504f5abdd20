"""`Context`: a storage backend, with the readers, caches and consumers that this process has open on it."""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol, Self

from jjq.base.forks import register_at_fork
from jjq.base.shared_calls import SharedCalls
from jjq.model import TopicRow, visible_name
from jjq.storage.cache import HotStore
from jjq.storage.contracts import Storage, WatchedTopic
from jjq.storage.reader import LogReader
from jjq.storage.tailing.tail_cache import PartitionKey
from jjq.system.descriptors import READERS, WRITERS
from jjq.system.notification import Listener


class ConsumerHandle(Protocol):
    """A consumer that closes with its store."""

    def close(self) -> None: ...
    def _after_fork(self) -> None: ...


class Scheduler(Protocol):
    def stop(self) -> None: ...


class Context:
    """The resources of an open store. It closes `storage`. Thread-safe, and usable in forked children."""

    delete_backdated: Callable[[Any, Mapping[int, str]], None]  # see `StoreState`

    def __init__(self, storage: Storage, hot: HotStore) -> None:
        self.storage = storage
        self.hot = hot
        self._lifecycle = storage.lifecycle
        self.id = storage.id
        self.identity = storage.identity
        self.boot_id = storage.boot_id
        self.location = self._lifecycle.location
        self.read_only = self._lifecycle.read_only
        self.catalog = storage.catalog
        self.coordinator = storage.coordinator
        self.cluster = storage.cluster
        self.cold = storage.cold
        self.objects = storage.objects
        self.sink = storage.sink
        self.logs = storage.appender.partitions
        self.metadata = storage.metadata.of
        self.now_us = storage.now_us
        self.tail_caches = storage.tail_caches
        self.shared_calls = SharedCalls(storage.retry_policy)
        self.handles: weakref.WeakSet[ConsumerHandle] = weakref.WeakSet()
        self.scheduler: Scheduler | None = None
        self.is_live = False  # known to be served, written to, or not a backup
        self._mutex = threading.RLock()
        self._readers: dict[tuple[str, str], LogReader] = {}  # by topic ID and name
        self._listeners: weakref.WeakSet[Listener] = weakref.WeakSet()
        _contexts.add(self)

    @property
    def closed(self) -> bool:
        return self._lifecycle.closed

    def check_open(self, write: bool = False) -> None:
        """Raises StoreClosed or, with `write`, StoreReadOnly."""
        if write or self._lifecycle.closed:
            self._lifecycle.check_open(write)

    def close(self) -> None:
        with self._mutex:
            if self.closed:
                return
            self._lifecycle.closed = True
            self.storage.begin_close()
        self.wake_listeners()
        with contextlib.ExitStack() as stack:  # runs in reverse order, and continues after a failure
            stack.callback(self.storage.close)
            for reader in list(self._readers.values()):
                stack.callback(reader.close)
            stack.callback(self.hot.close)
            stack.callback(self.tail_caches.close)
            if self.scheduler is not None:
                stack.callback(self.scheduler.stop)
            for handle in self.handles:
                stack.callback(handle.close)

    def wake_listeners(self) -> None:
        for listener in self._listeners:
            listener.wake()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start_scheduler(self, start: Callable[[Self], Scheduler | None]) -> None:
        """Starts background maintenance unless it is running. It stops when the store closes."""
        with self._mutex:
            self.scheduler = self.scheduler or start(self)

    def _after_fork(self) -> None:
        """Recreates locks and descriptors in a forked child, without releasing the parent's."""
        self._mutex = threading.RLock()
        self.scheduler = None  # its thread stayed with the parent
        self.storage.after_fork()
        self.tail_caches.after_fork()
        for reader in self._readers.values():
            reader.after_fork()
        self.hot.after_fork()
        for handle in self.handles:
            handle._after_fork()

    def topic_row(self, topic_id: str) -> TopicRow:
        """The catalog's row of a topic; raises TopicDeleted."""
        return self.metadata(topic_id).row()

    def reader(self, topic_id: str, name: str) -> LogReader:
        self.check_open()
        reader = self._readers.get((topic_id, name))
        if reader is None:
            with self._mutex:
                new_reader = LogReader(self.storage, topic_id, visible_name(name), self.hot.plain_access)
                reader = self._readers.setdefault((topic_id, name), new_reader)
        return reader

    def release_deleted(self) -> None:
        """Now and then, frees what this process holds for deleted topics. Call it without any lock."""
        if deleted_ids := self.storage.metadata.drop_deleted():
            self.storage.appender.forget(deleted_ids)
            for key in self._readers.copy():
                if key[0] in deleted_ids and (reader := self._readers.pop(key, None)) is not None:
                    reader.close()

    def release_removed_files(self) -> None:
        """Frees the disk space of segments that any process has removed since this one used them."""
        self.hot.release_removed()
        READERS.release_removed()
        WRITERS.release_removed()

    def listen(
        self, topics: Callable[[], Iterable[WatchedTopic]], *, channel: int | None = None, topic_list: bool = False
    ) -> Listener:
        """Returns a listener that wakes when a watched topic changes or the store closes.

        `topics` is called before each wait to get the watched topics. The listener can also watch the channel with the
        ID `channel`, and the list of topics. Its first `arm` starts the topics' tail caches.
        """
        tail_caches = self.tail_caches

        def keys_of(row: TopicRow) -> tuple[PartitionKey, ...]:
            cache = tail_caches.get(row.id, 0)  # it may know of new partitions before the handle does
            return _partition_keys(
                row.id, max(row.partitions, tail.partitions if cache and (tail := cache.tail) else 0)
            )

        return self.listen_to(lambda: [*keys_of(topic.row) for topic in topics()], channel, topic_list)

    def listen_to(
        self, partitions: Callable[[], Collection[PartitionKey]], channel: int | None = None, topic_list: bool = False
    ) -> Listener:
        """Returns a listener that wakes when a watched partition changes or the store closes.

        `partitions` is called before each wait to get the watched partitions. The listener can also watch the channel
        with the ID `channel`, and the list of topics.
        """

        def start_tailing() -> bool:
            self.check_open()
            own_listener = reference()
            keys = partitions()
            assert own_listener is not None
            is_notified = self.tail_caches.start_tailing(own_listener, keys)
            # Checking the store may have revealed new partitions, which must be tailed too.
            return is_notified if partitions() == keys else start_tailing()

        listener = self.coordinator.listener(start_tailing, channel, topic_list)
        reference = weakref.ref(listener)
        listener.on_close = self.tail_caches.stop_tailing
        self._listeners.add(listener)
        return listener


@functools.lru_cache(maxsize=1024)
def _partition_keys(topic_id: str, partitions: int) -> tuple[PartitionKey, ...]:
    return tuple((topic_id, partition) for partition in range(partitions))


_contexts: weakref.WeakSet[Context] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for context in list(_contexts):
        context._after_fork()


register_at_fork(after_in_child=_after_fork_in_child)
