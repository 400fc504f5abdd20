"""Statements that rewrite many segments do so in tasks. test_executors.py kills and cancels such tasks."""

import pyarrow as pa

from tests.support.spark_catalog import store

__all__ = ["store"]


def test_only_a_large_delete_starts_a_job(spark, store):
    def job_count(statement):
        spark.sparkContext.setJobGroup(statement, "")
        spark.sql(statement)
        spark.sparkContext._jsc.clearJobGroup()
        spark.sparkContext._jsc.sc().listenerBus().waitUntilEmpty()
        return len(spark.sparkContext.statusTracker().getJobIdsForGroup(statement))

    topic = store.create_topic("t", schema={"n": int}, compression=None)
    with store.stage() as stage:
        for _ in range(12):
            stage.write(topic, pa.table({"n": pa.array(range(1 << 20))}))
        store.commit(stage.finish())
    assert job_count("DELETE FROM jjq.log WHERE id = 1") == 0
    assert job_count("DELETE FROM jjq.t WHERE n = 5") == 1
    assert spark.sql("SELECT count(*), count_if(n = 5) FROM jjq.t").first() == ((12 << 20) - 12, 0)
