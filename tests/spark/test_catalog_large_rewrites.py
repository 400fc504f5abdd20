"""Statements that rewrite many segments do so in tasks, which may be killed or cancelled."""

import contextlib
import itertools
import json
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyspark
import pytest

import jjq
from jjq.base.clock import now_us
from jjq.config import DAY_US
from tests.support.brokers import serving
from tests.support.cold import maintain_at
from tests.support.kept_segments import ROWS, load
from tests.support.spark_catalog import store  # noqa: F401
from tests.support.spark_programs import PROGRAMS, catalog_jar, last_line, run, with_connect  # noqa: F401
from tests.support.stores import assert_intact

# ruff: noqa: F811
pytestmark = [pytest.mark.spark, pytest.mark.timeout(600)]

DAYS = 4
STATEMENTS = [
    "DELETE FROM jjq.t WHERE n = 0",
    "UPDATE jjq.t SET n = -n WHERE n = 1",
    "MERGE INTO jjq.t t USING (SELECT 2L AS n) s ON t.n = s.n WHEN MATCHED THEN DELETE",
    "INSERT INTO jjq.t REPLACE WHERE n = 3 SELECT 9, 3",
]
EXPECTED = [(day, n) for day in range(DAYS) for n in (-1, *range(4, ROWS))] + [(9, 3)]
CANCELLED = [["hang", "DELETE FROM jjq.t WHERE n = 7"], ["hang", "UPDATE jjq.t SET n = 0 WHERE n = 7"]]


def run_steps(tmp_path, jar, mode, options, steps):
    """Return each step's error and the number of its tasks that rewrote segments."""
    (faults := tmp_path / "faults").mkdir()
    shutil.copy(PROGRAMS / "faulty_parts.py", faults / "sitecustomize.py")
    arguments = mode, jar, json.dumps(options), json.dumps(steps)
    packages = Path(pyspark.__file__).parents[1]  # perhaps of another version of Spark
    variables = {"FAULTS": str(faults), "PYTHONPATH": f"{faults}{os.pathsep}{packages}"}
    return last_line(run(sys.executable, PROGRAMS / "rewrite_job.py", *arguments, where=tmp_path, **variables))


def rows_of(store):
    return [tuple(row.values()) for row in store.topic("t").read().read_all().to_pylist()]


@contextlib.contextmanager
def producer_and_maintenance(store):
    """Yield the rows that a producer has appended to day 100."""

    def produce():
        topic = store.topic("t")
        for n in itertools.count(1000):
            topic.push({"day": 100, "n": n})
            pushed_rows.append((100, n))
            store.maintain()
            if is_done.wait(0.2):
                return

    pushed_rows, is_done = [], threading.Event()
    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(produce)
        try:
            yield pushed_rows
        finally:
            is_done.set()
        producer.result()


def test_killed_and_cancelled_tasks_leave_the_table_right_and_no_files(tmp_path, catalog_jar):
    faults = ["kill-python", "kill-executor", None, "kill-python"]
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        load(store, DAYS)
        steps = [*CANCELLED, *zip(faults, STATEMENTS, strict=True)]
        with producer_and_maintenance(store) as pushed_rows:
            outcomes = run_steps(tmp_path, catalog_jar, "cluster", {"path": store.location}, steps)
        assert ["SPARK_JOB_CANCELLED" in error for error, _ in outcomes[:2]] == [True, True]
        assert [(error, count >= DAYS - 1) for error, count in outcomes[2:]] == [(None, True)] * 4
        assert {path.stem for path in tmp_path.glob("faults/*.claimed")} == {"kill-python", "kill-executor"}
        assert sorted(rows_of(store), key=lambda row: row[0]) == EXPECTED + pushed_rows
        assert "drafts" not in store.topic("t").describe()
        store.erase_replaced("t")
        for days in (8, 9):
            maintain_at(store.location, now_us() + days * DAY_US)
        assert len(list(store.path.rglob("*.arrow"))) == sum(bool(each.rows) for each in store.topic("t").segments())
        assert_intact(store)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("access", ["broker", "url", pytest.param("connect", marks=with_connect)])
def test_tasks_rewrite_through_every_kind_of_access(tmp_path, catalog_jar, request, access):
    with contextlib.ExitStack() as stack:
        if access == "broker":
            options = {"broker": stack.enter_context(serving(tmp_path / "store", "--no-http")).flight}
            store = stack.enter_context(jjq.connect(options["broker"]))
        else:
            location = request.getfixturevalue("shared").url if access == "url" else str(tmp_path / "store")
            options = {"url" if access == "url" else "path": location}
            store = stack.enter_context(jjq.open(location))
        load(store, DAYS)
        statements = [*STATEMENTS, "ALTER TABLE jjq.t SET TBLPROPERTIES (key 'day,n')"]
        steps = [[None, statement] for statement in statements]
        outcomes = run_steps(tmp_path, catalog_jar, "connect" if access == "connect" else "cluster", options, steps)
        assert [(error, count >= DAYS - 1) for error, count in outcomes] == [(None, True)] * 5
        assert [(row["day"], row["n"]) for row in store.topic("t").table().to_pylist()] == EXPECTED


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
