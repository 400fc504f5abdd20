"""Corrections of a table, against the same ones with the `deltalake` package."""

import functools
import importlib
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa

import jjq
from tests.bench.run import Run, seconds
from tests.bench.table import Row, at_most, at_most_more
from tests.support.installs import python

DELTALAKE = "1.7.0"
PARTITIONS = 4


def _deltalake(run: Run):
    target = run.cache / f"deltalake-{DELTALAKE}"
    if not target.exists():
        python("-m", "pip", "install", "--no-input", "--target", target, f"deltalake=={DELTALAKE}")
    sys.path.append(str(target))
    return importlib.import_module("deltalake")


def delete_rows(run: Run) -> list[Row]:
    """Each round deletes another 1%. Both sides have their default settings, and have been compacted."""
    deltalake, count, chance = _deltalake(run), run.scaled(10_000_000, 20_000), np.random.default_rng(0)
    rows = pa.table(
        {
            "id": np.arange(count),
            "bucket": chance.integers(0, 100, count),
            "name": pa.array(chance.integers(0, 100_000, count)).cast(pa.string()),
            "amount": chance.random(count),
        }
    )
    with run.place() as place, jjq.open(place / "store", maintenance=False) as store:
        for name, key in (("keyed", "id"), ("plain", None)):
            store.create_topic(name, schema=rows.schema, key=key, partitions=PARTITIONS).push_table(rows)
        store.maintain()
        deltalake.write_deltalake(place / "delta", rows)
        table = deltalake.DeltaTable(place / "delta")
        table.optimize.compact()
        calls = {name: functools.partial(store.delete_rows, name) for name in ("keyed", "plain")}
        calls["delta"] = lambda where: table.delete(where)["num_deleted_rows"]
        deleted: dict[str, list[int]] = {side: [] for side in calls}

        def measure(side: str) -> float:
            return seconds(lambda: deleted[side].append(calls[side](f"bucket = {len(deleted[side])}")))

        times = run.interleave({side: functools.partial(measure, side) for side in calls}, rounds=3)
    expected = np.bincount(rows["bucket"]).tolist()
    assert all(counts == expected[: len(counts)] for counts in deleted.values())
    what, peer = f"delete_rows of a scattered 1% of {count:,} rows", f"deltalake {DELTALAKE}"
    return [
        Row(f"{what}, with a key", peer, "s", times["keyed"], times["delta"], at_most(0.5)),
        Row(f"{what}, without a key", peer, "s", times["plain"], times["delta"], at_most(1.5)),
    ]


def _disk_bytes(directory: Path) -> int:
    """A file with several links counts once."""
    return sum({(status := path.stat()).st_ino: status.st_size for path in directory.rglob("*")}.values())


def reload_day(run: Run) -> list[Row]:
    """The peer's table is partitioned by day. Each round loads a day that jjq has merged into a large segment."""
    deltalake, days, count = _deltalake(run), run.scaled(360, 12), 100_000

    def day(number: int, seed: int = 0) -> pa.Table:
        chance = np.random.default_rng([number, seed])
        values = {name: chance.integers(0, 1 << 40, count) for name in "abcde"}
        return pa.table({"day": np.full(count, number), **values})

    numbers = [(days - 1 - 30 * turn) % days for turn in range(5)]  # a segment has about 20 days
    with run.place() as place, jjq.open(place / "jjq", maintenance=False) as store:
        topic = store.create_topic("t", schema=day(0).schema, compression="zstd")
        for number in range(days):
            topic.push_table(day(number), writer_id="daily", batch_id=number)
            deltalake.write_deltalake(place / "delta", day(number), mode="append", partition_by=["day"])
        store.maintain(grace_us=0)
        calls = {
            "jjq": functools.partial(store.overwrite_topic, "t"),
            "delta": lambda rows, where: deltalake.write_deltalake(
                place / "delta", rows, mode="overwrite", predicate=where
            ),
        }
        added: dict[str, list[float]] = {side: [] for side in calls}

        def measure(side: str) -> float:
            number, before = numbers[len(added[side])], _disk_bytes(place / side)
            taken = seconds(functools.partial(calls[side], day(number, seed=1), f"day = {number}"))
            added[side].append(_disk_bytes(place / side) - before)
            return taken

        times = run.interleave({side: functools.partial(measure, side) for side in calls}, rounds=3)
        assert store.topic("t").read(where=f"day = {days - 1}").read_all().equals(day(days - 1, seed=1))
        assert store.topic("t").describe()["records"] == days * count
    what, peer = f"Loading one of {days} days of {count:,} rows again", f"deltalake {DELTALAKE}"
    return [
        Row(what, peer, "s", times["jjq"], times["delta"], at_most(5)),
        Row(f"{what}, added to the disk", peer, "B", added["jjq"], added["delta"], at_most_more(95e6)),
    ]


BENCHMARKS = {"delete-rows": delete_rows, "reload-day": reload_day}
