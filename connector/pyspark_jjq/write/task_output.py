"""What a write task hands to the driver: a few rows in its commit message, or the names of files that it staged.

Files cost a task one write for each partition. The driver instead stages the rows of all small tasks together, which
gives one file per partition in a directory, and no object at all in a shared store.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
from pyspark.sql.datasource import WriterCommitMessage

from jjq import StagedFile, Store
from jjq.history.queries import QueryInfo, WrittenTopic
from jjq.plans.summaries import RowSummary
from jjq.plans.target import DATABASE_BYTES, StageOwner
from pyspark_jjq.write.backfills import TaskSession
from pyspark_jjq.write.bad_rows import stage_rows, without_bad_rows
from pyspark_jjq.write.dead_letters import DeadLetterSource
from pyspark_jjq.write.destination import Destination, Staging
from pyspark_jjq.write.empty_arrays import repair_empty_arrays
from pyspark_jjq.write.query_records import written_topic
from pyspark_jjq.write.task_stages import TaskStages

# A task does not know how many others there are, so its allowance shrinks with its number. Tasks of equal size send at
# most DRIVER_BYTES together, and no sizes whatever add up to more than 180 MiB.
DRIVER_BYTES = 16 << 20
TASK_BYTES = 4 << 20
_KEY_SHARE = 4  # the keys of a task's files may fill its allowance divided by this
_BAD_ROW_BYTES = 64 << 10  # with deadLetter, each row that the driver must check uses this much of an allowance


@dataclass(frozen=True)
class TaskOutput(WriterCommitMessage):
    """A task's output, with its query and run IDs (None in most batch writes). Beside rows, its files are dead letters."""

    files: tuple[StagedFile, ...]
    query_id: str | None = None
    run_id: str | None = None
    task: int = 0
    owner: StageOwner = None  # of a batch write, which may take it from the session
    rows: bytes = field(default=b"", repr=False)  # an Arrow IPC stream in the frame's schema
    summaries: tuple[RowSummary, ...] = field(default=(), repr=False)  # about the rows of the files
    checkpoint: str = ""  # by the session's setting
    micro_batch: int | None = None  # Spark's number, also in foreachBatch
    session: TaskSession = field(default_factory=TaskSession)
    has_null_rows: bool = False  # see `Destination.has_null_rows`
    query_info: QueryInfo = field(default_factory=QueryInfo)  # of the query and its application
    topics: tuple[WrittenTopic, ...] = ()  # those of the files
    statement_id: str = ""  # under which all attempts of the write's tasks stage their files


@dataclass
class WriteOutput:
    """What the driver collects for a commit."""

    files: list[StagedFile] = field(default_factory=list)
    summaries: list[RowSummary] = field(default_factory=list)
    topics: dict[str, WrittenTopic] = field(default_factory=dict)  # by name


def message_allowance(task: int) -> int:
    """The size up to which a task's rows travel in its message."""
    return min(TASK_BYTES, DRIVER_BYTES // (task + 1))


def write_task(
    target: Destination,
    batches: Iterable[pa.RecordBatch],
    task: int,
    owner: StageOwner,
    store: Callable[[], Store],
    dead_letter_source: DeadLetterSource,
) -> TaskOutput:
    """Return a task's rows in its commit message if they are few, and otherwise stage them as files.

    `store` opens the store, and is called only to stage files or to find bad rows. After an error, no files remain.
    """
    unread_batches = (repair_empty_arrays(batch) for batch in batches if batch.num_rows)
    buffered_batches = []
    free_bytes = message_allowance(task)
    for batch in unread_batches:
        buffered_batches.append(batch)
        free_bytes -= batch.nbytes
        if free_bytes < 0:
            break
    if free_bytes >= 0:
        rows = _serialize_batches(buffered_batches)
        if len(rows) <= message_allowance(task):
            row_count = sum(map(len, buffered_batches))
            if target.options.dead_letter is None or row_count * _BAD_ROW_BYTES <= message_allowance(task):
                return TaskOutput((), task=task, rows=rows)
            return _set_bad_rows_aside(target, buffered_batches, task, owner, store(), dead_letter_source)
    all_batches = itertools.chain(buffered_batches, unread_batches)
    return _stage_files(target, all_batches, task, owner, store(), dead_letter_source)


def _set_bad_rows_aside(
    target: Destination,
    batches: Sequence[pa.RecordBatch],
    task: int,
    owner: StageOwner,
    store: Store,
    dead_letter_source: DeadLetterSource,
) -> TaskOutput:
    """Stage a small task's dead letters, and return its other rows in the message."""
    with store.stage(owner=owner) as stage:
        staging = Staging(store, stage)
        good_batches = [without_bad_rows(target, staging, batch, dead_letter_source) for batch in batches]
        rows = _serialize_batches(list(filter(len, good_batches)))
        topics = tuple(written_topic(topic) for topic in staging.topics.values())
        return TaskOutput(tuple(stage.finish()), task=task, rows=rows, topics=topics)


def _stage_files(
    target: Destination,
    batches: Iterable[pa.RecordBatch],
    task: int,
    owner: StageOwner,
    store: Store,
    dead_letter_source: DeadLetterSource,
) -> TaskOutput:
    with (
        store.stage(default_partition=task, owner=owner) as first_stage,
        store.stage(default_partition=task, owner=owner) as second_stage,
    ):
        stages = TaskStages(target, store, first_stage, second_stage, message_allowance(task) // _KEY_SHARE)
        for batch in batches:
            for staging, rows in stages.divide(batch):
                stage_rows(target, staging, rows, task, dead_letter_source)
        files, summary = stages.finish()
        topics = tuple(written_topic(topic) for topic in stages.topics.values())
        return TaskOutput(tuple(files), task=task, summaries=(summary,), topics=topics)


def _serialize_batches(batches: Sequence[pa.RecordBatch]) -> bytes:
    if not batches:
        return b""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batches[0].schema) as stream:
        for batch in batches:
            stream.write_batch(batch)
    return bytes(sink.getvalue().to_pybytes())


def stage_messages(
    target: Destination,
    store: Store,
    messages: Sequence[TaskOutput],
    owner: StageOwner,
    dead_letter_source: DeadLetterSource,
    output: WriteOutput,
) -> None:
    """Stage the rows that tasks have sent in their messages, and add those files and the tasks' own to `output`.

    The files are in task order, so that a replay gives the same records the same offsets.
    """
    inline_bytes = DATABASE_BYTES
    for message in messages:
        output.summaries.extend(message.summaries)
        output.topics.update({topic.name: topic for topic in message.topics})
    nonempty_messages = (message for message in messages if message.rows or message.files)
    for has_rows, group in itertools.groupby(nonempty_messages, key=lambda message: bool(message.rows)):
        neighbours = list(group)
        output.files.extend(files_of(neighbours))
        if not has_rows:
            continue
        with store.stage(owner=owner, inline_bytes=inline_bytes) as stage:
            staging = Staging(store, stage)
            for task, batch in _merge_batches(target, neighbours):
                stage_rows(target, staging, batch, task, dead_letter_source)
            output.files.extend(stage.finish())
        output.summaries.append(staging.summaries.finish())
        output.topics.update({topic.name: written_topic(topic) for topic in staging.topics.values()})
        inline_bytes = 0  # the rows of several stages might exceed a broker's request limit


def _merge_batches(target: Destination, messages: Iterable[TaskOutput]) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Concatenate the messages' batches, and yield each result with the task number that routes its rows.

    A row without a key goes to its task's partition, so batches with such rows keep their task's number.
    """

    def routing_task(output: tuple[int, pa.RecordBatch]) -> int:
        task, batch = output
        return 0 if target.all_have_keys(batch) else task

    batches = ((message.task, batch) for message in messages for batch in pa.ipc.open_stream(message.rows))
    for task, group in itertools.groupby(batches, key=routing_task):
        yield task, pa.concat_batches([batch for _, batch in group])


def files_of(messages: Iterable[WriterCommitMessage | None]) -> list[StagedFile]:
    """The files that the tasks staged themselves."""
    return [*message.files for message in messages if isinstance(message, TaskOutput)]
