"""An asyncio service whose requests each store one row, or read one by key, against PostgreSQL with asyncpg.

Each caller waits for its answer before its next call, and every write is synced.
"""

import asyncio
import contextlib
import functools
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

import jjq
from tests.bench.lookups import COLUMNS, cents, customers, fill
from tests.bench.run import Run
from tests.bench.shared import needs_servers, shared_store
from tests.bench.table import Row, at_least
from tests.support import programs, services
from tests.support.brokers import serving

CALLERS = 256
TOPICS = 20
PARTITIONS = 6
POOL_SIZE = 16
TEXT = "x" * 150
PEER = "PostgreSQL"
TARGETS = {"embedded": at_least(4), "through a broker": at_least(3)}  # for many callers of one topic

Call = Callable[[int], Awaitable[Any]]


class Side(NamedTuple):
    push: Call
    push_to_any_topic: Call
    get: Call


def jjq_side(store: jjq.Store) -> Side:
    create_topic = functools.partial(store.create_topic, schema={"id": int, "text": str}, sync="always", exist_ok=True)
    events = create_topic("events")
    topics = [create_topic(f"events_{number}", partitions=PARTITIONS) for number in range(TOPICS)]
    return Side(
        push=lambda key: events.apush({"id": key, "text": TEXT}),
        push_to_any_topic=lambda key: topics[key % TOPICS].apush({"id": key, "text": TEXT}, key=key),
        get=store.topic("customers").aget,
    )


def postgres_side(opened: contextlib.ExitStack, runner: asyncio.Runner, key_count: int) -> Side:
    with mock.patch.object(sys, "path", [str(programs.cached("asyncpg").parent), *sys.path]):
        import asyncpg

    async def keep_session(_: object) -> None:
        """Saves the round trip with which the pool would reset a connection after each call."""

    async def prepare(url: str) -> Any:
        pool = await asyncpg.create_pool(url, min_size=POOL_SIZE, max_size=POOL_SIZE, reset=keep_session)
        for name in ["events", *(f"events_{number}" for number in range(TOPICS))]:
            await pool.execute(f"CREATE TABLE {name} (id bigint, text text)")
        await pool.execute(f"CREATE TABLE customers ({COLUMNS})")
        columns = customers(np.arange(key_count), 0).to_pydict().values()
        await pool.copy_records_to_table("customers", records=zip(*columns, strict=True))
        await pool.execute("VACUUM ANALYZE customers")
        return pool

    server = opened.enter_context(services.Postgres(fsync="on"))
    pool = runner.run(prepare(server.new_database().url))
    opened.callback(lambda: runner.run(pool.close()))
    return Side(
        push=lambda key: pool.execute("INSERT INTO events VALUES ($1, $2)", key, TEXT),
        push_to_any_topic=lambda key: pool.execute(f"INSERT INTO events_{key % TOPICS} VALUES ($1, $2)", key, TEXT),
        get=lambda key: pool.fetchrow("SELECT * FROM customers WHERE id = $1", key),
    )


async def calls_per_second(side: Side, method: str, caller_count: int, key_count: int, seconds: float) -> float:
    call = getattr(side, method)
    chance = random.Random(0)
    started_at = time.perf_counter()

    async def run_caller() -> int:
        count = 0
        while not count or time.perf_counter() < started_at + seconds:
            key = chance.randrange(key_count)
            result = await call(key)
            assert method != "get" or result["cents"] == cents(key)
            count += 1
        return count

    counts = await asyncio.gather(*(run_caller() for _ in range(caller_count)))
    return sum(counts) / (time.perf_counter() - started_at)


@needs_servers
def callers(run: Run) -> list[Row]:
    key_count = run.scaled(200_000, 1000)
    seconds = run.amount(1000, 1) / 1000
    workloads = {
        f"aget, {CALLERS} callers": ("get", CALLERS),
        "aget, one caller": ("get", 1),
        f"apush, {CALLERS} callers": ("push", CALLERS),
        "apush, one caller": ("push", 1),
        f"apush to {TOPICS} topics of {PARTITIONS} partitions, {CALLERS} callers": ("push_to_any_topic", CALLERS),
    }
    rows = []
    with run.place() as place, asyncio.Runner() as runner, contextlib.ExitStack() as opened:
        embedded = opened.enter_context(jjq.open(place / "store", maintenance=False))
        shared, _ = opened.enter_context(shared_store(maintenance=False))
        fill(embedded, key_count)
        fill(shared, key_count)
        broker = opened.enter_context(serving(place / "store", "--no-http", "--no-maintenance", fresh=True))
        sides = {
            "embedded": jjq_side(embedded),
            "through a broker": jjq_side(opened.enter_context(jjq.connect(broker.flight))),
            "on a shared store": jjq_side(shared),
            PEER: postgres_side(opened, runner, key_count),
        }

        def measure(side: Side, method: str, caller_count: int) -> float:
            return runner.run(calls_per_second(side, method, caller_count, key_count, seconds))

        for workload, (method, caller_count) in workloads.items():
            measures = {name: functools.partial(measure, side, method, caller_count) for name, side in sides.items()}
            rates = run.interleave(measures, rounds=3)
            peer_rates = rates.pop(PEER)
            targets = TARGETS if caller_count > 1 and method != "push_to_any_topic" else {}
            rows += [
                Row(f"{workload}, {name}", PEER, "/s", rates[name], peer_rates, targets.get(name)) for name in rates
            ]
    return rows


BENCHMARKS = {"callers": callers}
