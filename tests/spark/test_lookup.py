"""`lookup` gives the rows of Spark's own join. tests/compat repeats this file on the older versions of Spark."""

import os
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest
from pyspark.ml.linalg import Vectors
from pyspark.sql import functions

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.system import platform
from pyspark_jjq import lookup, register_catalog
from pyspark_jjq.schemas import topic_schema
from pyspark_jjq.versions import SPARK
from tests.support.brokers import serving
from tests.support.spark_programs import store
from tests.support.spark_types import NESTED, VALUES, draw, read

__all__ = ["store"]

# In New York, the first two are the same time on the clock.
INSTANTS = ["2024-11-03 05:30:00Z", "2024-11-03 06:30:00Z", "2024-01-01 05:00:00Z", "9999-01-01 00:00:00.000001Z"]
CLOCK_TIMES = ["2024-11-03 01:30:00", "2024-01-01 00:00:00", "1500-01-01 00:00:00.5"]
NUMBERS = ["1", "257", "1.5", "4294967297", "9007199254740992", "9007199254740993"]


@pytest.fixture(autouse=True)
def settings(spark):
    changes = {
        "spark.sql.session.timeZone": "America/New_York",
        "spark.sql.execution.arrow.maxRecordsPerBatch": "50",
        "spark.sql.shuffle.partitions": "2",
    }
    earlier = {name: spark.conf.get(name) for name in changes}
    for name, value in changes.items():
        spark.conf.set(name, value)
    yield
    for query in spark.streams.active:
        query.stop()
    for name, value in earlier.items():
        spark.conf.set(name, value)


@pytest.fixture
def users(store):
    topic = store.create_topic("users", schema={"id": int, "name": str}, key="id", partitions=2)
    topic.push_many([{"id": 1, "name": "Ann"}, {"id": 2, "name": "Bob"}])
    return topic


def rows(frame):
    return sorted(map(tuple, frame.collect()), key=str)


def as_json(frame):
    """The JVM formats the rows, so that no conversion to Python can hide a difference."""
    formats = {"timestampFormat": "yyyy-MM-dd HH:mm:ss.SSSSSSXXXXX", "timestampNTZFormat": "yyyy-MM-dd HH:mm:ss.SSSSSS"}
    return rows(frame.select(functions.to_json(functions.struct("*"), formats)))


def save(frame, store):
    frame.write.format("jjq").mode("append").save(store.location, topic="t", key="id")


def stream(spark, store, topic):
    return spark.readStream.format("jjq").load(store.location, topic=topic, startingOffsets="earliest")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["left", "inner"])
def test_generated_rows_equal_the_join(spark, store, how):
    rng = random.Random(how)
    orgs = ["", "a", "a,1", "é\\"]
    ids = [*range(-3, 9), 2**53, 2**53 + 1, 2**63 - 1]
    value_types = {f"c{number}": data_type for number, data_type in enumerate([*VALUES, *NESTED])}
    schema = pa.schema({"org": pa.string(), "id": pa.int64(), **value_types})
    topic = store.create_topic("t", schema=schema, key=["org", "id"], partitions=3)
    for _ in range(2):
        store.maintain()
        keys = [{"org": rng.choice(orgs), "id": rng.choice(ids)} for _ in range(40)]
        changes = [key | {name: draw(data_type, rng) for name, data_type in value_types.items()} for key in keys]
        topic.push_table(pa.Table.from_pylist(changes, schema))
        topic.delete_many(keys[:5])
    clicks = [{"org": rng.choice([*orgs, None]), "id": rng.choice([*ids, None]), "click": n} for n in range(300)]
    frame = spark.createDataFrame(pa.Table.from_pylist(clicks))
    joined = frame.join(read(spark, store, latestByKey=True), ["org", "id"], how)
    enriched = lookup(frame, "t", ["id", "org"], how=how, path=store.path)
    assert enriched.schema == joined.schema
    expected = as_json(joined)
    assert len(expected) > 100
    assert as_json(enriched) == expected


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("key_type", "frame_types", "texts"),
    [
        ("int", ["tinyint", "bigint", "decimal(20,1)"], NUMBERS),
        ("bigint", ["int", "bigint", "string"], ["1", "01", *NUMBERS[3:]]),
        ("decimal(5,2)", ["bigint", "decimal(30,10)"], [*NUMBERS, "1.501", "0"]),
        ("timestamp", ["timestamp", "timestamp_ntz", "date", "string"], INSTANTS + CLOCK_TIMES),
        ("timestamp_ntz", ["timestamp", "timestamp_ntz", "date"], INSTANTS + CLOCK_TIMES),
        ("date", ["timestamp", "timestamp_ntz", "date"], INSTANTS + CLOCK_TIMES),
        ("string", ["binary"], ["", "é", "NaN"]),
        ("binary", ["binary", "string"], ["", "é"]),
        ("boolean", ["boolean"], ["true", "false"]),
        ("interval second", ["interval second"], ["1.000001", "-5"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_keys_of_other_types_match_as_in_the_join(spark, store, key_type, frame_types, texts):
    source = spark.createDataFrame(pa.table({"text": [*texts, None]})).coalesce(1)
    keys = source.selectExpr(f"try_cast(text AS {key_type}) AS id").dropna().distinct()
    table = keys.selectExpr("id", "xxhash64(id) AS hash")
    save(table, store)
    for frame_type in frame_types:
        frame = source.selectExpr("text", f"try_cast(text AS {frame_type}) AS k")
        expected = rows(frame.join(table, functions.expr("k = id"), "left").select("text", "hash"))
        assert any(key_hash for _, key_hash in expected)
        assert rows(lookup(frame, "t", {"k": "id"}, path=store.path).select("text", "hash")) == expected, frame_type


def test_user_defined_type_is_kept_or_refused(spark, store):
    vector = Vectors.dense(1.5, 2)
    save(spark.createDataFrame([(1, vector)], ["id", "vector"]), store)
    if SPARK < (4, 1):
        with pytest.raises(jjq.SchemaMismatch):
            lookup(spark.range(2), "t", "id", path=store.path)
    else:
        assert rows(lookup(spark.range(2), "t", "id", path=store.path)) == [(0, None), (1, vector)]


def test_struct_key_and_sparks_own_types(spark, store):
    table = spark.range(1).selectExpr(
        "named_struct('a', 1, 'b', named_struct('c', 'x')) AS id",
        "parse_json('[1]') AS `a.variant`",
        "map(array(1), 9007199254740993, array(2), NULL) AS is_found",
        "collate('x', 'UTF8_LCASE') AS word",
        "INTERVAL 3 DAYS AS wait",
        "TIMESTAMP '9999-01-01' AS until",
    )
    save(table, store)
    frame = spark.range(3).selectExpr("struct(struct(nullif(id, 0), struct('x')) AS key) AS event")
    enriched = lookup(frame, "t", {"event.key": "id"}, how="inner", path=store.path).drop("event")
    assert enriched.dtypes == table.drop("id").dtypes
    as_text = functions.struct("*").cast("string")  # JSON cannot show the map's keys
    assert rows(enriched.select(as_text)) == rows(table.drop("id").select(as_text))


def test_char_keys_ignore_padding(spark, store):
    register_catalog(spark, "shop", path=store.path)
    spark.sql("CREATE TABLE shop.t (id CHAR(3), n INT) TBLPROPERTIES (key = 'id')")
    spark.sql("CREATE TABLE shop.clicks (id CHAR(5))")
    store.topic("t").push_many([{"id": "a  ", "n": 1}, {"id": "abc", "n": 2}])
    store.topic("clicks").push_many([{"id": "a    "}, {"id": "abcd "}])
    enriched = lookup(spark.table("shop.clicks"), "t", "id", path=store.path)
    assert rows(enriched) == [("a    ", 1), ("abcd ", None)]


def test_result_can_be_the_source_of_a_merge(spark, store, users):
    register_catalog(spark, "shop", path=store.path)
    enriched = lookup(spark.range(2), "users", "id", path=store.path)
    spark.sql("MERGE INTO shop.users t USING {source} s ON t.name = s.name WHEN MATCHED THEN DELETE", source=enriched)
    assert store.topic("users").table()["name"].to_pylist() == ["Bob"]


def test_null_and_malformed_keys_have_no_match(spark, store, users):
    frame = spark.sql("SELECT *, NULL AS nothing FROM VALUES ('1'), ('x') AS t(`user.id`)")
    assert rows(lookup(frame, "users", {"nothing": "id"}, how="inner", path=store.path)) == []
    assert rows(lookup(frame, "users", {"user.id": "id"}, columns=[], how="inner", path=store.path)) == [("1", None)]


def test_plan_has_one_lookup_after_the_frames_filters_and_no_shuffle(spark, store, users, capsys):
    enriched = lookup(spark.range(9), "users", "id", how="inner", path=store.path).where("name > 'A' AND id > 1")
    enriched.explain()
    plan = capsys.readouterr().out
    assert plan.count("jjq_lookup") == 1
    assert plan.index("jjq_lookup") < plan.index("> 1)")
    assert "Exchange" not in plan
    assert rows(enriched) == [(2, "Bob")]


def test_new_lookup_ignores_the_cache_of_an_earlier_one(spark, store, users):
    cached = lookup(spark.range(1, 2), "users", "id", path=store.path).cache()
    assert rows(cached) == [(1, "Ann")]
    users.push({"id": 1, "name": "Anna"})
    assert rows(lookup(spark.range(1, 2), "users", "id", path=store.path)) == [(1, "Anna")]
    cached.unpersist()


@pytest.mark.parametrize(
    ("selected", "arguments", "error"),
    [
        ("1 AS id", {"topic": "flights"}, jjq.InvalidArgument),
        ("1 AS id", {"topic": "missing"}, jjq.TopicNotFound),
        ("1 AS id", {"how": "right"}, jjq.InvalidArgument),
        ("1 AS other", {}, jjq.InvalidArgument),
        ("1 AS id, 2 AS id", {}, jjq.InvalidArgument),
        ("1 AS id, 2 AS Name", {}, jjq.InvalidArgument),
        ("1D AS id", {}, jjq.SchemaMismatch),
    ],
)
def test_mistakes_are_refused_by_the_call(spark, store, users, selected, arguments, error):
    with pytest.raises(error):
        lookup(spark.sql(f"SELECT {selected}"), **{"topic": "users", "on": "id", "path": store.path} | arguments)


def test_collations_are_refused_on_either_side(spark, store):
    collated = spark.sql("SELECT collate('a', 'UTF8_LCASE') AS id")
    binary = collated.selectExpr("collate(id, 'UTF8_BINARY') AS id")
    with mock.patch("jjq.engine.topics.check_exact_key"):  # only earlier releases create such a key
        store.create_topic("t", schema=topic_schema(collated.schema), key="id").push({"id": "a"})
    store.create_topic("words", schema={"id": str, "n": int}, key="id").push({"id": "a", "n": 1})
    with pytest.raises(jjq.SchemaMismatch):
        lookup(binary, "t", "id", path=store.path)
    with pytest.raises(jjq.SchemaMismatch):
        lookup(collated, "words", "id", path=store.path)
    assert rows(lookup(binary, "words", "id", path=store.path)) == [("a", 1)]


def workers_with(store):
    """Return the IDs of Spark's Python workers that have the store open."""
    if not platform.LINUX:
        pytest.skip("reads /proc")
    worker_ids = set()
    for process_id in platform.processes_using(store.path / "catalog.db"):
        if b"pyspark.daemon" in Path(f"/proc/{process_id}/cmdline").read_bytes():
            worker_ids.add(process_id)
    return worker_ids


def test_lookups_in_a_row_give_each_table_its_own_workers(spark, store, users, tmp_path):
    with jjq.open(tmp_path / "other", maintenance=False) as other_store:
        other_store.create_topic("t", schema={"id": int, "n": int}, key="id").push({"id": 1, "n": 7})
        named = lookup(spark.range(1, 3, numPartitions=2), "users", "id", path=store.path)
        for _ in range(4):
            assert rows(lookup(named, "t", "id", path=other_store.path)) == [(1, "Ann", 7), (2, "Bob", None)]
        assert workers_with(store)
        assert workers_with(store).isdisjoint(workers_with(other_store))


def test_is_empty_of_a_persisted_result_keeps_the_workers(spark, store, users):
    enriched = lookup(spark.range(500, numPartitions=2), "users", "id", path=store.path)
    assert len(enriched.collect()) == 500
    worker_ids = workers_with(store)
    assert not enriched.persist().isEmpty()
    assert len(enriched.collect()) == 500
    enriched.unpersist()
    assert worker_ids
    assert worker_ids <= workers_with(store)


def test_file_name_that_is_selected_before_the_lookup_is_the_rows_own(spark, store, users, tmp_path):
    paths = [tmp_path / f"{number}.csv" for number in range(8)]
    for path in paths:
        path.write_text(path.stem)
    frame = spark.read.csv(list(map(str, paths)), "id long").withColumn("file", functions.input_file_name())
    enriched_rows = rows(lookup(frame, "users", "id", path=store.path))
    assert [os.path.basename(file) for _, file, _ in enriched_rows] == [path.name for path in paths]


def test_large_matches_of_one_batch_stay_with_their_rows(spark, store, users):
    users.push_many([{"id": key, "name": "x" * (500_000 + key)} for key in range(3)])
    store.create_topic("clicks", schema={"id": int}).push_many([{"id": number % 3} for number in range(60)])
    clicks = spark.read.format("jjq").load(store.location, topic="clicks")
    enriched = lookup(clicks, "users", "id", path=store.path)
    assert rows(enriched.selectExpr("octet_length(name) - id")) == [(500_000,)] * 60


def test_watermark_survives(spark, store, users):
    clicks = store.create_topic("clicks", schema={"id": int, "at": pa.timestamp("us", "UTC")})
    enriched = lookup(stream(spark, store, "clicks").withWatermark("at", "1 minute"), "users", "id", path=store.path)
    counts = enriched.groupBy(functions.window("at", "1 hour"), "name").count().drop("window")
    query = counts.writeStream.format("memory").queryName("closed_windows").outputMode("append").start()
    clicks.push_many([{"id": 1, "at": datetime(2024, 1, 1, hour, tzinfo=UTC)} for hour in (0, 0, 5)])
    query.processAllAvailable()
    assert rows(spark.table("closed_windows")) == [("Ann", 2)]


def test_stream_follows_changes_and_a_brokers_restart_and_hides_its_token(spark, store, users, capsys):
    token, _ = TokenFile(store.path / "tokens.json").create("spark", read=("users",))
    clicks = store.create_topic("clicks", schema={"id": int})

    def next_name():
        clicks.push({"id": 1})
        query.processAllAvailable()
        return spark.table("named_clicks").collect()[-1].name

    with serving(store.path, "--no-http") as broker:
        enriched = lookup(stream(spark, store, "clicks"), "users", "id", broker=broker.flight, token=token)
        query = enriched.writeStream.format("memory").queryName("named_clicks").start()
        assert next_name() == "Ann"
        users.delete(1)
        assert next_name() is None
        store.overwrite_topic("users", pa.table({"id": [1], "name": ["Anna"]}))
        assert next_name() == "Anna"
        store.alter_topic("users", add_columns={"age": int}).push({"id": 1, "name": "Anne", "age": 30})
        assert next_name() == "Anne"
        broker.kill()
    store.delete_topic("users")
    store.create_topic("users", schema={"name": str, "id": int}, key="id").push({"id": 1, "name": "Cy"})
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(next_name)
        with serving(store.path, "--no-http", "--flight-port", str(broker.port), fresh=True):
            assert waiting.result() == "Cy"
    enriched.explain(extended=True)
    query.explain(extended=True)
    plans = capsys.readouterr().out
    assert "jjq_lookup" in plans
    assert token not in plans
