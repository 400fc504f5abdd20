"""`delete_rows` of a scattered 1% of a table, against the same delete with the `deltalake` package."""

from __future__ import annotations

import functools
import importlib
import sys

import numpy as np
import pyarrow as pa

import jjq
from tests.bench.run import Run, seconds
from tests.bench.table import Row, at_most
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


BENCHMARKS = {"delete-rows": delete_rows}
