"""Real-time mode in Spark. tests/connector/test_real_time.py has the cases that need no JVM."""

import contextlib
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException

import jjq
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.spark.programs.real_time_job import SETTINGS, writer_of
from tests.support.brokers import create_token_secret, serving
from tests.support.cluster import wait_until
from tests.support.host_processes import DRIVER, TASK, descendants, is_running
from tests.support.spark_catalog import await_rows
from tests.support.spark_types import NESTED, VALUES, draw

pytestmark = pytest.mark.skipif(SPARK < (4, 2), reason="real-time mode needs Spark 4.2")


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


@pytest.fixture
def session(spark, store):
    own = spark.newSession()
    for name, value in SETTINGS.items():
        own.conf.set(name, value)
    register_catalog(own, path=store.location)
    yield own
    for query in own.streams.active:
        query.stop()


@pytest.fixture
def checkpoint(tmp_path_factory):
    return tmp_path_factory.mktemp("checkpoint")


def push(topic, numbers):
    topic.push_table(pa.table({"id": numbers}), key="id")


def ids(store):
    return sorted(store.topic("out").read().read_all()["id"].to_pylist())


def await_checkpoint(query):
    before = len(query.recentProgress)
    wait_until(lambda: query.awaitTermination(0.1) or len(query.recentProgress) > before)


def test_a_new_query_survives_the_drivers_child(session, store, checkpoint):
    push(topic := store.create_topic("t", schema={"id": int}), [1])
    query = writer_of(session.readStream.table("jjq.t"), checkpoint).toTable("jjq.out")
    await_rows(query, store, 1)
    for pid in descendants(os.getpid(), DRIVER):
        os.kill(pid, signal.SIGKILL)
    for _ in range(2):
        await_checkpoint(query)
    push(topic, [2])
    await_rows(query, store, 2)
    assert ids(store) == [1, 2]


def test_one_checkpoint_alternates_between_the_modes(session, store, checkpoint):
    topic = store.create_topic("t", schema={"id": int}, partitions=3)
    rows = session.readStream.options(where="id >= 10", minPartitions=2, subscriber="s").table("jjq.t")
    catching_up = writer_of(rows, checkpoint).outputMode("append").trigger(availableNow=True)
    push(topic, range(100))
    catching_up.toTable("jjq.out").awaitTermination()
    earlier = descendants(os.getpid(), TASK)  # idle after the micro-batches
    query = writer_of(rows, checkpoint).toTable("jjq.out")
    push(topic, range(100, 200))
    await_rows(query, store, 190)
    children = descendants(os.getpid(), TASK) - earlier
    await_checkpoint(query)
    push(store.alter_topic("t", partitions=24), range(200, 300))
    await_rows(query, store, 290)
    await_checkpoint(query)
    wait_until(lambda: sum(store.subscriber("s").positions().values()) == 300)
    assert descendants(os.getpid(), TASK) - earlier <= children
    query.stop()
    wait_until(lambda: descendants(os.getpid(), TASK) <= earlier)  # Spark cancels tasks asynchronously
    push(topic, range(300, 400))
    catching_up.toTable("jjq.out").awaitTermination()
    assert ids(store) == list(range(10, 400))


@pytest.mark.exhaustive
def test_backlog_over_several_batches_is_copied_once(session, store, checkpoint):
    push(store.create_topic("t", schema={"id": int}, partitions=3), range(3_000_000))
    query = writer_of(session.readStream.table("jjq.t"), checkpoint, "200 milliseconds").toTable("jjq.out")
    await_rows(query, store, 3_000_000)
    assert sum(each.numInputRows > 0 for each in query.recentProgress) > 1
    assert ids(store) == list(range(3_000_000))


def test_every_type_reaches_a_keyed_table_through_a_broker(session, tmp_path_factory, checkpoint):
    path, rng = tmp_path_factory.mktemp("broker") / "store", random.Random(1)
    token = create_token_secret(path, "spark", read="*", write="*", admin="*")
    columns = {f"c{n}": pa.array([draw(k, rng) for _ in range(50)], k) for n, k in enumerate([*VALUES, *NESTED])}
    table = pa.table({"id": range(50), **columns})
    with serving(path) as served, jjq.open(path, maintenance=False) as store:
        topic, out = (store.create_topic(name, schema=table.schema, key="id", partitions=2) for name in ("t", "out"))
        register_catalog(session, broker=served.flight, token=token)
        query = writer_of(session.readStream.table("jjq.changes.t"), checkpoint).toTable("jjq.out")
        topic.push_table(table)
        topic.delete_many(range(5))
        await_rows(query, store, 55)
        for pid in descendants(os.getpid(), TASK):
            for file in Path("/proc").glob(f"{pid}/[ce][mn][dv]*"):  # cmdline and environ
                assert token.encode() not in file.read_bytes()
        query.stop()
        assert repr(out.table().sort_by("id").to_pylist()) == repr(topic.table().sort_by("id").to_pylist())


def test_errors_stop_the_query_before_its_batch_ends(session, store, checkpoint):
    topic = store.create_topic("t", schema={"id": int})
    store.create_topic("out", schema={"id": int}, key="id")
    rows, earlier = session.readStream.table("jjq.t"), descendants(os.getpid(), TASK)
    topic.push_many([{"id": None}, {"id": 1}])
    with pytest.raises(StreamingQueryException, match=r"InvalidArgument|SchemaMismatch"):
        writer_of(rows, checkpoint, "1 hour").toTable("jjq.out").awaitTermination(60)
    query = writer_of(rows.where("id > 0").selectExpr("_offset AS id"), checkpoint, "1 hour").toTable("jjq.out")
    await_rows(query, store, 1)
    store.delete_topic("t")
    with pytest.raises(StreamingQueryException, match="DataLoss"):
        query.awaitTermination(60)
    assert ids(store) == [1]
    wait_until(lambda: descendants(os.getpid(), TASK) <= earlier)


def test_aggregate_needs_a_keyed_table(session, store, checkpoint):
    push(store.create_topic("t", schema={"id": int}), [1, 1, 2])
    session.conf.set("spark.sql.shuffle.partitions", 1)
    writer = writer_of(session.readStream.table("jjq.t").groupBy("id").count(), checkpoint)
    with pytest.raises(StreamingQueryException, match="InvalidArgument"):
        writer.toTable("jjq.plain").awaitTermination(60)
    out = store.create_topic("out", schema={"id": int, "count": int}, key="id")
    query = writer.toTable("jjq.out")
    wait_until(lambda: query.awaitTermination(0.1) or out.table().sort_by("id")["count"].to_pylist() == [2, 1])


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_no_row_is_lost_when_a_child_an_executor_and_the_driver_are_killed(store, checkpoint, spark_home):
    topic, sent = store.create_topic("t", schema={"id": int}, partitions=3), []
    store.create_topic("out", schema={"id": int})
    push(topic, [-1])

    def send():
        sent.extend(range(len(sent), len(sent) + 1000))
        push(topic, sent[-1000:])

    def await_all():
        send()
        wait_until(lambda: driver.poll() is not None or set(ids(store)) >= set(sent))
        assert set(ids(store)) == set(sent)

    def kill(pid):
        children = descendants(driver.pid, TASK)
        send()
        os.kill(pid, signal.SIGKILL)
        send()
        wait_until(lambda: not any(map(is_running, children)))

    @contextlib.contextmanager
    def running(master):
        job = Path(__file__).with_name("programs") / "real_time_job.py"
        command = [spark_home / "bin" / "spark-submit", "--master", master, job, store.location, checkpoint]
        variables = os.environ | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
        with subprocess.Popen(command, env=variables, cwd=checkpoint.parent, process_group=0) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    with running("local-cluster[1,1,1024]") as driver:
        wait_until(lambda: driver.poll() is not None or descendants(driver.pid, TASK))
        await_all()
        for command, index in ((TASK, 0), (TASK, 1), ("CoarseGrainedExecutorBackend", 0)):
            kill(sorted(descendants(driver.pid, command))[index])
            await_all()
        kill(driver.pid)
    send()
    with running("local[1]") as driver:  # no batch has ended, and "latest" has moved
        await_all()


def test_micro_batches_resume_after_real_time_mode_discarded_an_unfinished_one(session, store, checkpoint):
    topic = store.create_topic("t", schema={"id": int})
    rows = session.readStream.table("jjq.t")
    catching_up = writer_of(rows, checkpoint).outputMode("append").trigger(availableNow=True)
    for n in (0, 1):
        push(topic, [n])
        catching_up.toTable("jjq.out").awaitTermination()
    for file in checkpoint.glob("commits/*1*"):
        file.unlink()
    earlier = descendants(os.getpid(), TASK)
    query = writer_of(rows, checkpoint, "1 hour").toTable("jjq.out")
    await_rows(query, store, 3)
    query.stop()
    wait_until(lambda: descendants(os.getpid(), TASK) <= earlier)
    push(topic, [2])
    catching_up.toTable("jjq.out").awaitTermination()
    assert ids(store) == [0, 1, 1, 1, 2]


def test_settings_of_the_mode_allow_stateful_micro_batches(session, store, checkpoint):
    push(store.create_topic("t", schema={"id": int}), [1, 1, 2])
    writer = writer_of(session.readStream.table("jjq.t").distinct(), checkpoint).outputMode("append")
    writer.trigger(availableNow=True).toTable("jjq.out").awaitTermination()
    assert ids(store) == [1, 2]
