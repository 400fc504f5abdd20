"""Runs each public read and correction on tables of two sizes, and checks how its cost grows.

To add an operation, declare it with `@costs`. Run with `--all -s` to print the counts for the capacity guide.
"""

import contextlib
import functools
import inspect
import json
import uuid
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

import jjq
from jjq.engine.change_feed import steps
from jjq.format import spill
from pyspark_jjq.adapter.requests import stream_reader
from tests.support import readers
from tests.support.costs import counting
from tests.support.proxy import proxy
from tests.support.shared import Shared

N, DAY = 30_000, 3000
CONSTANT, RESULT, TABLE = "is constant", "follows its result", "follows the table"
OPERATIONS = {}


class Cost(NamedTuple):
    bytes: int  # downloaded
    requests: int
    statements: int  # round trips to the database


SLACK = Cost(200_000, 6, 3)


def rows(ids, seed=0):
    generator = np.random.default_rng(seed)
    return pa.table({"id": ids, **{f"c{i}": generator.random(len(ids)) for i in range(12)}})


class Tables:
    """Topics of `size` rows. Operations that write must `create` their own."""

    def __init__(self, shared, bucket_proxy, size):
        self.url, self.store, self.proxy, self.size = shared.url, shared.open(), bucket_proxy, size
        self.bytes = size * rows([0]).nbytes

    def create(self, key="id", loads=1):
        topic = self.store.create_topic(f"t{uuid.uuid4().hex}", schema=rows([0]).schema, key=key)
        for _ in range(loads):
            topic.push_table(rows(np.arange(self.size)))
            assert self.store.maintain().errors == []
        return topic

    def create_daily(self):
        """A topic without a key, with one segment for each DAY rows."""
        topic = self.store.create_topic(f"t{uuid.uuid4().hex}", schema=rows([0]).schema, segment_bytes=400_000)
        for first in range(0, self.size, DAY):
            with self.store.stage() as stage:
                stage.write(topic, rows(np.arange(first, first + DAY)))
                self.store.commit(stage.finish())
        assert self.store.maintain().errors == []
        return topic

    @functools.cached_property
    def keyed(self):
        return self.create()

    def scattered(self, count, seed=1):
        return rows(np.random.default_rng(seed).choice(self.size, count, replace=False), seed)

    @contextlib.contextmanager
    def measuring(self, topic):
        """Yields a store that has cached nothing and its handle of the topic. Sets `cost`."""
        with jjq.open(self.url, maintenance=False) as store:
            opened, downloaded, requests = store.topic(topic.name), self.proxy.downloaded, self.proxy.requests
            with counting() as counted:
                yield store, opened
            self.cost = Cost(self.proxy.downloaded - downloaded, self.proxy.requests - requests, counted.round_trips)
        readers.close_stores()


def costs(growth, tables=1.3):
    """`tables` limits the download, as a multiple of the table. With RESULT, the operation also takes a row count."""

    def declare(operation):
        OPERATIONS[operation.__name__] = operation, growth, tables
        return operation

    return declare


def in_spark(store, topic, **options):
    batch = readers.batch(store, subscribe=topic.name, **options)
    return sum(len(piece) for part in batch.partitions() for piece in batch.read(part))


@costs(CONSTANT)
def describe(t):
    with t.measuring(t.keyed) as (_, topic):
        assert topic.describe()["records"] == topic.offsets()[0].end == t.size


@costs(CONSTANT)
def get(t):
    with t.measuring(t.keyed) as (_, topic):
        assert topic.get(7)["id"] == 7


@costs(CONSTANT)
def table_where_key(t):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.table(where="id = 7")) == 1


@costs(CONSTANT)
def sql_where_key(t):
    with t.measuring(t.keyed) as (store, topic):
        assert len(pa.table(store.sql(f"SELECT * FROM {topic.name} WHERE id = 7"))) == 1


@costs(CONSTANT)
def spark_where_key(t):
    with t.measuring(t.keyed) as (store, topic):
        assert in_spark(store, topic, latestByKey=True, where="id = 7") == 1


@costs(RESULT)
def get_many_neighbours(t, count):
    with t.measuring(t.keyed) as (_, topic):
        keys = range(0, count, 60)  # each costs a page of the index, and the small table has only eight
        assert len(topic.get_many(keys)) == len(keys)


@costs(RESULT)
def table_where_range(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.table(where=f"id < {count}")) == count


@costs(RESULT)
def scan_polars(t, count):
    import polars as pl

    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.scan_polars(latest_by_key=True).filter(pl.col("id") < count).collect()) == count


@costs(RESULT)
def to_polars_where_range(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.to_polars(where=f"id < {count}")) == count


@costs(RESULT)
def count_where_range(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert topic.count(where=f"id < {count}") == count


@costs(RESULT)
def head(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.head(count, latest_by_key=False)) == count


@costs(TABLE, tables=0.7)
def head_of_table(t):
    """Both tables are small beside the read-ahead of a snapshot, which limits this cost."""
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.head()) == 5


@costs(RESULT)
def read_offsets(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.read(0, count).read_all()) == count


@costs(RESULT)
def to_pandas_where_range(t, count):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.to_pandas(where=f"id < {count}")) == count


@costs(TABLE)
def get_many_scattered(t):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.get_many(t.scattered(1000)["id"].to_pylist())) == 1000


@costs(TABLE)
def table(t):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.table()) == t.size


@costs(TABLE)
def table_before_its_snapshot(t):
    with t.measuring(t.keyed) as (_, topic):
        assert len(topic.table(t.size - 1)) == t.size - 1


@costs(TABLE)
def spark_table(t):
    with t.measuring(t.keyed) as (store, topic):
        assert in_spark(store, topic, latestByKey=True) == t.size


@costs(TABLE)
def subscriber_replay(t):
    with t.measuring(t.keyed) as (store, topic), store.create_subscriber(topic.name, start="earliest") as subscriber:
        assert sum(iter(lambda: len(subscriber.poll(max_records=10_000)), 0)) == t.size


@costs(CONSTANT)
def change_feed_of_one_record(t):
    (written := t.create()).push_table(rows([7]))
    with t.measuring(written) as (_, topic):
        assert len(topic.change_feed(t.size).read_all()) == 2


@costs(TABLE, 1)
def change_feed_behind_a_new_snapshot(t):
    with t.measuring(t.create(loads=4)) as (_, topic):
        assert topic.change_feed(4 * t.size - 1).read_all()["id"].to_pylist() == [t.size - 1] * 2


@costs(TABLE, 1.8)  # the snapshot and its tail
def change_feed_of_five_scattered_batches(t):
    (written := t.create()).push_table(t.scattered(t.size // 3))
    starts = []
    for seed in range(2, 7):
        starts.append(written.offsets()[0].end)
        written.push_table(t.scattered(1000, seed))
    with t.measuring(written) as (_, topic):
        for start in starts:
            assert len(topic.change_feed(start, start + 1000).read_all()) == 2000


@costs(TABLE, 2)
def change_feed_catching_up(t):
    (written := t.create()).push_table(changes := t.scattered(t.size * 2 // 5))
    with t.measuring(written) as (_, topic):
        assert len(topic.change_feed(t.size).read_all()) == 2 * len(changes)


@costs(CONSTANT)
def delete_one_key(t):
    with t.measuring(t.create()) as (store, topic):
        assert store.delete_rows(topic.name, "id = 7") == 1


@costs(CONSTANT)
def overwrite_one_key(t):
    with t.measuring(written := t.create()) as (store, topic):
        store.overwrite_topic(topic.name, rows([7], 1), "id = 7")
    assert written.get_many([7]).to_pylist() == rows([7], 1).to_pylist()


@costs(CONSTANT)
def restore_one_key(t):
    point = jjq.ReadPoint.of(written := t.create())
    written.delete(7)
    with t.measuring(written) as (store, topic):
        store.restore_topic(topic.name, point)
    assert written.get(7)["id"] == 7


@costs(RESULT)
def delete_range(t, count):
    with t.measuring(t.create()) as (store, topic):
        assert store.delete_rows(topic.name, f"id < {count}") == count


@costs(TABLE)
def overwrite_all(t):
    with t.measuring(written := t.create()) as (store, topic):
        store.overwrite_topic(topic.name, rows([7]))
    assert written.table()["id"].to_pylist() == [7]


@costs(CONSTANT)
def reload_a_day(t):
    with t.measuring(t.create_daily()) as (store, topic):
        written = store.overwrite_topic(topic.name, rows(np.arange(DAY), 1), f"id < {DAY}")
    assert t.store.topic(written.name).describe()["records"] == t.size


@costs(CONSTANT)
def change_feed_of_a_reloaded_day(t):
    point = jjq.ReadPoint.of(written := t.create_daily())
    t.store.overwrite_topic(written.name, rows(np.arange(DAY), 1), f"id < {DAY}")
    assert t.store.maintain().errors == []
    with t.measuring(written) as (_, topic):
        change_types = topic.change_feed(point).read_all()["_change_type"].to_pylist()
    assert change_types == ["delete"] * DAY + ["insert"] * DAY


@costs(CONSTANT)
def change_feed_of_the_first_and_last_row_deleted(t):
    point = jjq.ReadPoint.of(written := t.create_daily())
    t.store.delete_rows(written.name, f"id IN (0, {t.size - 1})")
    with t.measuring(written) as (_, topic):
        assert topic.change_feed(point).read_all()["id"].to_pylist() == [0, t.size - 1]


@costs(CONSTANT)
def restore_a_day(t):
    with t.measuring(t.create_daily()) as (store, topic):
        store.restore_topic(topic.name, {0: t.size - DAY - 1})
    assert t.store.topic(topic.name).describe()["records"] == t.size - DAY - 1


@costs(TABLE)  # its only segment has the whole table
def delete_without_a_key(t):
    with t.measuring(t.create(key=None)) as (store, topic):
        assert store.delete_rows(topic.name, "id = 7") == 1


@costs(TABLE)  # it rewrites one segment, which here has the whole table
def redact_one_record(t):
    with t.measuring(t.create(key=None)) as (store, topic):
        assert store.redact(topic.name, "id = 7") == 1


@costs(TABLE, 2)  # it reads the keys, and then writes a base
def vacuum_one_key(t):
    (topic := t.create()).delete(7)
    with t.measuring(topic) as (store, _):
        store.vacuum(topic.name, 0)
    assert all(bounds.start == bounds.end for bounds in topic.offsets())
    assert len(topic.read(where="id = 7").read_all()) == 0


@costs(TABLE, 5)
def rebuild_keyed_pipe(t):
    source, generator, count = t.store.create_topic(f"source{t.size}"), np.random.default_rng(0), t.size // 4
    source.push_many([json.dumps({"id": n, "text": generator.bytes(t.bytes // count).hex()}) for n in range(count)])
    t.store.create_pipe(source.name, name := f"table{t.size}", key="id")
    t.store.run_pipes()
    t.store.maintain()
    with t.measuring(source) as (store, _):
        assert store.rebuild_pipe(name).rebuilt["after"]["rows"] == count


@pytest.fixture(scope="module")
def sizes(shared_database, minio):
    with pytest.MonkeyPatch.context() as patch, proxy(minio.port) as counted:
        # Scaled down with the tables, so that they take several steps and spill.
        patch.setattr(steps, "STEP_BYTES", 2 << 20)
        patch.setattr(spill, "BUFFER_BYTES", 8 << 20)
        with Shared(shared_database, minio.new_bucket().through(counted.port)) as shared:
            yield Tables(shared, counted, N), Tables(shared, counted, 10 * N)


@pytest.mark.slow
def test_a_pruned_stream_downloads_no_more_than_one_with_the_option_columns(sizes):
    _, t = sizes
    topic = t.create(key=None)

    def download(used=None, **options):
        with t.measuring(topic) as (store, _):
            stream = readers.adapter_stream(store, subscribe=topic.name, startingOffsets="earliest", **options)
            tasks = stream.partitions(start := stream.initialOffset(), stream.next_end(start, limited=False))
            reader = stream_reader(stream, {} if used is None else {"used": used.json()}).attachment
            assert sum(len(piece) for task in tasks for piece in reader.read(task)) == t.size
        return t.cost.bytes

    pruned = download(StructType().add("id", "long").add("c3", "double"))
    assert pruned <= download(columns="id,c3") + 10_000 < download() / 4


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_cost_grows_as_declared(sizes, name):
    (operation, growth, tables), (small, large) = OPERATIONS[name], sizes

    def cost(t, count):
        operation(t, *[count] * (growth == RESULT))
        return t.cost

    def is_within(factor, before, after):
        return all(more <= factor * less + slack for less, more, slack in zip(before, after, SLACK, strict=True))

    few, many = cost(small, 300), cost(large, 300)
    print(f"\n{name} {growth}: {few} -> {many}, {many.bytes / large.bytes:.2f} tables")
    assert is_within(12 if growth == TABLE else 1.3, few, many)
    assert many.bytes <= tables * large.bytes
    if growth == RESULT:
        assert is_within(12, many, cost(large, 3000))


def test_every_correction_and_table_read_declares_its_cost():
    methods = [(name, method) for name, method in inspect.getmembers(jjq.Store, inspect.isfunction) if name[0] != "_"]
    public = [name for name, method in methods if "self._start_correction(" in inspect.getsource(method)]
    assert {*public} >= {"delete_rows", "overwrite_topic", "restore_topic"}
    for name, method in inspect.getmembers(jjq.Topic, inspect.isfunction):
        if name[0] != "_" and {"on_data_loss", "options"} & inspect.signature(method).parameters.keys():
            public += [name] * (name not in jjq.Topic._internal and not inspect.iscoroutinefunction(method))
    source = "".join(inspect.getsource(operation) for operation, *_ in OPERATIONS.values())
    assert [name for name in public if f".{name}(" not in source] == []
