"""Spark on a shared store, with no broker."""

import sys

import pytest

import jjq
from spark_jobs import demo
from tests.support.example_jobs import commands, flights_of, job_of, write_months
from tests.support.shared import wait_until

pytestmark = pytest.mark.timeout(900)


def test_a_write_creates_the_store_and_a_running_query_follows_it(spark, database, bucket, tmp_path):
    options = {"url": database.url, "topic": "t"}
    spark.range(5).write.format("jjq").mode("append").save(data=bucket.url, **options)
    stream = spark.readStream.format("jjq").load(startingOffsets="earliest", where="id > 2", subscriber="s", **options)
    query = stream.writeStream.format("memory").queryName("followed").start(checkpointLocation=str(tmp_path))
    try:
        with jjq.open(database.url) as store:
            query.processAllAvailable()
            store.topic("t").push({"id": 9})
            wait_until(lambda: not query.isActive or store.subscriber("s").positions() == {0: 6})
        assert sorted(row.id for row in spark.table("followed").collect()) == [3, 4, 9]
    finally:
        query.stop()


@pytest.mark.exhaustive
def test_the_documented_jobs_run(spark, shared, tmp_path, monkeypatch):
    write_months(tmp_path / "nyc2013")
    monkeypatch.setenv("JJQ_STORE", shared.url)
    for command in commands():
        if command[0] == "spark-submit" and "--packages" not in command:
            job, words = job_of(command)
            job.main([word.replace("data/", f"{tmp_path}/") for word in words], spark)
    flights = flights_of(tmp_path / "nyc2013")
    counts = {topic.name: topic.describe()["records"] for topic in shared.open().topics()}
    assert counts["departures"] == len(flights) == spark.read.parquet(f"{tmp_path}/archive/departures").count()
    assert counts["late"] == counts["late-again"] == (flights.dep_delay > 15).sum()
    assert counts["duties"] > 0


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
def test_the_demo_survives_its_kill(postgres, minio, tmp_path, monkeypatch):
    monkeypatch.setattr(demo, "FAST_MONTHS", 1)
    monkeypatch.setitem(demo.ROWS_PER_BATCH, True, 9000)
    monkeypatch.setattr(sys, "argv", ["demo.py", "--shared", "--fast", "--picture", str(tmp_path / "delays.png")])
    assert demo.main() == 0
