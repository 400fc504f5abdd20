"""A stream reads only the columns that its query uses, and gives the same rows as one that reads all."""

import os
import random
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyspark
import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import Row
from pyspark.sql import functions as f
from pyspark.sql.streaming import StatefulProcessor

import jjq
import pyspark_jjq
from pyspark_jjq.versions import SPARK
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_10, run_python
from tests.spark.programs import stateful_sums
from tests.spark.programs.real_time_job import SETTINGS, writer_of
from tests.support.adapter import ADAPTER_SETTING
from tests.support.cluster import wait_until

pytestmark = pytest.mark.spark
SETTING = "spark.jjq.pruneStreams"
INNER = pa.struct({"u": pa.int64(), "v": pa.string()})
SCHEMA = pa.schema(
    {
        "id": pa.int64(),
        "k": pa.int64(),
        "at": pa.timestamp("us", "UTC"),
        "a": pa.int64(),
        "text": pa.string(),
        "s": pa.struct({"x": pa.int64(), "inner": INNER, "y": pa.decimal128(20, 2)}),
        "items": pa.list_(INNER),
        "m": pa.map_(pa.string(), pa.int64()),
        "unused": pa.string(),
    }
)
VALUES = [
    "a",
    "text",
    "s",
    "s.x",
    "s.y",
    "s.inner",
    "s.inner.v",
    "s IS NULL",
    "s.inner IS NULL",
    "items.u",
    "m['a']",
    "1",
]
FILTERS = [
    "true",
    "a > 2",
    "s.x < 7",
    "s IS NOT NULL",
    "s.inner.u IS NULL",
    "exists(items, i -> i.u > k)",
    "text < 'w5'",
]


def push(topic, ids):
    rng, start = random.Random(ids[0]), datetime(2026, 1, 1, tzinfo=UTC)

    def maybe(value):
        return value if rng.random() < 0.8 else None

    def inner():
        return maybe({"u": maybe(rng.randrange(9)), "v": maybe(f"v{rng.randrange(9)}")})

    def row(n):
        struct = maybe({"x": maybe(rng.randrange(9)), "inner": inner(), "y": maybe(n)})
        simple = [n, n % 4, start + timedelta(minutes=n), maybe(rng.randrange(9)), maybe(f"w{rng.randrange(9)}")]
        return dict(zip(SCHEMA.names, [*simple, struct, maybe([inner()]), maybe([("a", n)]), "?"], strict=True))

    topic.push_table(pa.Table.from_pylist([row(n) for n in ids], SCHEMA))


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        push(opened.create_topic("t", schema=SCHEMA), range(40))
        yield opened


@pytest.fixture
def own(spark, store):
    session = spark.newSession()
    session.conf.set(ADAPTER_SETTING, True)
    session.conf.set("spark.sql.shuffle.partitions", 1)
    pyspark_jjq.register_catalog(session, path=store.location)
    yield session
    for query in session.streams.active:
        query.stop()


def source(session, store, interface="format", **options):
    reader = session.readStream.options(startingOffsets="earliest", maxOffsetsPerTrigger=25, **options)
    return reader.table("jjq.t") if interface == "catalog" else reader.format("jjq").load(store.location, topic="t")


def columns_read(query):
    return {line.partition("ReadSchema: ")[2].split()[0] for line in plan_of(query) if "ReadSchema: " in line}


def plan_of(query):
    return query._jsq.explainInternal(False).splitlines()


def run(frame, mode="append"):
    """Return the rows of each micro-batch, the observed metrics, and the columns that the scans have read."""
    batches = []
    writer = frame.writeStream.foreachBatch(lambda rows, _: batches.append(sorted(map(repr, rows.collect()))))
    query = writer.outputMode(mode).trigger(availableNow=True).start()
    query.awaitTermination()
    observed = [{name: tuple(row) for name, row in each.observedMetrics.items()} for each in query.recentProgress]
    return batches, observed, columns_read(query)


def values(rng, name="v"):
    fields = ", ".join(f"'{n}', {each}" for n, each in enumerate(rng.sample(VALUES, 2)))
    return f.expr(f"to_json(named_struct({fields}))").alias(name)


def filtered(rows, rng):
    return rows.where(rng.choice(FILTERS))


def union(rows, rng):
    return filtered(rows, rng).select(values(rng)).union(filtered(rows, rng).select(values(rng)))


def self_join(rows, rng):
    return filtered(rows, rng).select("id", values(rng)).join(rows.select("id", values(rng, "w")), "id")


def stream_join(rows, rng):
    left = rows.withWatermark("at", "1 minute").select("k", "at", values(rng))
    other = rows.sparkSession.readStream.table("jjq.t").withWatermark("at", "1 minute")
    right = filtered(other, rng).select(f.col("k").alias("j"), f.col("at").alias("then"), values(rng, "w"))
    return left.join(right, f.expr("k = j AND then BETWEEN at AND at + INTERVAL 5 MINUTES"), "left").select("v", "w")


def windows(rows, rng):
    groups = filtered(rows.withWatermark("at", "1 minute"), rng).groupBy(f.window("at", "10 minutes"))
    return groups.agg(f.max(values(rng)), f.count("s"))


def deduplicated(rows, rng):
    return rows.dropDuplicates(["a", "k"]).select(values(rng))


def observed(rows, rng):
    return filtered(rows.select("a", "s", "text", "items", "m", "k").observe("o", f.sum("s.x")), rng).select(
        values(rng)
    )


def in_pandas(rows, rng):
    def describe(frames):
        return (frame.apply(repr, axis=1).to_frame("v") for frame in frames if len(frame))

    return rows.select("id", "a", values(rng)).mapInPandas(describe, "v string")


def exploded(rows, rng):
    return rows.select("*", f.explode_outer("items").alias("item")).select("item.v", values(rng, "w"))


def with_state(rows, rng):
    if SPARK < (4, 1):
        pytest.skip("transformWithState needs Spark 4.1")

    class Joined(StatefulProcessor):
        def init(self, handle):
            self.seen = handle.getValueState("seen", "seen string")

        def handleInputRows(self, key, rows, timerValues):  # noqa: N803
            self.seen.update(((self.seen.get()[0] if self.seen.exists() else "") + repr(sorted(map(repr, rows))),))
            yield Row(seen=self.seen.get()[0])

        def close(self):
            pass

    provider = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
    rows.sparkSession.conf.set("spark.sql.streaming.stateStore.providerClass", provider)
    groups = rows.select("k", "a", values(rng)).groupBy("k")
    return groups.transformWithState(Joined(), "seen string", outputMode="append", timeMode="none")


QUERIES = [union, self_join, stream_join, windows, deduplicated, observed, in_pandas, exploded, with_state]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("build", QUERIES)
@pytest.mark.parametrize(("interface", "columnar"), [("format", True), ("catalog", True), ("format", False)])
def test_a_generated_query_has_the_same_rows_with_and_without_pruning(own, store, build, interface, columnar):
    own.conf.set("spark.jjq.columnarReads", columnar)
    results = []
    for prunes in (False, True):
        own.conf.set(SETTING, prunes)
        results.append(
            run(build(source(own, store, interface), random.Random(f"{build.__name__}{interface}{columnar}")))
        )
    whole, pruned = results
    assert (any(whole[0]), all("unused" in each for each in whole[2])) == (True, True)
    assert pruned[:2] == whole[:2]
    assert build is deduplicated or not any("unused" in each for each in pruned[2])


@pytest.mark.parametrize("interface", ["format", "catalog"])
@pytest.mark.parametrize(
    ("selected", "read"),
    [
        (["s.inner.v", "a"], "struct<a:bigint,s:struct<inner:struct<v:string>>>"),
        (["s IS NULL"], "struct<s:struct<x:bigint>>"),
        (["1"], "struct<>"),
    ],
)
@pytest.mark.sampled(2)
def test_the_plan_shows_the_fields_that_are_read(own, store, interface, selected, read):
    batches, _, found = run(source(own, store, interface, where="k = 1 OR s.y > 30").selectExpr(*selected))
    expected = own.table("jjq.t").where("k = 1 OR s.y > 30").selectExpr(*selected).collect()
    assert (sorted(row for batch in batches for row in batch), found) == (sorted(map(repr, expected)), {read})


def test_a_plan_that_depends_on_the_time_gets_its_later_columns(own, store):
    def time():
        return datetime.now(UTC)

    for seconds in (4, 16, 64):  # until the first micro-batches end before the switch
        switch, name = time() + timedelta(seconds=seconds), f"q{uuid.uuid4().hex}"
        chosen = f"if(current_timestamp() < timestamp '{switch.isoformat()}', id, k) AS n"
        query = source(own, store).selectExpr("at", chosen).writeStream.format("memory").queryName(name).start()
        query.processAllAvailable()
        if time() < switch:
            break
        query.stop()
    wait_until(lambda: time() > switch, 120)
    push(store.topic("t"), [101])
    query.processAllAvailable()
    assert [row.n for row in own.table(name).orderBy("at").collect()] == [*range(40), 1]


def test_a_wrong_setting_is_refused(own, store):
    own.conf.set(SETTING, "no")
    with pytest.raises(StreamingQueryException, match=SETTING):
        run(source(own, store))


@pytest.mark.skipif(SPARK < (4, 2), reason="real-time mode needs Spark 4.2")
def test_real_time_mode_reads_only_the_used_fields(own, store, tmp_path):
    for name, value in SETTINGS.items():
        own.conf.set(name, value)
    out = store.create_topic("out", schema={"id": int, "v": str})
    query = writer_of(own.readStream.table("jjq.t").select("id", "s.inner.v"), tmp_path / "c").toTable("jjq.out")
    wait_until(lambda: query.awaitTermination(0.1) or out.offsets()[0].end >= 40, 120)
    assert columns_read(query) == {"struct<id:bigint,s:struct<inner:struct<v:string>>>"}
    expected = [row.asDict() for row in own.table("jjq.t").select("id", "s.inner.v").collect()]
    assert out.read(metadata=[]).read_all().to_pylist() == expected


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_stateful_query_continues_from_a_release_and_with_another_select(own, store, tmp_path):
    topic, arguments = store.topic("t"), (store.location, str(tmp_path / "checkpoint"))
    variables = V0_10.environment()
    variables["PYTHONPATH"] += os.pathsep + str(Path(pyspark.__file__).parents[1])  # this run's version of Spark
    with with_earlier_format(store.location):
        run_python(stateful_sums.__file__, *arguments, "id", "k", "a AS amount", env=variables)
    push(topic, range(30, 60))
    stateful_sums.run(own, *arguments, "id", "k", "a AS amount")
    push(topic, range(50, 80))
    stateful_sums.run(own, *arguments, "id", "k", "s.x AS amount")
    first = {row["id"]: row for row in reversed(topic.read().read_all().to_pylist())}
    expected = dict.fromkeys(range(4), 0)
    for n, row in first.items():
        expected[row["k"]] += (row["a"] if n < 60 else (row["s"] or {}).get("x")) or 0
    assert {row["k"]: row["total"] for row in store.topic("sums").table().to_pylist()} == expected
