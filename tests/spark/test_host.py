"""The adapter's Python processes: kills, stuck calls, errors, and sessions that cannot share them."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.errors import AnalysisException, PythonException, StreamingQueryException
from pyspark.sql import functions as f

import jjq
import pyspark_jjq
from tests.support.adapter import ADAPTER_SETTING
from tests.support.brokers import create_token_secret, serving
from tests.support.cluster import wait_until
from tests.support.host_processes import DRIVER, TASK, descendants, hosts, is_running

pytestmark = pytest.mark.spark
COUNT = 3000


def registered(spark):
    session = spark.newSession()
    session.conf.set(ADAPTER_SETTING, True)
    pyspark_jjq.register(session)
    return session


@pytest.fixture
def own(spark):
    session = registered(spark)
    yield session
    for query in session.streams.active:
        query.stop()
    registered(spark)  # a new session has the latest interpreter


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        opened.create_topic("t", schema={"n": int}).push_many([{"n": n} for n in range(COUNT)])
        opened.create_topic("out", schema={"n": int}).push({"n": -1})
        yield opened


def source(session, store):
    return session.readStream.format("jjq").load(store.location, topic="t", startingOffsets="earliest")


def start(frame, store, *, ends=True):
    writer = frame.writeStream.trigger(availableNow=True) if ends else frame.writeStream
    return writer.format("jjq").start(store.location, topic="out", checkpointLocation=str(store.path.parent / "c"))


def written(store):
    return sorted(store.topic("out").read().read_all()["n"].to_pylist())[1:]


def kill(victim, root):
    for pid in hosts(root) if victim == "host" else descendants(root, victim):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def stuck_commit(store, begin):
    """Yield the result of `begin` once its commit has staged the rows, and waits for the lock of the target."""
    directory = store.context.storage.partition_dir(store.topic("out").id, 0)
    before = set(directory.iterdir())
    with next(directory.glob("*lock")).open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        begun = begin()
        wait_until(lambda: set(directory.iterdir()) != before, 120)
        yield begun


@pytest.mark.parametrize("victim", ["host", DRIVER, TASK])
@pytest.mark.parametrize("step", ["idle", "first row", "later row", "commit"])
@pytest.mark.sampled(3)
def test_every_row_is_written_once_after_a_kill(own, store, tmp_path, victim, step):
    root, marker, at = os.getpid(), tmp_path / "killed", {"first row": 0, "later row": COUNT - 1}.get(step)

    @f.udf("long")
    def killing(n):
        if n == at and not marker.exists():
            marker.touch()
            kill(victim, root)
        return n

    own.conf.set("spark.sql.execution.arrow.maxRecordsPerBatch", 10)
    frame = source(own, store) if at is None else source(own, store).select(killing("n").alias("n"))
    if step == "idle":
        own.read.format("jjq").load(store.location, topic="t").collect()
        kill(victim, root)
    if step == "commit":
        with stuck_commit(store, lambda: start(frame, store)) as query:
            kill(victim, root)
    else:
        query = start(frame, store)
    try:
        query.awaitTermination()
    except StreamingQueryException:
        assert (step, victim) in [("commit", DRIVER), ("first row", TASK), ("later row", TASK)]
        assert written(store) == []
        start(frame, store).awaitTermination()
    assert (written(store), marker.exists()) == (list(range(COUNT)), at is not None)


@pytest.mark.exhaustive
def test_a_waiting_stream_survives_the_host_and_the_drivers_child(own, store):
    query = start(source(own, store), store, ends=False)
    for n, victim in enumerate(["host", DRIVER], COUNT):
        query.processAllAvailable()
        kill(victim, os.getpid())
        store.topic("t").push({"n": n})
    query.processAllAvailable()
    assert written(store) == list(range(COUNT + 2))


def test_a_batch_write_says_that_its_outcome_is_unknown(own, store):
    writer = own.range(COUNT).toDF("n").write.format("jjq").mode("append")
    with ThreadPoolExecutor() as pool:
        with stuck_commit(store, lambda: pool.submit(writer.save, store.location, topic="out")) as write:
            kill(DRIVER, os.getpid())
        with pytest.raises(AnalysisException, match="txnAppId"):
            write.result()
    assert written(store) == []


def test_stop_ends_a_stuck_commit(own, store):
    with stuck_commit(store, lambda: start(source(own, store), store)) as query:
        children = descendants(os.getpid(), DRIVER)
        query.stop()
        assert query.exception() is None
        wait_until(lambda: descendants(os.getpid(), DRIVER) < children)
    assert written(store) == []
    start(source(own, store), store).awaitTermination()
    assert written(store) == list(range(COUNT))


def test_cancelling_a_job_ends_a_task_whose_child_is_stuck(own, store):
    frame, tracker = own.read.format("jjq").load(store.location, topic="t"), own.sparkContext.statusTracker()
    frame.collect()
    children = descendants(os.getpid(), TASK)

    def running_tasks():
        return own.sparkContext._jsc.sc().statusTracker().getExecutorInfos()[0].numRunningTasks()

    with ThreadPoolExecutor() as pool:
        try:
            for pid in children:
                os.kill(pid, signal.SIGSTOP)
            read = pool.submit(frame.collect)
            wait_until(lambda: tracker.getActiveJobsIds() and running_tasks())
            own.sparkContext.cancelAllJobs()
            wait_until(lambda: not running_tasks())
        finally:
            for pid in children:
                os.kill(pid, signal.SIGCONT)
        assert "cancel" in str(read.exception())
    wait_until(lambda: not all(map(is_running, children)))


@pytest.mark.parametrize("adapter", [True, False])
@pytest.mark.sampled(1)
def test_errors_are_short_and_keep_their_classes(own, store, tmp_path, adapter):
    def check(kind, name, action):
        with pytest.raises(kind, match=f"jjq.errors.{name}: ") as caught:
            action()
        assert len("".join(traceback.format_exception(caught.value)).splitlines()) < 25
        return caught.value

    own.conf.set(ADAPTER_SETTING, adapter)
    reader = own.read.format("jjq")
    check(AnalysisException, "StoreNotFound", lambda: reader.load(str(tmp_path / "none"), topic="t"))
    error = check(AnalysisException, "TopicNotFound", lambda: reader.load(store.location, topic="none"))
    assert (error.getCondition(), str(error).startswith("jjq.")) == ("PYTHON_DATA_SOURCE_ERROR", adapter)
    store.create_topic("keyed", schema={"n": int}, key="n")
    writer = own.sql("SELECT CAST(NULL AS LONG) AS n FROM range(2000000)").write.format("jjq").mode("append")
    with pytest.raises(PythonException, match=r"jjq\.errors\."):
        writer.save(store.location, topic="keyed")


def test_reads_that_end_early_keep_their_children(own, store):
    store.create_topic("long", schema={"n": int}).push_table(pa.table({"n": range(200_000)}))
    frame, before = own.read.format("jjq").load(store.location, topic="long"), descendants(os.getpid(), TASK)
    seen = set()
    for _ in range(5):
        assert not frame.where("n % 2 = 1").isEmpty()
        assert frame.coalesce(1).agg(f.sum("n")).first()[0] == sum(range(200_000))
        seen |= descendants(os.getpid(), TASK)
    assert len(seen - before) <= 2


def test_register_passes_on_a_token_that_was_set_after_spark_started(own, store, monkeypatch):
    token = create_token_secret(store.path, "reader", read="t")
    with serving(store.path) as served, monkeypatch.context() as patch:
        reader = own.read.format("jjq").options(broker=served.ready["flight"], topic="t")
        with pytest.raises(AnalysisException, match="Unauthorized"):
            reader.load()
        patch.setenv("JJQ_TOKEN", token)
        pyspark_jjq.register(own)
        assert len(reader.load().collect()) == COUNT
        assert "JJQ_TOKEN" not in own.sparkContext.environment
        patch.setitem(own.sparkContext.environment, "JJQ_TOKEN", "expired")  # as spark.executorEnv.JJQ_TOKEN does
        pyspark_jjq.register(own)
        assert len(reader.load().collect()) == COUNT


def test_the_name_of_the_format_has_any_case(own, store):
    frame = own.read.format("JJQ").load(store.location, topic="t").where("n = 1")
    assert (frame.collect(), "PushedFilters: [n" in frame._jdf.queryExecution().toString()) == ([(1,)], True)


def test_only_sessions_with_the_same_environment_share_a_host(spark, own, store, monkeypatch):
    def host_count(session):
        assert len(session.read.format("jjq").load(store.location, topic="t").collect()) == COUNT
        return len(hosts(os.getpid()))

    before = host_count(own)
    assert host_count(registered(spark)) == before
    with monkeypatch.context() as patch:
        patch.setitem(spark.sparkContext.environment, "JJQ_TOKEN", "other")
        assert host_count(registered(spark)) == before + 1
    [other] = (pid for pid in hosts(os.getpid()) if b"JJQ_TOKEN=other" in Path(f"/proc/{pid}/environ").read_bytes())
    os.kill(other, signal.SIGKILL)
    assert host_count(own) == before


def test_the_format_runs_without_a_host_that_cannot_start(spark, own, store, tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ncase "$2" in *jjq*) echo no sockets; exit 1;; esac\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setattr(spark.sparkContext, "pythonExec", str(python))
        session = registered(spark)
        pyspark_jjq.register_catalog(session, path=store.location)
    query = start(source(session, store), store)
    query.awaitTermination()
    assert (written(store), query.lastProgress.sources[0].description.startswith("jjq[")) == (list(range(COUNT)), False)
    with pytest.raises(AnalysisException, match="no sockets"):
        session.table("jjq.t")

    registered(spark)  # an interpreter that is registered again becomes the latest
    unregistered = spark.newSession()
    unregistered.conf.set("spark.sql.catalog.jjq", "jjq.spark.Catalog")
    unregistered.conf.set("spark.sql.catalog.jjq.path", store.location)
    assert unregistered.table("jjq.t").count() == COUNT


@pytest.mark.exhaustive
def test_nothing_outlives_a_killed_jvm(store, tmp_path):
    program = f"""
from pyspark.sql import SparkSession
import pyspark_jjq
spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", False).getOrCreate()
pyspark_jjq.register(spark)
rows = spark.readStream.format("jjq").load({store.location!r}, topic="t", startingOffsets="earliest")
rows.writeStream.format("jjq").start({store.location!r}, topic="out", checkpointLocation="c").awaitTermination()
"""
    (temporary := tmp_path / "t").mkdir()
    variables = os.environ | {"TMPDIR": str(temporary), "SPARK_LOCAL_IP": "127.0.0.1"}
    with contextlib.ExitStack() as stack:

        def begin():
            job = stack.enter_context(subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, env=variables))
            stack.callback(job.kill)
            return job

        with stuck_commit(store, begin) as job:
            pythons = descendants(job.pid, "pyspark_jjq.host")
            assert len(pythons) >= 3
            os.kill(*descendants(job.pid, "SparkSubmit"), signal.SIGKILL)
            wait_until(lambda: not any(map(is_running, pythons)))
    assert list(temporary.glob("jjq-*")) == []
