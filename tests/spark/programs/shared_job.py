"""A copy of a topic of a shared store with many tasks, for a shared application."""

import contextlib
import io
import os
import tempfile

import pyarrow as pa

from tests.support.spark_format import session_of


def directories(batches):
    for _ in batches:
        yield pa.RecordBatch.from_pydict({"work": [os.getcwd()], "temporary": [tempfile.gettempdir()]})


def copy_and_repeat(spark, url, checkpoint, adapter):
    """Repeat the last micro-batch, and return the queries' plans and the directories of the processes."""
    spark = session_of(spark, adapter)
    options = {"url": url, "topic": "in", "startingOffsets": "earliest", "maxRecordsPerPartition": 10}
    frame = spark.read.format("jjq").load(**options | {"maxRecordsPerPartition": 50})
    seen = frame.select("value").mapInArrow(directories, "work string, temporary string").collect()
    stream = spark.readStream.format("jjq").load(**options).select("value")
    writer = stream.writeStream.format("jjq").options(url=url, topic="out", checkpointLocation=str(checkpoint))
    plans = io.StringIO()
    for _ in range(2):
        query = writer.trigger(availableNow=True).start()
        query.awaitTermination()
        with contextlib.redirect_stdout(plans):
            query.explain(extended=True)
        for commit in (checkpoint / "commits").iterdir():  # as if the driver had died after the sink's commit
            commit.unlink()
    return {
        "executors": set(map(tuple, seen)),
        "driver": {os.getcwd(), tempfile.gettempdir()},
        "plans": plans.getvalue(),
    }
