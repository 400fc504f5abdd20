"""A shared store compared with direct use of its PostgreSQL server."""

import contextlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg

import jjq
from tests.bench.run import Run, rate
from tests.bench.table import Row, at_least
from tests.support import services
from tests.support.programs import MissingProgram
from tests.support.proxy import proxy

VALUE = os.urandom(100)
DATABASE_LATENCY_S, BUCKET_LATENCY_S = 0.001, 0.02


@contextlib.contextmanager
def shared_store(*, maintenance: bool = True) -> Iterator[tuple[jjq.Store, services.Bucket]]:
    """A new store on servers that sync their writes. Their files are in the temporary directory."""
    with services.Postgres(fsync="on") as postgres, services.Minio() as minio:
        bucket = minio.new_bucket()
        with jjq.open(postgres.new_database().url, data=bucket.url, maintenance=maintenance) as store:
            yield store, bucket


@contextlib.contextmanager
def distant_store(*, maintenance: bool = True) -> Iterator[tuple[jjq.Store, services.Bucket]]:
    """Like `shared_store`, with the database 1 ms away and the bucket 20 ms."""
    with (
        services.Postgres(fsync="on") as postgres,
        services.Minio() as minio,
        proxy(postgres.port) as to_database,
        proxy(minio.port) as to_bucket,
    ):
        to_database.latency, to_bucket.latency = DATABASE_LATENCY_S, BUCKET_LATENCY_S
        bucket, database = minio.new_bucket().through(to_bucket.port), postgres.new_database().through(to_database.port)
        with jjq.open(database.url, data=bucket.url, maintenance=maintenance) as store:
            yield store, bucket


def needs_servers(benchmark: Callable[..., list[Row]]) -> Callable[..., list[Row]]:
    def guarded(*arguments: Any) -> list[Row]:
        try:
            return benchmark(*arguments)
        except MissingProgram as error:
            return [Row(f"shared store: {benchmark.__name__}", "", "/s", skipped=str(error))]

    return guarded


@needs_servers
def push(run: Run) -> list[Row]:
    singles, many = run.amount(500, 5), run.amount(200_000, 100)
    with shared_store() as (store, _), psycopg.connect(store.location) as connection, store.producer() as producer:
        connection.execute("CREATE TABLE bare (id bigserial PRIMARY KEY, value bytea)")
        connection.commit()
        topic = store.create_topic("single")

        def insert() -> None:
            for _ in range(singles):
                connection.execute("INSERT INTO bare (value) VALUES (%s)", [VALUE])
                connection.commit()

        def produce() -> None:
            for _ in range(many):
                producer.push("batched", VALUE)
            producer.flush()

        def copy() -> None:
            with connection.cursor().copy("COPY bare (value) FROM STDIN (FORMAT BINARY)") as stream:
                stream.set_types(["bytea"])
                for _ in range(many):
                    stream.write_row((VALUE,))
            connection.commit()

        one = run.interleave(
            {
                "ours": lambda: rate(singles, lambda: [topic.push(VALUE) for _ in range(singles)]),
                "peer": lambda: rate(singles, insert),
            }
        )
        batched = run.interleave({"ours": lambda: rate(many, produce), "peer": lambda: rate(many, copy)}, 5)
    return [
        Row("shared store, one push of 100 B", "INSERT and commit, one index", "/s", *one.values(), at_least(0.5)),
        Row("shared store, producer, 100 B", "binary COPY, one index", "/s", *batched.values(), at_least(1)),
    ]


MAINTAINER = """
import sys, time, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    for _ in sys.stdin:
        began, report = time.process_time(), store.maintain()
        assert not report.errors, report.errors
        print(report.bytes_read, time.process_time() - began, flush=True)
"""


@needs_servers
def compaction(run: Run) -> list[Row]:
    """Moves a backlog of JSON records to the bucket. The servers share the machine's cores with the processes."""
    return _sealing(run, shared_store, "on loopback") + _sealing(run, distant_store, "with latency")


def _idle_seconds() -> float:
    """The idle time of all cores since the machine started. Linux only."""
    return float(Path("/proc/uptime").read_text().split()[1])


def _sealing(run: Run, new_store: Callable[..., Any], where: str) -> list[Row]:
    partitions, pushes, rng = run.amount(32, 2), run.scaled(64, 2), random.Random(0)
    event = b'{"user": %d, "session": "%032x", "page": "/products/%d", "ok": true}'
    batches = [
        [event % (rng.getrandbits(20), rng.getrandbits(128), rng.getrandbits(10)) for _ in range(1000)]
        for _ in range(pushes)
    ]
    with new_store(maintenance=False) as (created, _), contextlib.ExitStack() as stack:
        store = stack.enter_context(jjq.open(f"{created.location}?max_backlog_bytes=1000GB", maintenance=False))
        command, pipe = [sys.executable, "-c", MAINTAINER, created.location], subprocess.PIPE
        workers = [stack.enter_context(subprocess.Popen(command, 0, stdin=pipe, stdout=pipe)) for _ in range(2)]

        def measure(processes: int) -> tuple[float, float]:
            topic = store.create_topic("t", partitions=partitions)
            for batch, partition in itertools.product(batches, range(partitions)):
                topic.push_many(batch, partition=partition)
            store.context.storage.appender.roll(topic.row, 1 << 60)
            size, began = topic.describe()["bytes"], time.perf_counter()
            idle = _idle_seconds()
            for worker in workers[:processes]:
                worker.stdin.write(b"\n")
            sizes, cpu = zip(
                *(map(float, worker.stdout.readline().split()) for worker in workers[:processes]), strict=True
            )
            took = time.perf_counter() - began
            print(f"{processes} {where}: {(_idle_seconds() - idle) / took:.2f} cores were idle", file=sys.stderr)
            assert sum(sizes) == size
            store.delete_topic("t")
            return size / took, size / sum(cpu)

        sides = run.interleave({"two": lambda: measure(2), "one": lambda: measure(1)}, 3).values()
    wall, cpu = ([[figures[index] for figures in side] for side in sides] for index in range(2))
    return [
        Row(f"sealing by two processes {where}, per second", "one process", "B", *wall, at_least(1.6)),
        Row(f"sealing by two processes {where}, per CPU second", "one process", "B", *cpu),
    ]


BENCHMARKS = {"shared-compaction": compaction, "shared-push": push}
