"""What a stream of a catalog's table adds to the Python source: joins, progress, limits, order and output modes.

tests/compat/test_spark_versions.py repeats these on older versions.
"""

import fcntl
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql.functions import window

import jjq
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.support.adapter import ADAPTER_SETTING


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


@pytest.fixture
def session(spark, store):
    topic = store.create_topic("clicks", schema={"id": int}, partitions=2)
    topic.push_many([{"id": 1}] * 6, partition=0)
    topic.push_many([{"id": 2}] * 2, partition=1)
    own = spark.newSession()
    own.conf.set("spark.sql.shuffle.partitions", 1)
    register_catalog(own, "streams", path=store.location)
    return own


def test_joined_stream_with_options_reports_its_name_and_lag(session, store):
    store.create_topic("names", schema={"id": int, "name": str}, key="id").push({"id": 2, "name": "Ann"})
    clicks = session.readStream.options(maxOffsetsPerTrigger=4, subscriber="join").table("streams.clicks")
    writer = clicks.join(session.table("streams.names"), "id").writeStream.format("memory").queryName("named")
    query = writer.trigger(availableNow=True).start()
    query.awaitTermination()
    assert session.table("named").collect() == [(2, "Ann")] * 2
    sources = [each.sources[0] for each in query.recentProgress]
    assert "streams.clicks" in sources[0].description
    lags = [[each.metrics[f"{kind}OffsetsBehindLatest"] for kind in ("min", "avg", "max")] for each in sources]
    assert lags == [["1", "2.0", "3"], ["0", "0.0", "0"]]


def test_update_mode_needs_a_key(session, store, tmp_path_factory):
    counts = session.readStream.option("maxOffsetsPerTrigger", 4).table("streams.clicks").groupBy("id").count()
    writer = counts.writeStream.outputMode("update").trigger(availableNow=True)
    writer.option("checkpointLocation", str(tmp_path_factory.mktemp("checkpoint")))
    with pytest.raises(StreamingQueryException, match="InvalidArgument"):
        writer.toTable("streams.plain").awaitTermination()
    keyed = store.create_topic("keyed", schema={"id": int, "count": int}, key="id")
    writer.toTable("streams.keyed").awaitTermination()
    assert keyed.table().sort_by("id").to_pydict() == {"id": [1, 2], "count": [6, 2]}


def catch_up(rows, tmp_path, table="out", mode="append"):
    writer = rows.writeStream.outputMode(mode).trigger(availableNow=True)
    query = writer.toTable(f"streams.{table}", checkpointLocation=str(tmp_path / table))
    query.awaitTermination()
    return query


def test_ordered_tables_with_one_watermark_lose_no_rows_across_a_restart(session, store, tmp_path):
    for name, count in (("web", 400), ("app", 40)):
        times = [datetime(2026, 1, 1, tzinfo=UTC) - timedelta(days=30) * n / count for n in range(count)]
        rows = pa.table({"id": [f"{name}{n}" for n in range(count)], "at": times})
        store.create_topic(name, schema=rows.schema).push_table(rows)
    reader = session.readStream.options(maxOffsetsPerTrigger=100, eventTimeOrder="at")
    both = reader.table("streams.app").withWatermark("at", "1 hour").union(reader.table("streams.web"))
    unique, batches, failing = both.dropDuplicates(["id", "at"]), {}, {1}

    def keep(rows, number):
        assert number not in failing, "interrupted"
        batches[number] = rows.collect()

    session.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", False)
    writer = unique.writeStream.foreachBatch(keep).trigger(availableNow=True)
    with pytest.raises(StreamingQueryException, match="interrupted"):
        writer.start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    failing.clear()
    store.topic("app").push({"id": "live", "at": datetime(2026, 6, 1, tzinfo=UTC)})
    writer.start().awaitTermination()
    assert [len(rows) for rows in batches.values()] == [110, 110, 110, 110, 1]


def test_ordered_table_below_its_minimum_is_read_with_the_others(session, store):
    def rows(*days):
        return pa.table({"day": days, "at": [datetime(2026, 1, day, tzinfo=UTC) for day in days]})

    web, app = (store.create_topic(name, schema=rows(1).schema) for name in ("web", "app"))
    app.push_table(rows(1))
    reader = session.readStream.options(minOffsetsPerTrigger=2, maxOffsetsPerTrigger=9, eventTimeOrder="at")
    both = reader.table("streams.app").union(reader.table("streams.web")).withWatermark("at", "1 hour")
    query = both.dropDuplicates().writeStream.format("memory").queryName("days").start()
    try:
        query.processAllAvailable()  # the first micro-batch never waits
        app.push_table(rows(2))
        web.push_table(rows(3, 4))
        query.processAllAvailable()
    finally:
        query.stop()
    assert sorted(row.day for row in session.table("days").collect()) == [1, 2, 3, 4]


def test_table_continues_a_checkpoint_of_the_format_up_to_an_ending(session, store, tmp_path):
    session.conf.set(ADAPTER_SETTING, False)
    catch_up(session.readStream.format("jjq").load(store.location, topic="clicks", startingOffsets="latest"), tmp_path)
    store.topic("clicks").push_many([{"id": n} for n in range(3, 7)], partition=1)
    reader = session.readStream.options(maxOffsetsPerTrigger=2, endingOffsets='{"clicks":{"0":6,"1":5}}')
    query = catch_up(reader.table("streams.clicks"), tmp_path)
    assert [each.numInputRows for each in query.recentProgress] == [2, 1]
    assert store.topic("out").read().read_all()["id"].to_pylist() == [3, 4, 5]


def test_feed_is_a_table_beside_the_current_rows(session, store):
    store.create_topic("t", schema={"id": int, "n": int}, key="id").push_many([{"id": 1, "n": n} for n in (5, 6)])
    assert sorted(session.sql("SELECT n FROM streams.t UNION ALL SELECT -n FROM streams.`t$feed`").collect()) == [
        (-6,),
        (-5,),
        (-5,),
        (6,),
    ]
    feed = session.readStream.table("streams.`t$feed`").select("n", "_change_type", "_offset")
    feed.writeStream.format("memory").queryName("feed").trigger(availableNow=True).start().awaitTermination()
    assert session.table("feed").collect() == [(5, "insert", 0), (5, "update_preimage", 1), (6, "update_postimage", 1)]
    if SPARK >= (4, 2):
        changes = session.sql("SELECT n, _commit_version FROM streams.t CHANGES FROM VERSION 0")
        assert changes.collect() == [(5, 1), (5, 1), (6, 1)]


def test_null_group_in_update_mode_continues_with_a_placeholder(session, store, tmp_path):
    store.topic("clicks").push({"id": None})
    out = store.create_topic("out", schema={"id": int, "count": int}, key="id")
    counts = session.readStream.table("streams.clicks").groupBy("id").count()
    with pytest.raises(StreamingQueryException, match=r"SchemaMismatch.*fillna"):
        catch_up(counts, tmp_path, mode="update")
    catch_up(counts.fillna({"id": -1}), tmp_path, mode="update")
    assert out.table().sort_by("id").to_pydict() == {"id": [-1, 1, 2], "count": [1, 6, 2]}


def test_complete_mode_keeps_a_null_group_in_a_table_without_a_key(session, store, tmp_path):
    counts = session.readStream.option("maxOffsetsPerTrigger", 5).table("streams.clicks").groupBy("id").count()
    for nulls in (1, 2):
        store.topic("clicks").push({"id": None})
        catch_up(counts, tmp_path, mode="complete")
        assert session.table("streams.out").sort("id").collect() == [(None, nulls), (1, 6), (2, 2)]


def test_ending_applies_beside_a_source_of_the_format(session, store, tmp_path):
    """Before 4.2, that source makes Spark replace availableNow with a single micro-batch."""
    session.conf.set(ADAPTER_SETTING, False)
    other = session.readStream.format("jjq").load(store.location, topic="clicks", startingOffsets="earliest")
    ended = session.readStream.option("endingOffsets", '{"clicks":{"0":1,"1":1}}').table("streams.clicks")
    catch_up(ended.union(other.selectExpr("0L")), tmp_path)
    assert sorted(store.topic("out").read().read_all()["id"].to_pylist()) == [0] * 8 + [1, 2]


def test_format_closes_its_windows_with_process_all_available(session, store):
    store.create_topic("t", schema={"at": datetime}).push_many(
        [{"at": datetime(2026, 1, n, tzinfo=UTC)} for n in (1, 5)]
    )
    session.conf.set(ADAPTER_SETTING, False)
    rows = session.readStream.format("jjq").load(store.location, topic="t", startingOffsets="earliest")
    counts = rows.withWatermark("at", "1 hour").groupBy(window("at", "1 day")).count()
    query = counts.writeStream.format("memory").queryName("closed").start()
    query.processAllAvailable()
    query.stop()
    assert session.table("closed").select("count").collect() == [(1,)]


def test_stuck_commit_does_not_stop_another_stream(session, store, tmp_path):
    session.conf.set("spark.jjq.concurrentStreamCalls", 1)
    stuck = store.create_topic("stuck", schema={"id": int})
    stuck.push({"id": 0})
    directory = store.context.storage.partition_dir(stuck.id, 0)
    before, rows = set(directory.iterdir()), session.readStream.table("streams.clicks")
    [lock] = directory.glob("*lock")
    with lock.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        writer = rows.writeStream.trigger(availableNow=True)
        query = writer.toTable("streams.stuck", checkpointLocation=str(tmp_path / "stuck"))
        while set(directory.iterdir()) == before:  # the commit stages its rows, and then waits for the lock
            assert not query.awaitTermination(0.05)
        catch_up(rows, tmp_path)
        assert (len(store.topic("out").read().read_all()), query.isActive) == (8, True)
    query.awaitTermination()
    assert len(stuck.read().read_all()) == 9


@pytest.mark.parametrize("max_bytes", [1, pytest.param(1000, marks=pytest.mark.exhaustive)])
def test_rows_with_arrays_are_all_written_across_arrow_batches(session, store, max_bytes):
    session.conf.set("spark.sql.execution.arrow.maxBytesPerBatch", max_bytes)
    topic = store.create_topic("t", schema={"ids": pa.list_(pa.int64())})
    session.range(0, 100, 1, 1).selectExpr("if(id % 3 = 0, array(id), null) AS ids").writeTo("streams.t").append()
    assert topic.read().read_all()["ids"].to_pylist() == [None if n % 3 else [n] for n in range(100)]
