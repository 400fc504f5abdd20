"""Sinks that each lack one mechanism. The exactly-once tests use them to show that it is needed.

Spark gets these classes by value, so no worker needs to find this module.
"""

import dataclasses
import sys
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyspark import TaskContext, cloudpickle
from pyspark.sql.datasource import WriterCommitMessage
from pyspark.sql.types import StructType

from jjq.plans.plan import WriterBatch
from pyspark_jjq import DefaultSource
from pyspark_jjq.stores import open_store
from pyspark_jjq.write.writer import BatchWriter, StreamWriter, TaskOutput, commit_messages, store_for_stream

cloudpickle.register_pickle_by_value(sys.modules[__name__])


class WithoutWriterRow(StreamWriter):
    """Commits a micro-batch's files atomically, but does not record the batch ID."""

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803 - Spark's name
        store = store_for_stream(self.target, batchId)
        commit_messages(self.target, store, messages, None)


class WithoutStaging(StreamWriter):
    """Its tasks push their rows directly."""

    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskOutput:
        topic = open_store(self.options.path).topic(str(self.options.topic))
        for batch in iterator:
            topic.push_table(batch)
        context = TaskContext.get()
        assert context is not None
        return TaskOutput((), context.getLocalProperty("sql.streaming.queryId"))


class WithMicroBatchIds(BatchWriter):
    """A batch write that uses the ID of the enclosing micro-batch."""

    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskOutput:
        context = TaskContext.get()
        assert context is not None
        staged = super().write(iterator)
        ids = (context.getLocalProperty("sql.streaming.queryId"), context.getLocalProperty("streaming.sql.batchId"))
        return dataclasses.replace(staged, query_id=" ".join(map(str, ids)))

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        [ids] = {m.query_id for m in messages if isinstance(m, TaskOutput)}
        query, batch = str(ids).split()
        store = open_store(self.options.path)
        commit_messages(self.target, store, messages, WriterBatch(f"spark:{query}", int(batch), query))


def source(label: str, stream: Any = StreamWriter, batch: Any = BatchWriter) -> type[DefaultSource]:
    """A data source named `label` that writes with these."""

    class Source(DefaultSource):
        @classmethod
        def name(cls) -> str:
            return label

        def writer(self, schema: StructType, overwrite: bool) -> Any:
            return batch(self.options, schema, overwrite)

        def streamWriter(self, schema: StructType, overwrite: bool) -> Any:
            return stream(self.options, schema, overwrite)

    return Source


SOURCES = (
    source("without_writer_row", stream=WithoutWriterRow),
    source("without_staging", stream=WithoutStaging),
    source("with_micro_batch_ids", batch=WithMicroBatchIds),
)
