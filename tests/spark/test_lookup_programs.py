"""`lookup` in whole jobs: the guide's running totals, and the warning about scans."""

import os
import re
import signal
import subprocess
import sys

import pyarrow as pa
import pytest

import pyspark_jjq
from pyspark_jjq.read.repeated_scans import LARGE_ROWS
from tests.spark.programs import ROOT, totals_job
from tests.spark.programs.totals_job import ORDERS, sums
from tests.support.adapter import ADAPTER_SETTING
from tests.support.cluster import wait_until
from tests.support.spark_format import session_of
from tests.support.spark_programs import store
from tests.support.spark_warnings import jjq_warnings

__all__ = ["jjq_warnings", "store"]


def run_until_killed(store, checkpoint, moment):
    """No variable names Spark's Python, so the job must choose its own."""
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {name: value for name, value in os.environ.items() if name != "PYSPARK_PYTHON"}
    environment |= {"SPARK_LOCAL_IP": "127.0.0.1", "PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, totals_job.__file__, store.path, checkpoint, moment]
    job = subprocess.run(command, cwd=store.path.parent, env=environment, capture_output=True, text=True, check=False)
    assert job.returncode == -signal.SIGKILL, job.stderr[-5000:]


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.timeout(600)
def test_running_totals_count_each_order_once_through_kills(spark, store, tmp_path):
    totals = totals_job.create_topics(store)
    for moment, counted_orders in {"before": 10, "after": 30}.items():
        run_until_killed(store, tmp_path / "checkpoint", moment)
        assert sums(totals.table().to_pylist()) == sums(ORDERS[:counted_orders])
    totals_job.catch_up(session_of(spark, True), store.location, tmp_path / "checkpoint", "never")
    assert sums(totals.table().to_pylist()) == sums(ORDERS)


def test_stream_warns_once_of_each_table_that_it_keeps_scanning(spark, store, jjq_warnings):
    """Each table is named after the way in which it is read."""

    def read(topic):
        return session.read.format("jjq").load(store.location, topic=topic, latestByKey=True)

    def insert_new(rows, batch):
        rows.createOrReplaceTempView("batch")
        rows.sparkSession.sql("MERGE INTO jjq.merged t USING batch b ON t.id = b.id WHEN NOT MATCHED THEN INSERT *")

    def warned_tables():
        return sorted(re.findall(r"pyspark_jjq\.lookup\(frame, '(\w+)'", "\n".join(jjq_warnings())))

    store.create_topic("clicks", schema={"id": int}).push_many([{"id": n} for n in range(3)])
    for name in ("catalog", "adapter", "plain", "cached", "looked_up", "merged"):
        store.create_topic(name, schema={"id": int}, key="id").push_table(pa.table({"id": range(LARGE_ROWS)}))
    session = session_of(spark, True)
    # Spark starts new Python workers for this setting. The errors of older workers would not reach `jjq_warnings`.
    session.conf.set("spark.sql.execution.pyspark.udf.hideTraceback.enabled", True)
    pyspark_jjq.register_catalog(session, path=store.location)
    tables = [session.table("jjq.catalog"), read("adapter"), read("cached").cache()]
    session.conf.set(ADAPTER_SETTING, "false")
    tables.append(read("plain"))
    clicks = session.readStream.option("maxOffsetsPerTrigger", 1).table("jjq.clicks")
    clicks = pyspark_jjq.lookup(clicks, "looked_up", "id", how="inner", path=store.location)
    for table in tables:
        clicks = clicks.join(table, "id")
    try:
        clicks.writeStream.format("noop").trigger(availableNow=True).start().awaitTermination()
    finally:
        session.catalog.clearCache()
    clicks = session.readStream.option("maxOffsetsPerTrigger", 2).table("jjq.clicks")
    clicks.writeStream.foreachBatch(insert_new).trigger(availableNow=True).start().awaitTermination()
    wait_until(lambda: len(warned_tables()) >= 3)
    assert warned_tables() == ["adapter", "catalog", "plain"]
