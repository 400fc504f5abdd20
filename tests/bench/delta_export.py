"""`jjq export --format delta`: the time and memory of a first export, and the lag of a follower."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pyarrow as pa

import jjq
from tests.bench.memory import COMMAND, peak
from tests.bench.run import Run, package, seconds
from tests.bench.table import Row, at_most

PARTITIONS = 4
RATE, PUSH_ROWS = 5000, 50


def _rows(first: int, count: int) -> pa.Table:
    chance, ids = np.random.default_rng(first), np.arange(first, first + count)
    return pa.table(
        {
            "id": ids,
            "day": pa.array((19_000 + ids // 100_000).astype("int32"), pa.date32()),
            "name": pa.array(chance.integers(0, 100_000, count)).cast(pa.string()),
            "amount": chance.random(count),
        }
    )


def _fill(store: jjq.Store, count: int) -> jjq.Topic:
    topic = store.create_topic("t", schema=_rows(0, 1).schema, partitions=PARTITIONS)
    for number, first in enumerate(range(0, count, 1_000_000)):
        topic.push_table(_rows(first, min(1_000_000, count - first)), partition=number % PARTITIONS)
    return topic


def _command(store: Path, lake: Path, *options: str) -> tuple[str, ...]:
    return (*COMMAND, "export", "t", str(lake), "--format", "delta", "--store", str(store), *options)


def first_export(run: Run) -> list[Row]:
    """The peer has the user's columns in memory, and the same compression. jjq also reads them and adds its metadata."""
    from deltalake import WriterProperties, write_deltalake

    count, zstd = run.scaled(5_000_000, 1000), WriterProperties(compression="ZSTD", compression_level=1)
    with run.place() as place, jjq.open(place / "store", maintenance=False) as store:
        rows = _fill(store, count).read().read_all()

        def measure(write) -> float:
            with run.place() as lake:
                return seconds(lambda: write(lake))

        sides = {
            "jjq": lambda: measure(lambda lake: store.export_delta("t", lake)),
            "peer": lambda: measure(lambda lake: write_deltalake(lake, rows, writer_properties=zstd)),
        }
        times = run.interleave(sides, rounds=5)
    peer = f"write_deltalake {package('deltalake')}"
    return [Row(f"First Delta export of {count:,} rows", peer, "s", times["jjq"], times["peer"], at_most(1.5))]


def memory(run: Run) -> list[Row]:
    count = run.scaled(30_000_000, 1000)
    with run.place() as place, jjq.open(place / "store", maintenance=False) as store:
        _fill(store, count)
        peaks = {
            "": peak(_command(place / "store", place / "plain")),
            ", by day": peak(_command(place / "store", place / "days", "--partition-by", "day")),
        }
    return [
        Row(f"Memory of a Delta export of {count:,} rows{how}", "a limit of 1 GiB", "B", [used], [1 << 30], at_most(1))
        for how, used in peaks.items()
    ]


def lag(run: Run) -> list[Row]:
    """The longest time from a push until a reader of the Delta table counts its rows. The run includes a compaction."""
    from deltalake import DeltaTable

    pushes, pushed_at, lags = run.amount(60 * RATE // PUSH_ROWS, 5), [], []
    with run.place() as place, jjq.open(place / "store") as store, ThreadPoolExecutor(1) as pool:
        topic = _fill(store, 0)

        def produce() -> None:
            began = time.monotonic()
            for number in range(pushes):
                pushed_at.append(began + number * PUSH_ROWS / RATE)  # so a slow producer counts as lag
                time.sleep(max(0, pushed_at[-1] - time.monotonic()))
                topic.push_table(_rows(number * PUSH_ROWS, PUSH_ROWS))

        command = _command(place / "store", place / "lake", "--follow", *["--interval=0.1"] * run.quick)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as follower:
            try:
                follower.stdout.readline()
                table, producing, seen = DeltaTable(place / "lake"), pool.submit(produce), 0
                while seen < pushes:
                    assert follower.poll() is None
                    assert not (producing.done() and producing.exception())
                    time.sleep(0.1)
                    table.update_incremental()
                    if (count := table.count() // PUSH_ROWS) > seen:
                        lags.append(time.monotonic() - pushed_at[seen])
                        seen = count
            finally:
                follower.terminate()
    what = f"Longest lag of a Delta export at {RATE:,} records a second"
    return [Row(what, "a limit of 10 s", "s", [max(lags)], [10], at_most(1))]


BENCHMARKS = {"export-first": first_export, "export-memory": memory, "export-lag": lag}
