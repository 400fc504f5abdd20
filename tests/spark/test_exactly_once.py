"""Every row is written once despite crashes and retries. Without any one mechanism, rows are duplicated or lost."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyspark import TaskContext
from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, SparkSession

import jjq
from pyspark_jjq import write_batches
from tests.spark.programs import program
from tests.spark.programs.killed_worker import KilledSource
from tests.spark.programs.sinks_without import SOURCES
from tests.support.adapter import HAS_LIMITS, needs_full_available_now, needs_limits
from tests.support.stores import assert_intact, paths

ROWS = 25
LIMIT = {"maxOffsetsPerTrigger": 10} if HAS_LIMITS else {}
BATCHES = 3 if HAS_LIMITS else 1


@pytest.fixture(scope="module", autouse=True)
def _sinks_without(spark: SparkSession) -> None:
    for source in SOURCES:
        spark.dataSource.register(source)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        opened.create_topic("in").push_many(value(ROWS))
        yield opened


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    return tmp_path / "checkpoint"


def value(count: int) -> list[bytes]:
    return [b"%05d" % i for i in range(count)]


def written(store: jjq.Store, topic: str = "out") -> list[bytes]:
    return sorted(store.topic(topic).read(columns=["value"]).read_all().column("value").to_pylist())


def incoming(spark: SparkSession, store: jjq.Store) -> DataFrame:
    frame = spark.readStream.format("jjq").options(topic="in", startingOffsets="earliest", **LIMIT)
    return frame.load(str(store.path)).select("value")


def run(frame: DataFrame, store: jjq.Store, checkpoint: Path, sink: str = "jjq", **options: Any) -> None:
    writing = frame.writeStream.format(sink).options(**{"topic": "out"} | options)
    writing.option("checkpointLocation", str(checkpoint)).trigger(availableNow=True).start(
        str(store.path)
    ).awaitTermination()


def forget_commit(checkpoint: Path, batch: int) -> None:
    """Simulate a driver that died after the sink's commit and before Spark recorded it."""
    for name in (str(batch), f".{batch}.crc"):
        (checkpoint / "commits" / name).unlink(missing_ok=True)


def test_a_replayed_micro_batch_counts_once(spark: SparkSession, store: jjq.Store, checkpoint: Path) -> None:
    run(incoming(spark, store), store, checkpoint)
    before = store.topic("out").offsets()
    forget_commit(checkpoint, BATCHES - 1)
    run(incoming(spark, store), store, checkpoint)
    assert written(store) == value(ROWS)
    assert store.topic("out").offsets() == before


@pytest.mark.exhaustive
@needs_limits
def test_without_the_writers_row_a_replayed_micro_batch_counts_twice(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    for _ in range(2):
        run(incoming(spark, store), store, checkpoint, "without_writer_row")
        forget_commit(checkpoint, BATCHES - 1)
    assert written(store) == sorted(value(ROWS) + value(ROWS)[20:])


@pytest.mark.exhaustive
@needs_full_available_now
def test_several_replays_and_new_rows_after_them_count_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    for _ in range(3):
        run(incoming(spark, store), store, checkpoint)
        forget_commit(checkpoint, BATCHES - 1)
    store.topic("in").push_many([b"later"])
    run(incoming(spark, store), store, checkpoint)
    assert written(store) == [*value(ROWS), b"later"]


@needs_limits
def test_a_micro_batch_without_rows_counts_too(spark: SparkSession, store: jjq.Store, checkpoint: Path) -> None:
    nothing_in_the_middle = incoming(spark, store).where("cast(value as string) not between '00010' and '00019'")
    run(nothing_in_the_middle, store, checkpoint)
    [writer] = store.writers()
    assert writer.last_batch == BATCHES - 1
    assert written(store) == value(10) + value(ROWS)[20:]
    forget_commit(checkpoint, BATCHES - 1)
    run(nothing_in_the_middle, store, checkpoint)
    assert written(store) == value(10) + value(ROWS)[20:]


@pytest.mark.parametrize(
    ("behind", "in_function"), [(1, False), pytest.param(2, False, marks=pytest.mark.exhaustive), (1, True)]
)
def test_a_restored_checkpoint_stops_and_loses_no_row_after_a_reset(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, behind: int, in_function: bool
) -> None:
    def process(*values: bytes) -> None:
        store.topic("in").push_many(values)
        frame = spark.readStream.format("jjq").options(topic="in", startingOffsets="earliest").load(str(store.path))
        if not in_function:
            return run(frame.select("value"), store, checkpoint)
        writing = frame.select("value").writeStream.foreachBatch(write_batches(path=str(store.path), topic="out"))
        return writing.trigger(availableNow=True).start(checkpointLocation=str(checkpoint)).awaitTermination()

    process()
    saved = shutil.copytree(checkpoint, checkpoint.with_name("saved"))
    for _ in range(behind):
        process(b"again")
    shutil.rmtree(checkpoint)
    saved.rename(checkpoint)
    with pytest.raises(StreamingQueryException, match="WriterConflict"):
        process(b"new")
    store.reset_writer(store.writers()[0].id)
    process()
    assert written(store) == [*value(ROWS), *[b"again"] * 2 * behind, b"new"]


# --- tasks


@pytest.fixture
def large(store: jjq.Store) -> int:
    """Enough rows that Spark passes two batches of 10,000 to the sink before the last row, and large enough that the
    sink has started a file by then.
    """
    topic = store.topic("in")
    topic.empty()
    topic.push_many([each + bytes(500) for each in value(25_000)])
    return 25_000


def test_a_task_that_fails_half_way_leaves_nothing_and_its_rows_come_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, large: int, tmp_path: Path
) -> None:
    repaired = str(tmp_path / "repaired")

    def fail_at_the_end(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from batches
        if not os.path.exists(repaired):
            raise RuntimeError("the disk of the other system is full")

    frame = spark.readStream.format("jjq").options(topic="in", startingOffsets="earliest").load(str(store.path))
    mapped = frame.select("value").mapInArrow(fail_at_the_end, "value binary")
    with pytest.raises(StreamingQueryException, match="the disk of the other system is full"):
        run(mapped, store, checkpoint)
    assert written(store) == []
    Path(repaired).touch()
    run(mapped, store, checkpoint)
    assert [each[:5] for each in written(store)] == value(large)
    store.topic("out").push(b"after")
    assert written(store)[-1] == b"after"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("source", "sink"), [("killed", "jjq"), ("jjq", "killed")], ids=["it reads", "it writes"])
def test_worker_killed_during_a_task_leaves_nothing_and_its_rows_are_written_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, large: int, source: str, sink: str
) -> None:
    spark.dataSource.register(KilledSource)
    store.create_topic("out")  # the reader may be killed before the sink has run
    reading = spark.readStream.format(source).options(topic="in", startingOffsets="earliest")
    frame = reading.load(str(store.path)).select("value")
    with pytest.raises(StreamingQueryException, match="Python worker exited unexpectedly"):
        run(frame, store, checkpoint, sink)
    assert written(store) == []
    # Its staged file has a sidecar. Once its writer has committed, maintenance in any process may remove both.
    assert sink != "killed" or paths(store.path, "*.json")
    run(frame, store, checkpoint, sink)
    assert [each[:5] for each in written(store)] == value(large)
    assert sink == "killed" or paths(store.path, "*.json") == []
    while store.maintain(grace_us=0).busy:
        pass
    assert paths(store.path, "*.json") == []
    assert_intact(store)


@pytest.fixture
def _task_retries(spark: SparkSession) -> Iterator[None]:
    """Let the shared Spark retry tasks, as `local[2,3]` does. It has no setting for that once it runs."""
    scheduler = spark._jsc.sc().taskScheduler()
    limit = scheduler.getClass().getDeclaredField("maxTaskFailures")
    limit.setAccessible(True)
    old_limit = limit.getInt(scheduler)
    limit.setInt(scheduler, 3)
    yield
    limit.setInt(scheduler, old_limit)


@pytest.mark.usefixtures("_task_retries")
def test_two_attempts_of_a_task_count_once_and_without_staging_twice(
    spark: SparkSession, store: jjq.Store, tmp_path: Path, large: int
) -> None:
    def fail_at_first(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from batches
        if TaskContext.get().attemptNumber() == 0:
            raise RuntimeError("the first attempt fails when all its rows are written")

    store.create_topic("pushed")
    frame = spark.readStream.format("jjq").options(topic="in", startingOffsets="earliest").load(str(store.path))
    failing = frame.select("value").mapInArrow(fail_at_first, "value binary")
    run(failing, store, tmp_path / "out")
    run(failing, store, tmp_path / "pushed", "without_staging", topic="pushed")
    assert [each[:5] for each in written(store)] == value(large)
    assert large < len(written(store, "pushed")) < 2 * large


# --- the driver


@pytest.mark.soak
@pytest.mark.timeout(600)
@needs_limits
def test_a_driver_killed_before_the_transaction_writes_the_micro_batch_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    done = program("killed_driver.py", str(store.path), str(checkpoint), "before")
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert written(store) == value(10)
    run(incoming(spark, store), store, checkpoint)
    assert written(store) == value(ROWS)


@pytest.mark.timeout(600)
@needs_limits
def test_a_driver_killed_after_the_transaction_writes_the_micro_batch_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, tmp_path: Path
) -> None:
    done = program("killed_driver.py", str(store.path), str(checkpoint), "after")
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert written(store) == value(20)
    (tmp_path / "without").mkdir()
    # Copy in another process, because closing a database file releases this process's locks on it.
    copied = [str(tmp_path / "store"), str(tmp_path / "checkpoint")]
    subprocess.run(["cp", "-r", *copied, str(tmp_path / "without")], check=True)
    run(incoming(spark, store), store, checkpoint)
    assert written(store) == value(ROWS)
    # The same kill, with a sink that does not record its committed micro-batch.
    with jjq.open(tmp_path / "without" / "store") as other:
        run(incoming(spark, other), other, tmp_path / "without" / "checkpoint", "without_writer_row")
        assert written(other) == sorted(value(ROWS) + value(20)[10:])


# --- new checkpoints and several writes


def test_a_writer_id_with_a_new_checkpoint_is_refused_until_it_is_reset(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    run(incoming(spark, store), store, tmp_path / "first", writerId="copy")
    with pytest.raises(StreamingQueryException, match="WriterConflict"):
        run(incoming(spark, store), store, tmp_path / "second", writerId="copy")
    assert written(store) == value(ROWS)
    assert store.reset_writer("copy")
    run(incoming(spark, store), store, tmp_path / "third", writerId="copy")
    assert written(store) == sorted(value(ROWS) * 2)


def test_without_a_writer_id_a_new_checkpoint_writes_everything_again(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    for name in ("first", "second"):
        run(incoming(spark, store), store, tmp_path / name)
    assert written(store) == sorted(value(ROWS) * 2)


def for_each_batch(spark: SparkSession, store: jjq.Store, checkpoint: Path, save: Any) -> None:
    query = incoming(spark, store).writeStream.foreachBatch(save)
    query.option("checkpointLocation", str(checkpoint)).trigger(availableNow=True).start().awaitTermination()


@pytest.mark.parametrize(
    ("sink", "times"), [("jjq", 2), pytest.param("with_micro_batch_ids", 1, marks=pytest.mark.exhaustive)]
)
def test_two_saves_in_one_foreach_batch_are_two_writes(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, sink: str, times: int
) -> None:
    def save(frame: DataFrame, batch: int) -> None:
        for _ in range(2):
            frame.write.format(sink).option("topic", "out").mode("append").save(str(store.path))

    for_each_batch(spark, store, checkpoint, save)
    assert written(store) == sorted(value(ROWS) * times)


def test_two_saves_in_one_foreach_batch_under_one_writer_id_are_refused(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    def save(frame: DataFrame, batch: int) -> None:
        for condition in ("< 3", ">= 3"):
            part = frame.where(f"cast(cast(value as string) as int) % 10 {condition}").write.format("jjq")
            part.options(topic="out", writerId="copy", batchId=batch).mode("append").save(str(store.path))

    with pytest.raises(StreamingQueryException, match=r"WriterConflict.*'out'"):
        for_each_batch(spark, store, checkpoint, save)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("group", [None, "nightly"], ids=["", "in a group of jobs"])
def test_second_save_with_the_same_row_count_is_distinguished_from_a_replay_by_its_run(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, group: str | None
) -> None:
    twice = True

    def save(frame: DataFrame, batch: int) -> None:
        if group is not None:
            frame.sparkSession.sparkContext.setJobGroup(group, "the same in each run")
        for _ in range(1 + twice):
            writing = frame.write.format("jjq").options(topic="out", writerId="copy", batchId=batch).mode("append")
            writing.save(str(store.path))

    if group is None:
        for _ in range(2):  # a restart repeats the first save, and the second is refused again
            with pytest.raises(StreamingQueryException, match=r"WriterConflict.*copy"):
                for_each_batch(spark, store, checkpoint, save)
        twice = False
    for_each_batch(spark, store, checkpoint, save)
    assert written(store) == value(ROWS)
    forget_commit(checkpoint, BATCHES - 1)
    for_each_batch(spark, store, checkpoint, save)
    assert written(store) == value(ROWS)


def test_writer_id_in_foreach_batch_belongs_to_one_query(
    spark: SparkSession, store: jjq.Store, checkpoint: Path, tmp_path: Path
) -> None:
    def save(frame: DataFrame, batch: int) -> None:
        written = frame.write.format("jjq").options(topic="out", writerId="copy", batchId=batch)
        written.mode("append").save(str(store.path))

    for_each_batch(spark, store, checkpoint, save)
    [writer] = store.writers()
    assert writer.query_id is not None
    with pytest.raises(StreamingQueryException, match=r"WriterConflict.*copy"):
        for_each_batch(spark, store, tmp_path / "new", save)
    assert written(store) == value(ROWS)


def test_saves_in_foreach_batch_with_a_writer_id_each_count_once(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    def save(frame: DataFrame, batch: int) -> None:
        for part, condition in (("even", "= 0"), ("odd", "= 1")):
            half = frame.where(f"cast(cast(value as string) as int) % 2 {condition}").write.format("jjq")
            half.options(topic="out", writerId=f"copy-{part}", batchId=batch).mode("append").save(str(store.path))

    for _ in range(2):
        for_each_batch(spark, store, checkpoint, save)
        forget_commit(checkpoint, BATCHES - 1)
    assert written(store) == value(ROWS)


def test_write_batches_tells_the_writes_of_a_loop_apart_after_a_crash(
    spark: SparkSession, store: jjq.Store, checkpoint: Path
) -> None:
    write, parts = write_batches(path=str(store.path), topic="out"), [0, "crash"]

    def save(frame: DataFrame, batch: int) -> None:
        for part in parts:
            assert part != "crash", "planned crash"
            write(frame.where(f"cast(cast(value as string) as int) % 2 = {part}"), batch)

    with pytest.raises(StreamingQueryException, match="planned crash"):
        for_each_batch(spark, store, checkpoint, save)
    parts = [1]
    with pytest.raises(StreamingQueryException, match="WriterConflict"):
        for_each_batch(spark, store, checkpoint, save)
    parts = [0, 1]
    for_each_batch(spark, store, checkpoint, save)
    assert written(store) == value(ROWS)
