"""What a stream of a catalog's table adds to the Python source: joins, progress and update mode."""

import pytest
from pyspark.errors import StreamingQueryException

from pyspark_jjq import register_catalog


@pytest.fixture
def session(spark, store):
    topic = store.create_topic("clicks", schema={"id": int}, partitions=2)
    topic.push_many([{"id": 1}] * 6, partition=0)
    topic.push_many([{"id": 2}] * 2, partition=1)
    own = spark.newSession()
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
