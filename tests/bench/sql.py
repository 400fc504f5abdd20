"""`Store.sql` against DuckDB on Parquet, both with zstd, and the memory of an aggregate over ten times the rows."""

import functools
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa

import jjq
from tests.bench.memory import COMMAND, SAMPLE_S, rss_anon
from tests.bench.run import Run
from tests.bench.table import Row, at_most

TABLES = {
    "orders": """SELECT range AS id, (hash(id) % 10000)::bigint AS customer, (hash(id, 1) % 100000)::bigint AS cents,
        DATE '2024-01-01' + (hash(id, 2) % 1000)::int AS day, 'note ' || hash(id, 3) % 99999 AS note FROM range({})""",
    "customers": "SELECT range AS customer, 'country ' || range % 25 AS country FROM range(10000)",
}
QUERIES = {
    "aggregate": "SELECT day, sum(cents), max(note) FROM orders GROUP BY ALL ORDER BY ALL",
    "filtered sum": "SELECT sum(cents) FROM orders WHERE day < DATE '2024-06-01' AND customer < 5000",
    "lookup": "FROM orders WHERE id = 1234",
    "join": "SELECT country, sum(cents) FROM orders JOIN customers USING (customer) GROUP BY ALL ORDER BY ALL",
}


def build(path: Path, count: int) -> None:
    with jjq.open(path, maintenance=False) as store, duckdb.connect() as database:
        for name, query in TABLES.items():
            rows = database.sql(query.format(count)).to_arrow_reader(1_000_000)
            topic = store.create_topic(name, schema=rows.schema, compression="zstd", sync="none")
            with store.stage() as stage:
                for batch in rows:
                    stage.write(topic, pa.Table.from_batches([batch]))
                store.commit(stage.finish())


def cpu_seconds(sql: Callable[[str], Any], query: str) -> float:
    start = time.process_time()
    sql(query).fetchall()
    return time.process_time() - start


def sql_queries(run: Run) -> list[Row]:
    count, rows = run.scaled(5_000_000, 2000), []
    with run.place() as place, duckdb.connect() as peer:
        build(place / "store", count)
        for name, query in TABLES.items():
            file = str(place / f"{name}.parquet")
            peer.sql(query.format(count)).write_parquet(file, compression="zstd")
            peer.read_parquet(file).create_view(name)
        with jjq.open(place / "store", maintenance=False) as store:
            for name, query in QUERIES.items():
                assert store.sql(query).fetchall() == peer.sql(query).fetchall()
                sides = {"jjq": store.sql, "peer": peer.sql}
                times = run.interleave(
                    {side: functools.partial(cpu_seconds, sql, query) for side, sql in sides.items()}, 3
                )
                rows.append(
                    Row(f"CPU time, {name} on {count:,} rows", "DuckDB on Parquet", "s", *times.values(), at_most(4))
                )
    return rows


def sql_memory(run: Run) -> list[Row]:
    count, peaks = run.scaled(20_000_000, 2000), []
    for size in (count, count // 10):
        with run.place() as place:
            build(place, size)
            command, peak = [*COMMAND, "sql", QUERIES["aggregate"], "--store", place], 0
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as child:
                while child.poll() is None:
                    peak = max(peak, rss_anon(child.pid))
                    time.sleep(SAMPLE_S)
            assert child.returncode == 0
            peaks.append([peak])
    return [Row(f"memory of an aggregate on {count:,} rows", "a tenth of the rows", "B", *peaks, at_most(1.5))]


BENCHMARKS = {"sql-queries": sql_queries, "sql-memory": sql_memory}
