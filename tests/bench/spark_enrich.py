"""A stream adds each click's customer from a large keyed table, with `lookup` and with Spark's left join.

A fifth of the keys have changed since the table was loaded, and 100 more change before each micro-batch. A tenth of the
clicks have no customer. Every micro-batch's output is checked.
"""

import contextlib
import shlex
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame

from pyspark_jjq import lookup, register_catalog
from tests.bench.lookups import customers, fill
from tests.bench.run import Run
from tests.bench.spark_session import Place, cpu_by_process, place, session, with_adapter
from tests.bench.table import Row, at_most

CAP_BYTES = 1 << 30
CHANGED_KEYS = 100
JOIN = "Spark's join"


class ClickStream:
    """A query with a source and a sink of its own. It runs only while it is measured."""

    def __init__(self, here: Place, name: str, key_count: int, enrich: Callable[[DataFrame], DataFrame]) -> None:
        self._here = here
        self._name = name
        self._key_count = key_count
        self._random = np.random.default_rng(list(name.encode()))
        self._clicks = here.store.create_topic(f"{name}_clicks", schema={"id": int})
        self._frame = enrich(here.read_stream(self._clicks.name))
        self._written_rows = 0

    def measure(self, batch_sizes: list[int]) -> list[float]:
        """Return the seconds of a micro-batch of each size."""
        writer = self._frame.writeStream.option("checkpointLocation", str(self._here.directory / self._name))
        query = None
        try:
            for size in batch_sizes:
                known_ids = self._random.choice(self._key_count, size * 9 // 10, replace=False)
                version = int(self._random.integers(2, 1 << 40))
                self._here.store.topic("customers").push_table(customers(known_ids[:CHANGED_KEYS], version))
                self._clicks.push_table(pa.table({"id": np.concatenate([known_ids, -1 - np.arange(size // 10)])}))
                if query is None:  # an earlier start would add an empty micro-batch
                    query = writer.toTable(f"bench.{self._name}")
                query.processAllAvailable()
                self._check(size, customers(known_ids, version), version)
        finally:
            if query is not None:
                query.stop()
        reports = [report for report in query.recentProgress if report["numInputRows"]]
        assert len(reports) == len(batch_sizes)
        return [report["durationMs"]["triggerExecution"] / 1000 for report in reports]

    def _check(self, size: int, expected: pa.Table, version: int) -> None:
        rows = self._here.store.topic(self._name).read({0: self._written_rows}).read_all()
        self._written_rows += size
        assert len(rows) == size
        assert pc.sum(rows["cents"]) == pc.sum(expected["cents"])
        assert pc.sum(pc.equal(rows["version"], version)).as_py() == CHANGED_KEYS, "stale rows"


@contextlib.contextmanager
def shop(run: Run, key_count: int) -> Iterator[Place]:
    """A store with the customers, as the catalog `bench`. The join gets a shuffle partition for each core."""
    with place(run) as here, with_adapter():
        fill(here.store, key_count)
        register_catalog(session(), "bench", **here.options)
        session().conf.set("spark.sql.shuffle.partitions", "2")
        try:
            yield here
        finally:
            session().conf.unset("spark.sql.shuffle.partitions")


def joining(here: Place, key_count: int) -> ClickStream:
    table = session().table("bench.customers")
    return ClickStream(here, "joined", key_count, lambda clicks: clicks.join(table, "id", "left"))


def looking_up(here: Place, key_count: int) -> ClickStream:
    return ClickStream(here, "looked_up", key_count, lambda clicks: lookup(clicks, "customers", "id", **here.options))


def compare(run: Run, key_count: int, targets: dict[int, float | None]) -> list[Row]:
    """`targets` has the highest ratio for each size of micro-batch. The first two micro-batches have their own row."""
    rounds = run.amount(3, 1)
    batch_sizes = [2000, 2000, *(size for size in targets for _ in range(rounds))]
    with shop(run, key_count) as here:
        join_s = joining(here, key_count).measure(batch_sizes)
        lookup_s = looking_up(here, key_count).measure(batch_sizes)
    rows = []
    for index, (size, ratio) in enumerate(targets.items()):
        measured = slice(2 + index * rounds, 2 + (index + 1) * rounds)
        target = None if ratio is None else at_most(ratio)
        what = f"{key_count:,} keys, a micro-batch of {size:,} rows"
        rows.append(Row(what, JOIN, "s", lookup_s[measured], join_s[measured], target))
    start = Row(f"{key_count:,} keys, the first two micro-batches", JOIN, "s", [sum(lookup_s[:2])], [sum(join_s[:2])])
    return [*rows, start]


def enrichment(run: Run) -> list[Row]:
    small_table = compare(run, run.scaled(500_000, 2000), {2000: None})
    large_table = compare(run, run.scaled(5_000_000, 5000), {2000: 0.07, run.scaled(500_000, 4000): 0.4})
    return [*large_table, *small_table]


@contextlib.contextmanager
def capped_workers(directory: Path) -> Iterator[None]:
    """Limit the heap and other private memory of the workers of the UDFs that the block creates."""
    launcher = directory / "capped-python"
    launcher.write_text(f'#!/bin/sh\nulimit -d {CAP_BYTES >> 10}\nexec {shlex.quote(sys.executable)} "$@"\n')
    launcher.chmod(0o755)
    context = session().sparkContext
    configured = context.pythonExec
    context.pythonExec = str(launcher)
    try:
        yield
    finally:
        context.pythonExec = configured


def peak_of_capped_workers(finished: threading.Event) -> int:
    """Return the highest anonymous memory of a process that has the cap."""
    peak_bytes = 0
    while not finished.wait(0.1):
        for process_id in cpu_by_process():
            process = Path("/proc", str(process_id))
            with contextlib.suppress(OSError, IndexError):  # it has exited
                if str(CAP_BYTES) in (process / "limits").read_text().split():
                    kilobytes = (process / "status").read_text().partition("RssAnon:")[2].split()[0]
                    peak_bytes = max(peak_bytes, int(kilobytes) << 10)
    return peak_bytes


def enrichment_under_a_cap(run: Run) -> list[Row]:
    """The join runs only one micro-batch, which takes about as long as each later one."""
    key_count = run.scaled(20_000_000, 5000)
    finished = threading.Event()
    with shop(run, key_count) as here, ThreadPoolExecutor() as threads:
        [join_s] = joining(here, key_count).measure([2000])
        with capped_workers(here.directory):
            stream = looking_up(here, key_count)
        peak_bytes = threads.submit(peak_of_capped_workers, finished)
        try:
            lookup_s = stream.measure([2000] * 20)
        finally:
            finished.set()
    return [
        Row(f"{key_count:,} keys, a micro-batch of 2,000 rows", JOIN, "s", lookup_s[-5:], [join_s] * 5),
        Row(f"{key_count:,} keys, the slowest micro-batch", JOIN, "s", [max(lookup_s)], [join_s]),
        Row("peak anonymous memory of a Python worker", "its cap", "B", [peak_bytes.result()], [CAP_BYTES]),
    ]


BENCHMARKS = {"spark-enrich": enrichment, "spark-enrich-capped": enrichment_under_a_cap}
