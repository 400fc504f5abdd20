"""What grows as a store ages: each figure after 10 N steps, beside the same after N. The stores have default settings."""

import bisect
import contextlib
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa

import jjq
from jjq.directory import layout
from tests.bench.memory import rss_anon
from tests.bench.run import Run
from tests.bench.table import Row, at_most, at_most_more
from tests.support.brokers import serving

HOUR_S, DAY_S = 3600, 86_400
ROWS = pa.table({"id": range(100)})
NEEDS_LINUX = "" if Path("/proc/self/io").exists() else "it needs Linux's /proc"


@contextlib.contextmanager
def ageing_store(run: Run) -> Iterator[tuple[jjq.Store, Callable[[float], None]]]:
    """Yields a store, and a function that advances the clock by some seconds. Files age with that clock."""
    real_ns, real_modified_us = time.time_ns, layout.modified_us
    stepped_at, ahead_us = [0], [0]

    def step(seconds: float) -> None:
        stepped_at.append(real_ns() // 1000)
        ahead_us.append(ahead_us[-1] + round(seconds * 1e6))

    def modified_us(path: Path) -> int:
        return (at := real_modified_us(path)) + ahead_us[bisect.bisect(stepped_at, at) - 1]

    with (
        patch("time.time_ns", lambda: real_ns() + ahead_us[-1] * 1000),
        patch.object(layout, "modified_us", modified_us),
        run.place() as place,
        jjq.open(place, maintenance=False) as store,
    ):
        yield store, step


def maintain(store: jjq.Store) -> float:
    """Runs maintenance, and returns its CPU seconds."""
    started = time.process_time()
    assert store.maintain().errors == []
    return time.process_time() - started


def written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


def stream(run: Run, count: int, push_share: float) -> tuple[list[int], list[float]]:
    """Commits every five minutes, and reads and maintains hourly.

    Returns the number of segments, and the bytes that maintenance has written per commit, after a tenth and at the end.
    """
    chance, written, segments, costs = random.Random(0), 0, [], []
    with ageing_store(run) as (store, step):
        topic, reader = store.create_topic("t", schema=ROWS.schema), store.create_subscriber("t", "reader")
        for batch in range(1, count + 1):
            step(HOUR_S / 12)
            topic.push_table(ROWS, writer_id="stream", batch_id=batch)
            if chance.random() < push_share:
                topic.push({"id": 0})
            if batch % 12 == 0:
                reader.pop()
                before = written_bytes()
                maintain(store)
                written += written_bytes() - before
            if batch in (count // 10, count):
                segments.append(len(topic.segments()))
                costs.append(written / batch)
    return segments, costs


def commits(run: Run) -> list[Row]:
    if NEEDS_LINUX:
        return [Row("segments and bytes written", "", "B", skipped=NEEDS_LINUX)]
    few = run.scaled(500, 12)
    (mixed, costs), (plain, _) = stream(run, 10 * few, 0.01), stream(run, 10 * few, 0)
    rows = [
        Row(f"segments after {count:,} commits with 1% pushes", "no pushes", "", [ours], [peer], at_most(3))
        for count, ours, peer in zip((few, 10 * few), mixed, plain, strict=True)
    ]
    what = f"bytes that maintenance writes per commit, {10 * few:,} commits"
    return [*rows, Row(what, f"{few:,} commits", "B", costs[1:], costs[:1], at_most(1.5))]


def oldest_record(run: Run, count: int) -> Row:
    """The greatest age of a record after any maintenance in a year."""
    chance, oldest_s = random.Random(0), 0.0
    with ageing_store(run) as (store, step):
        topic = store.create_topic("t", schema=ROWS.schema, retention="90 days")
        for batch in range(count):
            step(365 * DAY_S / count)
            topic.push_table(ROWS, writer_id="stream", batch_id=batch)
            if chance.random() < 0.01:
                topic.push({"id": 0})
            if batch % 4 == 0:
                maintain(store)
                _, (first, *_) = store.context.catalog.segments(topic.id, 0)
                oldest_s = max(oldest_s, time.time_ns() / 1e9 - first.min_ts / 1e6)
    what = f"oldest record with 90 days' retention, {count:,} commits in a year"
    return Row(what, "retention and segment age", " days", [oldest_s / DAY_S], [91], at_most(1))


def retention(run: Run) -> list[Row]:
    return [oldest_record(run, factor * run.scaled(200, 5)) for factor in (1, 10)]


def idle_cost(run: Run, count: int) -> list[list[float]]:
    """The CPU seconds of maintenance runs without and with the hourly backup of the catalog."""
    with ageing_store(run) as (store, step):
        topic = store.create_topic("t", schema=ROWS.schema)
        for number in range(count):
            topic.push_table(ROWS, writer_id=f"job-{number}", batch_id=0)

        def after(seconds: float) -> float:
            step(seconds)
            return maintain(store)

        for _ in range(2):  # merges the files, and then removes them
            after(HOUR_S)
        costs = [[after(seconds) for _ in range(run.amount(9, 1))] for seconds in (0, HOUR_S)]
        assert len(store.writers()) == count
        return costs


def writers(run: Run) -> list[Row]:
    few = run.scaled(200, 2)
    small, large = idle_cost(run, few), idle_cost(run, 10 * few)
    return [
        Row(
            f"CPU time of maintenance, {10 * few:,} idle writers",
            f"{few:,} writers",
            "s",
            large[0],
            small[0],
            at_most(2),
        ),
        Row("the same with the hourly catalog backup", f"{few:,} writers", "s", large[1], small[1]),
    ]


def overwrites(run: Run) -> list[Row]:
    few, memory = run.scaled(200, 1), []
    what = f"broker memory after {10 * few:,} overwrites"
    if NEEDS_LINUX:
        return [Row(what, "", "B", skipped=NEEDS_LINUX)]
    with run.place() as place, serving(place / "store") as broker, jjq.connect(broker.flight) as store:
        store.create_topic("t", schema=ROWS.schema)
        for count in (few, 9 * few):
            for _ in range(count):
                draft = store.draft_topic("t", mode="overwrite")
                draft.push_table(ROWS)
                assert store.swap_topic(draft).read().read_all().num_rows == ROWS.num_rows
            store.maintain()
            memory.append(rss_anon(broker.process.pid))
    return [Row(what, f"{few:,} overwrites", "B", memory[1:], memory[:1], at_most_more(5e6))]


BENCHMARKS = {
    "ageing-commits": commits,
    "ageing-retention": retention,
    "ageing-writers": writers,
    "ageing-overwrites": overwrites,
}
