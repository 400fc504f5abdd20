"""A stream that keeps 1% of its rows: the `where` option against `.where()`."""

from pyspark.sql import DataFrame

from tests.bench.kafka.throughput import PARTITIONS, SCHEMA, flights
from tests.bench.run import Run
from tests.bench.spark_session import place
from tests.bench.table import Row, at_least

PREDICATE = "flight <= 85"  # the matches are scattered, so no file can be skipped


def filtered(run: Run) -> list[Row]:
    table, copies = flights(run.amount(100_000, 500), 7), run.amount(100, 2)
    count = len(table) * copies
    with place(run) as here:
        topic = here.store.create_topic("flights", schema=SCHEMA, partitions=PARTITIONS)
        for number in range(copies):
            topic.push_table(table, partition=number % PARTITIONS, writer_id="fill", batch_id=number)
        matches = copies * sum(each <= 85 for each in table["flight"].to_pylist())

        def rate(frame: DataFrame) -> float:
            """Topic rows per second of micro-batch time."""
            (batch,) = (each for each in here.run_stream(frame).recentProgress if each.numInputRows)
            assert batch.sink.numOutputRows == matches
            return count * 1000 / batch.durationMs["triggerExecution"]

        ours, peer = here.read_stream("flights", where=PREDICATE), here.read_stream("flights")
        figures = run.interleave({"ours": lambda: rate(ours), "peer": lambda: rate(peer.where(PREDICATE))}, 3)
    what = f"Spark stream with the where option, 1% of {count:,} rows"
    return [Row(what, ".where()", "/s", figures["ours"], figures["peer"], at_least(5))]
