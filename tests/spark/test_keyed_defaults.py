"""Queries that read a keyed topic with format("jjq") and set no option, and streams that join such a DataFrame."""

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException

from pyspark_jjq.versions import SPARK
from tests.support.spark_format import finish, read, session_of, stored, stream

pytestmark = pytest.mark.spark

WITH_AND_WITHOUT_ADAPTER = [True, pytest.param(False, marks=pytest.mark.exhaustive)]


@pytest.fixture
def customers(store):
    topic = store.create_topic("t", schema={"id": pa.int32(), "name": str}, key="id")
    topic.push_many([{"id": 1, "name": "old"}, {"id": 1, "name": "Ann"}, {"id": 9, "name": "gone"}])
    topic.delete(9)
    return topic


@pytest.fixture
def orders(store):
    topic = store.create_topic("orders", schema={"id": int})
    topic.push({"id": 1})
    return topic


def rows(frame):
    return sorted(map(tuple, frame.collect()))


def run_two_batches(writer, checkpoint, change_topics):
    query = writer.option("checkpointLocation", str(checkpoint)).start()
    try:
        query.processAllAvailable()
        change_topics()
        query.processAllAvailable()
    finally:
        query.stop()


@pytest.mark.parametrize("adapter", WITH_AND_WITHOUT_ADAPTER)
def test_batch_read_and_its_count_give_the_current_rows(spark, store, customers, adapter):
    session = session_of(spark, adapter)
    table = read(session, store)
    assert table.count() == 1
    assert rows(table) == [(1, "Ann")]
    assert read(session, store, startingOffsets="earliest").count() == 4


def test_count_of_a_log_reads_no_rows(spark, store, customers):
    counted = read(session_of(spark, True), store, latestByKey=False).groupBy().count()
    assert rows(counted) == [(4,)]
    assert "BatchScan" not in counted._jdf.queryExecution().executedPlan().toString()


@pytest.mark.parametrize("adapter", WITH_AND_WITHOUT_ADAPTER)
def test_stream_is_refused_until_it_asks_for_the_changes(spark, store, customers, tmp_path, adapter):
    session = session_of(spark, adapter)
    with pytest.raises(StreamingQueryException, match=r"InvalidArgument.*latestByKey"):
        finish(stream(session, store, topic="t").select("id", "name"), store, tmp_path / "checkpoint", key="id")
    finish(stream(session, store, topic="t", latestByKey=False), store, tmp_path / "checkpoint", key="id")
    assert stored(store, latest_by_key=True) == [(1, "Ann")]


def test_each_micro_batch_joins_the_current_rows_and_the_frame_keeps_its_own(spark, store, customers, orders, tmp_path):
    def change_topics():
        store.alter_topic("t", change_columns={"id": pa.int64()}).push({"id": 2, "name": "Bob"})
        customers.delete(1)
        orders.push_many([{"id": 1}, {"id": 2}])

    session = session_of(spark, True)
    table = read(session, store)
    assert rows(table) == [(1, "Ann")]
    fixed_names = read(session, store, liveRead=False).selectExpr("id", "name AS first_name")
    joined = stream(session, store, topic="orders").join(table, "id", "left").join(fixed_names, "id", "left")
    writer = joined.writeStream.format("jjq").options(path=store.location, topic="out")
    run_two_batches(writer, tmp_path / "checkpoint", change_topics)
    assert set(stored(store)) == {(1, "Ann", "Ann"), (1, None, "Ann"), (2, "Bob", None)}


@pytest.mark.core
def test_foreach_batch_keeps_the_first_use_and_its_overwrite_loses_no_later_row(
    spark, store, customers, orders, tmp_path
):
    def change_topics():
        customers.push({"id": 2, "name": "Bob"})
        orders.push({"id": 2})

    def write(batch, batch_id):
        seen.append((rows(batch), rows(table), table.count()))
        if batch_id == 1:
            table.write.format("jjq").mode("overwrite").save(store.location, topic="t")

    seen = []
    session = session_of(spark, True)
    table = read(session, store)
    writer = stream(session, store, topic="orders").join(table, "id").writeStream.foreachBatch(write)
    run_two_batches(writer, tmp_path / "checkpoint", change_topics)
    assert seen == [([(1, "Ann")], [(1, "Ann")], 1), ([(2, "Bob")], [(1, "Ann")], 1)]
    assert rows(table.select("name")) == [("Ann",)]
    assert sorted(stored(store, "t", latest_by_key=True)) == [(1, "Ann"), (2, "Bob")]


@pytest.mark.exhaustive
@pytest.mark.skipif(SPARK < (4, 1), reason="Spark 4.0 plans a Python source again in each micro-batch")
def test_join_without_the_adapter_stops_at_a_changed_table_until_it_is_live(spark, store, customers, orders, tmp_path):
    def change_topics():
        customers.push({"id": 2, "name": "Bob"})
        orders.push({"id": 2})

    session = session_of(spark, False)
    joined = stream(session, store, topic="orders").join(read(session, store), "id")
    writer = joined.writeStream.format("jjq").options(path=store.location, topic="out")
    with pytest.raises(StreamingQueryException, match=r"InvalidArgument.*liveRead"):
        run_two_batches(writer, tmp_path / "checkpoint", change_topics)
    assert stored(store) == [(1, "Ann")]
    joined = stream(session, store, topic="orders").join(read(session, store, liveRead=True), "id")
    finish(joined, store, tmp_path / "checkpoint")
    assert stored(store) == [(1, "Ann"), (2, "Bob")]


@pytest.mark.skipif(SPARK < (4, 1), reason="Spark 4.0 plans a Python source again in each micro-batch")
def test_join_without_the_adapter_stops_at_a_table_that_changed_after_its_planning(
    spark, store, customers, orders, tmp_path
):
    session = session_of(spark, False)
    table = read(session, store)
    table.rdd.getNumPartitions()
    customers.push({"id": 2, "name": "Bob"})
    orders.push({"id": 2})
    with pytest.raises(StreamingQueryException, match=r"InvalidArgument.*liveRead"):
        finish(stream(session, store, topic="orders").join(table, "id"), store, tmp_path / "checkpoint")
    joined = stream(session, store, topic="orders").join(read(session, store, liveRead=True), "id")
    finish(joined, store, tmp_path / "checkpoint")
    assert stored(store) == [(1, "Ann"), (2, "Bob")]
