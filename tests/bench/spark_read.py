"""Repeated use of one DataFrame, with and without the adapter."""

import contextlib
import functools
from collections.abc import Callable

import pyarrow as pa
from pyspark.sql import DataFrame

from tests.bench.run import Run
from tests.bench.spark_session import (
    cpu_by_process,
    place,
    session,
    with_adapter,
)
from tests.bench.table import Row, at_most

ROUNDS = 5


def _joins(frame: DataFrame) -> None:
    joined = session().range(1000)
    for n in range(5):
        joined = joined.join(frame.select("id", f"c{n}"), "id")
    assert len(joined.collect()) == 1000


def _filters(frame: DataFrame) -> None:
    for n in range(10):
        assert len(frame.where(f"c0 = {n}").collect()) == 1


def reuse(run: Run) -> list[Row]:
    def cpu_s(program: Callable[[DataFrame], None], adapter: bool) -> float:
        with with_adapter() if adapter else contextlib.nullcontext():
            before = cpu_by_process()
            program(here.read("small"))
            return sum(used - before.get(pid, 0) for pid, used in cpu_by_process().items())

    rows, table = [], pa.table(dict.fromkeys(["id", *(f"c{n}" for n in range(5))], range(1000)))
    with place(run) as here:
        here.store.create_topic("small", schema=table.schema).push_table(table)
        for what, program in (("five joins", _joins), ("ten filters", _filters)):
            sides = {str(adapter): functools.partial(cpu_s, program, adapter) for adapter in (True, False)}
            ours, plain = run.interleave(sides, ROUNDS).values()
            rows.append(
                Row(f"CPU time of {what} of a small DataFrame", "without the adapter", "s", ours, plain, at_most(1.25))
            )
    return rows


BENCHMARKS = {"spark-reuse": reuse}
