"""Tables with snapshots: reads and lookups, after maintenance and 1% more changes."""

import contextlib
import functools
import json
import os
import random
import resource
import sqlite3
import sys

import numpy as np
import pyarrow as pa

import jjq
from jjq.engine.maintenance.snapshot_rules import TAIL_SHARE
from tests.bench.keyed import PARTITIONS, SCHEMA, changes, read
from tests.bench.memory import peak
from tests.bench.run import Run, percentile, seconds
from tests.bench.shared import needs_servers, shared_store
from tests.bench.table import Row, at_most
from tests.compat.harness import LATEST, run_python

STEPS = 40  # pushes, each followed by maintenance
LOOKUPS = 2000


def sizes(run: Run) -> tuple[int, int]:
    return run.scaled(20_000_000, 40_000), run.scaled(1_000_000, 2000)


def build(store: jjq.Store, count: int, keys: int, steps: int = 1, **settings: object) -> tuple[int, int]:
    """Returns the bytes that were pushed, and those that snapshots wrote."""
    topic = store.create_topic("name", schema=SCHEMA, key="name", partitions=PARTITIONS, sync="none", **settings)
    pushed = written = 0
    for step, start in enumerate(range(0, count, count // STEPS), 1):
        topic.push_table(some := changes(start, count // STEPS, keys), writer_id="bench", batch_id=step)
        pushed += some.nbytes
        if step % (STEPS // steps) == 0:
            written += store.maintain(grace_us=0).snapshot_bytes
    topic.push_table(changes(count, count // 100, keys))
    return pushed, written


def median_s(look_up, names: list[str]) -> float:
    return percentile([seconds(lambda name=name: look_up(name)) for name in names], 50)


def table_read(run: Run) -> list[Row]:
    count, keys = sizes(run)
    with run.place() as long, run.place() as short, contextlib.ExitStack() as opened:
        stores = [opened.enter_context(jjq.open(each, maintenance=False)) for each in (long, short)]
        pushed, written = build(stores[0], count, keys, STEPS)
        build(stores[1], count // 10, keys)
        reads = run.interleave({each: lambda each=each: read(each, "name", True) for each in (long, short)}, rounds=5)
        topics = [each.topic("name") for each in stores]
        rows = topics[0].table()
        database = opened.enter_context(contextlib.closing(sqlite3.connect(short / "peer.db")))
        database.execute("CREATE TABLE t (id INTEGER, name TEXT PRIMARY KEY, amount REAL, version INTEGER)")
        with database:
            database.executemany("INSERT INTO t VALUES (?, ?, ?, ?)", zip(*rows.to_pydict().values(), strict=True))
        names = random.Random(0).choices(
            topics[1].table(columns=["name"])["name"].to_pylist(), k=run.amount(LOOKUPS, 20)
        )
        sides = {
            "long": topics[0].get,
            "short": topics[1].get,
            "sqlite": lambda name: database.execute("SELECT * FROM t WHERE name = ?", (name,)).fetchone(),
        }
        gets = run.interleave({side: lambda call=call: median_s(call, names) for side, call in sides.items()}, rounds=3)
    what = f"{count:,} changes to {keys:,} text keys"
    return [
        Row(f"latest_by_key of {what}", "a tenth of the changes", "s", reads[long], reads[short], at_most(1.5)),
        Row("get, p50", "a primary key lookup in SQLite", "s", gets["long"], gets["sqlite"], at_most(50)),
        Row("get, p50", "a tenth of the changes", "s", gets["long"], gets["short"], at_most(1.5)),
        Row("bytes that snapshots write", "bytes pushed", "B", [written], [pushed], at_most(5)),
    ]


def table_tail(run: Run) -> list[Row]:
    """Random lookups in two equal tables. In one, each tail is a record short of making a new snapshot due."""
    keys, gets = run.scaled(2_000_000, 40_000), {}
    rows = changes(0, keys, keys)
    rows = rows.set_column(rows.schema.get_field_index("name"), "name", pa.array(f"user-{n}" for n in range(keys)))
    names = [f"user-{n}" for n in random.Random(0).choices(range(keys), k=run.amount(LOOKUPS, 20))]
    with run.place() as place, jjq.open(place, maintenance=False) as store:
        for side in ("none", "longest"):
            topic = store.create_topic(side, schema=SCHEMA, key="name", partitions=PARTITIONS, sync="none")
            topic.push_table(rows)
            gets[side] = functools.partial(median_s, topic.get, names)
        store.maintain()
        for partition in range(PARTITIONS):
            current = topic.table(partitions=[partition])
            topic.push_table(current[: int(len(current) * TAIL_SHARE) - 1])
        assert store.maintain().snapshots == 0
        medians = run.interleave(gets, rounds=3)
    what = f"get of {keys:,} text keys with the longest tail, p50"
    return [Row(what, "no tail", "s", medians["longest"], medians["none"], at_most(3))]


def push_uuids(topic: jjq.Topic, count: int) -> None:
    """Pushes the same first `count` keys at every call. They are random, and as long as a UUID."""
    generator = np.random.default_rng(0)
    for start in range(0, count, 1_000_000):
        numbers = np.arange(start, min(count, start + 1_000_000))
        ids = pa.array(np.frombuffer(generator.bytes(18 * len(numbers)).hex().encode(), "S36")).cast(pa.string())
        topic.push_table(pa.table({"id": ids, "n": numbers}))


def large_step(step: str, url: str, keys: str) -> None:
    with jjq.open(url, maintenance=False) as store:
        topic = store.topic("t")
        if step.startswith("read"):
            assert sum(map(len, topic.read(latest_by_key=True))) == int(keys)
        elif step == "add key":
            assert store.alter_topic("t", key="id").key == ("id",)
        elif step == "lookup":
            assert topic.get(np.random.default_rng(0).bytes(18).hex())["n"] == 0
        else:
            assert (store.maintain().snapshots, topic.table_snapshots()[0].rows) == (1, int(keys))


@needs_servers
def table_large(run: Run) -> list[Row]:
    """One partition of a shared store. Each step runs in a new process, and the reads come before any snapshot."""
    steps, small = ("read", "lookup", "first snapshot", "next snapshot"), run.scaled(3_000_000, 10_000)
    memory, cpu = {}, {}
    for keys in (small, 10 * small):
        with shared_store(maintenance=False) as (store, _):
            push_uuids(topic := store.create_topic("t", schema={"id": str, "n": int}, key="id"), keys)
            for step in steps:
                if step == "next snapshot":
                    push_uuids(topic, keys // 2 + 1)
                before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
                memory[step, keys] = [peak((sys.executable, "-m", __name__, step, store.location, str(keys)))]
                cpu[step, keys] = [sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before]
    return [
        Row(f"{what} of a {step}, {keys:,} keys", "a tenth of them", unit, found[step, keys], found[step, small], most)
        for what, unit, found, most in (("peak memory", "B", memory, at_most(2)), ("CPU time", "s", cpu, at_most(12)))
        for step in steps
    ]


def table_add_key(run: Run) -> list[Row]:
    """Gives a key to one partition of a directory, in a new process."""
    large = run.scaled(50_000_000, 100_000)
    memory = {}
    cpu = {}
    for keys in (large // 10, large):
        with run.place() as place, jjq.open(place, maintenance=False) as store:
            push_uuids(store.create_topic("t", schema={"id": str, "n": int}), keys)
            before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            memory[keys] = [peak((sys.executable, "-m", __name__, "add key", store.location, str(keys)))]
            cpu[keys] = [sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before]
    return [
        Row(
            f"{what} of adding a key to {large:,} rows",
            "a tenth of them",
            unit,
            figures[large],
            figures[large // 10],
            most,
        )
        for what, unit, figures, most in (("peak memory", "B", memory, at_most(2)), ("CPU time", "s", cpu, at_most(12)))
    ]


def table_scattered(run: Run) -> list[Row]:
    """Compares scattered integer keys with serial ones, in one partition. Each step runs in a new process."""
    count = run.scaled(5_000_000, 20_000)
    numbers = np.arange(count)
    keys_by_kind = {
        "serial keys": numbers,
        "multiples of 1,000": numbers * 1000,
        "random 64-bit keys": np.random.default_rng(0).integers(-(2**63), 2**63, count),
    }
    steps = ("read", "first snapshot", "read with a tail", "next snapshot")
    memory = {}
    for kind, keys in keys_by_kind.items():
        rows = pa.table({"id": keys, "n": numbers})
        with run.place() as place, jjq.open(place, maintenance=False) as store:
            topic = store.create_topic("t", schema=rows.schema, key="id", sync="none")
            topic.push_table(rows)
            for step in steps:
                if step == "read with a tail":
                    topic.push_table(rows[: count * 3 // 4])
                memory[step, kind] = [peak((sys.executable, "-m", __name__, step, store.location, str(count)))]
    baseline, *scattered_kinds = keys_by_kind
    return [
        Row(
            f"peak memory of a {step}, {count:,} {kind}",
            baseline,
            "B",
            memory[step, kind],
            memory[step, baseline],
            at_most(1.3),
        )
        for kind in scattered_kinds
        for step in steps
    ]


def table_release(run: Run, kind: str) -> list[Row]:
    """Compares a table with the last release's. Each side has its own store, and each step runs in a new process."""
    count = run.scaled(250_000, 5000) if kind == "single" else run.scaled(10_000_000, 40_000)
    ours, theirs = {}, {}
    with run.place() as source, run.place() as new, run.place() as old:
        released = os.environ | {"PYTHONPATH": LATEST.export(source)["PYTHONPATH"]}
        run_python("-m", "compileall", "-q", source)
        rounds = run.amount(5, 1)
        for step in ("load", "build", *("sum", "get", "get_many") * rounds, "change", *("feed",) * rounds):
            for figures, place, variables in ((ours, new, dict(os.environ)), (theirs, old, released)):
                output = run_python("-m", "tests.bench.snapshot_workload", step, place, kind, count, env=variables)
                for what, figure in json.loads(output.splitlines()[-1]).items():
                    figures.setdefault(what, []).append(figure)
    table = f"{count:,} keys from single pushes" if kind == "single" else f"{count:,} {kind} keys"
    return [
        Row(
            f"{what}, {table}",
            f"release {LATEST}",
            "B" if "size" in what else "s",
            ours[what],
            theirs[what],
            at_most(1.3),
        )
        for what in ours
    ]


BENCHMARKS = {
    "table-add-key": table_add_key,
    "table-large": table_large,
    "table-read": table_read,
    "table-release-integer": functools.partial(table_release, kind="integer"),
    "table-release-single": functools.partial(table_release, kind="single"),
    "table-release-uuid": functools.partial(table_release, kind="UUID"),
    "table-scattered": table_scattered,
    "table-tail": table_tail,
}

if __name__ == "__main__":
    large_step(*sys.argv[1:])
