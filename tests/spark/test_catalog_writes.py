"""A statement changes only what it names, and Delta Lake's settings for writes take effect or are refused."""

import pyarrow as pa
import pytest

from pyspark_jjq import register_catalog
from pyspark_jjq.auto_merge import AUTO_MERGE
from pyspark_jjq.versions import SPARK
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, SESSION_MODE
from pyspark_jjq.write.transactions import APP_ID, VERSION
from tests.compat.daily_loads import check_loads
from tests.support.spark_catalog import ANN, BOB, CY, UPSERT, refused, store, stored  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.spark


@pytest.fixture
def setting(spark):
    names = []
    yield lambda name, value: (names.append(name), spark.conf.set(name, value))
    for name in names:
        spark.conf.unset(name)


def test_updates_keep_headers_and_objects(spark, store):
    topic = store.topic("users")
    topic.push_file(b"photo", {"id": 1, "name": "Ann"}, headers={"by": "camera"})

    def headers():
        return topic.get_many([1, 2, 4], metadata=["_headers"])["_headers"].to_pylist()

    own, none = headers()
    spark.sql("UPDATE jjq.users SET name = upper(name)")
    spark.sql(f"MERGE INTO jjq.users u USING (VALUES (1, 'A'), (4, 'Di') s(id, name)) s ON u.id = s.id {UPSERT}")
    assert (stored(store), headers()) == ([(1, "A"), (2, "BOB"), (3, "CY"), (4, "Di")], [own, none, none])
    assert [each.references for each in store.list_objects()] == [3]


def test_changes_keep_empty_and_null_headers_distinct(spark, store):
    topic = store.topic("users")
    topic.push({"id": 1, "name": "Ann"}, headers={})
    start = topic.resolve("latest")
    source = "(VALUES (1, 'A'), (2, 'B'), (3, 'C'), (4, 'D') s(id, name)) s"
    spark.sql(f"MERGE INTO jjq.users u USING {source} ON u.id = s.id WHEN MATCHED AND s.id = 3 THEN DELETE {UPSERT}")
    changes = topic.read(start=start, metadata=["_headers"]).read_all().sort_by("id")
    assert changes["_headers"].to_pylist() == [[], None, None, None]


@pytest.mark.parametrize("name", ["users", "log"])
def test_a_rewrite_that_would_detach_objects_is_refused(spark, store, name):
    store.topic(name).push_file(b"photo", {"id": 4, "name": "Di"})
    refused(spark, f"INSERT OVERWRITE jjq.{name} SELECT * FROM jjq.{name} WHERE id > 1")
    refused(spark, f"REPLACE TABLE jjq.{name} AS SELECT id FROM jjq.{name}")
    spark.read.format("jjq").option("topic", name).load(str(store.path)).createOrReplaceTempView("own")
    refused(spark, f"INSERT OVERWRITE jjq.{name} SELECT id, name FROM own")
    assert len(stored(store, name)) == 4
    spark.sql(f"INSERT OVERWRITE jjq.{name} VALUES (1, 'Ann')")
    assert stored(store, name) == [ANN]


def test_a_rewrite_keeps_a_column_that_its_frame_does_not_know(spark, store):
    frame = spark.table("jjq.log")
    store.alter_topic("log", add_columns={"age": int}).push({"id": 4, "age": 30})
    with pytest.raises(Exception, match="CommitConflict"):
        frame.where("id > 3").write.mode("overwrite").saveAsTable("jjq.log")
    spark.table("jjq.log").where("id > 3").write.mode("overwrite").saveAsTable("jjq.log")
    assert stored(store, "log") == [(4, None, 30)]


def test_a_rewrite_does_not_undo_a_trim_in_an_early_stage(spark, store):
    path = store.path

    def trim(value):
        import jjq

        with jjq.open(path, maintenance=False) as other:
            other.topic("log").trim(2)
        return value

    spark.udf.register("trimming", trim)
    refused(spark, "INSERT OVERWRITE jjq.log SELECT id, max(trimming(name)) FROM jjq.log GROUP BY id", "CommitConflict")
    assert stored(store, "log") == [CY]


def test_a_merge_never_inserts_over_a_row(spark, store):
    merge = "MERGE INTO jjq.users u USING (VALUES {} s(id, name)) s ON u.name = s.name "
    refused(spark, merge.format("(1, 'Di')") + "WHEN NOT MATCHED THEN INSERT *")
    refused(spark, merge.format("(1, 'Ann'), (1, 'Di')") + UPSERT)
    spark.sql(merge.format("(1, 'Ann'), (4, 'Di'), (4, 'Di')") + UPSERT)
    assert stored(store) == [ANN, BOB, CY, (4, "Di")]


def test_session_settings_guard_every_statement(spark, store, setting):
    setting(APP_ID, "nightly load")
    for version, statement in enumerate(
        ["UPDATE jjq.{} SET name = name || '!'", "DELETE FROM jjq.{} WHERE id = 9", "TRUNCATE TABLE jjq.{}"]
    ):
        setting(VERSION, version)
        for name in ("users", "log") if version else ("users",):
            spark.sql(statement.format(name))
            store.topic(name).push({"id": 9, "name": "new"})
            before = stored(store, name)
            spark.sql(statement.format(name))
            assert stored(store, name) == before
    setting(VERSION, 3)
    for _ in range(2):
        spark.sql("SELECT 1L id, 'Ann' name").write.format("jjq").mode("append").save(str(store.path), topic="log")
    setting(f"{VERSION}.autoReset.enabled", True)
    spark.sql("INSERT INTO jjq.users VALUES (1, 'Ann')")
    refused(spark, "INSERT INTO jjq.users VALUES (2, 'Bob')")
    assert stored(store) == stored(store, "log") == [ANN, (9, "new")]


def test_a_replayed_micro_batch_merges_once(spark, store, tmp_path):
    crashes = [RuntimeError("crash")]

    def apply(batch, number):
        session = batch.sparkSession
        batch.createOrReplaceTempView("news")
        session.conf.set(VERSION, number)
        for app, action in {"a": "THEN UPDATE SET name = u.name || '!'", "b": "AND u.id > 1 THEN DELETE"}.items():
            session.conf.set(APP_ID, app)
            session.sql(f"MERGE INTO jjq.users u USING news s ON u.id = s.id WHEN MATCHED {action}")
        if crashes:
            raise crashes.pop()

    writer = spark.readStream.table("jjq.log").writeStream.foreachBatch(apply).trigger(availableNow=True)
    with pytest.raises(Exception, match="crash"):
        writer.start(checkpointLocation=str(tmp_path / "c")).awaitTermination()
    writer.start(checkpointLocation=str(tmp_path / "c")).awaitTermination()
    assert stored(store) == [(1, "Ann!")]


@pytest.mark.parametrize("name", ["users", "log"])
def test_an_append_only_table_takes_only_new_rows(spark, store, name):
    alter = f"ALTER TABLE jjq.{name} SET TBLPROPERTIES ('delta.appendOnly' = '{{}}')"
    refused(spark, alter.format("yes"))
    spark.sql(alter.format("true"))
    for statement in (
        "DELETE FROM {} WHERE id = 1",
        "UPDATE {} SET name = ''",
        "TRUNCATE TABLE {}",
        "REPLACE TABLE {} (a INT)",
    ):
        refused(spark, statement.format(f"jjq.{name}"))
    spark.sql(f"MERGE INTO jjq.{name} u USING (SELECT 4 id, 'Di' name) s ON u.id = s.id WHEN NOT MATCHED THEN INSERT *")
    assert stored(store, name) == [ANN, BOB, CY, (4, "Di")]
    spark.sql(alter.format("false"))
    spark.sql(f"TRUNCATE TABLE jjq.{name}")
    assert stored(store, name) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("actions", [UPSERT, "WHEN NOT MATCHED THEN INSERT *"], ids=["upsert", "insert"])
def test_a_merge_that_asks_for_evolution_drops_no_column(spark, store, setting, actions):
    rest = "INTO jjq.users u USING (SELECT 4L id, 'Di' name, 30 age) s ON u.id = s.id"
    if SPARK < (4, 3):
        refused(spark, f"MERGE WITH SCHEMA EVOLUTION {rest} {actions}")
    setting(AUTO_MERGE, True)
    refused(spark, f"MERGE {rest} {actions}")
    spark.sql(f"MERGE {rest} WHEN MATCHED THEN UPDATE SET name = s.name")
    if SPARK < (4, 3):
        spark.sql("ALTER TABLE jjq.users ADD COLUMN age INT")
    spark.sql(f"MERGE WITH SCHEMA EVOLUTION {rest} {actions}")
    assert stored(store)[-1] == (4, "Di", 30)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["users", "log"])
def test_overwrites_take_delta_lakes_options_and_dynamic_mode(spark, store, setting, name):
    def save(columns, **options):
        spark.sql(f"SELECT {columns}").write.mode("overwrite").saveAsTable(f"jjq.{name}", **options)
        return stored(store, name)

    assert save("4 id", replaceWhere="id > 2") == [ANN, BOB, (4, None)]
    refused(spark, f"INSERT INTO jjq.{name} REPLACE WHERE id > 1 VALUES (1, 'x')")
    spark.sql(f"INSERT INTO jjq.{name} REPLACE WHERE id > 1 VALUES (3, 'Cy')")
    assert stored(store, name) == [ANN, CY]
    setting("spark.sql.sources.partitionOverwriteMode", "dynamic")
    spark.sql(f"INSERT OVERWRITE jjq.{name} VALUES (2, 'Bob')")
    assert stored(store, name) == [BOB]
    assert save("5L id", overwriteSchema=False) == [(5, None)]
    assert save("6L id", overwriteSchema=True) == [(6,)]


def test_daily_loads_replace_only_their_partitions(spark, store):
    check_loads(spark, "jjq.visits", "jjq")


def test_partition_by_keeps_the_other_partitions_of_a_table_that_declares_none(spark, store, setting):
    def writer(row_id):
        frame = spark.sql(f"SELECT {row_id}L id, 'Bob' name")
        return frame.write.format("jjq").mode("overwrite").partitionBy("name")

    setting(SESSION_MODE, "dynamic")
    writer(4).save(store.location, topic="log")
    assert stored(store, "log") == [ANN, CY, (4, "Bob")]
    writer(5).saveAsTable("jjq.log")
    with pytest.raises(Exception, match="partitionedBy"):
        writer(6).save(store.location, topic="log", partitionedBy="id")
    assert stored(store, "log") == [ANN, CY, (5, "Bob")]
    writer(7).save(store.location, topic="log", partitionOverwriteMode="static")
    assert stored(store, "log") == [(7, "Bob")]
    with pytest.raises(Exception, match=PARTITIONED_BY):
        writer(8).partitionBy("id").saveAsTable("jjq.log")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("transform", "shown", "kept_ids"),
    [
        ("hours", "hours", [2, 3, 4, 5]),
        ("day", "days", [3, 4, 5]),
        ("months", "months", [4, 5]),
        ("years", "years", [5]),
    ],
)
def test_dynamic_overwrite_replaces_utc_periods_in_any_time_zone(spark, store, transform, shown, kept_ids):
    session = spark.newSession()
    register_catalog(session, path=store.location)
    session.conf.set("spark.sql.session.timeZone", "Asia/Kolkata")
    session.conf.set(SESSION_MODE, "dynamic")
    times = ["2024-01-01 00:59", "2024-01-01 23:59", "2024-01-31 23:59", "2024-12-31 23:59", "2023-12-31 23:59"]
    values = ", ".join(f"({index}, TIMESTAMP '{time}:00Z')" for index, time in enumerate(times, 1))
    session.sql(f"CREATE TABLE jjq.t PARTITIONED BY ({transform}(ts)) AS SELECT * FROM VALUES {values} v(id, ts)")
    assert f"PARTITIONED BY ({shown}(ts))" in session.sql("SHOW CREATE TABLE jjq.t").first()[0]
    overwrite = "INSERT OVERWRITE jjq.t VALUES (9, TIMESTAMP '2024-01-01 00:00:00Z')"
    refused(session, overwrite)  # the period of UTC reaches into the next local one
    session.conf.set("spark.sql.session.timeZone", "UTC")
    session.sql(overwrite)
    assert [row[0] for row in stored(store, "t")] == [*kept_ids, 9]


def test_a_dynamic_overwrite_needs_the_partition_column_unless_it_replaces_the_schema(spark, store):
    session = spark.newSession()
    register_catalog(session, path=store.location)
    session.conf.set("spark.sql.sources.partitionOverwriteMode", "dynamic")
    session.sql("CREATE TABLE jjq.t PARTITIONED BY (city) AS FROM VALUES (1, 'Oslo'), (2, NULL) v(id, city) SELECT *")
    lacking, new = session.sql("SELECT 9 AS id"), session.sql("SELECT 9 AS id, string(NULL) AS city")
    for write in (
        lambda: lacking.write.saveAsTable("jjq.t", mode="overwrite"),
        lacking.writeTo("jjq.t").overwritePartitions,
        lambda: new.write.saveAsTable("jjq.t", mode="overwrite", partitionBy="city", overwriteSchema=True),
    ):
        with pytest.raises(Exception, match=r"SchemaMismatch|CANNOT_FIND_DATA|overwriteSchema"):
            write()
    assert stored(store, "t") == [(1, "Oslo"), (2, None)]
    for frame in (new, lacking.selectExpr("id", "NULL AS city")):
        frame.writeTo("jjq.t").overwritePartitions()
    assert stored(store, "t") == [(1, "Oslo"), (9, None)]
    new.write.saveAsTable("jjq.t", mode="overwrite", overwriteSchema=True)
    assert stored(store, "t") == [(9, None)]


def test_defaults_apply_to_new_rows_and_survive_show_create_table(spark, store):
    spark.sql("CREATE TABLE jjq.first (id INT, n INT, word STRING DEFAULT 'new')")
    spark.sql("ALTER TABLE jjq.first ALTER COLUMN n SET DEFAULT 7")
    spark.sql(spark.sql("SHOW CREATE TABLE jjq.first").first()[0].replace("first", "t"))
    spark.sql("INSERT INTO jjq.t VALUES (1, DEFAULT, NULL)")
    values = "(id) VALUES (2)" if SPARK >= (4, 1) else "VALUES (2, DEFAULT, DEFAULT)"  # 4.0 needs every column
    spark.sql(f"INSERT INTO jjq.t {values}")
    spark.sql("ALTER TABLE jjq.t ALTER COLUMN n DROP DEFAULT")
    spark.sql("MERGE INTO jjq.t USING (SELECT 3 id) s ON false WHEN NOT MATCHED THEN INSERT (id) VALUES (s.id)")
    with pytest.raises(Exception, match="SchemaMismatch"):
        spark.sql("SELECT 4 AS id").write.saveAsTable("jjq.t", mode="overwrite", replaceWhere="id = 4")
    assert sorted(spark.table("jjq.t").collect()) == [(1, 7, None), (2, 7, "new"), (3, None, "new")]
    spark.sql("ALTER TABLE jjq.t ADD COLUMN added INT")
    spark.sql("INSERT INTO jjq.t VALUES (0, DEFAULT, DEFAULT, 5)")
    assert sorted(spark.table("jjq.t").collect())[:2] == [(0, None, "new", 5), (1, 7, None, None)]


def test_one_of_two_fields_that_differ_in_case_can_be_selected(spark, store):
    rows = pa.table({"s": [{"n": 0, "candle": {"t": 100, "T": 159, "price": 2.5}}]})
    store.create_topic("t", schema=rows.schema).push_table(rows)
    session = spark.newSession()
    register_catalog(session, path=store.location)
    session.conf.set("spark.sql.caseSensitive", True)
    assert session.sql("SELECT s.candle.T FROM jjq.t WHERE s.candle.T > 150").collect() == [(159,)]
    assert session.sql("SELECT max(s.candle.t) FROM jjq.t").collect() == [(100,)]
