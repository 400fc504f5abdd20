"""The CPU time of a stream that uses 2 of 24 columns, with pruning, with the option `columns`, and with neither."""

import numpy as np
import pyarrow as pa

from tests.bench.run import Run
from tests.bench.spark_session import cpu_by_process, place, session, with_adapter
from tests.bench.table import Row, at_most

SETTING = "spark.jjq.pruneStreams"


def unused_columns(run: Run) -> list[Row]:
    numbers = np.random.default_rng(0).integers(0, 10**9, run.amount(500_000, 1000))
    columns = {f"c{n}": pa.array(numbers + n).cast(pa.string() if n % 2 else pa.int64()) for n in range(24)}
    with place(run) as here, with_adapter():
        topic = here.store.create_topic("wide", schema=pa.table(columns).schema, partitions=2)
        for batch in range(12):
            topic.push_table(pa.table(columns), partition=batch % 2, writer_id="fill", batch_id=batch)

        def cpu_s(prunes: bool, **options: str) -> float:
            session().conf.set(SETTING, prunes)
            before = sum(cpu_by_process().values())
            here.run_stream(here.read_stream("wide", **options).where("c0 % 2 = 0").select("c1"))
            session().conf.unset(SETTING)
            return sum(cpu_by_process().values()) - before

        sides = {
            "pruned": lambda: cpu_s(True),
            "option": lambda: cpu_s(False, columns="c0,c1"),
            "whole": lambda: cpu_s(False),
        }
        figures = run.interleave(sides, 5)
    what = "CPU for a stream that uses 2 of 24 columns"
    return [
        Row(what, "the option columns", "s", figures["pruned"], figures["option"], at_most(1.25)),
        Row(what, "pruning turned off", "s", figures["pruned"], figures["whole"]),
    ]


BENCHMARKS = {"spark-unused-columns": unused_columns}
