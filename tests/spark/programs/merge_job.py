"""Two MERGEs into `users`, for a shared application."""

import os
import signal
from pathlib import Path

import pyarrow as pa

from pyspark_jjq import register_catalog
from tests.support.host_processes import descendants
from tests.support.merges import method_in
from tests.support.spark_applications import EXECUTOR, driver_session
from tests.support.spark_catalog import stored

MERGE = (
    "MERGE INTO jjq.users t USING (SELECT id, 'new' AS name FROM range(3)) s ON t.id = s.id "
    "WHEN MATCHED THEN UPDATE SET name = exclaim(t.name) WHEN NOT MATCHED THEN INSERT *"
)


def write_plans():
    """Return the plan of each statement of the application that has changed rows."""
    driver = driver_session()._jsparkSession
    driver.sparkContext().listenerBus().waitUntilEmpty()
    executions = driver.sharedState().statusStore().executionsList()
    plans = [executions.apply(index).physicalPlanDescription() for index in range(executions.size())]
    return [plan for plan in plans if "WriteDelta" in plan]


def merge_twice(spark, store):
    """Return the statements' plans. On a cluster, the executors die during the second one's join."""
    marker = Path(store).with_name("killed")
    executor_ids = descendants(os.getpid(), EXECUTOR)

    def exclaim(name):
        if executor_ids and name == "a!" and not marker.exists():
            marker.touch()
            for executor_id in executor_ids:  # any of them may have the saved source
                os.kill(executor_id, signal.SIGKILL)
        return f"{name}!"

    earlier_count = len(write_plans())
    register_catalog(spark, path=store)
    spark.udf.register("exclaim", exclaim)
    for _ in range(2):
        spark.sql(MERGE)
    return write_plans()[earlier_count:]


def assert_merges_read_only_their_keys(application, store):
    users = store.create_topic("users", schema={"id": int, "name": str}, key="id")
    users.push_table(pa.table({"id": [0, 1, 9], "name": ["a", "b", "c"]}))
    plans = application.run(merge_twice, store.location)
    assert list(map(method_in, plans)) == ["filter", "lookup"]
    assert stored(store) == [(0, "a!!"), (1, "b!!"), (2, "new!"), (9, "c")]
