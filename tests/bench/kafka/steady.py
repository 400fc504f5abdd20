"""The README's path, left running: Kafka's producers send orders, a pipe keeps their table, and a service looks rows up.

`python -m tests.bench.kafka.steady` runs it on the current code and then on the last release. It prints a line of JSON for each
window, checks the table against what was sent, and ends with the ratios. It needs Linux.
"""

import argparse
import array
import contextlib
import functools
import json
import multiprocessing
import os
import pickle
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NamedTuple

import psycopg
import pyarrow.compute as pc
from confluent_kafka import Producer

import jjq
from tests.bench.orders import event
from tests.bench.run import Run, percentile
from tests.bench.table import Row, plain
from tests.compat.harness import LATEST, ROOT
from tests.support import services
from tests.support.brokers import serving
from tests.support.cluster import wait_until
from tests.support.host_processes import descendants

CURRENT = "current"
RELEASE = f"release {LATEST}"
_RELEASE_SIDE = """
import pathlib, pickle, sys
from tests.bench.kafka import steady

run, workload = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
figures = steady.measure(run, steady.Workload(**workload), steady.RELEASE)
pathlib.Path(sys.argv[2]).write_bytes(pickle.dumps(figures))
"""
PRODUCERS = 4
BURST = 50  # events between two looks at the clock
SAMPLE_S = 0.25


@dataclass(frozen=True)
class Workload:
    """Three events in ten update an earlier order. Once there are `keys` orders, all do."""

    minutes: float = 7
    rate: int = 20_000
    store: str = "directory"
    keys: int | None = None
    keep: str | None = None  # the log's retention, the table's history, and a bucket's grace period
    partitions: int = 12
    window_s: float = 60
    caches: str | None = None  # the broker's `hot_bytes` and `cache_bytes`

    @property
    def events(self) -> int:
        return round(60 * self.minutes * self.rate)


class Sent(NamedTuple):
    orders: int
    checksum: int  # the sum of the numbers of each order's last event
    ack_p99_s: float  # from when an event was due
    bytes: int


class Size(NamedTuple):
    bytes: int
    files: int
    database_bytes: int = 0  # a part of `bytes`


class Usage(NamedTuple):
    """That of a broker with its children. Memory leaves out mapped files."""

    cpu_s: float
    memory_bytes: int
    processes: int


@dataclass(frozen=True)
class Window:
    """The delay is the age of the oldest event that the table lacks, from when that was due."""

    minute: float
    delay_s: float
    worst_delay_s: float
    unsent_s: float  # the part of the delay before the log, at the end of the window
    lookup_s: float
    cores: float
    memory_bytes: int
    processes: int
    stored_bytes: int
    database_bytes: int
    obsolete_bytes: int  # as jjq reports them
    files: int


def send(address: str, workload: Workload, began: float) -> Sent:
    config = {
        "bootstrap.servers": address,
        "log_level": 0,
        "enable.idempotence": True,
        "linger.ms": 100,
        "queue.buffering.max.messages": 0,
    }
    producers = [Producer(config) for _ in range(PRODUCERS)]
    draw = random.Random(1).randrange
    last_events = array.array("q")
    waits = array.array("d")
    size = 0

    def acknowledged(due: float, error: object, _: object) -> None:
        assert error is None, error
        waits.append(time.time() - due)

    for number in range(workload.events):
        on_delivery = None
        if number % BURST == 0:
            due = began + number / workload.rate
            time.sleep(max(due - time.time(), 0))
            at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(due)).encode()
            on_delivery = functools.partial(acknowledged, due)
            for producer in producers:
                producer.poll(0)
        if number % 10 < 7 and len(last_events) != workload.keys:
            order = len(last_events)
            status = b"placed"
            last_events.append(number)
        else:
            order = draw(len(last_events))
            status = b"shipped"
            last_events[order] = number
        value = event(order, number, draw(1 << 60), status, at)
        producers[order % PRODUCERS].produce("orders", value, b"%d" % order, on_delivery=on_delivery)
        size += len(value)
    for producer in producers:
        assert not producer.flush(300)
    return Sent(len(last_events), sum(last_events), percentile(waits, 99), size)


def usage_of(broker: int) -> Usage:
    ticks = 0
    pages = 0
    family = {broker, *descendants(broker, "")}
    for pid in family:
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))  # with the children that have ended
            _, resident, mapped, *_ = Path(f"/proc/{pid}/statm").read_text().split()
            pages += int(resident) - int(mapped)
    return Usage(ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE"), len(family))


@dataclass
class DirectoryStore:
    path: Path
    options = ()

    def size(self) -> Size:
        """Count blocks as `du` does."""
        blocks = {}
        for folder, _, names in os.walk(self.path):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    status = Path(folder, name).stat()
                    blocks[status.st_ino] = status.st_blocks
        return Size(512 * sum(blocks.values()), len(blocks))


@dataclass
class SharedStore:
    database: services.Database
    bucket: services.Bucket

    @property
    def options(self) -> tuple[str, ...]:
        return ("--store", self.database.url, "--data", self.bucket.url)

    def size(self) -> Size:
        """Add up the objects and the database, without its write-ahead log."""
        objects = self.bucket.sizes()
        with psycopg.connect(self.database.url) as connection:
            (in_database,) = connection.execute("SELECT pg_database_size(current_database())").fetchone()
        return Size(in_database + sum(objects.values()), len(objects), in_database)


@contextlib.contextmanager
def new_store(workload: Workload, path: Path) -> Iterator[DirectoryStore | SharedStore]:
    if workload.store == "directory":
        yield DirectoryStore(path)
        return
    with services.Postgres(fsync="on") as postgres, services.Minio() as minio:
        yield SharedStore(postgres.new_database(), minio.new_bucket())


def create_table(client: jjq.Store, workload: Workload) -> jjq.Topic:
    """Let the pipe create its table from one event, which the first measured one replaces."""
    orders = client.create_topic("orders", partitions=workload.partitions, retention=workload.keep)
    client.create_pipe("orders", "table", key="id", on_error="rescue")
    orders.push(event(0, 0, 0, b"placed", b"2026-01-01T00:00:00Z"), key=b"0")
    wait_until(lambda: client.pipes()[0].rows)
    if workload.keep:
        client.alter_topic("table", history=workload.keep)
    return client.topic("table")


def observe(
    client: jjq.Store, broker: int, store: DirectoryStore | SharedStore, workload: Workload, began: float
) -> Iterator[Window]:
    table = client.topic("table")
    draw = random.Random(2).randrange
    end = began + 60 * workload.minutes
    count = max(1, round((end - began) / workload.window_s))
    for number in range(1, count + 1):
        opened = time.time()
        before = usage_of(broker)
        delays = []
        lookups = []
        while not delays or time.time() < began + (end - began) * number / count:
            time.sleep(SAMPLE_S)
            elapsed = time.time() - began
            (pipe,) = client.pipes()
            delays.append(elapsed - pipe.rows / workload.rate)
            if len(delays) % 2:
                asked = time.perf_counter()
                table.get(draw(1000))
                lookups.append(time.perf_counter() - asked)
        usage = usage_of(broker)
        cores = (usage.cpu_s - before.cpu_s) / (time.time() - opened)
        size = store.size()
        reported = client.stats()["store"]
        parts = reported.get("disk") or reported.get("bucket") or {}
        yield Window(
            minute=elapsed / 60,
            delay_s=statistics.median(delays),
            worst_delay_s=max(delays),
            unsent_s=delays[-1] - pipe.lag / workload.rate,
            lookup_s=statistics.median(lookups),
            cores=cores,
            memory_bytes=usage.memory_bytes,
            processes=usage.processes,
            stored_bytes=size.bytes,
            database_bytes=size.database_bytes,
            obsolete_bytes=parts.get("obsolete_bytes", 0),
            files=size.files,
        )


def check_table(table: jjq.Topic, sent: Sent) -> None:
    orders = 0
    checksum = 0
    for batch in table.read(columns=["n"], latest_by_key=True):
        orders += len(batch)
        checksum += pc.sum(batch["n"], min_count=0).as_py()
    assert (orders, checksum) == (sent.orders, sent.checksum)


def show(side: str, figures: dict[str, float]) -> None:
    rounded = {name: round(value, 3) for name, value in figures.items()}
    print(json.dumps({"side": side} | rounded), file=sys.stderr, flush=True)


def measure(run: Run, workload: Workload, side: str) -> dict[tuple[str, str], float]:
    """Run one side, and return its figures by description and unit. The broker creates the topics, with its own defaults."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(run.place())
        variables = {}
        if workload.caches:
            variables = {"JJQ_HOT_BYTES": workload.caches, "JJQ_CACHE_BYTES": workload.caches}
        store = stack.enter_context(new_store(workload, directory / "store"))
        served = stack.enter_context(
            serving(directory / "store", "--kafka-port", "0", *store.options, fresh=True, **variables)
        )
        stack.callback(served.stop)
        if workload.keep and isinstance(store, SharedStore):
            with jjq.open(store.database.url, maintenance=False) as direct:
                direct.set_cold_grace(workload.keep)
        client = stack.enter_context(jjq.connect(served.flight))
        table = create_table(client, workload)
        sender = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        sender.submit(event, 0, 0, 0, b"", b"").result()  # so that its imports are not measured
        start_cpu_s = usage_of(served.process.pid).cpu_s
        began = time.time()
        sending = sender.submit(send, served.ready["kafka"].partition("://")[2], workload, began)
        windows = []
        for window in observe(client, served.process.pid, store, workload, began):
            show(side, asdict(window))
            windows.append(window)
        sent = sending.result()
        show(side, sent._asdict())
        wait_until(lambda: client.pipes()[0].rows > workload.events, 300 + 60 * workload.minutes)
        cpu_s = usage_of(served.process.pid).cpu_s - start_cpu_s
        check_table(table, sent)
    return {
        ("median delay of the table", "s"): statistics.median(window.delay_s for window in windows),
        ("its delay in the last window", "s"): windows[-1].delay_s,
        ("acknowledgement, p99", "s"): sent.ack_p99_s,
        ("lookup", "s"): statistics.median(window.lookup_s for window in windows),
        ("CPU time of the broker", "s"): cpu_s,
        ("its highest memory", "B"): max(window.memory_bytes for window in windows),
        ("size of the store at the end", "B"): windows[-1].stored_bytes,
    }


def measure_release(run: Run, workload: Workload) -> dict[tuple[str, str], float]:
    """Run the release's side in a process of that release, because its broker refuses this checkout's client."""
    with run.place() as directory:
        request = directory / "request.pickle"
        reply = directory / "reply.pickle"
        request.write_bytes(pickle.dumps((Run(run.directory, quick=run.quick), asdict(workload))))
        environment = os.environ | {"PYTHONPATH": LATEST.export(directory / "release")["PYTHONPATH"]}
        subprocess.run([sys.executable, "-c", _RELEASE_SIDE, request, reply], env=environment, cwd=ROOT, check=True)
        return pickle.loads(reply.read_bytes())


def compare(workload: Workload, run: Run) -> list[Row]:
    workload = replace(workload, minutes=workload.minutes * run.scale)
    if run.quick:
        workload = replace(workload, minutes=0.05, rate=500)
    ours = measure(run, workload, CURRENT)
    theirs = measure_release(run, workload)
    load = f"{workload.rate:,}/s for {workload.minutes:g} min"
    return [Row(f"{what}, {load}", RELEASE, unit, [ours[what, unit]], [theirs[what, unit]]) for what, unit in ours]


BENCHMARKS = {
    "steady-disk": functools.partial(compare, Workload()),
    "steady-fast": functools.partial(compare, Workload(minutes=2, rate=100_000, window_s=20)),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.kafka.steady", description=__doc__)
    parser.add_argument("--minutes", type=float, help="duration of each side")
    parser.add_argument("--rate", type=int, help="events a second")
    parser.add_argument("--store", choices=["directory", "shared"])
    parser.add_argument("--keys", type=int, help="number of orders, after which all events are updates")
    parser.add_argument("--keep", metavar="DURATION", help="retention of the log and history of the table, such as 2m")
    parser.add_argument("--partitions", type=int)
    parser.add_argument("--caches", metavar="SIZE", help="the broker's hot_bytes and cache_bytes, such as 32MB")
    parser.add_argument("--window-s", type=float, help="seconds for each printed line")
    parser.add_argument("--no-baseline", action="store_true", help="run only the current code")
    parser.add_argument("--dir", type=Path, default=ROOT / "out" / "bench", help="working directory")
    parser.set_defaults(**asdict(Workload()))
    options = parser.parse_args()
    workload = Workload(**{name: getattr(options, name) for name in asdict(Workload())})
    if options.no_baseline:
        figures = measure(Run(options.dir), workload, CURRENT)
        show(CURRENT, {f"{what} ({unit})": value for (what, unit), value in figures.items()})
    else:
        print(plain(compare(workload, Run(options.dir))))


if __name__ == "__main__":
    main()
