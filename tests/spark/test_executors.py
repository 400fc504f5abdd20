"""jjq on a cluster with two executor processes. The tests share one application, and the last ones kill executors."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.config import DAY_US
from tests.spark.programs import merge_job, rewrite_job, shared_job
from tests.spark.programs.rewrite_job import DAYS, EXPECTED, STATEMENTS
from tests.support.brokers import serving
from tests.support.cold import maintain_at
from tests.support.kept_segments import load
from tests.support.shared import Shared, values
from tests.support.spark_applications import cluster_application
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier

pytestmark = pytest.mark.timeout(900)

CANCELLED = [("hang", "DELETE FROM jjq.t WHERE n = 7"), ("hang", "UPDATE jjq.t SET n = 0 WHERE n = 7")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    rewrite_job.install_faults(folder)
    with cluster_application(folder) as application:
        yield application


@pytest.mark.parametrize("adapter", [True, pytest.param(False, marks=pytest.mark.exhaustive)], ids=["adapter", "plain"])
def test_executors_with_their_own_directories_write_once_over_few_connections(
    cluster, database, bucket, tmp_path, adapter
):
    # The later tasks with large records upload files, and the others send their rows to the driver.
    large_count = by_tier(default=150, full=350)
    records = [b"%03d" % n + bytes(100_000 if n < large_count else 1000) for n in range(large_count + 50)]
    with Shared(database, bucket) as shared:
        with shared.open() as store:
            store.create_topic("in").push_many(records[:large_count])  # an object
            store.topic("in").push_many(records[large_count:])  # an inline row
        database.sql(f"ALTER DATABASE {database.name} CONNECTION LIMIT 8")  # for 20 or 40 tasks per micro-batch
        url = shared.url.replace("@", ":s3cret@")
        seen = cluster.run(shared_job.copy_and_repeat, url, tmp_path / "checkpoint", adapter)
        database.sql(f"ALTER DATABASE {database.name} CONNECTION LIMIT -1")  # the application keeps its connections
        store = shared.open()
        assert len(seen["executors"]) == 2
        assert all(seen["driver"].isdisjoint(each) for each in seen["executors"])
        assert sorted(values(store.topic("out"))) == records
        assert store.verify().ok
        assert shared.sql("SELECT key FROM uploads WHERE state = 'pending'") == []
    assert "Physical Plan" in seen["plans"]
    assert "s3cret" not in seen["plans"]
    files = [path for folder in (tmp_path, cluster.folder) for path in folder.rglob("*") if path.is_file()]
    assert not any(b"s3cret" in path.read_bytes() for path in files)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("access", ["broker", "url"])
def test_tasks_rewrite_through_every_kind_of_access(cluster, tmp_path, request, access):
    with contextlib.ExitStack() as stack:
        if access == "broker":
            address = stack.enter_context(serving(tmp_path / "store", "--no-http")).flight
            store = stack.enter_context(jjq.connect(address))
        else:
            address = request.getfixturevalue("shared").url
            store = stack.enter_context(jjq.open(address))
        rewrite_job.assert_tasks_rewrite(cluster, store, {access: address})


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


def test_killed_and_cancelled_tasks_leave_the_table_right_and_no_files(cluster, tmp_path):
    faults = ["kill-python", "kill-executor", None, "kill-python"]
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        load(store, DAYS)
        steps = [*CANCELLED, *zip(faults, STATEMENTS, strict=True)]
        with producer_and_maintenance(store) as pushed_rows:
            outcomes = cluster.run(rewrite_job.run_steps, {"path": store.location}, steps)
        assert ["SPARK_JOB_CANCELLED" in error for error, _ in outcomes[:2]] == [True, True]
        assert [(error, count >= DAYS - 1) for error, count in outcomes[2:]] == [(None, True)] * 4
        assert {path.stem for path in cluster.folder.glob("faults/*.claimed")} == {"kill-python", "kill-executor"}
        rows = [tuple(row.values()) for row in store.topic("t").read().read_all().to_pylist()]
        assert sorted(rows, key=lambda row: row[0]) == EXPECTED + pushed_rows
        assert "drafts" not in store.topic("t").describe()
        store.erase_replaced("t")
        for days in (8, 9):
            maintain_at(store.location, now_us() + days * DAY_US)
        assert len(list(store.path.rglob("*.arrow"))) == sum(bool(each.rows) for each in store.topic("t").segments())
        assert_intact(store)


@pytest.mark.exhaustive
def test_merge_computes_its_source_again_after_the_executors_are_killed(cluster, store, tmp_path):
    merge_job.assert_merges_read_only_their_keys(cluster, store)
    assert (tmp_path / "killed").exists()
