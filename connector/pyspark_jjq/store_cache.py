"""The open stores of a process. Spark reuses its workers, and opening a store costs more than a small task.

In the adapter's children, each link keeps the stores that it uses open, and `close_unused` limits the others.
"""

import contextlib
import os
import threading
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from jjq import JjqError, Store
from jjq.base.clock import monotonic

MAX_UNUSED = 16
UNUSED_S = 60.0


@dataclass(eq=False)
class CacheEntry:
    store: Store
    identity: object  # of the files from which it was opened
    used_at: float = field(default_factory=monotonic)
    polled_ids: dict[object, set[str]] = field(default_factory=dict)  # by selection, the topics of its last poll


_lock = threading.RLock()
_entries: dict[
    tuple[int, Hashable], CacheEntry
] = {}  # by process too, as a forked child must not use its parent's handles
_in_use_by_thread: dict[int, set[CacheEntry]] = {}  # by thread


def find(key: Hashable) -> CacheEntry | None:
    """Return the cached entry for a key, if any, and mark it as in use by this thread.

    A thread outside `keeping_open`, such as one that reads ahead, marks the entry for all threads that are inside.
    """
    with _lock:
        if (entry := _entries.get((os.getpid(), key))) is not None:
            entry.used_at, thread_entries = monotonic(), _in_use_by_thread.get(threading.get_ident())
            for entries in _in_use_by_thread.values() if thread_entries is None else [thread_entries]:
                entries.add(entry)
        return entry


def add(key: Hashable, identity: object, store: Store) -> Store:
    """Cache a store and return it. If another thread has opened it meanwhile, return that thread's instead."""
    with _lock:
        cached_store = _entries.setdefault((os.getpid(), key), CacheEntry(store, identity)).store
        find(key)
    if cached_store is not store:
        store.close()
    return cached_store


def retire(key: Hashable, entry: CacheEntry, *, close: bool) -> None:
    """Remove a store from its cache key. Without `close`, the store stays open for the threads that still use it."""
    with _lock:
        if _entries.get((os.getpid(), key)) is entry:
            del _entries[os.getpid(), key]
            if not close:
                _entries[os.getpid(), entry] = entry
    if close:
        _close_store(entry)


@contextlib.contextmanager
def keeping_open() -> Iterator[None]:
    """Keep the stores that this thread uses open, until the block ends."""
    with _lock:
        _in_use_by_thread[threading.get_ident()] = set()
    try:
        yield
    finally:
        with _lock:
            for entry in _in_use_by_thread.pop(threading.get_ident()):
                entry.used_at = monotonic()


def close_unused() -> None:
    """Close the stores that no thread uses, except the MAX_UNUSED most recent that were used within UNUSED_S."""
    with _lock:
        entries_in_use = set().union(*_in_use_by_thread.values())
        idle_cutoff = monotonic() - UNUSED_S
        keys = sorted(
            (key for key in _entries if _entries[key] not in entries_in_use), key=lambda key: -_entries[key].used_at
        )
        evicted_entries = [
            _entries.pop(key) for n, key in enumerate(keys) if n >= MAX_UNUSED or _entries[key].used_at < idle_cutoff
        ]
    for entry in evicted_entries:
        _close_store(entry)


def _close_store(entry: CacheEntry) -> None:
    with contextlib.suppress(JjqError, OSError):  # its files may be gone
        entry.store.close()
