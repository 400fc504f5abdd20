"""Single-process pushes of records and tables, compared with the raw disk."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa

import jjq
from tests.bench.run import Run, rate
from tests.bench.table import Row

VALUE = os.urandom(100)
TABLE_ROWS = 64 << 10


@contextlib.contextmanager
def topic(directory: Path, sync: str) -> Iterator[jjq.Topic]:
    with jjq.open(directory / "store") as store:
        yield store.create_topic("measured", sync=sync)


def disk_bytes(topic: jjq.Topic) -> int:
    return sum(segment.bytes for segment in topic.segments())


class BareFile:
    """A plain append-only file that measures the disk's cost for the same bytes."""

    def __init__(self, path: Path, data: bytes) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT)
        self._data, self._end = data, 0

    def append(self, times: int) -> None:
        for _ in range(times):
            self.write(self._data)

    def write(self, data: bytes | memoryview) -> None:
        written = 0
        while written < len(data):
            written += os.pwrite(self._fd, data[written:], self._end + written)
        os.fdatasync(self._fd)
        self._end += len(data)

    def close(self) -> None:
        os.close(self._fd)


def push_one(topic: jjq.Topic, times: int) -> None:
    for _ in range(times):
        topic.push(VALUE)


def push_always(run: Run) -> list[Row]:
    count = run.amount(100, 3)
    with run.place() as place, topic(place, "always") as log:
        push_one(log, 1)
        before = disk_bytes(log)
        push_one(log, 10)
        data = os.urandom((disk_bytes(log) - before) // 10)
        bare = BareFile(place / "bare", data)
        figures = run.interleave(
            {
                "jjq": lambda: rate(count, lambda: push_one(log, count)),
                "bare": lambda: rate(count, lambda: bare.append(count)),
            },
            rounds=31,
        )
        bare.close()
    peer = "write + fdatasync of the same bytes"
    return [
        Row("push of 100 B, sync=always, one thread", peer, "/s", figures["jjq"], figures["bare"]),
    ]


def push_table(run: Run) -> list[Row]:
    rows, times = run.amount(TABLE_ROWS, 100), run.amount(4, 1)
    data = os.urandom(100 * rows)
    values = pa.array([data[i : i + 100] for i in range(0, len(data), 100)], pa.binary())
    table = pa.table({"value": values})

    def ours(log: jjq.Topic) -> None:
        for _ in range(times):
            log.push_table(table)

    with run.place() as place, topic(place, "always") as log:
        log.push_table(table)
        bare = BareFile(place / "bare", os.urandom(disk_bytes(log)))
        figures = run.interleave(
            {
                "jjq": lambda: rate(times * rows, lambda: ours(log)),
                "bare": lambda: rate(times * rows, lambda: bare.append(times)),
            },
            rounds=21,
        )
        bare.close()
    return [
        Row(
            "push_table of 64 Ki rows of 100 B, sync=always",
            "write + fdatasync of the same bytes",
            "/s",
            figures["jjq"],
            figures["bare"],
        ),
    ]


BENCHMARKS = {"push-always": push_always, "push-table": push_table}
