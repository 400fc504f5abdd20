"""PARTITIONED BY and dynamic overwrites, without a JVM."""

import itertools
import random
from datetime import UTC, date, datetime, timedelta

import pyarrow as pa
import pytest
from pyspark.sql import types as t
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.plans.partition_values import PartitionColumn, distinct_values, matching_values
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq.adapter import real_time
from pyspark_jjq.adapter.properties import properties_of, settings_of
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, SESSION_MODE
from tests.support.adapter_requests import ID, NAME, Adapter
from tests.support.connector_broker import broker
from tests.support.rewrites import ROW, SCHEMA, rows
from tests.support.writers import LATE_TASK, micro_batch, save, sink, start_save

__all__ = ["broker"]

LOADED = pa.record_batch({"id": [7, 8], "n": [1, 2]})


def create(store, columns="n", **settings):
    topic = store.create_topic("t", schema=SCHEMA, partitions=2, properties={PARTITIONED_BY: columns}, **settings)
    topic.push_many([{"id": 7, "n": 1}, {"id": 8, "n": 2}, {"id": 9}])


def transform(*column, name="identity"):
    return {"name": name, "column": column, "text": f"{name}({'.'.join(column)})"}


@pytest.mark.sampled(4)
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


@pytest.mark.slow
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
    save(sink(store), ROW, overwrite=True, is_dynamic=True, overwrites_partitions=True)
    assert (rows(store), PARTITIONED_BY in caplog.text) == ([(1, 1)], True)


@pytest.mark.embedded
def test_an_invalid_property_stops_overwrites_but_not_reads(store):
    create(store, "missing")
    adapter = Adapter(store)
    with pytest.raises(jjq.InvalidArgument):
        adapter.ask("begin", table=adapter.table("t"), moment={}, overwrite=True, dynamic=False)
    assert len(adapter.scan(adapter.table("t"))) == 3


@pytest.mark.embedded
def test_buckets_nested_columns_and_days_of_a_number_are_refused(store):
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
    columns = [PartitionColumn(name) for name in table.schema.names]
    where = matching_values([distinct_values(table.take(written), columns, False)], columns)
    assert [n for n, found in enumerate(where.mask(table.to_batches()[0]).to_pylist()) if found] == written
    assert len(where.terms) == 3


def declared(store):
    return dict(store.topic("t").config.properties).get(PARTITIONED_BY)


def backfill(where, new_rows=ROW, **options):
    save(sink(where, partitionOverwriteMode="dynamic", **options), new_rows, overwrite=True)


@pytest.mark.sampled(fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("write", ["append", "overwrite", "stream"])
def test_table_keeps_the_partition_columns_of_a_write(store, exists, write):
    if exists:
        store.create_topic("t", schema=SCHEMA, properties={"user.team": "sales"})
    source = sink(store, partitionedBy="N")
    if write == "stream":
        micro_batch(source, [LOADED])
    else:
        save(source, LOADED, overwrite=write == "overwrite")
    assert declared(store) == "n"
    assert ("user.team" in dict(store.topic("t").config.properties)) == exists
    backfill(store)
    assert rows(store) == [(1, 1), (8, 2)]


@pytest.mark.slow
def test_parallel_backfills_name_the_columns_of_a_table_that_declares_none(store):
    create(store, "")
    source = sink(store, partitionedBy="n", partitionOverwriteMode="dynamic")
    commits = [start_save(source, pa.record_batch({"id": [n], "n": [n]}), overwrite=True) for n in (1, 2)]
    for commit in commits:
        commit()
    assert rows(store) == [(1, 1), (2, 2), (9, None)]


@pytest.mark.embedded
def test_named_columns_are_not_overwritten_statically_in_a_dynamic_session(store):
    create(store, "")
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, partitionedBy="n"), ROW, overwrite=True, properties={SESSION_MODE: "dynamic"})
    assert len(rows(store)) == 3


@pytest.mark.embedded
def test_other_partition_columns_need_overwrite_schema(store):
    create(store)
    for columns in ("id", "missing", "n,", "days(n)", "bucket(4, n)"):
        with pytest.raises(jjq.InvalidArgument):
            backfill(store, partitionedBy=columns)
    assert len(rows(store)) == 3
    save(sink(store, partitionedBy="id", overwriteSchema=True), ROW.select(["id"]), overwrite=True)
    assert declared(store) == "id"


def test_backfill_of_a_streams_table_must_name_its_columns(store):
    micro_batch(sink(store), [LOADED])
    with pytest.raises(jjq.InvalidArgument):
        backfill(store)
    backfill(store, partitionedBy="n")
    with pytest.raises(jjq.InvalidArgument):  # also in the corrected topic
        save(sink(store), ROW, overwrite=True, is_dynamic=True, overwrites_partitions=True)
    assert rows(store) == [(1, 1), (8, 2)]
    save(sink(store, partitionOverwriteMode="static"), ROW, overwrite=True)
    assert rows(store) == [(1, 1)]


@pytest.mark.embedded
def test_streams_table_is_protected_after_a_rename_but_a_new_one_of_its_name_is_not(store):
    micro_batch(sink(store), [LOADED])
    store.rename_topic("t", "renamed")
    with pytest.raises(jjq.InvalidArgument):
        backfill(store, topic="renamed")
    create(store, "")
    backfill(store)
    assert rows(store) == [(1, 1)]


@pytest.mark.embedded
@pytest.mark.slow
def test_token_for_one_topic_streams_without_declaring_and_cannot_erase_the_table(store, request, caplog):
    store.create_topic("t", schema=SCHEMA)
    tokens = TokenFile(store.path / "tokens.json")
    writer_token, _ = tokens.create("writer", write=("t",))
    admin_token, _ = tokens.create("admin", read=("t",), write=("t",), admin=("t",))
    address = {"broker": request.getfixturevalue("broker")["broker"]}
    for batch_id in range(2):
        micro_batch(sink(address, token=writer_token, partitionedBy="n"), [LOADED.slice(batch_id, 1)], batch_id)
    assert caplog.text.count(PARTITIONED_BY) == 1
    with pytest.raises(jjq.InvalidArgument):
        backfill(address, token=admin_token)
    assert rows(store) == [(7, 1), (8, 2)]


def check_backfill_needs_columns(store, where, **options):
    with pytest.raises(jjq.InvalidArgument):
        backfill(where, **options)
    backfill(where, partitionedBy="n", **options)
    assert rows(store) == [(1, 1), (8, 2)]


def test_streams_table_is_protected_after_its_writer_is_reset(store):
    micro_batch(sink(store), [LOADED])
    assert store.reset_writer("spark:query")
    check_backfill_needs_columns(store, store)


@pytest.mark.parametrize("exists", [False, True])
def test_real_time_streams_table_is_protected(store, exists):
    if exists:
        store.create_topic("t", schema=SCHEMA)
    schema = from_arrow_schema(LOADED.schema).jsonValue()
    task = real_time.create_sink({"format": True, "options": dict(sink(store).options), "schema": schema, "batch": 0})
    task.begin(0)
    task.write(LOADED.schema.serialize().to_pybytes() + LOADED.serialize().to_pybytes())
    check_backfill_needs_columns(store, store)
    topic = store.topic("t")
    assert settings_of(properties_of(topic))["properties"] == dict(topic.config.properties)  # as in SHOW CREATE TABLE


@pytest.mark.embedded
@pytest.mark.slow
@pytest.mark.parametrize("writer_id", [None, "loader"])
def test_streams_table_is_protected_from_a_token_that_cannot_list_its_job(store, request, writer_id):
    micro_batch(sink(store, writerId=writer_id), [LOADED])
    assert store.retire_job(writer_id or "spark:query")
    token, _ = TokenFile(store.path / "tokens.json").create("admin", read=("t",), write=("t",), admin=("t",))
    address = {"broker": request.getfixturevalue("broker")["broker"]}
    check_backfill_needs_columns(store, address, token=token)


def test_dynamic_overwrite_replaces_the_unpartitioned_table_of_a_batch_writer(store):
    save(sink(store, writerId="loader", batchId=0), LOADED)
    assert store.reset_writer("loader")
    backfill(store)
    assert rows(store) == [(1, 1)]


@pytest.mark.parametrize("key", ["id", None])
def test_backfill_replaces_the_whole_utc_day_of_each_row(store, key):
    midnight = datetime(2024, 3, 1, tzinfo=UTC)
    tick = timedelta(microseconds=1)
    times = [midnight - tick, midnight, midnight + timedelta(days=1) - tick, midnight + timedelta(days=1), None]
    for index, time in enumerate(times):  # a file each, so that statistics decide
        row = pa.record_batch({"id": [index], "ts": pa.array([time], pa.timestamp("us", "UTC"))})
        save(sink(store, partitionedBy="Day( TS )", key=key), row, task=LATE_TASK)
    assert declared(store) == "days(ts)"
    backfill(store, pa.record_batch({"id": [9], "ts": pa.array([midnight], pa.timestamp("us", "America/Lima"))}))
    assert [row[0] for row in rows(store)] == [0, 3, 4, 9]


@pytest.mark.embedded
def test_date_has_no_hours_and_a_column_may_be_named_like_a_transform(store):
    new_rows = pa.record_batch({"day": [date(2024, 3, 1)], "year(day)": [2024]})
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, partitionedBy="hours(day)"), new_rows)
    save(sink(store, partitionedBy="year(day), month(day)"), new_rows)
    assert declared(store) == "year(day),months(day)"


PERIOD_FIELDS = {"year": 1, "month": 2, "day": 3, "hour": 4}  # how much of a time tuple names the period
TIME_TYPES = [pa.timestamp("us", "UTC"), pa.timestamp("us"), pa.date32()]


@pytest.mark.parametrize(
    ("period", "kind"), [case for case in itertools.product(PERIOD_FIELDS, TIME_TYPES) if case != ("hour", pa.date32())]
)
def test_condition_of_periods_agrees_with_the_calendar(period, kind):
    edges = [datetime(year, month, 1, tzinfo=UTC) for year in (1900, 1970, 2024) for month in (1, 3)]
    steps = [timedelta(hours=hours, microseconds=us) for hours in (-24, -1, 0, 1, 24) for us in (-1, 0)]
    times = [edge + step for edge in edges for step in steps]
    times += [None, datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]
    if kind == pa.date32():
        times = [time and time.date() for time in times]
    shops = ["a"] * len(times) + ["b"] * len(times)
    table = pa.table({"ts": pa.array(times * 2, kind), "shop": shops})
    periods = [time and time.timetuple()[: PERIOD_FIELDS[period]] for time in times * 2]
    partitions = list(zip(periods, shops, strict=True))
    columns = [PartitionColumn("ts", period), PartitionColumn("shop")]
    generator = random.Random(1)
    for count in (1, 1, 2, 3, 5, 10, 40, len(table)):
        written = generator.sample(range(len(table)), count)
        where = matching_values([distinct_values(table.take(written), columns, False)], columns)
        replaced = {partitions[index] for index in written}
        matches = where.mask(table.to_batches()[0]).fill_null(False)
        assert matches.to_pylist() == [partition in replaced for partition in partitions]
