"""Everyday queries of a year's events, with jjq and Delta Lake in one bucket that has a latency and a bandwidth."""

import contextlib
import socket
import statistics
import sys
import time
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

import jjq
from pyspark_jjq import register_catalog
from tests.bench.delta import PEER
from tests.bench.run import Run
from tests.bench.spark_session import Place, session
from tests.bench.table import Row, at_most
from tests.support import services
from tests.support.proxy import Proxy

LATENCY_S, BYTES_PER_S = 0.02, 125e6
PARTITIONS = {"1 partition": 1, "24 partitions": 24}
START_US, YEAR_US = 1_735_689_600 * 10**6, 365 * 86_400 * 10**6  # the year 2025
LOAD_ROWS, DELTA_FILE_ROWS, EVENTS_PER_USER = 250_000, 500_000, 40
CALENDAR = "SELECT day, weekofyear(day) AS week FROM explode(sequence(DATE '2025-01-01', DATE '2025-12-31')) AS t(day)"
QUERIES = {
    "Sum by group": "SELECT country, sum(amount) FROM {t} GROUP BY 1",
    "Count by a nested field": "SELECT context.browser, count(*) FROM {t} GROUP BY 1",
    "Daily users of a month": "SELECT day, count(DISTINCT user) FROM {t} "
    "WHERE day BETWEEN '2025-06-01' AND '2025-06-30' GROUP BY 1",
    "All rows of an hour": "SELECT * FROM {t} WHERE time >= '2025-03-10 09:00' AND time < '2025-03-10 10:00'",
    "Two columns of a day": "SELECT kind, sum(amount) FROM {t} WHERE day = '2025-09-15' GROUP BY 1",
    "Count after a nested time": "SELECT count(*) FROM {t} WHERE context.sent >= '2025-12-29'",
    "One row by a random ID": "SELECT * FROM {t} WHERE id = '{id}'",
    "One user's rows, sorted": "SELECT * FROM {t} WHERE user = {user} ORDER BY time",
    "Rare errors by host": "SELECT host, count(*) FROM {t} WHERE status = 500 GROUP BY 1",
    "`min` and `max` of the time": "SELECT min(time), max(time) FROM {t}",
    "The latest 20 rows": "SELECT * FROM {t} ORDER BY time DESC LIMIT 20",
    "A week, through a calendar": "SELECT day, sum(amount) FROM {t} JOIN calendar USING (day) WHERE week = 20 GROUP BY 1",
    "Every column": "SELECT sum(hash(*)) FROM {t}",
}


class Link(Proxy):
    """A proxy whose replies share one bandwidth."""

    _free_at = 0.0

    def _count_and_delay_reply(self, server: socket.socket, size: int) -> None:
        super()._count_and_delay_reply(server, size)
        with self._mutex:
            now = time.monotonic()
            # Up to 5 ms of unused time is kept, because a sleep takes longer than it should.
            sent_at = self._free_at = max(self._free_at, now - 0.005) + size / BYTES_PER_S
        if sent_at > now:
            time.sleep(sent_at - now)


class Cost(NamedTuple):
    seconds: float
    bytes: int
    requests: int

    def __str__(self) -> str:
        return f"{self.bytes / 1e6:,.1f} MB, {self.requests:,} requests"


def events(start: int, count: int, total: int) -> pa.Table:
    """Rows in order of time, with 12 columns. One is a struct of six fields, and one is JSON text."""
    random = np.random.default_rng(start)

    def text(*parts: str | int) -> pa.Array:
        """Join the parts, with a random number below each integer."""
        own = (
            part if isinstance(part, str) else pa.array(random.integers(0, part, count)).cast("string")
            for part in parts
        )
        return pc.binary_join_element_wise(*own, "")

    step, timestamp = YEAR_US // total, pa.timestamp("us", "UTC")
    times = START_US + np.arange(start, start + count) * step + random.integers(0, step, count)
    context = {
        "browser": text("browser-", 8),
        "url": text("https://example.com/products/", 50_000, "?page=", 20),
        "address": text("10.", 256, ".", 256, ".", 256),
        "session": text(2**62),
        "width": random.integers(320, 2560, count),
        "sent": pa.array(times - random.integers(0, 10**7, count), timestamp),
    }
    return pa.table(
        {
            "time": pa.array(times, timestamp),
            "day": pa.array(times, pa.timestamp("us")).cast(pa.date32()),
            "id": text(2**62, "-", 2**62),
            "user": random.integers(0, total // EVENTS_PER_USER, count),
            "kind": text("kind-", 12),
            "country": text("C", 40),
            "host": text("web-", 50),
            "status": np.where(random.random(count) < 0.001, 500, 200).astype(np.int32),
            "amount": random.integers(0, 10_000, count),
            "duration": random.random(count),
            "context": pa.StructArray.from_arrays(list(context.values()), list(context)),
            "details": text('{"item": ', 10**6, ', "campaign": "spring-', 100, '", "trace": "', 2**62, '"}'),
        }
    )


def _load(store: jjq.Store, total: int) -> None:
    schema = events(0, 1, total).schema
    topics = [store.create_topic(f"events{count}", schema=schema, partitions=count) for count in PARTITIONS.values()]
    with store.stage() as stage:
        for start in range(0, total, LOAD_ROWS):
            rows = events(start, min(LOAD_ROWS, total - start), total)
            for topic in topics:
                partitions = rows["user"].to_numpy() % topic.partitions
                for partition in range(topic.partitions):
                    stage.write(topic, rows.filter(partitions == partition), partition=partition)
        store.commit(stage.finish())
    assert not store.maintain().errors


def _load_delta(bucket: services.Bucket) -> str:
    spark, path = session(), f"s3a://{bucket.path('events')}"
    for name, value in {
        "endpoint": f"http://{services.HOST}:{bucket.port}",
        "endpoint.region": services.REGION,
        "path.style.access": "true",
        "aws.credentials.provider": "software.amazon.awssdk.auth.credentials.EnvironmentVariableCredentialsProvider",
        "input.stream.type": "classic",
        "experimental.input.fadvise": "random",
    }.items():
        spark._jsc.hadoopConfiguration().set(f"fs.s3a.{name}", value)
    spark.conf.set("spark.sql.parquet.compression.codec", "zstd")
    spark.conf.set("spark.sql.parquet.outputTimestampType", "TIMESTAMP_MICROS")  # INT96 has no statistics
    spark.table("history.events1").write.format("delta").option("maxRecordsPerFile", DELTA_FILE_ROWS).save(path)
    return f"delta.`{path}`"


def _measure(link: Link, tables: dict[str, str], known: dict[str, object]) -> dict[str, dict[str, Cost]]:
    """Run each query on each table. `known` is a row whose ID and user are looked up."""
    costs: dict[str, dict[str, Cost]] = {side: {} for side in tables}
    for name, query in QUERIES.items():
        results = []
        for side, table in tables.items():
            started, size, requests = time.perf_counter(), link.downloaded, link.requests
            results.append(sorted(session().sql(query.format(t=table, **known)).collect()))
            cost = costs[side][name] = Cost(
                time.perf_counter() - started, link.downloaded - size, link.requests - requests
            )
            print(f"{name}, {side}: {cost.seconds:.2f} s, {cost}", file=sys.stderr)
        assert all(result == results[0] != [] for result in results), name
    return costs


def compare(run: Run, here: Place) -> list[Row]:
    """The first pass through all queries is a warm-up. Its full scans also displace what jjq has cached."""
    total, spark = run.scaled(8_000_000, 20_000), session()
    with (
        services.Postgres() as postgres,
        services.Minio() as minio,
        contextlib.closing(Link(minio.port)) as link,
        jjq.open(
            postgres.new_database().url, data=minio.new_bucket().through(link.port).url, maintenance=False
        ) as store,
    ):
        link.chunk_bytes = 256 << 10
        _load(store, total)
        register_catalog(spark, "history", url=store.location)
        tables = {side: f"history.events{count}" for side, count in PARTITIONS.items()}
        tables[PEER] = _load_delta(minio.new_bucket().through(link.port))
        spark.sql(CALENDAR).write.parquet(str(here.directory / "calendar"))
        spark.read.parquet(str(here.directory / "calendar")).createTempView("calendar")
        (known,) = store.topic("events1").read(total // 3, total // 3 + 1).read_all().to_pylist()
        link.latency = LATENCY_S
        for _ in range(run.amount(2, 1)):
            costs = _measure(link, tables, known)
    theirs, rows = costs.pop(PEER), []
    for side, ours in costs.items():
        means = ([statistics.geometric_mean(cost.seconds for cost in own.values())] for own in (ours, theirs))
        rows.append(Row(f"**Geometric mean, {side}**", PEER, "s", *means, at_most(0.5)))
        rows += [
            Row(
                f"{name} ({cost})",
                f"{PEER} ({theirs[name]})",
                "s",
                [cost.seconds],
                [theirs[name].seconds],
                at_most(1.5),
            )
            for name, cost in ours.items()
        ]
    return rows
