"""A seeded split in foreachBatch puts each row in one part, even if the job fails and maintenance runs in between."""

import pyarrow as pa
import pytest
from pyspark.errors import StreamingQueryException

import pyspark_jjq
from tests.support.cold import maintain

pytestmark = pytest.mark.spark


@pytest.mark.sampled(1)
@pytest.mark.parametrize("commit_rows", [10, 700], ids=["by_offsets", "recorded"])
def test_a_repeated_micro_batch_splits_in_the_same_way(spark, store, tmp_path_factory, commit_rows):
    topic, checkpoint = store.create_topic("t", schema={"id": int}, partitions=2), tmp_path_factory.mktemp("checkpoint")
    for number in range(100):
        rows = pa.table({"id": range(number * commit_rows, (number + 1) * commit_rows)})
        topic.push_table(rows, partition=number % 2, writer_id="job", batch_id=number)
    to_train, to_test = (pyspark_jjq.write_batches(path=store.location, topic=name) for name in ("train", "test"))
    outages = [ConnectionError("an outage")]

    def split(rows, batch_id):
        train, test = rows.randomSplit([0.8, 0.2], seed=1)
        to_train(train, batch_id)
        if outages:
            raise outages.pop()
        to_test(test, batch_id)

    def run():
        source = spark.readStream.format("jjq").load(store.location, topic="t", startingOffsets="earliest")
        writer = source.writeStream.foreachBatch(split).trigger(availableNow=True)
        writer.start(checkpointLocation=str(checkpoint)).awaitTermination()

    with pytest.raises(StreamingQueryException, match="an outage"):
        run()
    assert ('"tasks"' in (checkpoint / "offsets" / "0").read_text()) == (commit_rows == 700)
    maintain(store)
    run()
    written = [number for name in ("train", "test") for number in store.topic(name).read().read_all()["id"].to_pylist()]
    assert sorted(written) == list(range(100 * commit_rows))
