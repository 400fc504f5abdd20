"""Removes a store's data from the disk cache when the catalog drops it, when it is idle, or when the store closes."""

import contextlib
import threading
import time
import weakref
from typing import NamedTuple, Protocol

from jjq.errors import JjqError
from jjq.model import Segment
from jjq.storage.bucket.packs import file_of
from jjq.storage.context import Context
from jjq.storage.disk_cache import DISK

CHECK_S = 60.0
IDLE_S = 3600.0


class CachedData(Protocol):
    def check(self, context: Context) -> bool:
        """Returns whether the data may stay in the cache."""

    def drop(self) -> None: ...


class _CachedObject(NamedTuple):
    """The bytes that have been fetched of a file in object storage."""

    key: str
    uuid: str
    used_at: float

    def check(self, context: Context) -> bool:
        """Whether the file may stay. After a recent use, no query is needed: a reader just saw it in the catalog."""
        idle_s = time.monotonic() - self.used_at
        return idle_s <= CHECK_S or (idle_s <= IDLE_S and bool(context.catalog.uploads.live_key(self.uuid)))

    def drop(self) -> None:
        DISK.drop(self.key)


class _CacheWatcher:
    """The cached data of one store. A thread checks it for as long as there is any."""

    def __init__(self, context: Context) -> None:
        self._context = weakref.ref(context)
        self._after_fork()
        context.handles.add(self)

    def _after_fork(self) -> None:
        self._mutex = threading.Lock()
        self._closed = threading.Event()
        self._entries: dict[str, CachedData] = {}
        self._is_watching = False

    def add(self, name: str, entry: CachedData) -> None:
        """Watches an entry, and starts the checking thread if needed. After `close`, drops the entry at once."""
        with self._mutex:
            if not self._closed.is_set():
                self._entries[name] = entry
                if not self._is_watching:
                    with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
                        threading.Thread(target=self._watch, name="jjq-maintenance-cache", daemon=True).start()
                        self._is_watching = True
                return
        entry.drop()

    def _watch(self) -> None:
        while not self._closed.wait(CHECK_S):
            for name, entry in self._entries.copy().items():
                if not self._may_stay(entry):
                    del self._entries[name]
                    entry.drop()
            with self._mutex:
                if not self._entries:
                    self._is_watching = False
                    return

    def _may_stay(self, entry: CachedData) -> bool:
        context = self._context()
        try:
            return context is not None and entry.check(context)
        except JjqError:
            return False

    def close(self) -> None:
        with self._mutex:
            self._closed.set()
        for entry in self._entries.copy().values():
            entry.drop()


_by_store: weakref.WeakKeyDictionary[Context, _CacheWatcher] = weakref.WeakKeyDictionary()


def watch(context: Context, name: str, entry: CachedData) -> None:
    """Checks an entry every `CHECK_S` seconds until it is dropped. It replaces any other of the same name."""
    watcher = _by_store.get(context) or _by_store.setdefault(context, _CacheWatcher(context))
    watcher.add(name, entry)


def cache_on_disk(context: Context, file: Segment | None) -> None:
    """From now on, keeps what this process fetches of a file in object storage."""
    if file is None or file.key is None:
        return
    key = file_of(file.key)
    if DISK.admit(key):
        watch(context, key, _CachedObject(key, file.uuid, time.monotonic()))
