"""readChangeFeed in real queries. The guide's recipes run in `test_docs.py`."""

import pytest
from pyspark.errors import PySparkException

from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def session(spark, store):
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", partitions=2)
    topic.push_many([{"id": key, "n": 10} for key in range(10)])
    own = spark.newSession()
    register_catalog(own, "feeds", path=store.location)
    own.sql("UPDATE feeds.t SET n = 5 + id * 5 WHERE id < 3")
    topic.delete(9)
    return own


@pytest.mark.skipif(SPARK < (4, 3), reason="a batch read of a table takes readChangeFeed from Spark 4.3")
def test_feed_and_table_stay_apart_in_one_query(session):
    feed = "feeds.t WITH ('readChangeFeed' = 'true')"
    assert session.sql(f"SELECT (SELECT count(*) FROM feeds.t), (SELECT count(*) FROM {feed})").first() == (9, 17)
    reader = session.read.option("READCHANGEFEED", True)
    deletes = reader.table("feeds.t").where("_change_type = 'delete' AND n = 10")
    assert deletes.select("id", "_key").collect() == [(9, b"9")]
    with pytest.raises(PySparkException, match="InvalidArgument"):
        reader.option("timestampAsOf", "2020-01-01").table("feeds.t").collect()


def test_filtered_copy_keeps_the_order_of_split_partitions(session, store, tmp_path_factory):
    options = {"readChangeFeed": True, "where": "n >= 10", "maxRecordsPerPartition": 3}
    feed = session.readStream.format("jjq").load(store.location, topic="t", **options)
    rows = feed.selectExpr("id", "n", "_change_type IN ('delete', 'update_preimage') AS _deleted")
    writer = rows.writeStream.format("jjq").trigger(availableNow=True).options(topic="copy", key="id")
    writer.start(store.location, checkpointLocation=str(tmp_path_factory.mktemp("checkpoint"))).awaitTermination()
    expected = {"id": list(range(1, 9)), "n": [10, 15, *[10] * 6]}
    assert store.topic("copy").table().sort_by("id").to_pydict() == expected
