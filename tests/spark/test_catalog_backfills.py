"""Backfills as Spark sends them. Each test follows the advice that it gets."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from pyspark.sql import functions

from pyspark_jjq import register, register_catalog
from pyspark_jjq.write.partition_columns import SESSION_MODE
from tests.support.cluster import wait_until
from tests.support.spark_catalog import store, stored
from tests.support.spark_warnings import jjq_warnings
from tests.support.stream_overwrites import CHECKS, Streams

__all__ = ["jjq_warnings", "store"]


@pytest.fixture
def session(spark, store):
    session = spark.newSession()
    register(session)
    register_catalog(session, path=store.location)
    session.conf.set(SESSION_MODE, "dynamic")
    return session


@pytest.mark.parametrize("check", CHECKS)
def test_overwrites_of_a_streams_table(session, store, tmp_path, jjq_warnings, check):
    check(Streams(session, store, tmp_path))
    wait_until(lambda: len(jjq_warnings()) >= CHECKS[check])
    assert len(jjq_warnings()) == CHECKS[check], jjq_warnings()


def test_load_of_a_local_day_is_refused_until_it_has_a_condition(session, store, jjq_warnings):
    def hours_of(day):
        return session.sql(f"SELECT make_timestamp(2026, 3, {day}, int(id), 30, 0) AS ts FROM range(24)")

    session.conf.set("spark.sql.session.timeZone", "Europe/Berlin")
    hours_of(1).writeTo("jjq.t").partitionedBy(functions.partitioning.days("ts")).create()
    with pytest.raises(Exception, match="2026-03-01"):
        hours_of(2).writeTo("jjq.t").overwritePartitions()
    assert len(stored(store, "t")) == 24

    hours_of(2).createOrReplaceTempView("new_rows")
    for _ in range(2):
        session.sql("INSERT INTO jjq.t REPLACE WHERE ts >= '2026-03-02' AND ts < '2026-03-03' SELECT * FROM new_rows")
    assert len(stored(store, "t")) == 48
    assert jjq_warnings() == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["save", "saveAsTable"])
def test_parallel_first_loads_keep_every_day(session, store, method):
    def load(day):
        writer = (
            session.sql(f"SELECT {day} AS day, 1 AS cents").write.format("jjq").mode("overwrite").partitionBy("day")
        )
        if method == "save":
            writer.save(store.location, topic="t")
        else:
            writer.saveAsTable("jjq.t")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(load, range(4)))
    assert stored(store, "t") == [(day, 1) for day in range(4)]
