"""The SQL catalog on a real Spark. tests/compat/test_spark_versions.py repeats these on older versions."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark import TaskContext
from pyspark.errors import AnalysisException, PySparkException
from pyspark.ml.functions import array_to_vector
from pyspark.sql import SparkSession
from pyspark.sql.functions import udf
from pyspark.sql.streaming import DataStreamWriter

import jjq
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.support.brokers import serving
from tests.support.spark_catalog import plan, rows
from tests.support.stores import assert_intact

pytestmark = pytest.mark.spark

FLIGHTS = pa.table({"carrier": ["AA", "UA", "AA"], "delay": [4, 31, None], "month": [7, 7, 8]})
USERS = pa.schema([("id", pa.int64()), ("name", pa.string())])


@pytest.fixture
def store(spark: SparkSession, tmp_path: Path) -> Iterator[jjq.Store]:
    """The store of the catalog `jjq`, with `flights`, and `users` after an update and a delete."""
    with jjq.open(tmp_path / "store") as opened:
        opened.create_topic("flights", schema=FLIGHTS.schema).push_table(FLIGHTS)
        users = opened.create_topic("users", schema=USERS, key="id", partitions=2)
        users.push_many([{"id": 1, "name": "Ann"}, {"id": 2, "name": "Bob"}, {"id": 1, "name": "Anna"}])
        users.delete({"id": 2})
        register_catalog(spark, path=tmp_path / "store")
        yield opened
        assert_intact(opened)


def run(writer: DataStreamWriter, table: str, tmp_path: Path) -> None:
    writer.trigger(availableNow=True).toTable(table, checkpointLocation=str(tmp_path / table)).awaitTermination()


def test_queries_and_statements(spark: SparkSession, store: jjq.Store) -> None:
    joined = "SELECT a.delay, b._offset FROM jjq.flights a JOIN jjq.FLIGHTS b ON a.carrier = b.carrier"
    assert rows(spark, f"{joined} WHERE a.month = 7 AND b.month = 8") == [(4, 2)]
    counted = spark.sql("SELECT count(*) FROM jjq.flights")
    assert (counted.collect(), "LocalTableScan" in plan(counted)) == ([(3,)], True)
    spark.sql("INSERT INTO jjq.users VALUES (3, 'Cy'), (1, 'Annie')")
    assert rows(spark, "SELECT * FROM jjq.users WHERE name != 'Ann'") == [(1, "Annie"), (3, "Cy")]
    spark.sql("CREATE TABLE jjq.`Late.v2` TBLPROPERTIES (key 'carrier') AS SELECT * FROM jjq.flights WHERE delay > 15")
    assert store.topic("Late.v2").get("UA") == {"carrier": "UA", "delay": 31, "month": 7}
    assert [row.tableName for row in spark.sql("SHOW TABLES IN jjq").collect()] == ["Late.v2", "flights", "users"]
    spark.sql("DROP TABLE jjq.`Late.v2`")
    assert [topic.name for topic in store.topics()] == ["flights", "users"]


def test_a_catalog_is_registered_from_another_thread(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    def register_and_count() -> tuple[bool, int]:
        register_catalog(spark, "threaded", path=tmp_path / "store")
        still_inactive = spark._jvm.org.apache.spark.sql.classic.SparkSession.getActiveSession().isEmpty()
        return still_inactive, spark.table("threaded.flights").count()

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(register_and_count).result() == (True, 3)


def test_counts_time_travel_and_topics_without_a_schema(spark: SparkSession, store: jjq.Store) -> None:
    then = max(store.topic("users").read(metadata=["_timestamp"]).read_all()["_timestamp"].to_pylist())
    store.topic("users").push({"id": 5, "name": "Eve"})
    store.topic("flights").push({"carrier": "DL"})
    as_of = f"TIMESTAMP AS OF '{then.isoformat()}'"
    assert rows(spark, f"SELECT * FROM jjq.users {as_of} UNION ALL SELECT * FROM jjq.users WHERE id = 5") == [
        (1, "Anna"),
        (5, "Eve"),
    ]
    tables = ("flights", f"flights {as_of}", "flights WHERE month = 7", "users", "changes.users")
    counts = ", ".join(f"(SELECT count(*) FROM jjq.{each}) AS c{n}" for n, each in enumerate(tables))
    assert rows(spark, f"SELECT {counts}") == [(4, 3, 2, 2, 5)]
    assert rows(spark, "SELECT count(*), count(1), count(delay) FROM jjq.flights") == [(4, 4, 2)]
    assert spark.read.option("timestampAsOf", then.isoformat()).table("jjq.flights").count() == 3

    store.create_topic("log").push(b"up", key=b"web", headers={"h": b"1"})
    store.create_topic("copy")
    spark.sql("INSERT INTO jjq.copy SELECT * FROM jjq.log")
    spark.sql("INSERT INTO jjq.copy VALUES (NULL, X'21', NULL, NULL, NULL, NULL, NULL, NULL)")
    assert rows(spark, "SELECT offset, string(key), string(value), headers[0].key FROM jjq.copy") == [
        (0, "web", "up", "h"),
        (1, None, "!", None),
    ]


@pytest.mark.parametrize("size", [5, *(pytest.param(n, marks=pytest.mark.exhaustive) for n in (0, 1, 2))])
def test_a_constant_has_one_distinct_value(spark: SparkSession, store: jjq.Store, size: int) -> None:
    store.create_topic("t", schema=USERS).push_many([{"id": 1}] * size)
    counts = [rows(spark, f"SELECT count({each}) FROM jjq.t") for each in ("DISTINCT 'web'", "*")]
    assert counts == [[(min(size, 1),)], [(size,)]]


def test_a_query_reads_a_table_at_one_moment(spark: SparkSession, store: jjq.Store) -> None:
    flights, stop = store.topic("flights"), threading.Event()

    def push() -> None:
        while not stop.wait(0.01):
            flights.push({"carrier": "DL", "delay": 1, "month": 9})

    pusher = threading.Thread(target=push)
    pusher.start()
    try:
        [(count, last, carriers)] = rows(
            spark,
            "SELECT (SELECT count(*) FROM jjq.flights), (SELECT max(_offset) + 1 FROM jjq.flights WHERE month > 0), "
            "count(carrier) FROM jjq.changes.flights",
        )
        left, right = spark.table("jjq.flights").select("delay"), spark.table("jjq.flights").select("month")
        sizes = left.selectExpr("count(delay) + 1").union(right.selectExpr("count(month)")).collect()
    finally:
        stop.set()
        pusher.join()
    assert count == last == carriers
    assert sizes[0] == sizes[1]
    left._jdf.queryExecution().optimizedPlan()  # a scan that is never planned must not hold back later queries
    flights.push({"carrier": "DL"})
    assert left.count() == flights.offsets()[0].end


def test_small_tables_are_broadcast_and_cached_tables_follow_inserts(spark: SparkSession, store: jjq.Store) -> None:
    large = pa.table({"id": range(900), "text": [f"{n:050000}" for n in range(900)]})  # 45 MB
    store.create_topic("large", schema=large.schema).push_table(large)
    filtered = "SELECT * FROM jjq.large a JOIN jjq.large b USING (id) WHERE b.text LIKE '%77'"
    assert "BroadcastHashJoin" in plan(spark.sql(filtered))
    assert "BroadcastHashJoin" in plan(spark.sql("SELECT * FROM jjq.large JOIN jjq.users USING (id)"))
    assert "Broadcast" not in plan(spark.sql("SELECT * FROM jjq.large a JOIN jjq.large b USING (id)"))
    assert "BroadcastHashJoin" in plan(spark.sql("SELECT a.text FROM jjq.large a JOIN jjq.large b USING (id)"))
    spark.sql("CACHE TABLE jjq.flights")
    try:
        assert "InMemory" in plan(spark.table("jjq.flights"))
        spark.sql("INSERT INTO jjq.flights SELECT * FROM jjq.flights WHERE month = 8")
        assert rows(spark, "SELECT count(*) FROM jjq.flights") == [(4,)]
    finally:
        spark.catalog.clearCache()


def test_tables_are_created_and_described(spark: SparkSession, store: jjq.Store) -> None:
    spark.sql(
        "CREATE TABLE jjq.items (id INT NOT NULL, name VARCHAR(3) COMMENT 'short', at BIGINT) USING jjq "
        "OPTIONS (key 'id') TBLPROPERTIES (partitions 3, sequence_by 'at', compression 'zstd')"
    )
    spark.sql("CREATE TABLE IF NOT EXISTS jjq.items (other INT)")
    described = {row[0]: row[1:] for row in spark.sql("DESCRIBE EXTENDED jjq.items").collect()}
    assert (described["name"], described["_offset"][0]) == (("string", "short"), "bigint")
    properties = {"compression": "zstd", "key": "id", "partitions": "3", "sequence_by": "at"}
    assert dict(rows(spark, "SHOW TBLPROPERTIES jjq.items")) == properties
    spark.sql("INSERT INTO jjq.items VALUES (1, 'new', 2), (1, 'old', 1), (2, 'two', 1)")
    spark.sql("INSERT INTO jjq.changes.items VALUES (2, NULL, 2, true)")
    assert rows(spark, "SELECT * FROM jjq.items") == [(1, "new", 2)]
    with pytest.raises(Exception, match="EXCEED_LIMIT_LENGTH"):
        spark.sql("INSERT INTO jjq.items VALUES (1, 'long', 3)")

    frame = spark.sql("SELECT 1L AS id, array(named_struct('a', 1)) AS parts")
    frame.write.option("key", "id").saveAsTable("jjq.saved")
    frame.select("parts", "id").write.mode("append").saveAsTable("jjq.saved")
    frame.writeTo("jjq.saved").append()
    assert (len(store.topic("saved").read().read_all()), store.topic("saved").get(1)["parts"]) == (3, [{"a": 1}])
    with pytest.raises(Exception, match="USER_RAISED_EXCEPTION"):
        spark.sql("CREATE TABLE jjq.failed AS SELECT id, string(raise_error('no')) AS text FROM range(1)")
    spark.sql("DROP TABLE IF EXISTS jjq.failed")
    assert [spark.catalog.tableExists(f"jjq.{name}") for name in ("failed", "saved")] == [False, True]
    assert rows(spark, "SHOW NAMESPACES IN jjq") == [("changes",), ("topics",)]
    spark.sql("USE jjq")
    try:
        assert [each.name for each in spark.catalog.listTables()] == ["flights", "items", "saved", "users"]
        assert rows(spark, "SELECT count(*) FROM changes.users") == [(4,)]
    finally:
        spark.sql("USE spark_catalog")


def test_types_keep_their_comparisons(spark: SparkSession, store: jjq.Store) -> None:
    values = "'Ab' AS plain, 'Ab' COLLATE UTF8_LCASE AS folded, parse_json('[1]') AS any, INTERVAL 2 DAYS AS span"
    frame = spark.sql(f"SELECT {values}, DATE '1582-10-10' AS day, map('a', 1) AS pairs, array(1.5D) AS vector")
    frame = frame.withColumn("vector", array_to_vector("vector"))
    frame.write.saveAsTable("jjq.types")
    matching = [
        "plain = 'aB' COLLATE UTF8_LCASE",
        "plain COLLATE UTF8_LCASE LIKE 'a%'",
        "folded IN ('AB', 'c')",
        "any IS NOT NULL AND vector IS NOT NULL",
        "span > INTERVAL 1 DAY",
        "day = DATE '1582-10-10'",
        "pairs.a = 1",
    ]
    matched = spark.table("jjq.types").where(" AND ".join(matching))
    assert (matched.count(), repr(matched.collect())) == (1, repr(frame.collect()))
    spark.sql("CREATE TABLE jjq.padded (code CHAR(3))")
    store.topic("padded").push({"code": "a"})
    assert rows(spark, "SELECT * FROM jjq.padded WHERE code = 'a '") == [("a  ",)]


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("SELECT * FROM jjq.missing", "TABLE_OR_VIEW_NOT_FOUND"),
        ("SELECT * FROM jjq.missing TIMESTAMP AS OF '2026-01-01'", "TABLE_OR_VIEW_NOT_FOUND"),
        ("INSERT INTO jjq.missing VALUES (1)", "TABLE_OR_VIEW_NOT_FOUND"),
        ("DROP TABLE jjq.missing", "TABLE_OR_VIEW_NOT_FOUND"),
        ("SELECT * FROM jjq.other.flights", "TABLE_OR_VIEW_NOT_FOUND"),
        ("SELECT * FROM jjq.flights VERSION AS OF 1000", "InvalidArgument"),
        ("SELECT * FROM jjq.flights WITH (topic 'users')", "InvalidArgument"),
        ("CREATE TABLE jjq.flights (a INT)", "TABLE_OR_VIEW_ALREADY_EXISTS"),
        ("CREATE TABLE jjq.new (a INT) PARTITIONED BY (bucket(4, a))", "InvalidArgument"),
        ("ALTER TABLE jjq.flights ADD COLUMN a INT DEFAULT 1", "InvalidArgument"),
        ("CREATE TABLE jjq.new (a INT UNIQUE)", "InvalidArgument|PARSE_SYNTAX_ERROR"),
        ("CREATE TABLE jjq.new (a INT, CONSTRAINT c CHECK (a > 0))", "InvalidArgument|PARSE_SYNTAX_ERROR"),
        ("REPLACE TABLE jjq.flights AS SELECT string(raise_error('no')) AS a", "USER_RAISED_EXCEPTION"),
        ("ALTER TABLE jjq.flights DROP COLUMN delay", "SchemaMismatch"),
        ("ALTER TABLE jjq.flights RENAME TO users", "TopicExists"),
        ("TRUNCATE TABLE jjq.changes.users", "InvalidArgument"),
        ("CREATE TABLE jjq.new (a INT) USING delta", "acceptFormats"),
        ("UPDATE jjq.changes.users SET name = 'x'", "InvalidArgument"),
        ("INSERT INTO jjq.flights REPLACE WHERE month = 7 VALUES ('AA', 1, 8)", "InvalidArgument"),
        ("DROP NAMESPACE jjq.changes CASCADE", "InvalidArgument"),
    ],
)
def test_other_statements_fail_and_change_nothing(
    spark: SparkSession, store: jjq.Store, statement: str, error: str
) -> None:
    before = store.offsets()
    with pytest.raises(PySparkException, match=error):
        spark.sql(statement).collect()
    assert store.offsets() == before


def test_each_reference_has_its_own_options_or_they_are_refused(spark: SparkSession, store: jjq.Store) -> None:
    query = 'SELECT month FROM jjq.flights WITH (startingOffsets \'{"flights":{"0":2}}\') UNION ALL SELECT delay FROM jjq.flights'
    if SPARK >= (4, 3):
        assert rows(spark, query) == [(31,), (4,), (8,), (None,)]
    else:
        with pytest.raises(AnalysisException, match="InvalidArgument"):
            rows(spark, query)
    assert spark.read.option("minPartitions", 3).table("jjq.flights").rdd.getNumPartitions() == 3


def test_a_stream_copies_a_keyed_topic(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    for name in ("Cy", "Cyd"):
        store.topic("users").push({"id": 3, "name": name})
        run(spark.readStream.table("jjq.changes.users").writeStream, "jjq.changes.copy", tmp_path)
        assert rows(spark, "SELECT * FROM jjq.copy") == [(1, "Anna"), (3, name)]
    assert [each.end for each in store.topic("copy").offsets()] == [each.end for each in store.topic("users").offsets()]
    with pytest.raises(PySparkException, match="InvalidArgument"):
        run(spark.readStream.table("jjq.users").writeStream, "jjq.rows", tmp_path)


def test_a_stream_sees_the_current_static_side(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    clicks = store.create_topic("clicks", schema=pa.schema([("id", pa.int64())]))
    clicks.push({"id": 1})
    stream = spark.readStream.table("jjq.clicks").selectExpr("id", "_offset AS number")
    writer = stream.join(spark.table("jjq.users"), "id").writeStream
    query = writer.toTable("jjq.named", checkpointLocation=str(tmp_path / "named"))
    try:
        query.processAllAvailable()
        store.topic("users").push({"id": 1, "name": "Annie"})
        clicks.push({"id": 1})
        query.processAllAvailable()
        spark.sql("REPLACE TABLE jjq.users AS SELECT 'Nan' AS name, 1 AS id")
        clicks.push({"id": 1})
        query.processAllAvailable()
    finally:
        query.stop()
    assert rows(spark, "SELECT * FROM jjq.named") == [(1, 0, "Anna"), (1, 1, "Annie"), (1, 2, "Nan")]

    def write(batch, _) -> None:  # in a session of its own, which loads the catalog again
        batch.join(batch.sparkSession.table("jjq.users"), "id").write.mode("append").saveAsTable("jjq.named")

    batches = stream.writeStream.foreachBatch(write).trigger(availableNow=True)
    starter = threading.Thread(target=lambda: batches.start(checkpointLocation=str(tmp_path / "b")).awaitTermination())
    starter.start()
    starter.join()
    assert store.topic("named").offsets()[0].end == 6


def test_tokens_apply_and_stay_out_of_plans(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    secret, _ = TokenFile(tmp_path / "store" / "tokens.json").create("analyst", read=("flights",), write=("flights",))
    with serving(tmp_path / "store", "--no-http") as broker:
        register_catalog(spark, "served", broker=broker.flight, token=secret)
        spark.sql("INSERT INTO served.flights VALUES ('DL', 1, 9)")
        assert rows(spark, "SELECT carrier FROM served.flights WHERE month = 9") == [("DL",)]
        assert [row.tableName for row in spark.sql("SHOW TABLES IN served").collect()] == ["flights"]
        # The event log has the properties of each job. A cloned session loads the catalog from the settings.
        properties = udf(lambda: repr(TaskContext.get()._localProperties), useArrow=False)
        [(logged,)] = spark.range(1).select(properties()).collect()
        assert (broker.flight in logged, secret in logged) == (True, False)
        assert spark._jsparkSession.cloneSession().table("served.flights").count() == 4
        for statement in ("SELECT * FROM served.users", "DROP TABLE served.flights", "CREATE TABLE served.t (a INT)"):
            with pytest.raises(AnalysisException, match="Forbidden") as caught:
                spark.sql(statement)
            assert secret not in str(caught.value)
        insert = "INSERT INTO served.flights SELECT * FROM served.flights"
        statements = [f"EXPLAIN {mode} {insert}" for mode in ("EXTENDED", "FORMATTED")]
        statements += ["EXPLAIN COST SELECT count(*) FROM served.flights", "SET"]
        statements += ["DESCRIBE EXTENDED served.flights", "SHOW CREATE TABLE served.flights"]
        for statement in statements:
            shown = repr(spark.sql(statement).collect())
            assert "served" in shown
            assert secret not in shown
