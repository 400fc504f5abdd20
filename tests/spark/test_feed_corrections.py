"""A sum and a filtered copy follow the corrections of a table without a key, through its change feed."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter

import pytest

from pyspark_jjq import register_catalog
from tests.spark.programs import feed_job
from tests.support.adapter import HAS_FULL_AVAILABLE_NOW
from tests.support.cluster import wait_until


@pytest.fixture
def folder(store, tmp_path_factory):
    """A folder for checkpoints, and the topic `sales` with three days."""
    sales = store.create_topic("sales", schema={"id": int, "day": int, "cents": int}, partitions=2, history="1d")
    for n in range(12):
        sales.push({"id": n, "day": n // 4, "cents": n}, partition=n % 2)
    return tmp_path_factory.mktemp("checkpoints")


def catch_up(spark, store, folder):
    for query in feed_job.start_queries(spark, store.location, folder):
        query.awaitTermination()


def assert_targets_match_source(store):
    sales = store.topic("sales").read().read_all().sort_by("id").to_pylist()
    sums = Counter()
    for sale in sales:
        sums[sale["day"]] += sale["cents"]
    stored_sums = {row["day"]: row["cents"] for row in store.topic("sums").table().to_pylist() if row["cents"]}
    assert stored_sums == +sums
    assert store.topic("copy").table().sort_by("id").to_pylist() == [sale for sale in sales if sale["cents"] >= 5]


def test_targets_stay_right_through_each_kind_of_statement(spark, store, folder):
    session = spark.newSession()
    register_catalog(session, "shop", path=store.location)
    catch_up(spark, store, folder)
    store.topic("sales").push({"id": 12, "day": 3, "cents": 12})
    session.sql("INSERT INTO shop.sales REPLACE WHERE day = 1 VALUES (4, 1, 40), (5, 1, 1), (6, 1, 6)")
    session.sql("UPDATE shop.sales SET id = id + 1, cents = cents - 4 WHERE day >= 2")
    session.sql("DELETE FROM shop.sales WHERE id = 11")
    catch_up(spark, store, folder)
    assert_targets_match_source(store)

    session.sql("INSERT OVERWRITE shop.sales VALUES (4, 7, 70)")
    catch_up(spark, store, folder)
    assert_targets_match_source(store)


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_queries_killed_inside_the_micro_batch_of_a_correction_are_exact_after_a_restart(spark, store, folder):
    catch_up(spark, store, folder)
    reloaded_rows = [{"id": n, "day": 1, "cents": 50} for n in (5, 6, feed_job.FATAL_ID)]
    corrected_id = store.overwrite_topic("sales", reloaded_rows, "day = 1").id
    command = [sys.executable, "-m", feed_job.__name__, store.location, str(folder)]
    with subprocess.Popen(command, start_new_session=True) as driver:
        try:
            wait_until(lambda: len(list(folder.glob("*.hangs"))) == 2 or driver.poll() is not None, seconds=300)
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
    for name in feed_job.QUERIES:
        planned_end = json.loads((folder / name / "offsets/1").read_text().splitlines()[-1])
        assert planned_end["topics"]["sales"]["id"] == corrected_id
        assert (folder / f"{name}.hangs").exists()
        assert not (folder / name / "commits/1").exists()

    store.delete_rows("sales", "id = 6")
    if not HAS_FULL_AVAILABLE_NOW:  # the first run only repeats the unfinished micro-batch
        catch_up(spark, store, folder)
    catch_up(spark, store, folder)
    assert_targets_match_source(store)
