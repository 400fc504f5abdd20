"""Spark on a shared store, with no broker."""

import os
import sys
from pathlib import Path

import pytest

import jjq
from spark_jobs import demo
from tests.support.example_jobs import commands, flights_of, job_of, write_months
from tests.support.shared import Shared, values, wait_until
from tests.support.spark_programs import last_line, run

pytestmark = pytest.mark.timeout(900)


def test_executors_with_their_own_directories_write_once_over_few_connections(database, bucket, spark_home, tmp_path):
    # The later tasks with large records upload files, and the others send their rows to the driver.
    records = [b"%03d" % n + bytes(100_000 if n < 350 else 1000) for n in range(400)]
    for name in ("driver", "executors"):
        (tmp_path / name).mkdir()
    settings = {
        "spark.ui.enabled": "false",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.executor.memory": "512m",
        "spark.executor.extraJavaOptions": os.environ["SPARK_SUBMIT_OPTS"],
        "spark.executorEnv.TMPDIR": tmp_path / "executors",
        "spark.scheduler.minRegisteredResourcesRatio": "1.0",
        "spark.scheduler.maxRegisteredResourcesWaitingTime": "300s",
    }
    with Shared(database, bucket) as shared:
        with shared.open() as store:
            store.create_topic("in").push_many(records[:350])  # an object
            store.topic("in").push_many(records[350:])  # an inline row
        database.sql(f"ALTER DATABASE {database.name} CONNECTION LIMIT 8")  # for 40 tasks per micro-batch
        printed = run(
            spark_home / "bin" / "spark-submit",
            *("--master", "local-cluster[2,1,1024]"),
            *(part for name, value in settings.items() for part in ("--conf", f"{name}={value}")),
            Path(__file__).with_name("programs") / "shared_job.py",
            shared.url.replace("@", ":s3cret@"),
            where=tmp_path / "driver",
        )
        store, seen = shared.open(), last_line(printed)
        assert len(seen["executors"]) == 2
        assert all(set(seen["driver"]).isdisjoint(each) for each in seen["executors"])
        assert sorted(values(store.topic("out"))) == records
        assert store.verify().ok
        assert shared.sql("SELECT key FROM uploads WHERE state = 'pending'") == []
    assert "Physical Plan" in printed
    assert "s3cret" not in printed
    assert not any(b"s3cret" in each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())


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
