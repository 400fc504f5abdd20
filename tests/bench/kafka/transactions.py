"""Kafka Streams with ten transactions a second for 20 minutes, beside the same job without transactions.

Each job has a broker and a store of its own. The counts of files and catalog rows are printed twenty times.
"""

import contextlib
import functools
import os
import re
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import httpx
import psycopg

import jjq
from jjq.postgres.sql import TABLES
from tests.bench.run import Run, cpu_s
from tests.bench.shared import needs_servers
from tests.bench.table import Row, at_most
from tests.support import services
from tests.support.brokers import serving
from tests.support.kafka_tools import QUICK_START, STREAMS, java_command, running

PROGRAM = Path(__file__).parents[2] / "server" / "kafka" / "CountingStreams.java"
SAMPLES, RECORDS, INTERVAL_S = 20, 20, 0.1
START_S = 300


class Job:
    """Each commit has 20 input records, and writes to two partitions each of the output and the changelog."""

    def __init__(self, run: Run, opened: contextlib.ExitStack, guarantee: str, database: str | None) -> None:
        self._directory, self._database = opened.enter_context(run.place()), database
        self._files = self._directory / "store"  # a shared store has its objects there
        location, options = (database, {"data": self._files}) if database else (self._files, {})
        self.store = opened.enter_context(jjq.open(location, maintenance=False, **options))
        self.input, self.output = (
            self.store.create_topic(name, partitions=2, timestamps="producer") for name in ("in", "out")
        )
        self.broker = opened.enter_context(serving(self._files, "--store", location, "--kafka-port", "0"))
        settings = {
            "bootstrap.servers": self.broker.ready["kafka"].partition("://")[2],
            "processing.guarantee": guarantee,
            "commit.interval.ms": 50,  # it counts from the end of a commit, so the input sets the rate
            "poll.ms": 20,
            "state.dir": self._directory / "state",
        }
        command = [*java_command(STREAMS, cache=run.cache), *QUICK_START, PROGRAM]
        opened.enter_context(running([*command, *(f"{k}={v}" for k, v in settings.items())], self._directory / "log"))

    def push(self) -> None:
        self.input.push_many([b"value"] * RECORDS, keys=[str(key) for key in range(RECORDS)])

    def await_start(self) -> None:
        deadline = time.monotonic() + START_S
        while not self.output.describe()["records"]:
            assert time.monotonic() < deadline, (self._directory / "log").read_text()[-4000:]
            time.sleep(0.5)

    def stop_and_check(self) -> None:
        """The output must have one record for each that the group has passed."""
        self.broker.stop()
        passed = sum(partition.position or 0 for partition in self.store.group("counting").partitions)
        written = self.output.describe()["records"]
        assert written == passed, f"{written} records were written for {passed}"

    def sample(self) -> Counter[str]:
        metrics = httpx.get(f"{self.broker.http}/metrics", timeout=60).text
        commits = re.findall(r'^jjq_kafka_requests_total.*"(?:EndTxn|OffsetCommit)".* (\S+)$', metrics, re.MULTILINE)
        rows = self._rows()
        return Counter(
            commits=round(sum(map(float, commits))),
            lag=self.input.describe()["records"] - self.output.describe()["records"],
            cpu_ms=round(1000 * cpu_s(self.broker.process.pid)),
            files=sum(len(names) for _, _, names in os.walk(self._files)),
            receipts=rows.pop("receipts", 0),  # they expire after an hour, with or without transactions
            rows=sum(rows.values()),
        )

    def _rows(self) -> dict[str, int]:
        if self._database:
            catalog, tables = psycopg.connect(self._database, options="-c search_path=jjq"), TABLES
        else:
            catalog = sqlite3.connect(self._files / "catalog.db")
            tables = [name for (name,) in catalog.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        with contextlib.closing(catalog):
            return {name: catalog.execute(f"SELECT COUNT(*) FROM {name}").fetchall()[0][0] for name in tables}


def _samples(jobs: list[Job], seconds: float) -> Iterator[list[Counter[str]]]:
    for job in jobs:
        job.push()
        job.await_start()
    for number in range(SAMPLES + 1):
        end = time.monotonic() + seconds / SAMPLES * bool(number)
        while (now := time.monotonic()) < end:
            for job in jobs:
                job.push()
            time.sleep(max(0, now + INTERVAL_S - time.monotonic()))
        yield (found := [job.sample() for job in jobs])
        print(f"{number * seconds / SAMPLES:.0f} s: {dict(found[0])}, plain: {dict(found[1])}", file=sys.stderr)
    jobs[0].stop_and_check()


def streams(kind: str, run: Run) -> list[Row]:
    with contextlib.ExitStack() as opened:
        postgres = opened.enter_context(services.Postgres(fsync="on")) if kind == "shared" else None
        guarantees = "exactly_once_v2", "at_least_once"
        jobs = [Job(run, opened, guarantee, postgres and postgres.new_database().url) for guarantee in guarantees]
        held, plain = zip(*_samples(jobs, run.scaled(1200, 4)), strict=True)
    costs = ([(used := side[-1] - side[0])["cpu_ms"] / 1000 / used["commits"]] for side in (held, plain))
    rows = [Row(f"Kafka Streams, {kind}: broker's CPU per commit", "without transactions", "s", *costs, at_most(2.5))]
    for name, label in (("files", "files"), ("rows", "catalog rows")):
        peaks = ([max(sample[name] for sample in part)] for part in (held[-5:], held[-10:-5]))
        rows.append(Row(f"Kafka Streams, {kind}: most {label} in minutes 16 to 20", "minutes 11 to 15", "", *peaks))
    return rows


BENCHMARKS = {
    "kafka-transactions": functools.partial(needs_servers(streams), "directory"),
    "kafka-transactions-shared": functools.partial(needs_servers(streams), "shared"),
}
