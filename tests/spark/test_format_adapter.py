"""What format("jjq") gains from the adapter, and that it keeps its meaning. These tests run on every Spark version."""

from datetime import UTC, datetime, timedelta

import pytest
from pyspark.errors import PySparkException, StreamingQueryException
from pyspark.sql import functions as f

import jjq
import pyspark_jjq
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq.versions import SPARK
from tests.spark.programs.real_time_job import SETTINGS
from tests.support.adapter import ADAPTER_SETTING
from tests.support.brokers import serving
from tests.support.cluster import wait_until
from tests.support.spark_format import finish, read, session_of, stored, stream

pytestmark = pytest.mark.spark


@pytest.fixture
def own(spark):
    session = session_of(spark, True)
    yield session
    for query in session.streams.active:
        query.stop()


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store") as opened:
        topic = opened.create_topic("t", schema={"n": int, "word": str})
        topic.push_many([{"n": n, "word": word} for n, word in enumerate("aba")])
        yield opened


def rows(frame):
    return sorted(map(tuple, frame.collect()))


def test_update_mode_appends_or_upserts(own, store, tmp_path):
    counts = stream(own, store, topic="t", maxOffsetsPerTrigger=2).groupBy("word").count()
    finish(counts, store, tmp_path / "keyed", "update", key="word")
    assert sorted(stored(store, latest_by_key=True)) == [("a", 2), ("b", 1)]
    plain = counts.selectExpr("word AS key", "string(count) AS value")
    finish(plain, store, tmp_path / "plain", "update", topic="plain")
    assert sorted(stored(store, "plain", metadata=["_key"])) == [(b"1", b"a"), (b"1", b"b"), (b"2", b"a")]


def test_a_pattern_has_limits_and_a_closing_batch(own, store, tmp_path):
    start = datetime(2026, 1, 1, tzinfo=UTC)
    for name, minutes in (("e1", (0, 2, 30)), ("e2", (1, 3))):
        store.create_topic(name, schema={"at": datetime}).push_many(
            [{"at": start + timedelta(minutes=m)} for m in minutes]
        )
    events = stream(own, store, subscribePattern="e.", maxOffsetsPerTrigger=2, eventTimeOrder="at")
    counts = events.withWatermark("at", "1 second").groupBy(f.window("at", "10 minutes")).count().select("count")
    query = finish(counts, store, tmp_path / "checkpoint")
    assert stored(store) == [(4,)]
    assert max(progress.numInputRows for progress in query.recentProgress) <= 3


def test_a_stream_starts_at_the_earliest_record_by_default(own, store, tmp_path):
    source = own.readStream.format("jjq").load(store.location, topic="t")
    finish(source, store, tmp_path / "checkpoint")
    store.topic("t").push({"n": 3, "word": "c"})
    finish(source, store, tmp_path / "checkpoint")
    assert stored(store) == [(0, "a"), (1, "b"), (2, "a"), (3, "c")]


@pytest.mark.parametrize(
    "order", [(True, False, True), pytest.param((False, True, False), marks=pytest.mark.exhaustive)]
)
def test_a_checkpoint_moves_in_both_directions(spark, store, tmp_path, order):
    checkpoint = tmp_path / "checkpoint"
    for n, adapter in enumerate(order, 3):
        store.topic("t").push({"n": n})
        source = stream(session_of(spark, adapter), store, topic="t", columns="n")
        query = source.writeStream.format("jjq").start(store.location, topic="out", checkpointLocation=str(checkpoint))
        query.processAllAvailable()
        query.stop()
        assert query.lastProgress.sources[0].description.startswith("jjq[") == adapter
        last = max((file.name for file in (checkpoint / "commits").glob("[0-9]*")), key=int)
        for name in (last, f".{last}.crc"):  # the next run repeats this micro-batch
            (checkpoint / "commits" / name).unlink(missing_ok=True)
    assert stored(store) == [(n,) for n in range(6)]


def test_queries_are_pruned_and_see_the_rows_of_the_first_use(own, store):
    frame, live = read(own, store), read(own, store, liveRead=True).select("n")
    store.topic("t").push({"n": 3, "word": "c"})
    late = frame.where("n > 1").select("n")
    assert (rows(late), live.count()) == ([(2,), (3,)], 4)
    plan = late._jdf.queryExecution().executedPlan().toString()
    assert ("PushedFilters: [n IS NOT NULL, n > 1]" in plan, "ColumnarToRow" in plan, "word" in plan) == (
        True,
        True,
        False,
    )
    store.topic("t").push({"n": 4, "word": "d"})
    assert (frame.count(), frame.agg(f.max("n")).first()[0], len(frame.collect()), live.count()) == (4, 3, 4, 5)
    store.overwrite_topic("t", store.topic("t").read().read_all().slice(4))
    assert rows(frame.where("n > 2").select("word")) == [("c",)]


def test_two_reads_keep_their_options_and_their_rows(own, store):
    before = read(own, store)
    before.count()
    store.topic("t").push({"n": 3, "word": "a"})
    frames = before, read(own, store), read(own, store, where="n = 1"), read(own, store, endingOffsets='{"t":{"0":1}}')
    first, *others = (frame.groupBy("word").count() for frame in frames)
    for other in others:
        first = first.union(other)
    assert rows(first) == [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 1), ("b", 1)]


def test_a_small_topic_is_broadcast(own, store):
    joined = own.range(10**9).join(read(own, store), f.col("id") == f.col("n"))
    assert "BroadcastHashJoin" in joined._jdf.queryExecution().executedPlan().toString()


@pytest.mark.parametrize("key", [None, "n"])
@pytest.mark.sampled(1)
def test_an_overwrite_does_not_undo_a_write_after_the_first_use(own, store, key):
    def overwrite(frame):
        frame.selectExpr("n", "upper(word) AS word").write.format("jjq").mode("overwrite").save(
            store.location, topic="u"
        )

    topic = store.create_topic("u", schema={"n": int, "word": str}, key=key)
    topic.push({"n": 1, "word": "a"})
    frame = read(own, store, topic="u", latestByKey=bool(key))
    frame.count()
    topic.push({"n": 1, "word": "b"})
    with pytest.raises(Exception, match="CommitConflict"):
        overwrite(frame)
    overwrite(read(own, store, topic="u", latestByKey=bool(key)))
    assert stored(store, "u", latest_by_key=bool(key)) == [(1, "A"), (1, "B")][bool(key) :]


def test_plans_have_no_token(own, store):
    secret, _ = TokenFile(store.path / "tokens.json").create("spark", admin=("*",))
    with serving(store.path, "--no-http") as broker:
        frame = own.read.format("jjq").load(broker=broker.flight, token=secret, topic="t").where("n = 1")
        assert rows(frame) == [(1, "b")]
        frame.write.format("jjq").mode("append").save(broker=broker.flight, token=secret, topic="out")
    plans = own._jsparkSession.sharedState().statusStore().executionsList()
    plans = [plans.apply(plans.size() - back).physicalPlanDescription() for back in (1, 2)]
    assert "AppendData" in plans[0]
    assert secret not in "".join([*plans, frame._jdf.queryExecution().toString()])


def test_the_setting_turns_the_adapter_off(spark, store, tmp_path):
    counts = stream(session_of(spark, False), store, topic="t").groupBy("word").count()
    with pytest.raises(PySparkException, match="does not support Update mode"):
        finish(counts, store, tmp_path / "checkpoint", "update")
    with pytest.raises(PySparkException, match=ADAPTER_SETTING):
        read(session_of(spark, "no"), store).collect()


@pytest.mark.skipif(SPARK < (4, 2), reason="real-time mode needs Spark 4.2")
def test_real_time_mode_reads_one_topic_and_creates_its_target(spark, store, tmp_path):
    def start(name, **options):
        writer = stream(session, store, columns="word", **options).writeStream.format("jjq").outputMode("update")
        writer = writer.trigger(realTime="1 second").option("asyncProgressTrackingEnabled", False)
        return writer.start(store.location, topic="out", checkpointLocation=str(tmp_path / name))

    session = session_of(spark, True, **SETTINGS)
    with pytest.raises(StreamingQueryException, match="InvalidArgument"):
        start("pattern", subscribePattern="t").awaitTermination(100)
    query = start("one", topic="t")
    try:
        wait_until(lambda: query.awaitTermination(0.1) or (query.lastProgress and len(stored(store)) >= 3), 200)
    finally:
        query.stop()
    assert stored(store) == [("a",), ("b",), ("a",)]


def test_the_catalog_appends_in_update_mode_unless_it_would_keep_old_results(own, store, tmp_path):
    def to_table(frame, name):
        writer = frame.writeStream.outputMode("update").trigger(availableNow=True)
        writer.toTable(f"jjq.{name}", checkpointLocation=str(tmp_path / name)).awaitTermination()

    pyspark_jjq.register_catalog(own, path=store.location)
    store.create_topic("plain")
    source = own.readStream.table("jjq.t")
    counts = source.groupBy("word").count()
    to_table(counts.selectExpr("word AS key", "string(count) AS value"), "plain")
    to_table(source.select("n"), "stateless")
    assert (sorted(stored(store, "plain")), stored(store, "stateless")) == ([(b"1",), (b"2",)], [(0,), (1,), (2,)])
    with pytest.raises(StreamingQueryException, match="InvalidArgument"):
        to_table(counts, "typed")
