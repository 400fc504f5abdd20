"""A real query is listed without any option, and Spark names its topics."""

import subprocess
import sys
import threading

import pytest
from pyspark.errors import StreamingQueryException

import jjq
import pyspark_jjq
from tests.support.prometheus import eventually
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


def test_query_that_skips_empty_frames_has_only_its_unread_records_as_lag(spark, tmp_path):
    session = session_of(spark, True)
    with jjq.open(tmp_path / "store") as store:
        write = pyspark_jjq.write_batches(path=store.location, topic="out")

        def write_if_any(rows, batch):
            if not rows.isEmpty():
                write(rows, batch)

        store.create_topic("t", schema={"n": int}).push_many([{"n": 900}, {"n": 1}])
        reader = session.readStream.format("jjq").options(startingOffsets="earliest", maxOffsetsPerTrigger=1)
        large = reader.load(store.location, subscribePattern="t.*").where("n > 100")
        writer = large.writeStream.foreachBatch(write_if_any).trigger(availableNow=True)
        writer.start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
        assert [job["lag"] for job in store.stats()["jobs"]] == [0]
        store.create_topic("t2", schema={"n": int}).push({"n": 2})
        assert [job["lag"] for job in store.stats()["jobs"]] == [1]


def test_query_that_fails_between_two_writes_has_a_problem_until_it_runs_again(spark, tmp_path):
    session = session_of(spark, True)
    with jjq.open(tmp_path / "store") as store:
        write = pyspark_jjq.write_batches(path=store.location, topic="audit")

        def start(second_write):
            def write_both(rows, batch):
                write(rows, batch)
                second_write(batch)

            writer = stream(session, store, topic="t").writeStream.foreachBatch(write_both)
            return writer.start(checkpointLocation=str(tmp_path / "checkpoint"))

        def fail_after_first(batch):
            if batch:
                raise RuntimeError("the second write fails")
            topic.push_many([{"n": 2}, {"n": 3}])

        def status():
            [reader] = store.stats()["readers"]
            return reader["lag"], [problem["code"] for problem in reader["problems"]]

        topic = store.create_topic("t", schema={"n": int})
        topic.push({"n": 1})
        with pytest.raises(StreamingQueryException):
            start(fail_after_first).awaitTermination()
        assert status() == (2, ["failed"])

        query = start(lambda batch: None)  # its only write is a repeat
        try:
            query.processAllAvailable()
        finally:
            query.stop()
        assert status() == (0, [])

        is_writing = threading.Event()

        def fail_once_stopped(batch):
            is_writing.set()
            eventually(lambda: any(active.isActive for active in session.streams.active), False)
            raise RuntimeError("its Spark jobs were cancelled")

        topic.push({"n": 4})
        query = start(fail_once_stopped)
        assert is_writing.wait(120)
        query.stop()
        assert status() == (0, [])


def statuses(store):
    return {
        reader["name"]: (reader["lag"], [p["code"] for p in reader["problems"]]) for reader in store.stats()["readers"]
    }


@pytest.mark.parametrize("sink", ["format", "foreachBatch", "noop"])
def test_query_whose_first_micro_batch_fails_is_listed_until_it_runs(spark, tmp_path, sink):
    session = session_of(spark, True)
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t", schema={"n": int}).push_many([{"n": 0}, {"n": 1}])

        def run(value, checkpoint):
            writer = stream(session, store, topic="t").selectExpr(f"{value} n").writeStream.queryName("copy")
            if sink == "foreachBatch":
                writer = writer.foreachBatch(pyspark_jjq.write_batches(path=store.location, topic="out"))
            else:
                writer = writer.format(sink.replace("format", "jjq")).options(path=store.location, topic="out")
            writer.trigger(availableNow=True).start(checkpointLocation=str(tmp_path / checkpoint)).awaitTermination()

        for checkpoint in ("first", "first", "second"):
            with pytest.raises(StreamingQueryException):
                run("1 div n", checkpoint)
            assert statuses(store) == ({} if sink == "noop" else {"copy": (2, ["failed"])})
        run("n", "second")
        assert statuses(store) == ({} if sink == "noop" else {"copy": (0, [])})


@pytest.mark.parametrize("writer", ["writerId", "resumeWriter", "txnAppId"])
def test_recipe_for_reprocessing_works_for_a_job_with_a_writer(spark, tmp_path, writer):
    session = session_of(spark, True)
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t", schema={"n": int}).push_many([{"n": 1}, {"n": 2}])

        def write(batch, number):
            batch.write.format("jjq").mode("append").save(
                store.location, topic="out", txnAppId="job", txnVersion=number
            )

        def run(checkpoint):
            rows = stream(session, store, topic="t", **({writer: "job"} if writer == "resumeWriter" else {})).select(
                "n"
            )
            if writer != "txnAppId":
                return finish(rows, store, tmp_path / checkpoint, writerId="job")
            query = rows.writeStream.foreachBatch(write).trigger(availableNow=True)
            return query.start(checkpointLocation=str(tmp_path / checkpoint)).awaitTermination()

        run("first")
        store.delete_rows("t", "n = 1")
        assert statuses(store) == {"job": (0, ["outdated"])}
        store.topic("out").empty()
        if writer != "resumeWriter":
            with pytest.raises(StreamingQueryException, match="jjq writer reset job") as refusal:
                run("second")
            assert ("resumeWriter" in str(refusal.value)) == (writer == "writerId")
        assert store.reset_writer("job")
        run("second")
        assert (stored(store), statuses(store)) == ([(2,)], {"job": (0, [])})
