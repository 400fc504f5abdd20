"""Healthy jobs get no refusal, warning or problem. A new guard must pass every job of `ordinary_jobs.py`."""

import re
import shlex

import pytest

import jjq
import pyspark_jjq
from jjq.cli import main
from pyspark_jjq.write.partition_columns import SESSION_MODE
from tests.support.cluster import wait_until
from tests.support.ordinary_jobs import COLUMNS, CORRECTION, JOBS, Order, Shop
from tests.support.spark_catalog import stored
from tests.support.spark_warnings import jjq_warnings
from tests.support.stores import assert_intact

__all__ = ["jjq_warnings"]

CORE_JOB = "resumable_copy"


@pytest.fixture
def shop(spark, tmp_path):
    session = spark.newSession()
    session.conf.set(SESSION_MODE, "dynamic")
    session.conf.set("spark.sql.shuffle.partitions", 1)
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        pyspark_jjq.register(session)
        pyspark_jjq.register_catalog(session, path=store.location)
        yield Shop(session, store, tmp_path, tmp_path / "checkpoints")
        assert_intact(store)


def create_tables(shop, job):
    shop.store.create_topic("orders", schema=dict.fromkeys(Order._fields, int), key=job.source_key, partitions=2)
    shop.store.create_topic("events")
    shop.store.create_topic("calendar", schema={"day": int}, key="day").push_many([{"day": day} for day in range(4)])
    if job.table_clause is not None:
        shop.spark.sql(f"CREATE TABLE jjq.sales ({COLUMNS}) {job.table_clause}")


def orders_of(*days):
    return [Order(10 * day + number, day, 100 + number) for day in days for number in range(2)]


def check_life_of(job, shop, jjq_warnings):
    def run(new_orders, expected_orders):
        shop.receive(new_orders)
        job.run(shop)
        assert stored(shop.store, "sales") == job.expected_rows(expected_orders)
        for name in shop.subscribers:
            assert [lag.records for lag in shop.store.subscriber(name).lag() if lag.records] == []
        readers = shop.store.stats()["readers"]
        assert {reader["name"] for reader in readers} >= shop.subscribers
        assert [reader for reader in readers if reader["state"] != "ok" or reader["problems"] or reader["lag"]] == []
        assert jjq_warnings() == []

    create_tables(shop, job)
    shop.checkpoints.mkdir()
    run(orders_of(0), orders_of(0))

    # A restart elsewhere. jjq identifies a checkpoint by its host and path, so a new path also stands for a new host.
    shop.checkpoints = shop.checkpoints.rename(shop.directory / "moved")
    run(orders_of(1), orders_of(0, 1))

    # A redeployment, whose code leaves out refunds.
    shop.condition = "cents > 0"
    if not job.needs_checkpoint:
        shop.checkpoints = shop.directory / "redeployed"
    run([*orders_of(2), Order(29, 2, -50)], orders_of(0, 1, 2))

    job.backfill(shop)
    first_day = orders_of(0) if job.undoes_backfill else [CORRECTION]
    run(orders_of(3), first_day + orders_of(1, 2, 3))
    assert {name: len(stored(shop.store, name)) for name in job.other_counts} == job.other_counts


@pytest.mark.core
def test_recommended_job_stays_correct_healthy_and_quiet(shop, jjq_warnings):
    check_life_of(JOBS[CORE_JOB], shop, jjq_warnings)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", [name for name in JOBS if name != CORE_JOB])
def test_job_stays_correct_healthy_and_quiet(shop, jjq_warnings, name):
    check_life_of(JOBS[name], shop, jjq_warnings)


def test_trial_does_not_move_the_subscriber_of_a_merge_job(shop):
    create_tables(shop, JOBS["merge_upsert"])
    shop.receive(orders_of(0))
    JOBS["merge_upsert"].run(shop)
    shop.receive(orders_of(1))
    shop.run(shop.orders_table().writeStream.format("noop"), checkpoint="trial")
    assert sum(lag.records for lag in shop.store.subscriber("job").lag()) == 2


def test_new_writer_is_warned_of_a_stopped_query_but_not_of_a_running_one(shop, jjq_warnings):
    def run_new_writer(name):
        shop.run(shop.sink(shop.orders(resumeWriter=name), writerId=name), checkpoint=name)
        shop.store.reset_writer(name)

    create_tables(shop, JOBS[CORE_JOB])
    shop.receive(orders_of(0))
    first_query = shop.sink(shop.orders()).start(checkpointLocation=str(shop.checkpoints / "first"))
    try:
        first_query.processAllAvailable()
        run_new_writer("beside")
    finally:
        first_query.stop()
    run_new_writer("afterwards")
    wait_until(lambda: any("'afterwards'" in line for line in jjq_warnings()))
    [warning] = jjq_warnings()
    assert warning.startswith("WARNING jjq.spark")
    assert str(first_query.id) in warning


def test_write_batches_with_a_new_checkpoint_is_warned_and_the_advice_gives_each_row_once(shop, jjq_warnings):
    def run(checkpoint):
        write = pyspark_jjq.write_batches(path=shop.store.location, topic="copy")
        shop.run(shop.orders().writeStream.foreachBatch(write), checkpoint=checkpoint)

    create_tables(shop, JOBS[CORE_JOB])
    shop.receive(orders_of(0))
    run("first")
    rows = stored(shop.store, "copy")
    run("second")
    wait_until(jjq_warnings)
    [warning] = jjq_warnings()
    for command in re.findall(r"run `jjq (.*?)`", warning):
        assert main([*shlex.split(command), "--yes", "--store", shop.store.location]) == 0
    run("first")
    assert stored(shop.store, "copy") == rows
