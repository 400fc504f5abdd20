"""A shared store's costs: the requests for a gigabyte, and writes during a long database snapshot."""

import contextlib
import random
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa

import jjq
from tests.bench.run import Run
from tests.bench.table import Row
from tests.support.programs import MissingProgram
from tests.support.proxy import proxy
from tests.support.services import Bucket, Database, Minio, Postgres


def with_servers(measure: Callable[[Run, Database, Bucket, Path], list[Row]]) -> Callable[[Run], list[Row]]:
    def benchmark(run: Run) -> list[Row]:
        try:
            with Postgres(fsync="on") as postgres, Minio() as minio, run.place() as directory:
                return measure(run, postgres.new_database(), minio.new_bucket(), directory)
        except MissingProgram as error:
            return [Row(f"cluster {measure.__name__}", "", "s", skipped=str(error))]

    return benchmark


def _records(megabytes: float) -> pa.Table:
    generator = random.Random(0)
    return pa.table({"value": [generator.randbytes(1000) for _ in range(int(megabytes * 1000))]})


def cost(run: Run, database: Database, bucket: Bucket, _: Path) -> list[Row]:
    """Write transactions, WAL and bucket round trips per GB, including compaction and the deletion of its inputs."""
    rows = []
    with (
        proxy(bucket.port) as counting,
        jjq.open(database.url, data=bucket.through(counting.port).url, maintenance=False) as store,
    ):

        def counters() -> list[float]:
            found = database.sql("SELECT pg_snapshot_xmax(pg_current_snapshot()), pg_current_wal_lsn() - '0/0'")
            return [*map(float, found.split("|")), counting.requests]

        def add(what: str, unit: str, figure: float, peer: str, peers: float) -> None:
            rows.append(Row(what, peer, unit, [figure], [peers]))

        total = run.amount(256, 16)  # enough to move inline records to the bucket
        for megabytes in (0.1, 4, run.amount(64, 2)):
            topic, table = store.create_topic(f"t{megabytes}"), _records(megabytes)
            before, pushes = counters(), round(total / megabytes)
            for number in range(1, pushes + 1):
                topic.push_table(table)
                if number * megabytes % 32 < 1e-6 or number == pushes:  # as the background schedule would
                    store.maintain(grace_us=0)
            transactions, wal, requests = ((b - a) * 1000 / total for a, b in zip(before, counters(), strict=True))
            name = f"{megabytes:g} MB pushes"
            add(f"{name}: write transactions", "/GB", transactions, "pushes", 1000 / megabytes)
            add(f"{name}: bucket requests", "/GB", requests, "pushes", 1000 / megabytes)
            add(f"{name}: WAL bytes", "/GB", wal, "record bytes", 1e9)
            counting.requests = 0
            assert sum(map(len, topic.read())) == total * 1000
            add(f"{name}: bucket requests to read", "/GB", counting.requests * 1000 / total, "pushes", 1000 / megabytes)
    return rows


def snapshot(run: Run, database: Database, bucket: Bucket, _: Path) -> list[Row]:
    """PostgreSQL's CPU time per call while a snapshot is open, as during pg_dump, and in a database without one."""
    import psycopg

    rounds, calls, found = 10, run.amount(2000, 5), {}
    with contextlib.ExitStack() as stack:
        sides = []
        for each in (database, database.server.new_database()):
            url = f"{each.url}?pool_size=1&idle_s=1800"
            store = stack.enter_context(jjq.open(url, data=bucket.url, maintenance=False))
            topic = store.create_topic("t")
            topic.push(b"")
            each.sql("ANALYZE")
            process = store.context.storage.driver.database.call(lambda connection: connection.info.backend_pid)
            sides.append((topic, store.create_subscriber("t"), Path(f"/proc/{process}/schedstat")))
        stack.enter_context(psycopg.connect(database.url)).execute(
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1"
        )

        def measure(what: str, side: int, count: int, call: Callable[[], object], usage: Path) -> None:
            before = int(usage.read_text().split()[0])
            for _ in range(count):
                call()
            used = (int(usage.read_text().split()[0]) - before) / 1e9
            found.setdefault(what, ([], []))[side].append(used / count)

        for _round in range(rounds):
            for side, (topic, subscriber, usage) in enumerate(sides):
                measure(f"{rounds * calls} pushes", side, calls, lambda topic=topic: topic.push(bytes(100)), usage)
                measure(f"{rounds * (calls // 5)} pops", side, calls // 5, subscriber.pop, usage)
    return [
        Row(f"database CPU per call, {part} of {what} under a snapshot", "no snapshot", "s", held[cut], free[cut])
        for what, (held, free) in found.items()
        for part, cut in (("first half", slice(rounds // 2)), ("second half", slice(rounds // 2, None)))
    ]


BENCHMARKS = {f"cluster-{each.__name__}": with_servers(each) for each in (cost, snapshot)}
