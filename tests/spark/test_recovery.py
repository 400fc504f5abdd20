"""Real queries that lose or copy their checkpoint, or meet a bad row, with and without the adapter."""

import json
import shutil

import pytest
from pyspark.errors import StreamingQueryException

import pyspark_jjq
from tests.support.spark_format import finish, session_of, stored, stream


@pytest.fixture(params=[True, False], ids=["adapter", "plain"])
def session(spark, request):
    return session_of(spark, request.param)


@pytest.fixture
def source(store):
    return store.create_topic("t", schema={"id": int})


@pytest.mark.parametrize("adapter", [True, pytest.param(False, marks=pytest.mark.exhaustive)], ids=["adapter", "plain"])
def test_query_resumes_once_and_fences_its_old_checkpoint(spark, store, source, tmp_path, adapter):
    session = session_of(spark, adapter)

    def run(checkpoint):
        frame = stream(session, store, topic="t", resumeWriter="job")
        finish(frame, store, tmp_path / checkpoint, writerId="job", key="id", deadLetter="dead", queryName="my job")

    source.push_many([{"id": 1}, {"id": None}])
    run("old")
    source.push_many([{"id": 2}, {"id": None}])
    run("new")
    shutil.rmtree(tmp_path / "new/commits")  # as if the driver had died after the sink's commit
    source.push({"id": 3})
    run("new")
    run("new")  # before Spark 4.2, a run without the adapter may end after the repeat
    with pytest.raises(StreamingQueryException, match="WriterConflict"):
        run("old")

    assert stored(store) == [(1, False), (2, False), (3, False)]
    assert [json.loads(value) for (value,) in stored(store, "dead")] == [{"id": None}] * 2
    [writer] = store.writers()
    assert writer.query.name == "my job"
    assert writer.query.application == session.sparkContext.appName
    assert writer.query.application_id == session.sparkContext.applicationId
    assert [(topic.name, topic.offsets) for topic in writer.query.sources] == [("t", {0: 5})]
    assert [topic.name for topic in writer.query.targets] == ["out"]
    assert writer.query.dead_letters == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("operator", ["distinct", "limit", "foreachBatch"])
def test_query_that_could_not_resume_is_refused_on_its_first_run(session, store, source, tmp_path, operator):
    frame = stream(session, store, topic="t", resumeWriter="job")
    if operator == "foreachBatch":
        writer = frame.writeStream.foreachBatch(pyspark_jjq.write_batches(path=store.location, topic="out"))
    else:
        frame = frame.distinct() if operator == "distinct" else frame.limit(5)
        writer = frame.writeStream.format("jjq").options(path=store.location, topic="out", writerId="job")
    with pytest.raises(StreamingQueryException, match="InvalidArgument: resumeWriter"):
        writer.trigger(availableNow=True).start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    assert store.writers() == []


def test_tables_resume_and_a_copied_checkpoint_runs_beside_them(spark, store, source, tmp_path):
    session = session_of(spark, True)
    pyspark_jjq.register_catalog(session, path=store.location)

    def run(checkpoint, table):
        frame = session.readStream.option("resumeWriter", "job").table("jjq.t")
        writer = frame.union(frame).writeStream.options(writerId="job", deadLetter="dead").trigger(availableNow=True)
        writer.toTable(f"jjq.{table}", checkpointLocation=str(tmp_path / checkpoint)).awaitTermination()

    source.push({"id": 1})
    run("lost", "out")
    run("live", "out")
    shutil.copytree(tmp_path / "live", tmp_path / "copy")
    source.push({"id": 2})
    run("copy", "trial")
    run("live", "out")
    assert stored(store) == [(1,), (1,), (2,), (2,)]
    assert stored(store, "trial") == [(2,), (2,)]


def test_merge_in_foreach_batch_refuses_resume_writer_and_records_its_offsets(spark, store, source, tmp_path):
    session = session_of(spark, True)
    pyspark_jjq.register_catalog(session, "merged", path=store.location)
    store.create_topic("out", schema={"id": int}, key="id")

    def merge(rows, batch):
        rows.createOrReplaceTempView("batch")
        rows.sparkSession.sql(
            "MERGE INTO merged.out t USING batch b ON t.id = b.id WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT *"
        )

    def run(checkpoint, **options):
        writer = session.readStream.options(**options).table("merged.t").writeStream.foreachBatch(merge)
        writer.trigger(availableNow=True).start(checkpointLocation=str(tmp_path / checkpoint)).awaitTermination()

    source.push({"id": 1})
    with pytest.raises(StreamingQueryException, match="resumeWriter"):
        run("refused", resumeWriter="job")
    run("plain")
    assert stored(store) == [(1, False)]
    [writer] = store.writers()
    assert [(topic.name, topic.offsets) for topic in writer.query.sources] == [("t", {0: 1})]
