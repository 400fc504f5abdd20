"""Change feeds: replays of ten times the history, their memory, and a live micro-batch against a lookup."""

import functools
from pathlib import Path

import pyarrow as pa

import jjq
from tests.bench.keyed import PARTITIONS, build, changes
from tests.bench.run import Run, seconds
from tests.bench.table import Row, at_most


def replay(path: Path, name: str, step: int) -> int:
    """Reads the feed of a newly opened store, `step` offsets of each partition at a time.

    Returns the most bytes that Arrow held between two batches.
    """
    most = 0
    with jjq.open(path, maintenance=False) as store:
        topic, before = store.topic(name), pa.total_allocated_bytes()
        ends = topic.resolve("latest")
        for at in range(0, max(ends.values()), step):
            for _ in topic.change_feed(*({p: min(n, end) for p, end in ends.items()} for n in (at, at + step))):
                most = max(most, pa.total_allocated_bytes() - before)
    return most


def feed_replay(run: Run) -> list[Row]:
    count, keys, rows = run.scaled(5_000_000, 2000), run.scaled(100_000, 100), []
    for key, kind, distinct in (
        ("id", f"{keys:,} integer", keys),
        ("name", f"{keys:,} text", keys),
        ("version", "new", 1),
    ):
        with run.place() as long, run.place() as short:
            for place, size in ((long, count), (short, count // 10)):
                with jjq.open(place, maintenance=False) as store:
                    build(store, key, size, distinct)
                    store.maintain()
            reads = {each: functools.partial(replay, each, key, keys // PARTITIONS) for each in (long, short)}
            times = run.interleave({each: functools.partial(seconds, read) for each, read in reads.items()}, rounds=3)
        what = f"feed of {count:,} changes to {kind} keys, {keys:,} at a time"
        rows.append(Row(what, "a tenth of the changes", "s", *times.values(), at_most(15)))
    return rows


def feed_memory(run: Run) -> list[Row]:
    count, peaks = run.scaled(20_000_000, 2000), []
    for size in (count, count // 10):
        with run.place() as place:
            with jjq.open(place, maintenance=False) as store:
                build(store, "id", size, count // 20)
            peaks.append([replay(place, "id", size)])
    return [
        Row(
            f"Arrow memory between the batches of a feed of {count:,} changes",
            "a tenth of the changes",
            "B",
            *peaks,
            at_most(2),
        )
    ]


def feed_live(run: Run) -> list[Row]:
    count, keys, rows = run.scaled(10_000_000, 2000), run.scaled(1_000_000, 200), []
    with run.place() as place, jjq.open(place, maintenance=False) as store:
        topic = build(store, "name", count, keys)
        store.maintain()
        for size in (100, keys // 100):
            feeds, lookups = [], []
            for number in range(run.amount(9, 1)):
                start, new = topic.resolve("latest"), changes(count + size + number, size, keys)
                lookups.append(seconds(lambda new=new: topic.get_many(new["name"])))
                topic.push_table(new)
                feeds.append(seconds(lambda start=start: topic.change_feed(start).read_all()))
            rows.append(
                Row(
                    f"feed of {size:,} new changes to {keys:,} text keys",
                    "get_many of their keys",
                    "s",
                    feeds,
                    lookups,
                    at_most(2),
                )
            )
    return rows


BENCHMARKS = {"feed-replay": feed_replay, "feed-memory": feed_memory, "feed-live": feed_live}
