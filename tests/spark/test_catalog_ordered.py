"""Generated queries of several ordered tables give the batch answer, wherever their watermarks are."""

import itertools
import os
import random
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import register_catalog
from spark_jobs import submit

pytestmark = pytest.mark.spark

ROWS_PER_HOUR = {"sparse": 1, "medium": 2, "dense": 4}
FORMS = {
    "view": "SELECT * FROM {}",
    "subquery": "SELECT * FROM (SELECT * FROM {} WHERE id IS NOT NULL)",
    "with": "WITH first AS (SELECT * FROM {}), second AS (SELECT * FROM first) SELECT * FROM second",
}


def generated(session, reader, operator, form, seed):
    choice, views = random.Random(seed), (f"view{number}" for number in itertools.count())

    def wrapped(rows, form):
        rows.createOrReplaceTempView(view := next(views))
        return session.sql(FORMS[form].format(view))

    def table(name):
        return wrapped(reader.table(f"ordered.{name}"), choice.choice(list(FORMS)))

    def marked(rows):
        return rows.withWatermark("at", "1 hour")

    ahead, behind = table("sparse"), table("dense")  # under the same limit
    if choice.random() < 0.5:
        behind = behind.union(table("medium"))
    if operator == "union":
        return marked(wrapped(ahead.union(behind), form)).dropDuplicates(["id", "at"])
    if operator == "half-marked union":
        return wrapped(marked(ahead).union(behind), form).dropDuplicates(["id", "at"])
    left, right = choice.sample([marked(wrapped(ahead, form)), wrapped(behind, form)], 2)
    return left.join(right.withColumnRenamed("id", "other"), "at")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("operator", ["join", "union", "half-marked union"])
def test_replay_equals_the_batch_query(spark, tmp_path, operator, form):
    hours = [datetime(2026, 3, 1, tzinfo=UTC) + timedelta(hours=n) for n in range(12)]
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        for name, count in ROWS_PER_HOUR.items():
            rows = pa.table({"at": hours * count, "id": [f"{name}{n}" for n in range(12 * count)]})
            store.create_topic(name, schema=rows.schema).push_table(rows)
    session = spark.newSession()
    session.conf.set("spark.sql.shuffle.partitions", 1)
    register_catalog(session, "ordered", path=tmp_path / "store")
    ordered = session.readStream.options(maxOffsetsPerTrigger=16, eventTimeOrder="at")
    batch, stream = (generated(session, reader, operator, form, operator + form) for reader in (session.read, ordered))
    query = stream.writeStream.format("memory").queryName("replayed").trigger(availableNow=True).start()
    query.awaitTermination()
    assert sum(progress.numInputRows > 0 for progress in query.recentProgress) >= 3
    assert sorted(session.table("replayed").collect()) == sorted(batch.collect())


@pytest.mark.exhaustive
def test_driver_warns_once_of_each_replay_that_may_lose_rows(tmp_path):
    command = [sys.executable, Path(__file__).with_name("programs") / "warnings_job.py"]
    environment = os.environ | submit.spark_environment()
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    logs = dict(part.split("\n", 1) for part in done.stderr.split("replay: ")[1:])
    warnings = {name: log.count("eventTimeOrder") for name, log in logs.items()}
    assert warnings == {"no watermark": 0, "limited": 1, "one side marked": 1, "both sides marked": 0}
    assert "DataSourceManager" not in done.stderr
