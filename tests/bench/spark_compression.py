"""Spark's reads and streams with zstd and without. The disk is local and the bucket on loopback, so fewer bytes save little."""

import functools
import json
import statistics
import tempfile

import pyarrow as pa

from pyspark_jjq import register_catalog
from tests.bench.kafka.throughput import flights
from tests.bench.run import Run
from tests.bench.shared import needs_servers, shared_store
from tests.bench.spark_session import Place, place, read_rate, session
from tests.bench.table import Row, at_least, at_most


def _compare(run: Run, here: Place, label: str, table: pa.Table) -> list[Row]:
    copies, sizes, sides = run.amount(30, 1), [], {}
    for codec in ("zstd", None):
        schema = None if table.column_names == ["value"] else table.schema
        topic = here.store.create_topic(f"{label}-{codec}", schema=schema, compression=codec)
        with here.store.stage() as stage:
            for _ in range(copies):
                stage.write(topic, table)
            here.store.commit(stage.finish())
        sizes.append([topic.describe()["bytes"] / (copies * len(table))])
        sides[topic.name] = functools.partial(read_rate, copies * len(table), here.read(topic.name))
    rates = run.interleave(sides).values()
    return [
        Row(f"shared store, Spark read of {label} rows with zstd", "uncompressed", "/s", *rates, at_least(1 / 1.2)),
        Row(f"shared store, size of a {label} row with zstd", "uncompressed", "B", *sizes),
    ]


@needs_servers
def compression(run: Run) -> list[Row]:
    typed = flights(run.amount(100_000, 100), 0)
    text = pa.table({"value": [json.dumps(row, default=str).encode() for row in typed.to_pylist()]})
    with run.place() as directory, shared_store(maintenance=False) as (store, _):
        here = Place(directory, store)
        return _compare(run, here, "typed", typed) + _compare(run, here, "JSON", text)


def catalog_streams(run: Run) -> list[Row]:
    """Micro-batches from table to table in a directory. zstd runs second, so a JVM that is warming up favours it."""
    spark, rows = session(), []

    def copy(codec: str, size: int) -> float:
        spark.sql(
            f"CREATE TABLE codecs.copy TBLPROPERTIES (compression '{codec}') AS SELECT * FROM codecs.{codec}{size} LIMIT 0"
        )
        writer = spark.readStream.option("maxOffsetsPerTrigger", size).table(f"codecs.{codec}{size}").writeStream
        checkpoint = tempfile.mkdtemp(dir=here.directory)
        query = writer.trigger(availableNow=True).toTable("codecs.copy", checkpointLocation=checkpoint)
        query.awaitTermination()
        spark.sql("DROP TABLE codecs.copy")
        return statistics.median(batch.durationMs["triggerExecution"] for batch in query.recentProgress) / 1000

    with place(run) as here:
        register_catalog(spark, "codecs", **here.options)
        for size, batches in ((run.amount(1_000_000, 1000), 3), (100, 7)):
            table = flights(size, 0)
            for codec in ("zstd", None):
                topic = here.store.create_topic(f"{codec}{size}", schema=table.schema, compression=codec)
                for batch in range(batches):
                    topic.push_table(table, writer_id=topic.name, batch_id=batch)
            times = run.interleave({codec: functools.partial(copy, codec, size) for codec in ("None", "zstd")}, 5)
            what = f"micro-batch of {size:,} rows from table to table, zstd"
            rows.append(Row(what, "uncompressed", "s", times["zstd"], times["None"], at_most(1.1)))
    return rows


BENCHMARKS = {"spark-shared-compression": compression, "spark-catalog-compression": catalog_streams}
