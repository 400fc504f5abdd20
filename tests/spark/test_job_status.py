"""A real query is listed without any option, and Spark names its topics."""

import subprocess
import sys

import pytest

import jjq
from tests.support.spark_format import finish, read, session_of, stored, stream

pytestmark = pytest.mark.spark


def test_query_is_named_and_its_shown_offsets_start_a_new_checkpoint(spark, tmp_path, capsys):
    session = session_of(spark, True)
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", schema={"n": int}, partitions=2)
        topic.push_many([{"n": 0}, {"n": 1}])
        writer = stream(session, store, topic="t").writeStream.format("jjq").queryName("copy")
        query = writer.start(store.location, topic="out", checkpointLocation=str(tmp_path / "first"))
        try:
            query.processAllAvailable()
            query.explain(extended=True)
        finally:
            query.stop()
        plan = capsys.readouterr().out
        assert "jjq[t]" in plan
        assert "jjq[out]" in plan
        assert "WriteJob@" not in plan
        assert query.lastProgress.sink.description == "jjq[out]"
        read(session, store).explain()
        assert "jjq[t]" in capsys.readouterr().out

        topic.push({"n": 2})
        [job] = store.stats()["jobs"]
        assert (job["name"], job["targets"], job["lag"]) == ("copy", ["out"], 1)

        show = [sys.executable, "-m", "jjq", "writer", "show", "copy", "--offsets", "--store", store.location]
        offsets = subprocess.check_output(show, text=True)
        source = session.readStream.format("jjq").load(store.location, topic="t", startingOffsets=offsets)
        finish(source, store, tmp_path / "second")
        assert sorted(stored(store)) == [(0,), (1,), (2,)]
