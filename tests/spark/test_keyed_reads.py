"""Real queries with latestByKey, liveRead and failOnNewColumns."""

import pytest
from pyspark.errors import StreamingQueryException

from pyspark_jjq.testing import topics
from tests.support.tables import pass_history

USER = {"id": int, "name": str}


@pytest.fixture
def t(spark, tmp_path):
    with topics(spark, tmp_path / "topics") as opened:
        yield opened


def test_the_table_is_read_without_a_shuffle(t):
    users = t.store.create_topic("users", schema=USER, key="id", partitions=3)
    users.push_many([{"id": n % 5, "name": str(n)} for n in range(10)])
    users.delete(4)
    frame = t.frame("users", latestByKey=True, where="name != '5'", minPartitions=2)
    assert sorted(map(tuple, frame.collect())) == [(1, "6"), (2, "7"), (3, "8")]
    assert "Exchange" not in frame._jdf.queryExecution().executedPlan().toString()


@pytest.mark.parametrize(
    ("static", "expected"),
    [
        ("table", ["one", "two", None]),
        pytest.param("frame", ["one", "two", None], marks=pytest.mark.exhaustive),
        pytest.param("fixed", ["one", None, "one"], marks=pytest.mark.exhaustive),  # liveRead=false
    ],
)
def test_each_micro_batch_of_a_join_sees_the_current_table(spark, t, tmp_path, static, expected):
    users = t.store.create_topic("users", schema=USER, key="id", partitions=2)
    events = t.store.create_topic("events", schema={"id": int})
    users.push({"id": 1, "name": "one"})
    events.push({"id": 1})
    if static == "table":
        options = f"path '{t.path}', topic 'users', latestByKey true, liveRead true"
        spark.sql(f"CREATE TABLE live_users USING jjq OPTIONS ({options})")
        right = spark.table("live_users")
    else:
        right = t.frame("users", latestByKey=True, liveRead=static == "frame")
    joined = t.stream("events", metadata="_offset").join(right, "id", "left").writeStream.format("memory")
    query = joined.queryName("joined").option("checkpointLocation", str(tmp_path / "checkpoint")).start()
    try:
        query.processAllAvailable()
        users.push_many([{"id": 2, "name": "two"}, {"id": 1, "_deleted": True}])
        events.push_many([{"id": 2}, {"id": 1}])
        query.processAllAvailable()
        assert [row.name for row in sorted(spark.table("joined").collect(), key=lambda row: row._offset)] == expected
    finally:
        query.stop()
        spark.sql("DROP TABLE IF EXISTS live_users")
        spark.catalog.dropTempView("joined")


def test_a_copy_stops_at_a_new_column_and_its_restart_copies_it(t):
    t.store.create_topic("source", schema={"id": int}).push({"id": 1})
    loaded = t.stream("source", failOnNewColumns=True)
    t.store.alter_topic("source", add_columns={"age": int}).push({"id": 2, "age": 30})
    with pytest.raises(StreamingQueryException, match=r"SchemaMismatch.*'age'.*load\(\)"):
        t.run(loaded, into="copy", mergeSchema=True)
    t.run(t.stream("source", failOnNewColumns=True), into="copy", mergeSchema=True)
    assert t.store.topic("copy").read().read_all().to_pydict() == {"id": [1, 2], "age": [None, 30]}


@pytest.mark.sampled
def test_a_table_with_a_base_is_read_and_copied_by_a_stream(t):
    users = t.store.create_topic("users", schema=USER, key="id", history="1 day")
    users.push_many([{"id": n % 9000, "name": str(n)} for n in range(12_000)])
    pass_history(t.store, "users")
    users.push_many([{"id": 1, "name": "new"}, {"id": 2, "_deleted": True}])
    expected = users.table().sort_by("id")
    frame = t.frame("users", latestByKey=True, minPartitions=3)
    assert (frame.rdd.getNumPartitions() >= 3, frame.toArrow().sort_by("id").equals(expected)) == (True, True)
    assert [tuple(row) for row in t.frame("users", latestByKey=True, where="id IN (1, 2)").collect()] == [(1, "new")]
    t.run(t.stream("users", latestByKey=False), into="copy", key="id")
    assert t.store.topic("copy").table().sort_by("id").equals(expected)
