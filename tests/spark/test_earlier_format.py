"""Spark queries that only read a store of an earlier release leave its format alone."""

import pytest
from pyspark.errors import StreamingQueryException

from tests.compat.earlier_release import FILL, assert_release_continues
from tests.compat.harness import V0_17


def test_release_continues_after_streams_that_write_elsewhere(spark, tmp_path):
    path = tmp_path / "released"
    V0_17.python("-c", FILL, path)
    rows = spark.readStream.format("jjq").options(path=str(path), topic="log", startingOffsets="earliest").load()
    counts = []

    def run(name, function):
        writer = rows.writeStream.foreachBatch(function).option("checkpointLocation", str(tmp_path / name))
        writer.trigger(availableNow=True).start().awaitTermination()

    run("finished", lambda batch, _: counts.append(batch.count()))
    with pytest.raises(StreamingQueryException):
        run("failed", lambda batch, _: 1 / 0)
    assert counts == [2]
    assert_release_continues(path, V0_17)
