"""Source options that need a running Spark: new topics, combined limits, subscribers and filters."""

import datetime as dt
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql.streaming import StreamingQuery

import jjq
from tests.spark.programs import program
from tests.support.adapter import USES_ADAPTER, needs_limits, needs_pushed_filters

PUSHDOWN = "spark.sql.python.filterPushdown.enabled"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        yield opened


class Stream:
    """A streaming query that collects its micro-batches in order. `start` restarts it from the same checkpoint."""

    def __init__(self, spark: SparkSession, store: jjq.Store, tmp_path: Path, **options: Any) -> None:
        self.spark, self.store, self.options = spark, store, options
        self.checkpoint = tmp_path / "checkpoint"
        self.batches: list[list[Row]] = []

    def start(self, **trigger: Any) -> StreamingQuery:
        frame = self.spark.readStream.format("jjq").options(**self.options).load(str(self.store.path))
        writer = frame.writeStream.foreachBatch(lambda batch, _: self.batches.append(batch.collect()))
        writer = writer.option("checkpointLocation", str(self.checkpoint))
        return (writer.trigger(**trigger) if trigger else writer).start()

    def run_available(self) -> list[int]:
        """The row count of each non-empty micro-batch in one AvailableNow run."""
        self.batches.clear()
        self.start(availableNow=True).awaitTermination()
        return [len(batch) for batch in self.batches if batch]

    @property
    def read(self) -> list[tuple[str, int]]:
        return sorted((row.topic, row.offset) for batch in self.batches for row in batch)


def lag(store: jjq.Store, name: str) -> int:
    return sum(each.records for each in store.subscriber(name).lag())


def test_a_topic_that_appears_while_a_stream_runs_is_read_from_its_beginning(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    stream = Stream(spark, store, tmp_path, subscribePattern="log-.*", subscriber="query")
    query = stream.start()
    try:
        query.processAllAvailable()
        assert stream.read == []
        for name in ("log-b", "other", "log-a"):
            store.create_topic(name, timestamps="producer" if name == "log-a" else "broker").push_many([b"x", b"y"])
            query.processAllAvailable()
        assert stream.read == [("log-a", 0), ("log-a", 1), ("log-b", 0), ("log-b", 1)]
        kinds = {row.topic: row.timestampType for batch in stream.batches for row in batch}
        assert kinds == {"log-a": 0, "log-b": 1}
        assert [each.name for each in store.subscribers()] == ["query:log-a", "query:log-b"]
        assert [lag(store, each.name) for each in store.subscribers()] == [0, 0]
    finally:
        query.stop()


def test_a_topic_that_appears_while_a_query_is_stopped_is_read_too(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    """The starting offsets name only the original topics. On a restart, the checkpoint overrides them."""
    store.create_topic("log-a").push_many([b"x", b"y"])
    stream = Stream(spark, store, tmp_path, subscribePattern="log-.*", startingOffsets='{"log-a":{"0":1}}')
    assert stream.run_available() == [1]
    store.create_topic("log-b").push_many([b"x", b"y"])
    store.topic("log-a").push(b"z")
    stream.run_available()
    assert stream.read == [("log-a", 2), ("log-b", 0), ("log-b", 1)]


@needs_limits
def test_available_now_ends_with_three_limits_and_advances_its_subscriber(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    topic = store.create_topic("t", partitions=2)
    for p in (0, 1):
        topic.push_many([b"x" * 1000] * 10, partition=p)
    stream = Stream(
        spark,
        store,
        tmp_path,
        subscribe="t",
        startingOffsets="earliest",
        subscriber="query",
        maxOffsetsPerTrigger=8,
        maxBytesPerTrigger=6500,
        minOffsetsPerTrigger=5,
        maxTriggerDelay="1h",
    )
    sizes = stream.run_available()
    assert sum(sizes) == 20
    assert 3 <= max(sizes) <= 6  # the byte limit applies before the row limit
    assert stream.read == sorted(("t", offset) for offset in range(10) for _ in (0, 1))
    assert lag(store, "query") == 0
    topic.push(b"one is fewer than the minimum, and AvailableNow does not wait for more")
    assert lag(store, "query") == 1
    assert stream.run_available() == [1]
    assert lag(store, "query") == 0


def test_a_running_stream_waits_for_its_minimum(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    topic = store.create_topic("t")
    topic.push(b"first")
    stream = Stream(
        spark, store, tmp_path, subscribe="t", startingOffsets="earliest", minOffsetsPerTrigger=3, maxTriggerDelay="1h"
    )
    query = stream.start()
    try:
        query.processAllAvailable()
        for seen, value in ((1, b"a"), (1, b"b"), (4, b"c")):
            topic.push(value)
            query.processAllAvailable()
            assert len(stream.read) == seen
    finally:
        query.stop()


def test_assigned_partitions_are_read_and_no_others(spark: SparkSession, store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=3)
    for p in range(3):
        topic.push_many([b"x"] * (p + 1), partition=p)
    frame = spark.read.format("jjq").option("assign", '{"t":[0,2]}').load(str(store.path))
    assert frame.groupBy("partition").count().orderBy("partition").collect() == [
        Row(partition=0, count=1),
        Row(partition=2, count=3),
    ]


# --- filters


@pytest.fixture
def hours(store: jjq.Store) -> jjq.Topic:
    """Ten hours with one record per minute and one segment per hour."""
    topic = store.create_topic("t", schema=pa.schema([("minute", pa.int64())]), timestamps="producer")
    for hour in range(10):
        minutes = range(hour * 60, hour * 60 + 60)
        at = [dt.datetime(2013, 1, 1, 10, tzinfo=dt.UTC) + dt.timedelta(minutes=i) for i in minutes]
        topic.push_many([{"minute": i} for i in minutes], timestamps=at)
        store.alter_topic("t", segment_bytes=(64 << 20) + hour)  # ends the segment
    return topic


@pytest.fixture
def pushing(spark: SparkSession) -> Iterator[SparkSession]:
    spark.conf.set(PUSHDOWN, "true")
    yield spark
    spark.conf.unset(PUSHDOWN)


def read(spark: SparkSession, store: jjq.Store, **more: Any) -> DataFrame:
    options = {"topic": "t", "metadata": "_topic,_partition,_offset,_timestamp", **more}
    return spark.read.format("jjq").options(**options).load(str(store.path))


def minutes_of(frame: DataFrame) -> list[int]:
    return sorted(row.minute for row in frame.collect())


CONDITIONS = [
    "_timestamp >= '2013-01-01 13:00:00' AND _timestamp < '2013-01-01 14:00:00'",
    "_timestamp BETWEEN '2013-01-01 13:00:00' AND '2013-01-01 13:59:00'",
    "_offset BETWEEN 180 AND 239",
    "_offset >= 180 AND minute < 240 AND _offset < 240",
    "_topic = 't' AND _partition IN (0) AND _offset > 179 AND _offset <= 239",
]


@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.sampled(2)
@needs_pushed_filters
def test_filtered_out_segments_are_not_read(
    pushing: SparkSession, store: jjq.Store, hours: jjq.Topic, condition: str
) -> None:
    """The files of all other hours are removed, so a read that touches one fails."""
    for segment in hours.segments():
        if segment.rows and not 180 <= segment.start < 240:
            Path(segment.path).unlink()
    found = read(pushing, store, pushDownPredicate=True).where(condition)
    assert minutes_of(found) == list(range(180, 240))
    with pytest.raises(Exception, match="DamagedSegment"):
        read(pushing, store, pushDownPredicate=True).where("minute >= 180").collect()


@needs_pushed_filters
def test_column_filters_skip_sealed_files_without_a_match(pushing: SparkSession, store: jjq.Store) -> None:
    topic = store.create_topic("t", schema=pa.schema([("minute", pa.int64()), ("name", pa.string())]))
    for hour in range(3):
        minutes = range(hour * 60, hour * 60 + 60)
        rows = pa.table({"minute": minutes, "name": [f"{hour}-{i}" for i in minutes]})
        topic.push_table(rows, writer_id="fill", batch_id=hour)
    others = [Path(segment.path) for segment in topic.segments() if segment.state == "sealed" and segment.start != 60]
    whole = {path: path.read_bytes() for path in others}
    for path, data in whole.items():  # damages the rows but not the header and footer
        path.write_bytes(data.replace(b"-10", b"-01"))
    for condition in ("minute >= 60 AND minute < 120", "name LIKE '1-%'", "minute IN (61, 62, 400)"):
        found = minutes_of(read(pushing, store, pushDownPredicate=True).where(condition))
        assert found == ([61, 62] if "IN" in condition else list(range(60, 120)))
    with pytest.raises(Exception, match="DamagedSegment"):
        read(pushing, store, pushDownPredicate=True).where("minute % 2 = 0").collect()
    for path, data in whole.items():
        path.write_bytes(data)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("push", [pytest.param(True, marks=needs_pushed_filters), False])
@pytest.mark.parametrize(
    ("condition", "minutes"),
    [
        *((condition, list(range(180, 240))) for condition in CONDITIONS),
        ("_partition <> 0", []),
        ("_topic LIKE 't%' AND _offset IN (3, 5)", [3, 5]),
        ("_offset IS NULL", []),
        ("_timestamp = '2013-01-01 10:01:00'", [1]),
        ("_offset = 7 OR _timestamp = '2013-01-01 10:01:00'", [1, 7]),
    ],
)
def test_rows_are_the_same_whether_filters_are_pushed_or_not(
    pushing: SparkSession, store: jjq.Store, hours: jjq.Topic, condition: str, minutes: list[int], push: bool
) -> None:
    assert minutes_of(read(pushing, store, pushDownPredicate=push).where(condition)) == minutes


def test_dataframe_may_have_many_filters_without_pushdown(
    pushing: SparkSession, store: jjq.Store, hours: jjq.Topic
) -> None:
    frame = read(pushing, store)
    first, second = frame.where("_offset < 3"), frame.where("_offset BETWEEN 5 AND 6")
    assert minutes_of(first.union(second)) == [0, 1, 2, 5, 6]
    assert (minutes_of(first), minutes_of(second), frame.count()) == ([0, 1, 2], [5, 6], 600)


@pytest.mark.xfail(
    not USES_ADAPTER,
    reason="Spark 4.3 keeps one plan of a Python source a load(); once it does not, pushing can be the default",
)
@needs_pushed_filters
def test_one_dataframe_may_have_many_pushed_filters(pushing: SparkSession, store: jjq.Store, hours: jjq.Topic) -> None:
    frame = read(pushing, store, pushDownPredicate=True)
    assert minutes_of(frame.where("_offset < 3").union(frame.where("_offset BETWEEN 5 AND 6"))) == [0, 1, 2, 5, 6]


@needs_pushed_filters
def test_each_pushed_filter_has_a_dataframe_of_its_own(
    pushing: SparkSession, store: jjq.Store, hours: jjq.Topic
) -> None:
    first, second = (
        read(pushing, store, pushDownPredicate=True).where(condition)
        for condition in ("_offset < 3", "_offset BETWEEN 5 AND 6")
    )
    assert minutes_of(first.union(second)) == [0, 1, 2, 5, 6]
    assert (minutes_of(first), minutes_of(second), minutes_of(first)) == ([0, 1, 2], [5, 6], [0, 1, 2])


@pytest.mark.skipif(USES_ADAPTER, reason="the adapter needs no setting to push filters")
@needs_pushed_filters
def test_filters_that_spark_does_not_push_are_not_promised(
    spark: SparkSession, store: jjq.Store, hours: jjq.Topic
) -> None:
    with pytest.raises(Exception, match=PUSHDOWN.replace(".", r"\.")):
        read(spark, store, pushDownPredicate=True).where("_offset < 3").collect()


def test_a_dataframe_is_planned_when_it_is_first_used(spark: SparkSession, store: jjq.Store) -> None:
    topic = store.create_topic("t", schema=pa.schema([("minute", pa.int64())]))
    topic.push({"minute": 1})
    frame = read(spark, store)
    topic.push({"minute": 2})
    assert minutes_of(frame) == [1, 2]
    topic.push({"minute": 3})
    assert minutes_of(frame) == [1, 2]
    assert minutes_of(read(spark, store)) == [1, 2, 3]


@pytest.mark.soak
@needs_limits
def test_each_use_of_kafka_options_warns_once(tmp_path: Path) -> None:
    done = program("kafka_options_job.py", str(tmp_path / "store"), str(tmp_path / "checkpoint"))
    assert done.returncode == 0, done.stderr
    warned = re.findall(r"Kafka client options: (.*)", done.stderr)
    assert sorted(warned) == ["kafka.batch.read", "kafka.batch.write", "kafka.stream.read", "kafka.stream.write"]
