"""Admits a store's objects to the disk cache, and removes them when the catalog drops them or the store closes."""

from __future__ import annotations

import contextlib
import threading
import time
import weakref

from jjq.errors import JjqError
from jjq.model import Segment
from jjq.storage.context import Context
from jjq.storage.disk_cache import DISK

CHECK_S = 60.0
_IDLE_S = 3600.0


class _Admitted:
    """The cached objects of one store. A thread checks them for as long as there are any."""

    def __init__(self, context: Context) -> None:
        self._context = weakref.ref(context)
        self._after_fork()
        context.handles.add(self)

    def _after_fork(self) -> None:
        self._mutex, self._closed = threading.Lock(), threading.Event()
        self._objects: dict[str, tuple[str, float]] = {}  # the file's ID and the time of its last use, by key
        self._is_watching = False

    def add(self, key: str, uuid: str) -> None:
        with self._mutex:
            if self._closed.is_set() or not DISK.admit(key):
                return
            self._objects[key] = uuid, time.monotonic()
            if not self._is_watching:
                with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
                    threading.Thread(target=self._watch, name="jjq-maintenance-cache", daemon=True).start()
                    self._is_watching = True

    def _watch(self) -> None:
        while not self._closed.wait(CHECK_S):
            stale = [key for key, use in self._objects.copy().items() if self._is_stale(*use)]
            with self._mutex:
                for key in stale:
                    DISK.drop(key)
                    del self._objects[key]
                if not self._objects:
                    self._is_watching = False
                    return

    def _is_stale(self, uuid: str, used_at: float) -> bool:
        """Whether to evict a file. After a recent use, no query is needed: the reader just found it in the catalog."""
        context = self._context()
        idle = time.monotonic() - used_at
        try:
            return context is None or idle > _IDLE_S or (idle > CHECK_S and not context.catalog.uploads.live(uuid))
        except JjqError:
            return True

    def close(self) -> None:
        with self._mutex:
            self._closed.set()
            for key in self._objects:
                DISK.drop(key)


_by_store: weakref.WeakKeyDictionary[Context, _Admitted] = weakref.WeakKeyDictionary()


def cache_on_disk(context: Context, file: Segment | None) -> None:
    """From now on, keeps what this process fetches of a file in object storage."""
    if file is not None and file.key is not None:
        (_by_store.get(context) or _by_store.setdefault(context, _Admitted(context))).add(file.key, file.uuid)
