"""The requests of a driver. Only a stream keeps state, and it has a link of its own."""

import json
import pickle
from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from pyspark_jjq.adapter import requests, writes
from pyspark_jjq.adapter.conditions import AnalysisNeeded
from pyspark_jjq.adapter.messages import StreamRequest, WriteRequest
from pyspark_jjq.adapter.options import CatalogOptions
from pyspark_jjq.adapter.scan import EMPTY_TASK, QueryReader
from pyspark_jjq.adapter.stream import AdapterStream
from pyspark_jjq.host.jobs import using_executors
from pyspark_jjq.host.link import Link, Message
from pyspark_jjq.host.row_messages import encode_rows


class DriverCalls:
    """Answers the requests of one link."""

    _stream: AdapterStream
    has_state = False

    def __init__(self, link: Link) -> None:
        self._link = link

    def answer(self, message: Message) -> Message:
        """Run one request from the JVM of Spark's driver, and return the reply.

        The JVM cannot hold Python objects, so messages carry readers, writers and tasks as pickled bytes.
        """
        request: WriteRequest = message.value
        match request["operation"]:
            case "tasks":
                reader: DataSourceReader = message.load(0)
                tasks = reader.partitions() or [EMPTY_TASK]
                return _tasks_message(tasks, reader.large_table if isinstance(reader, QueryReader) else None)
            case "merge_scan":
                return _scan_merge_target(message)
            case "writer":
                return _plan_writer(request)
            case "commit" | "abort" as step:
                # A micro-batch plans its commit again, because its tasks may have created or changed the topic.
                writer = message.load(0) or requests.writer(request)
                outputs = [message.load(index) for index in range(1, len(message.attachments))]
                if request.get("has_empty_source"):
                    writes.forget_empty_merge(writer)
                with using_executors(self._link, lambda: writer.options.path):
                    getattr(writer, step)(outputs, *([request["batch"]] if "batch" in request else []))
                return Message()
            case operation if operation.startswith("stream_"):
                return self._answer_stream(message.value)
        with using_executors(self._link, lambda: CatalogOptions(request["store"]).location()):
            answer = requests.answer(json.dumps(request))
        if isinstance(answer.attachment, AdapterStream):
            self._stream = answer.attachment
            self.has_state = True
            return Message(answer.reply)
        return Message(answer.reply, [] if answer.attachment is None else [pickle.dumps(answer.attachment)])

    def _answer_stream(self, request: StreamRequest) -> Message:
        """Answer a stream's request. Offsets travel as text, because Spark compares them as text."""
        stream = self._stream
        stream.query_id = request.get("query_id") or stream.query_id
        offsets = None
        start = json.loads(request.get("start", "{}"))
        end = json.loads(request.get("end", "{}"))
        match request["operation"].removeprefix("stream_"):
            case "tasks":
                return _tasks_message(stream.partitions(start, end))
            case "reader":
                answer = requests.stream_reader(stream, request)
                return Message(answer.reply, [pickle.dumps(answer.attachment)])
            case "initial":
                offsets = stream.initialOffset()
            case "latest":
                offsets = stream.polled_end_offsets()
            case "end":
                stream.is_real_time = request.get("real_time", False)
                offsets = stream.next_end(start, limited=request["limited"])
            case "end_now":
                offsets = stream.end_now(start, request.get("before"))
            case "available_now":
                stream.stop_at_current_ends()
            case "finished":
                stream.report_finished(request["query_id"], request["checkpoint"], request["source_offsets"])
            case "failed":
                stream.report_failed(request["query_id"], request["checkpoint"], request["source_offsets"])
                stream.report_start(request, has_failed=True)
            case "running":
                stream.report_running(request["query_id"])
                stream.report_start(request, has_failed=False)
            case "watermark":
                stream.expect_watermark()
            case "passed":
                stream.set_passed_paths(request["passed"])
            case "commit":
                stream.commit(end)
        return Message(None if offsets is None else json.dumps(offsets))


def _plan_writer(request: WriteRequest) -> Message:
    """Reply with a writer, or with the condition that Spark must analyse first."""
    try:
        return Message(None, [pickle.dumps(requests.writer(request))])
    except AnalysisNeeded as needed:
        return Message(needed.reply)


def _scan_merge_target(message: Message) -> Message:
    """Reply with a reader and its tasks, or with an empty reader and the rows of a lookup."""
    keys = pa.ipc.open_stream(message.attachments[0]).read_all()
    answer = requests.scan_merge_target(message.value, keys)
    if answer.reply["method"] == "filter":
        reader, tasks = answer.attachment
        return Message(answer.reply, [pickle.dumps(reader), *_tasks_message(tasks).attachments])
    joined_batches = [pa.concat_batches(answer.attachment)] if answer.attachment else []  # each message becomes a task
    return Message(answer.reply, [b"", *encode_rows(joined_batches, columnar=answer.reply["columnar"])])


def _tasks_message(tasks: Sequence[InputPartition], large_table: str | None = None) -> Message:
    """Pickle the tasks. The JVM ends an empty task by itself. `large_table` is for RepeatedScans.java."""
    return Message(large_table, [b"" if task.value in (None, ()) else pickle.dumps(task) for task in tasks])
