"""The measurements of `jjq bench`.

Runs are short, so results are accurate to about a factor of two. The baseline for pushes is a plain file that
receives the same bytes through `write` and `fdatasync`.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.store import Store, open_store
from jjq.system import platform

_BATCH = 1000
_RUNS = 3  # jjq and the baseline alternate, so that background load affects both; the median is reported
_WAKES = 200


@dataclass(frozen=True, slots=True)
class Figure:
    """One result, in records per second (`/s`) or seconds (`s`). `peer` is the baseline that `peer_is` describes."""

    what: str
    unit: str
    value: float
    peer: float | None = None
    peer_is: str | None = None

    def to_dict(self) -> dict[str, Any]:
        ratio = None if not self.peer else self.value / self.peer
        return {**asdict(self), "ratio": ratio}


def measure(path: Path | str, *, value_bytes: int = 100, seconds: float = 1.0) -> Iterator[Figure]:
    """Yield results, using temporary topics. Each measurement and each baseline runs for `seconds`."""
    with open_store(path, maintenance=False) as store, contextlib.ExitStack() as undo:
        names = iter(range(1 << 30))

        def topic(**settings: Any) -> Topic:
            created = store.create_topic(f"jjq-bench-{os.getpid()}-{next(names)}", **settings)
            undo.callback(store.delete_topic, created.name)
            return created

        directory = path if isinstance(path, Path) else Path(tempfile.gettempdir())
        bare = undo.enter_context(_BareFile(directory / f"jjq-bench-{os.getpid()}.tmp"))
        value = os.urandom(value_bytes)
        yield from _publish(store, topic, bare, value, seconds)
        yield _wake(store, topic(sync="none"), value)
        yield from _resume(store, topic(sync="none"), value, seconds)


class _BareFile:
    """A plain append-only file, used as the baseline."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self._end = 0

    def append(self, data: bytes) -> None:
        os.pwrite(self._fd, data, self._end)
        platform.sync_data(self._fd)
        self._end += len(data)

    def __enter__(self) -> _BareFile:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)
        self._path.unlink()


def _rate(action: Callable[[], object], count: int, seconds: float) -> float:
    """Return the records per second of an action that handles `count` records per call."""
    began = time.perf_counter()
    done = 0
    while (elapsed := time.perf_counter() - began) < seconds or not done:
        action()
        done += count
    return done / elapsed


def _compare(
    action: Callable[[], object], baseline: Callable[[], object], count: int, seconds: float
) -> tuple[float, float]:
    pairs = [(_rate(action, count, seconds / _RUNS), _rate(baseline, count, seconds / _RUNS)) for _ in range(_RUNS)]
    return statistics.median(pair[0] for pair in pairs), statistics.median(pair[1] for pair in pairs)


def _publish(
    store: Store, topic: Callable[..., Topic], bare: _BareFile, value: bytes, seconds: float
) -> Iterator[Figure]:
    peer = "write + fdatasync of the same bytes"
    single = topic(sync="always")
    figures = _compare(lambda: single.push(value), lambda: bare.append(value), 1, seconds)
    yield Figure("publish, each synced", "/s", *figures, peer)

    values = [value] * _BATCH
    data = value * _BATCH
    many = topic(sync="always")
    figures = _compare(lambda: many.push_many(values), lambda: bare.append(data), _BATCH, seconds)
    yield Figure(f"publish, {_BATCH:,} at once, synced", "/s", *figures, peer)

    batched = topic(sync="always")
    with store.producer() as producer:

        def produce() -> None:
            for _ in range(10 * _BATCH):
                producer.push(batched.name, value)
            producer.flush()

        figures = _compare(produce, lambda: bare.append(data * 10), 10 * _BATCH, seconds)
    yield Figure("publish, batched by a producer, synced", "/s", *figures, peer)


def _wake(store: Store, topic: Topic, value: bytes) -> Figure:
    """Measure the median time from a push until a `pop` waiting in another thread returns."""
    elapsed: list[float] = []
    pushed_at = 0.0
    waiting = threading.Semaphore(0)

    def follow() -> None:
        with store.create_subscriber(topic.name, start="latest") as subscriber:
            for _ in range(_WAKES):
                waiting.release()
                subscriber.pop(timeout=None)
                elapsed.append(time.perf_counter() - pushed_at)

    thread = threading.Thread(target=follow)
    thread.start()
    for _ in range(_WAKES):
        waiting.acquire()
        time.sleep(0.001)  # let the reader block
        pushed_at = time.perf_counter()
        topic.push(value)
    thread.join()
    return Figure("subscribe, from a push to the waiting reader", "s", statistics.median(elapsed))


def _resume(store: Store, topic: Topic, value: bytes, seconds: float) -> Iterator[Figure]:
    rows = min(1_000_000, max(10_000, (64 << 20) // max(1, len(value))))
    topic.push_table(pa.table({"value": pa.array([value] * rows, pa.binary())}))
    with store.create_subscriber(topic.name) as subscriber:

        def read() -> None:
            subscriber.seek("earliest")
            while subscriber.poll(_BATCH):
                pass

        yield Figure(f"resume, poll({_BATCH}) to Python records", "/s", _rate(read, rows, seconds))
    yield Figure("resume, to Arrow", "/s", _rate(lambda: topic.read().read_all(), rows, seconds))
