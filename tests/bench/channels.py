"""Channel throughput against Redis Streams."""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa

import jjq
from tests.bench.run import Run, rate
from tests.bench.table import Row

BATCH = 100  # records received and acknowledged at once
VALUE_BYTES = 100


def fill(topic: jjq.Topic, count: int) -> None:
    """Push `count` records of 100 B in large batches."""
    for start in range(0, count, 1 << 17):
        rows = min(1 << 17, count - start)
        data = os.urandom(VALUE_BYTES * rows)
        offsets = pa.array(range(0, len(data) + 1, VALUE_BYTES), pa.int32())
        values = pa.Array.from_buffers(pa.binary(), rows, [None, offsets.buffers()[1], pa.py_buffer(data)])
        topic.push_table(pa.table({"value": values}))


def receive_and_ack(channel: jjq.Channel, count: int) -> None:
    while count > 0:
        got = channel.receive(BATCH)
        channel.ack_many(got)
        count -= len(got)


@contextlib.contextmanager
def redis_server(place: Path, appendfsync: str = "everysec") -> Iterator[tuple[Any, str]]:
    """Start Redis with an append-only file. Yield a client, or None and the reason it is unavailable."""
    try:
        import redis
    except ImportError:
        yield None, "redis-py is not installed"
        return
    if not redis.utils.HIREDIS_AVAILABLE:  # the pure Python parser would flatter jjq
        yield None, "needs `pip install hiredis`"
        return
    program = shutil.which("redis-server")
    if program is None:
        yield None, "redis-server is not installed"
        return
    socket = place / "redis.sock"
    server = subprocess.Popen(
        [
            program,
            "--port",
            "0",
            "--unixsocket",
            str(socket),
            "--dir",
            str(place),
            "--save",
            "",
            "--appendonly",
            "yes",
            "--appendfsync",
            appendfsync,
        ],
        stdout=subprocess.DEVNULL,
    )
    try:
        client = redis.Redis(unix_socket_path=str(socket))
        until = time.monotonic() + 30
        while True:
            try:
                client.ping()
                break
            except redis.exceptions.ConnectionError:
                if time.monotonic() > until or server.poll() is not None:
                    raise
        yield client, ""
        client.close()
    finally:
        server.terminate()
        server.wait()


def receive(run: Run) -> list[Row]:
    count = run.amount(20_000, 200)
    with run.place() as place, jjq.open(place / "store") as store, redis_server(place) as (client, why):
        topic = store.create_topic("work", sync="none")
        channel = store.channel("work", "workers", create=True)
        values = [os.urandom(VALUE_BYTES) for _ in range(count)]

        def ours() -> float:
            topic.push_many(values)
            return rate(count, lambda: receive_and_ack(channel, count))

        def group() -> None:
            left = count
            while left:
                [[_, entries]] = client.xreadgroup("workers", "one", {"work": ">"}, count=BATCH)
                client.xack("work", "workers", *[entry for entry, _ in entries])
                left -= len(entries)

        def theirs() -> float:
            for start in range(0, count, 1000):
                pipe = client.pipeline(transaction=False)
                for value in values[start : start + 1000]:
                    pipe.xadd("work", {"value": value})
                pipe.execute()
            return rate(count, group)

        sides = {"jjq": ours}
        if client is not None:
            client.xgroup_create("work", "workers", id="0", mkstream=True)
            sides["redis"] = theirs
        figures = run.interleave(sides, rounds=11)
    return [
        Row("channel: receive and ack of 100 x 100 B", "Redis XREADGROUP and XACK, via redis-py", "/s",
            figures["jjq"] if client is not None else (), figures.get("redis", ()), skipped=why),
    ]  # fmt: skip


BENCHMARKS = {"channel": receive}
