"""A limited replay with eventTimeOrder against the same replay in offset order."""

import contextlib
import functools
import os
import threading

import numpy as np
import pyarrow as pa
from pyspark.sql.functions import window

from pyspark_jjq import register_catalog
from tests.bench.run import Run, seconds
from tests.bench.spark_memory import anonymous
from tests.bench.spark_session import Place, place, session
from tests.bench.table import Row, at_most, at_most_more
from tests.support.host_processes import DRIVER, descendants

PARTITIONS, STEP_US, JITTER_US = 4, 100_000, 600 * 10**6


def load(here: Place, name: str, rows: int, *, shuffled: bool) -> None:
    """Ten events a second, each up to ten minutes late, or in random order."""
    random = np.random.default_rng(0)
    for number, first in enumerate(range(0, rows, 2_500_000)):
        ids = np.arange(first, min(rows, first + 2_500_000))
        steps = random.integers(0, rows, len(ids)) if shuffled else ids
        at = pa.array(1_767_225_600 * 10**6 + steps * STEP_US - random.integers(0, JITTER_US, len(ids)))
        table = pa.table({"id": ids, "at": at.cast(pa.timestamp("us", "UTC")), "amount": random.random(len(ids))})
        topic = here.store.create_topic(name, schema=table.schema, partitions=PARTITIONS, exist_ok=True)
        topic.push_table(table, key="id", writer_id=name, batch_id=number)


def replay(here: Place, name: str, rows: int, **options) -> tuple[float, int]:
    """Return the seconds of an hourly sum, and the peak memory of the driver's process for the source."""
    frame = session().readStream.options(**options).table(f"replay.{name}")
    sums = frame.withWatermark("at", "1 hour").groupBy(window("at", "1 hour")).sum("amount")
    done, sizes, queries = threading.Event(), [1], []

    def watch() -> None:
        while not done.wait(0.1):
            sizes.extend(map(anonymous, descendants(os.getpid(), DRIVER)))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        taken = seconds(lambda: queries.append(here.run_stream(sums)))
    finally:
        done.set()
        watcher.join()
    progress = queries[0].recentProgress
    assert sum(each.numInputRows for each in progress) == rows
    if "eventTimeOrder" in options:
        assert not any(each.stateOperators[0].numRowsDroppedByWatermark for each in progress)
        assert max(each.numInputRows for each in progress) <= 2 * options["maxOffsetsPerTrigger"]
    return taken, max(sizes)


def replays(run: Run) -> list[Row]:
    found, limit = [], run.scaled(1_000_000, 2000)
    with place(run) as here, contextlib.ExitStack() as stack:
        register_catalog(session(), "replay", **here.options)
        session().conf.set("spark.sql.shuffle.partitions", 2)
        stack.callback(session().conf.unset, "spark.sql.shuffle.partitions")
        for shuffled in (False, True):
            order, memory = "shuffled" if shuffled else "roughly ordered", []
            for rows in (run.amount(5, 2) * limit, run.amount(50, 3) * limit):
                load(here, name := f"t{len(found)}", rows, shuffled=shuffled)
                plain = functools.partial(replay, here, name, rows, maxOffsetsPerTrigger=limit)
                if not found:
                    plain()  # warms up the JVM
                (ours, size), (peer, _) = plain(eventTimeOrder="at"), plain()
                what, target = f"eventTimeOrder, {rows:,} {order} rows", None if shuffled else at_most(1.3)
                found.append(Row(what, "offset order", "s", [ours], [peer], target))
                memory.append(size)
                here.store.delete_topic(name)
            what = f"driver memory, {rows:,} {order} rows"
            found.append(Row(what, "a tenth of the rows", "B", memory[1:], memory[:1], at_most_more(50e6)))
    return found


BENCHMARKS = {"spark-replay": replays}
