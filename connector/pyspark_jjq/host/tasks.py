"""The requests of a task. Its child serves one task at a time, and is then reused."""

import pickle
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyspark import TaskContext

from pyspark_jjq.adapter.messages import TaskRequest
from pyspark_jjq.host.jobs import run_task
from pyspark_jjq.host.link import Link, Message
from pyspark_jjq.host.row_messages import encode_rows
from pyspark_jjq.real_time.sink import RealTimeSink


class TaskCalls:
    """Answers the requests of one link."""

    _real_time: Any = None  # the source or sink, which stays for the query's later batches

    def __init__(self, link: Link) -> None:
        self._link = link

    @property
    def has_state(self) -> bool:
        return self._real_time is not None

    def answer(self, message: Message) -> Message:
        """Answer one request of a Spark task: a read, a write, a part of a correction, or a real-time step."""
        request: TaskRequest = message.value
        match request.pop("operation"):
            case "read":
                self._read(message)
            case "write":
                context = TaskContext._getOrCreate()
                context._partitionId, context._localProperties = request["partition"], request["properties"]
                return Message(None, [pickle.dumps(message.load(0).write(self._received_rows()))])
            case "run":
                TaskContext._getOrCreate()
                return run_task(message)
            case "begin":
                self._real_time = self._real_time or message.load(0)
                # A process with a task context runs no maintenance. A sink's first task creates none, so it can.
                if request["index"] or not isinstance(self._real_time, RealTimeSink):
                    TaskContext._getOrCreate()
                self._real_time.begin(**message.value)
            case "poll":
                rows = self._real_time.next_message(request["ms"] / 1000)
                return Message() if rows is None else Message(None, [rows])
            case "finish":
                return Message(self._real_time.finish(request["taken"]))
            case "append":
                self._real_time.write(message.attachments[0])
        return Message()

    def _read(self, message: Message) -> None:
        """Send a task's rows to the JVM, with one message for each of its requests.

        The attachments are the reader and the task. The next rows are read while the JVM works on the previous rows.
        """
        TaskContext._getOrCreate()
        has_replied = False
        batches = message.load(0).read(message.load(1))
        for payload in encode_rows(batches, columnar=message.value["columnar"]):
            if has_replied and self._link.receive().value["operation"] == "stop":
                return
            self._link.reply(Message(None, [payload]))
            has_replied = True

    def _received_rows(self) -> Iterator[pa.RecordBatch]:
        """Yield the JVM's batches. Each is acknowledged at once, so that the JVM builds the next during the write."""
        self._link.reply(Message())
        while (request := self._link.receive()).value["operation"] == "rows":
            self._link.reply(Message())
            yield pa.ipc.open_stream(request.attachments[0]).read_next_batch()
