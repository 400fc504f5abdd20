"""Reads a keyed table by key, against PostgreSQL's primary key. A fifth of the keys have changed since the snapshot."""

import contextlib
import functools
import random
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

import jjq
from tests.bench.run import Run, percentile, seconds
from tests.bench.shared import needs_servers, shared_store
from tests.bench.table import Row, at_most
from tests.support import services
from tests.support.brokers import serving

MANY = 1000
_PUSH_ROWS = 1_000_000
COLUMNS = "id bigint PRIMARY KEY, name text, email text, country text, cents bigint, version bigint"


class Side(NamedTuple):
    cents_of: Callable[[int], int]
    count_of: Callable[[list[int]], int]


def cents(ids):
    return ids * 7919 % 100_003


def customers(ids: np.ndarray, version: int) -> pa.Table:
    noise = pa.array(ids * 2654435761 % 999_999_937).cast(pa.string())
    return pa.table(
        {
            "id": ids,
            "name": pc.binary_join_element_wise("Customer", noise, " "),
            "email": pc.binary_join_element_wise(pc.utf8_reverse(noise), "example.org", "@"),
            "country": pa.array(["NO", "DE", "US", "BR", "JP"]).take(ids * 7 % 5),
            "cents": cents(ids),
            "version": np.full(len(ids), version),
        }
    )


def fill(store: jjq.Store, keys: int) -> jjq.Topic:
    """Creates the topic `customers` with a snapshot, and then changes a fifth of its keys in 20 commits."""
    topic = store.create_topic("customers", schema=customers(np.arange(1), 0).schema, key="id", partitions=4)
    for first in range(0, keys, _PUSH_ROWS):
        topic.push_table(customers(np.arange(first, min(first + _PUSH_ROWS, keys)), 0))
    store.maintain()
    for changed_ids in np.array_split(np.random.default_rng(1).permutation(keys)[: keys // 5], 20):
        with store.stage() as stage:
            stage.write(topic, customers(changed_ids, 1))
            store.commit(stage.finish())
    store.maintain()
    return topic


def jjq_side(topic: jjq.Topic) -> Side:
    return Side(lambda key: topic.get(key)["cents"], lambda keys: len(topic.get_many(keys)))


def postgres_side(opened: contextlib.ExitStack, key_count: int) -> Side:
    import psycopg
    import pyarrow.csv

    server = opened.enter_context(services.Postgres(shared_buffers="512MB"))
    database = opened.enter_context(psycopg.connect(server.new_database().url, autocommit=True))
    database.execute(f"CREATE TABLE customers ({COLUMNS})")
    text = pa.BufferOutputStream()
    pyarrow.csv.write_csv(customers(np.arange(key_count), 0), text)
    with database.cursor().copy("COPY customers FROM STDIN (FORMAT csv, HEADER)") as copy:
        copy.write(text.getvalue().to_pybytes())
    database.execute("VACUUM ANALYZE customers")
    cursor = database.cursor(binary=True)
    return Side(
        lambda key: cursor.execute("SELECT * FROM customers WHERE id = %s", [key], prepare=True).fetchone()[4],
        lambda keys: len(cursor.execute("SELECT * FROM customers WHERE id = ANY(%b)", [keys], prepare=True).fetchall()),
    )


@needs_servers
def lookups(run: Run) -> list[Row]:
    key_count = run.scaled(2_000_000, 5000)
    chance = random.Random(0)

    def get_s(side: Side) -> float:
        keys = chance.choices(range(key_count), k=run.amount(1000, 10))
        assert side.cents_of(keys[0]) == cents(keys[0])
        return percentile([seconds(functools.partial(side.cents_of, key)) for key in keys], 50)

    def get_many_s(side: Side) -> float:
        samples = [chance.sample(range(key_count), MANY) for _ in range(run.amount(40, 2))]
        assert side.count_of(samples[0]) == MANY
        return percentile([seconds(functools.partial(side.count_of, keys)) for keys in samples], 50)

    with run.place() as place, contextlib.ExitStack() as opened:
        embedded = fill(opened.enter_context(jjq.open(place / "store", maintenance=False)), key_count)
        shared, _ = opened.enter_context(shared_store(maintenance=False))
        broker = opened.enter_context(serving(place / "store", "--no-http", "--no-maintenance", fresh=True))
        remote = opened.enter_context(jjq.connect(broker.flight))
        sides = {
            "embedded": jjq_side(embedded),
            "through a broker": jjq_side(remote.topic("customers")),
            "on a shared store": jjq_side(fill(shared, key_count)),
            "PostgreSQL": postgres_side(opened, key_count),
        }
        many = run.interleave({name: functools.partial(get_many_s, side) for name, side in sides.items()}, rounds=5)
        single = run.interleave({name: functools.partial(get_s, side) for name, side in sides.items()}, rounds=5)

    def row(call: str, times: dict[str, list[float]], name: str, ratio: float) -> Row:
        workload = f"{call} among {key_count:,} keys, {name}, p50"
        return Row(workload, "PostgreSQL", "s", times[name], times["PostgreSQL"], at_most(ratio))

    return [
        row("get_many of 1,000", many, "embedded", 2),
        row("get_many of 1,000", many, "through a broker", 3),
        row("get_many of 1,000", many, "on a shared store", 3),
        row("get", single, "embedded", 4),
        row("get", single, "through a broker", 15),
        row("get", single, "on a shared store", 15),
    ]


BENCHMARKS = {"lookups": lookups}
