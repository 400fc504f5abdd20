"""PARTITIONED BY and dynamic overwrites, without a JVM."""

import itertools
import random

import pyarrow as pa
import pytest
from pyspark.sql import types as t

import jjq
from jjq.plans.partition_values import distinct_values, matching_values
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, SESSION_MODE
from tests.support.adapter_requests import ID, NAME, Adapter
from tests.support.rewrites import ROW, SCHEMA, rows
from tests.support.writers import LATE_TASK, save, sink


def create(store, columns="n", **settings):
    topic = store.create_topic("t", schema=SCHEMA, partitions=2, properties={PARTITIONED_BY: columns}, **settings)
    topic.push_many([{"id": 7, "n": 1}, {"id": 8, "n": 2}, {"id": 9}])


def transform(*column, name="identity"):
    return {"name": name, "column": column, "text": f"{name}({'.'.join(column)})"}


@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.parametrize("task", [0, LATE_TASK])
@pytest.mark.slow
def test_a_dynamic_overwrite_replaces_only_the_values_that_it_writes(store, key, task):
    def load(new, **options):
        save(sink(store, partitionOverwriteMode="Dynamic", **options), new, overwrite=True, task=task)
        return rows(store)

    create(store, key=key)
    assert load(ROW[:0]) == [(7, 1), (8, 2), (9, None)]
    assert load(pa.record_batch({"id": [1, 2, 3], "N": [1, None, 3]})) == [(1, 1), (2, None), (3, 3), (8, 2)]
    wider = pa.record_batch({"id": [4, 5], "n": [2, 3], "note": ["a", "b"]})
    assert load(wider, mergeSchema=True) == [(1, 1, None), (2, None, None), (4, 2, "a"), (5, 3, "b")]


@pytest.mark.embedded
def test_save_refuses_the_sessions_dynamic_mode_until_an_option_chooses(store):
    def load(**options):
        save(sink(store, **options), ROW, overwrite=True, properties={SESSION_MODE: "DYNAMIC"})
        return rows(store)

    create(store)
    for options in (
        {},
        {"partitionOverwriteMode": "dynamc"},
        {"partitionOverwriteMode": "dynamic", "replaceWhere": "n = 1"},
    ):
        with pytest.raises(jjq.InvalidArgument):
            load(**options)
    assert load(partitionOverwriteMode="dynamic") == load(replaceWhere="n = 1") == [(1, 1), (8, 2), (9, None)]
    assert load(partitionOverwriteMode="static") == [(1, 1)]


@pytest.mark.embedded
def test_a_dynamic_overwrite_without_partition_columns_replaces_all_rows_and_warns(store, caplog):
    create(store, "")
    save(sink(store), ROW, overwrite=True, is_dynamic=True)
    assert (rows(store), PARTITIONED_BY in caplog.text) == ([(1, 1)], True)


@pytest.mark.embedded
@pytest.mark.parametrize(("columns", "from_jar"), [("n", {}), ("missing", {"dynamic": False})])
def test_an_older_jar_or_an_invalid_property_stops_overwrites_but_not_reads(store, columns, from_jar):
    create(store, columns)
    adapter = Adapter(store)
    with pytest.raises(jjq.InvalidArgument):
        adapter.ask("begin", table=adapter.table("t"), moment={}, overwrite=True, **from_jar)
    assert len(adapter.scan(adapter.table("t"))) == 3


@pytest.mark.embedded
def test_a_table_is_partitioned_only_by_plain_columns(store):
    adapter, fields = Adapter(store), (ID, NAME, t.StructField("s", t.StructType([ID])))
    for refused in (transform("id", name="days"), transform("id", name="bucket"), transform("s", "id"), transform("s")):
        with pytest.raises(jjq.InvalidArgument):
            adapter.create("t", *fields, partitioning=[refused])
    assert adapter.create("t", *fields, partitioning=[transform("NAME"), transform("id")])["partitioning"] == [
        "name",
        "id",
    ]
    assert (store.topic("t").partitions, store.topic("t").config.properties) == (1, ((PARTITIONED_BY, "name,id"),))


def test_a_repeated_load_is_skipped_while_the_topic_has_a_consumer(store):
    create(store)
    store.create_subscriber("t", "s")
    for _ in range(2):
        save(sink(store, replaceWhere="id = 1", txnAppId="daily", txnVersion=1), ROW, overwrite=True)
    assert rows(store) == [(1, 1), (7, 1), (8, 2), (9, None)]


@pytest.mark.embedded
def test_a_dynamic_overwrite_refuses_a_date_after_the_year_9999(store):
    new = pa.record_batch({"day": pa.array([3_000_000], pa.date32())})
    topic = store.create_topic("t", schema=new.schema, properties={PARTITIONED_BY: "day"})
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, partitionOverwriteMode="dynamic"), new, overwrite=True)
    assert topic.offsets()[0].end == 0


@pytest.mark.embedded
def test_a_dynamic_overwrite_needs_the_partition_column_and_keeps_the_schema(store):
    create(store)
    with pytest.raises(jjq.SchemaMismatch):
        save(sink(store), ROW.select(["id"]), overwrite=True, is_dynamic=True)
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, overwriteSchema=True), ROW, overwrite=True, is_dynamic=True)
    assert rows(store) == [(7, 1), (8, 2), (9, None)]


def test_the_condition_of_many_partition_values_is_exact_and_has_few_terms():
    shops, prices = [None, *map(str, range(300))], [None, 0.0, 1.5, float("nan")]
    table = pa.table(list(zip(*itertools.product(shops, prices), strict=True)), ["shop", "price"])
    written = sorted(random.Random(1).sample(range(len(table)), 500))
    where = matching_values([distinct_values(table.take(written), table.schema.names, False)])
    assert [n for n, found in enumerate(where.mask(table.to_batches()[0]).to_pylist()) if found] == written
    assert len(where.parts) == 3
