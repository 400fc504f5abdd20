"""Every sink against what an operator does between two runs: the rows are exact, or the advice of a stop makes them so."""

import re
import shutil
import uuid

import pytest
from pyspark.errors import StreamingQueryException

from pyspark_jjq import register_catalog, write_batches
from tests.support.adapter import HAS_FULL_AVAILABLE_NOW

SINKS = ["format", "toTable", "write_batches"]


class Pipeline:
    """Copies `source` to `target`. Only the session's setting says where its checkpoint is."""

    def __init__(self, spark, store, checkpoints, sink):
        self.spark, self.store, self.sink, self.checkpoint = spark.newSession(), store, sink, checkpoints / "copy"
        self.source, self.target, self.app = "source", "target", "app"
        self.spark.conf.set("spark.sql.streaming.checkpointLocation", str(checkpoints))
        register_catalog(self.spark, "restarts", path=store.location)
        store.create_topic("source", schema={"id": int})

    def push(self, *ids):
        self.store.topic(self.source).push_many([{"id": each} for each in ids])

    def run(self):
        stream = self.spark.readStream.format("jjq").load(
            self.store.location, topic=self.source, startingOffsets="earliest"
        )
        writer = stream.writeStream.queryName("copy").trigger(availableNow=True)
        to = {"path": self.store.location, "topic": self.target}
        if self.sink == "toTable":
            query = writer.toTable(f"restarts.{self.target}")
        elif self.sink == "format":
            query = writer.format("jjq").start(**to)
        elif self.sink == "write_batches":
            query = writer.foreachBatch(write_batches(**to)).start()
        else:
            to |= {"format": "jjq", "mode": "append", "txnAppId": self.app}
            query = writer.foreachBatch(lambda frame, batch: frame.write.save(**to, txnVersion=batch)).start()
        query.awaitTermination()

    def stops(self, *errors):
        """Run until one of these errors, and return its message."""
        with pytest.raises(StreamingQueryException) as raised:
            self.run()
        name, message = re.findall(r"jjq\.errors\.(\w+): (.+)", str(raised.value))[-1]
        assert name in errors
        return message

    def start_over(self, message):
        assert "new checkpoint" in message
        shutil.rmtree(self.checkpoint)
        self.target, self.app = "again", uuid.uuid4().hex

    def remove_first_row(self, name):
        rows = self.store.topic(name).read(where="id > 1").read_all()
        draft = self.store.draft_topic(name, mode="overwrite")
        draft.push_table(rows)
        self.store.swap_topic(draft)


def rename_both(job):
    job.source = job.store.rename_topic("source", "origin").name
    job.target = job.store.rename_topic("target", "copy").name
    return [1, 2, 3]


def correct_target(job):
    job.remove_first_row("target")
    return [2, 3]


def correct_twice_and_rename(job):
    correct_target(job)
    correct_target(job)
    rename_both(job)
    return [2, 3]


def rename_target_but_not_in_the_job(job):
    job.store.rename_topic("target", "copy")
    assert "renamed" in job.stops("TopicNotFound", "WriterConflict")
    job.target = "copy"
    return [1, 2, 3]


def drop_target(job):
    job.store.delete_topic("target")
    job.start_over(job.stops("TopicNotFound", "WriterConflict"))
    return [1, 2, 3]


def replace_source(job):
    job.remove_first_row("source")
    job.start_over(job.stops("DataLoss"))
    return [2, 3]


def lose_the_last_batch_of_the_checkpoint(job):
    shutil.rmtree(job.checkpoint / "offsets")
    shutil.rmtree(job.checkpoint / "commits", ignore_errors=True)
    job.start_over(job.stops("WriterConflict"))
    return [1, 2, 3]


ACTIONS = [
    rename_both,
    correct_target,
    correct_twice_and_rename,
    rename_target_but_not_in_the_job,
    drop_target,
    replace_source,
    lose_the_last_batch_of_the_checkpoint,
]
PAIRS = [(sink, action) for sink in SINKS for action in ACTIONS]
# A batch write creates a missing topic, because one txnAppId may write to a new topic every day.
PAIRS += [("txnAppId", each) for each in ACTIONS if each not in (drop_target, rename_target_but_not_in_the_job)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("repeat", [False, True], ids=["finished", "repeat"])
@pytest.mark.parametrize(("sink", "action"), PAIRS)
def test_restart_gives_exact_rows(spark, store, tmp_path_factory, sink, action, repeat):
    job = Pipeline(spark, store, tmp_path_factory.mktemp("checkpoints"), sink)
    job.push(1, 2)
    job.run()
    if repeat:  # as if stopped between the sink's commit and Spark's
        shutil.rmtree(job.checkpoint / "commits")
    job.push(3)
    expected = action(job)
    job.run()
    if repeat and not HAS_FULL_AVAILABLE_NOW:  # that run may only have repeated the unfinished micro-batch
        job.run()
    assert sorted(store.topic(job.target).read().read_all()["id"].to_pylist()) == expected
