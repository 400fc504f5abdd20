"""Helpers for testing Spark jobs: a temporary store, streams run to completion, and topics as DataFrames.

with topics(spark) as t:
    t.push("flights", [{"carrier": "AA", "delay": 40}], schema="carrier string, delay int")
    t.run(late_flights(t.stream("flights")), into="late")
    assert_df_equality(t.frame("late"), expected)
"""

import contextlib
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

lazy from pyspark.errors import StreamingQueryException
lazy from pyspark.sql import DataFrame, SparkSession
lazy from pyspark.sql.streaming.query import StreamingQuery
lazy from pyspark.sql.streaming.readwriter import DataStreamWriter
lazy from pyspark.sql.types import DataType

import jjq
from jjq import InvalidArgument
from jjq.base.imports import hide_lazy_imports
from jjq.catalog.rewinding import rewound_writers
from pyspark_jjq.registration import register
from pyspark_jjq.testing.checkpoint import Checkpoint
lazy from pyspark_jjq.stores import find_topic
lazy from pyspark_jjq.testing.rows import prepare, push

__dir__ = hide_lazy_imports(globals())

_SESSION_SETTINGS = {
    "spark.master": "local[2]",
    "spark.driver.host": "127.0.0.1",
    "spark.sql.shuffle.partitions": "2",  # with Spark's 200, each micro-batch with state takes many seconds
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}


@contextlib.contextmanager
def session(settings: Mapping[str, str] | None = None) -> Iterator[SparkSession]:
    """Start a small local Spark with jjq registered, and stop it afterwards. `settings` are added to its configuration.

    If a session is already active, it gets the settings and the registration instead, and keeps running.
    """
    owns_session = SparkSession.getActiveSession() is None
    configuration: dict[str, Any] = dict(settings or {})
    if owns_session:
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)  # for the job's own Python functions
        configuration = _SESSION_SETTINGS | configuration
    spark = SparkSession.builder.config(map=configuration).getOrCreate()
    try:
        register(spark)
        yield spark
    finally:
        if owns_session:
            spark.stop()


@contextlib.contextmanager
def topics(spark: SparkSession, path: str | Path | None = None) -> Iterator[Topics]:
    """Open a store for one test, under `path` (which is kept) or in a temporary directory.

    Executors must see the directory, so use `local[*]` or a single-machine cluster.
    """
    with contextlib.ExitStack() as stack:
        if path is None:
            # Python workers keep the store open and may still write while the directory is removed.
            directory = tempfile.TemporaryDirectory(prefix="jjq-topics-", ignore_cleanup_errors=True)
            path = stack.enter_context(directory)
        store = stack.enter_context(jjq.open(Path(path) / "store"))
        yield Topics(spark, store, Path(path) / "checkpoints")


class Topics:
    """The helper that `topics` yields. `store` is the open store and `path` is the value for Spark's path option."""

    def __init__(self, spark: SparkSession, store: jjq.Store, checkpoints: Path) -> None:
        self.spark = spark
        self.store = store
        self.path = str(store.path)
        self._checkpoints = checkpoints
        self._earlier_batches: dict[str, range] = {}  # by name, those to repeat before the last one

    def push(
        self,
        topic: str,
        rows: Any,
        *,
        schema: DataType | str | Sequence[str] | None = None,
        keys: Sequence[Any] | None = None,
        headers: Sequence[Any] | None = None,
        **settings: Any,
    ) -> None:
        """Push rows in order, creating the topic if needed.

        `rows` and `schema` are as in `createDataFrame`, and `rows` can also be a DataFrame. Only the first push needs a
        schema; without one, bytes or text create a topic without columns. `keys` and `headers` have an item for each
        row, as in `Topic.push_many`. `settings` go to `create_topic`. They and `schema` must match an existing topic.
        """
        target_topic = find_topic(self.store, topic)
        records, columns = prepare(self.spark, rows, schema, is_new=target_topic is None)
        if target_topic is None or columns is not None or settings:  # raises if an existing topic differs
            target_topic = self.store.create_topic(topic, schema=columns, exist_ok=True, **settings)
        push(self.spark, target_topic, records, keys=keys, headers=headers)

    def stream(self, topic: str, **options: Any) -> DataFrame:
        """Read a topic as a stream, by default from its earliest record."""
        default_start = {} if "startingversion" in map(str.lower, options) else {"startingOffsets": "earliest"}
        reader = self.spark.readStream.format("jjq").options(**{"topic": topic} | default_start | options)
        return reader.load(self.path)

    def frame(self, topic: str, **options: Any) -> DataFrame:
        """Read a topic as a DataFrame, whose range of records is fixed at its first use."""
        return self.spark.read.format("jjq").options(topic=topic, **options).load(self.path)

    def run(
        self, query: DataFrame | DataStreamWriter, *, into: str | None = None, name: str | None = None, **options: Any
    ) -> StreamingQuery:
        """Run a query over all available records and return it when it ends. Raises the query's error.

        A streaming DataFrame is written to the topic `into` with the sink `options`. A writer, such as
        `frame.writeStream.foreachBatch(…)`, keeps its own sink. `name` identifies the checkpoint (default: `into`), so
        another run with the same name resumes from it.
        """
        name = name or into
        if name is None:
            raise InvalidArgument(
                "pass into= with the target topic, or name= with a checkpoint name if the query has its own sink"
            )
        frame_or_writer: Any = query
        writer = frame_or_writer if hasattr(frame_or_writer, "foreachBatch") else frame_or_writer.writeStream
        if into is not None:
            writer = writer.format("jjq").options(path=self.path, topic=into, **options)
        elif options:
            raise InvalidArgument(
                f"options {', '.join(options)} are for a query without a sink; give them to the writer"
            )
        writer = writer.option("checkpointLocation", str(self._checkpoints / name))
        for batch in self._earlier_batches.pop(name, ()):
            self._repeat_earlier_batch(writer, name, batch)
        started_query: StreamingQuery = writer.trigger(availableNow=True).start()
        started_query.awaitTermination()
        return started_query

    def repeat_last_batch(self, name: str) -> None:
        """Make the next run repeat the last micro-batch, as if the driver had died before checkpointing its commit.

        If that one read no records, as when it only advanced a watermark, the run begins with the last one that did.
        An exactly-once job gives the same result. Raises InvalidArgument if no micro-batch has finished.
        """
        checkpoint = Checkpoint(self._checkpoints / name)
        last_batch = checkpoint.last_finished()
        if last_batch is None:
            raise InvalidArgument(f"no query named {name!r} has finished a micro-batch")
        self._earlier_batches[name] = range(checkpoint.last_with_records(last_batch), last_batch)
        checkpoint.forget_commit(last_batch)

    def _repeat_earlier_batch(self, writer: DataStreamWriter, name: str, batch: int) -> None:
        """Run an earlier micro-batch again, with the checkpoint and the store's writers rewound to that batch."""
        checkpoint = Checkpoint(self._checkpoints / name)
        catalog = self.store.context.catalog
        try:
            with checkpoint.interrupted_in(batch), rewound_writers(catalog, checkpoint.query_id(), batch):
                writer.trigger(once=True).start().awaitTermination()
        except StreamingQueryException as error:
            if "Spark repeats only the last one" not in str(error):
                raise
            warnings.warn(
                f"micro-batch {batch} was repeated only up to its write to another store; write to the test's store",
                stacklevel=3,
            )
