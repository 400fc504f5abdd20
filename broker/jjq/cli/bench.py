"""The measurements of `jjq bench`.

Runs are short, so results are accurate to about a factor of two. The baseline for pushes is a plain file that
receives the same bytes through `write` and `fdatasync`.
"""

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

_BATCH_RECORDS = 1000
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
    with open_store(path, maintenance=False) as store, contextlib.ExitStack() as cleanup:
        topic_numbers = iter(range(1 << 30))

        def create_topic(**settings: Any) -> Topic:
            topic = store.create_topic(f"jjq-bench-{os.getpid()}-{next(topic_numbers)}", **settings)
            cleanup.callback(store.delete_topic, topic.name)
            return topic

        directory = path if isinstance(path, Path) else Path(tempfile.gettempdir())
        bare_file = cleanup.enter_context(_BareFile(directory / f"jjq-bench-{os.getpid()}.tmp"))
        value = os.urandom(value_bytes)
        yield from _measure_publish(store, create_topic, bare_file, value, seconds)
        yield _measure_wakeup(store, create_topic(sync="none"), value)
        yield from _measure_resume(store, create_topic(sync="none"), value, seconds)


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


def _measure_rate(action: Callable[[], object], count: int, seconds: float) -> float:
    """Return the records per second of an action that handles `count` records per call."""
    started_at = time.perf_counter()
    records = 0
    while (elapsed := time.perf_counter() - started_at) < seconds or not records:
        action()
        records += count
    return records / elapsed


def _compare_rates(
    action: Callable[[], object], baseline: Callable[[], object], count: int, seconds: float
) -> tuple[float, float]:
    pairs = [
        (_measure_rate(action, count, seconds / _RUNS), _measure_rate(baseline, count, seconds / _RUNS))
        for _ in range(_RUNS)
    ]
    return statistics.median(pair[0] for pair in pairs), statistics.median(pair[1] for pair in pairs)


def _measure_publish(
    store: Store, create_topic: Callable[..., Topic], bare_file: _BareFile, value: bytes, seconds: float
) -> Iterator[Figure]:
    """Yield the rates of single, batched and producer pushes, each compared with synced writes to a plain file."""
    peer = "write + fdatasync of the same bytes"
    push_topic = create_topic(sync="always")
    figures = _compare_rates(lambda: push_topic.push(value), lambda: bare_file.append(value), 1, seconds)
    yield Figure("publish, each synced", "/s", *figures, peer)

    values = [value] * _BATCH_RECORDS
    batch_bytes = value * _BATCH_RECORDS
    batch_topic = create_topic(sync="always")
    figures = _compare_rates(
        lambda: batch_topic.push_many(values), lambda: bare_file.append(batch_bytes), _BATCH_RECORDS, seconds
    )
    yield Figure(f"publish, {_BATCH_RECORDS:,} at once, synced", "/s", *figures, peer)

    producer_topic = create_topic(sync="always")
    with store.producer() as producer:

        def produce() -> None:
            for _ in range(10 * _BATCH_RECORDS):
                producer.push(producer_topic.name, value)
            producer.flush()

        figures = _compare_rates(produce, lambda: bare_file.append(batch_bytes * 10), 10 * _BATCH_RECORDS, seconds)
    yield Figure("publish, batched by a producer, synced", "/s", *figures, peer)


def _measure_wakeup(store: Store, topic: Topic, value: bytes) -> Figure:
    """Measure the median time from a push until a `pop` waiting in another thread returns."""
    latencies: list[float] = []
    pushed_at = 0.0
    reader_ready = threading.Semaphore(0)

    def pop_records() -> None:
        with store.create_subscriber(topic.name, start="latest") as subscriber:
            for _ in range(_WAKES):
                reader_ready.release()
                subscriber.pop(timeout=None)
                latencies.append(time.perf_counter() - pushed_at)

    thread = threading.Thread(target=pop_records)
    thread.start()
    for _ in range(_WAKES):
        reader_ready.acquire()
        time.sleep(0.001)  # let the reader block
        pushed_at = time.perf_counter()
        topic.push(value)
    thread.join()
    return Figure("subscribe, from a push to the waiting reader", "s", statistics.median(latencies))


def _measure_resume(store: Store, topic: Topic, value: bytes, seconds: float) -> Iterator[Figure]:
    """Yield the rates at which a backlog is read from its start, as Python records and as Arrow."""
    rows_in_64_mib = (64 << 20) // max(1, len(value))
    rows = min(1_000_000, max(10_000, rows_in_64_mib))
    topic.push_table(pa.table({"value": pa.array([value] * rows, pa.binary())}))
    with store.create_subscriber(topic.name) as subscriber:

        def read() -> None:
            subscriber.seek("earliest")
            while subscriber.poll(_BATCH_RECORDS):
                pass

        yield Figure(f"resume, poll({_BATCH_RECORDS}) to Python records", "/s", _measure_rate(read, rows, seconds))
    yield Figure("resume, to Arrow", "/s", _measure_rate(lambda: topic.read().read_all(), rows, seconds))
