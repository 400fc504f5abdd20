"""Exactly-once writes of DataFrames and streams.

Nothing that a task writes is visible yet; see `task_output`. The driver assigns all offsets in one transaction that
also records (writer, batch). Task retries, driver crashes and replayed micro-batches therefore cannot duplicate rows.
"""

import functools
import json
import logging
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import DataSourceArrowWriter, WriterCommitMessage
from pyspark.sql.types import StructType

from jjq import Commit, Forbidden, InvalidArgument, JjqError, StagedFile, Store, StoreNotFound, Topic, TopicNotFound
from jjq.base.checks import counted
from jjq.history.queries import QueryInfo, QueryRecord, WrittenTopic
from jjq.history.run_ids import RunId
from jjq.history.versions import WriteDetails, check_user_metadata
from jjq.history.writer_names import WriterName
from jjq.model import check_name, visible_name
from jjq.plans.overwrites import Overwrite
from jjq.plans.plan import ALL_ROWS, Append, ChangeRows, Swap, WriterBatch
from jjq.plans.preconditions import check_may_change
from jjq.plans.provenance import Provenance
from jjq.plans.statements import end_statement, in_statement
from jjq.plans.target import StageOwner
from jjq.scans.history import has_had_records
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.parse import SinkOptions, parse_sink
from pyspark_jjq.session_tables import options_for_write
from pyspark_jjq.stores import find_topic, freeze_gc, open_store, with_retries
from pyspark_jjq.stream_partitioning import STREAM_COLUMNS_OPTION
from pyspark_jjq.unrecorded_offsets import warn_if_expected
from pyspark_jjq.versions import DataSourceStreamArrowWriter
from pyspark_jjq.write.backfills import TaskSession
from pyspark_jjq.write.checkpoints import LoggedBatch, default_checkpoint, read_local
from pyspark_jjq.write.dead_letters import DeadLetterSource, check_appends, find_dead_letter_topic
from pyspark_jjq.write.destination import Destination
from pyspark_jjq.write.earlier_queries import FirstStart
from pyspark_jjq.write.identity import BATCH_ID, QUERY_ID, RUN_ID, RUN_OPTION, SOURCE_OPTION, QueryRun, run_id_of
from pyspark_jjq.write.partition_columns import SESSION_MODE, is_dynamic
from pyspark_jjq.write.planning import Statement, plan_batch, with_plan
from pyspark_jjq.write.query_records import (
    describe_micro_batch,
    names_in_task,
    record_progress,
    targets_among,
    with_output,
    written_topic,
)
from pyspark_jjq.write.stream_tables import apply_stream_settings
from pyspark_jjq.write.task_output import TaskOutput, WriteOutput, files_of, stage_messages, write_task
from pyspark_jjq.write.transactions import batch_owner
from pyspark_jjq.write.validation import resolve_destination

log = logging.getLogger("jjq.spark")

_PRIVATE_OPTIONS = (RUN_OPTION, SOURCE_OPTION, STREAM_COLUMNS_OPTION)


def run_task(
    target: Destination, batches: Iterator[pa.RecordBatch], write_id: uuid.UUID, streaming: bool
) -> TaskOutput:
    """Write the rows of one task. `write_id` is the random ID of its writer object.

    Files record their statement and batch, by which those of lost attempts are told from those of pending commits.
    """
    context = TaskContext.get()
    assert context is not None
    if target.needs_static_session and is_dynamic(context.getLocalProperty(SESSION_MODE)):
        raise InvalidArgument(
            f'format("jjq") cannot follow the setting {SESSION_MODE}, and would replace all rows; add '
            '.option("partitionOverwriteMode", "dynamic"), or "static" to replace all rows'
        )
    # A batch write inside foreachBatch also sees the query's properties. It must not count as the micro-batch itself,
    # but it is attributed to the query.
    named_owner = None
    if not streaming:
        named_owner = batch_owner(target.options, context.getLocalProperty)
    query_id = context.getLocalProperty(QUERY_ID)
    number = context.getLocalProperty(BATCH_ID)
    micro_batch = None if number is None else int(number)
    batch = micro_batch if streaming else target.options.batch_id
    writer = writer_of(target.options, query_id)
    owner = named_owner
    dead_letter_source = _dead_letter_source(named_owner)
    if streaming and query_id is not None and batch is not None:
        owner = _stream_owner(query_id, batch)
        dead_letter_source = DeadLetterSource(writer, batch)

    statement_id = _statement_id(write_id, batch if streaming else None)

    def store() -> Store:
        if streaming:
            return in_statement(store_for_stream(target, batch or 0, writer, query_id), statement_id)
        return in_statement(open_store(target.options.path), statement_id)

    has_null_rows = False

    def inspect_rows(rows: pa.RecordBatch) -> pa.RecordBatch:
        nonlocal has_null_rows
        has_null_rows = has_null_rows or target.has_null_rows(rows)
        return rows

    # Check even if this task stages no files, or a misconfigured query would run until its first large batch.
    target.check_visible()
    output = write_task(target, map(inspect_rows, batches), context.partitionId(), owner, store, dead_letter_source)
    freeze_gc()  # opening a store does this too, but a small task opens none
    run_id = None
    names = QueryInfo()
    if query_id is not None:
        run_id = run_id_of(context.getLocalProperty(RUN_ID))
        names = names_in_task(context, query_id)
    return replace(
        output,
        owner=named_owner,
        query_id=query_id,
        run_id=run_id,
        micro_batch=micro_batch,
        checkpoint=default_checkpoint(context),
        has_null_rows=has_null_rows,
        session=TaskSession.of(context.getLocalProperty),
        query_info=names,
        statement_id=statement_id,
    )


def _statement_id(write_id: uuid.UUID, micro_batch: int | None) -> str:
    """Return the ID of a batch write or micro-batch. Spark's API would allow one writer for several micro-batches."""
    return uuid.uuid5(write_id, str(micro_batch)).hex


def _dead_letter_source(owner: StageOwner) -> DeadLetterSource:
    if owner is None:
        return DeadLetterSource()
    writer, batch = owner
    return DeadLetterSource(writer, batch)


def _stream_owner(query_id: str, batch: int) -> StageOwner:
    """Return the owner of a micro-batch's files. It is never the writerId, whose batch numbers may be ahead of Spark's."""
    return WriterName.of_sink(query_id).text, batch


def store_for_stream(target: Destination, batch: int, writer: str | None = None, query_id: str | None = None) -> Store:
    """Return a stream's store. Only the first micro-batch may create the topic: recreating it would hide data loss."""
    target.check_visible()
    if batch == 0 and target.is_new and not _has_committed(target.options.path, writer, query_id):
        return target.create()
    return _store_with_topic(target, batch)


def _store_with_topic(target: Destination, batch: int) -> Store:
    """Return the store of a stream that has written before. Raise with advice if the store or topic is gone."""
    try:
        store = open_store(target.options.path)
        if target.is_new and target.options.topic is not None:
            store.topic(target.options.topic)
        return store
    except (StoreNotFound, TopicNotFound) as error:
        reason = f"this is micro-batch {batch}" if batch else "that is already committed"
        full_stop = "" if error.message.endswith("?") else "."
        raise type(error)(
            f"{error.message}{full_stop} A stream creates it only in its first "
            f"micro-batch, and {reason}, so the earlier output is lost, unless it went to another topic. If the topic "
            "was renamed, restart the query with its new name. To continue "
            "without that output, create the topic with its columns and partitions (`jjq topic create`) and restart the query; "
            "to write all rows that the source still has, use a new checkpoint and startingOffsets=earliest, and a new "
            "name for any writerId and resumeWriter"
        ) from None


def _has_committed(path: str, writer: str | None, query_id: str | None) -> bool:
    """Return whether this query has committed before under this writer."""
    try:
        return any(info.id == writer and info.query_id == query_id for info in open_store(path).writers())
    except StoreNotFound, Forbidden:  # a token may allow writes but not reads
        return False


def writer_of(options: SinkOptions, query_id: str | None) -> str | None:
    """Return the name under which batches are deduplicated: writerId, else one derived from the query."""
    if options.writer_id is not None or query_id is None:
        return options.writer_id
    return WriterName.of_sink(query_id).text


def query_of(messages: Sequence[WriterCommitMessage | None]) -> tuple[str | None, str | None]:
    """Return the query and run IDs that the tasks reported, if any."""
    for message in messages:
        if isinstance(message, TaskOutput) and message.query_id:
            return message.query_id, message.run_id
    return None, None


def commit_messages(
    target: Destination,
    store: Store,
    messages: Sequence[WriterCommitMessage | None],
    batch: WriterBatch | None,
    record: QueryRecord | None = None,
) -> Mapping[str, WrittenTopic]:
    """Stage the rows in the messages, and commit them with the tasks' files and a micro-batch's `record`.

    Returns the written topics, by name.
    """
    task_outputs = [message for message in messages if isinstance(message, TaskOutput)]
    if len(task_outputs) < len(messages):
        raise JjqError(
            f"{counted(len(messages) - len(task_outputs), 'task')} of this write reported no result, so rows may be missing "
            "and nothing was written; a writer that wraps jjq's must return the message from its write method"
        )
    if any(message.has_null_rows for message in task_outputs):
        warn_of_null_rows(target.options.path, target.options.topic)
    owner = None if batch is None else batch.owner
    dead_letter_source = _dead_letter_source(owner)
    if batch is not None and record is not None and record.is_sink:
        owner = _stream_owner(str(batch.query_id), batch.batch_id)
    output = WriteOutput()
    files = output.files
    is_later_micro_batch = record is not None and bool(dead_letter_source.batch)
    try:
        if target.options.dead_letter is not None and not is_later_micro_batch:
            find_dead_letter_topic(store, target.options.dead_letter)  # refuses an unsuitable topic before it is needed
        stage_messages(target, store, task_outputs, owner, dead_letter_source, output)
        if batch is not None and record is not None:
            record = with_output(record, target.options, output.topics, files)
            run = RunId.parse(batch.run_id)._replace(query=record)
            batch = replace(batch, run_id=str(run))
        commit = target.commit(store, files, batch, output.summaries, _first_output(messages).session)
    except BaseException:
        driver_files = set(files) - set(files_of(messages))
        Append().abort(store, list(driver_files))  # Spark's abort knows only the tasks' files
        raise
    target.declare_partitioning(store)
    if batch is not None and commit.duplicate:
        _log_duplicate(commit, batch, files, expects_same_rows=isinstance(target.plan, Append))
        return output.topics
    rejected_rows = sum(file.rows for file in files if file.topic == target.options.dead_letter)
    if rejected_rows:
        log.warning(
            "%s could not be stored, and went to topic %r", counted(rejected_rows, "row"), target.options.dead_letter
        )
    return output.topics


def _remove_other_attempts(store: Store, messages: Sequence[WriterCommitMessage | None]) -> None:
    """End a committed write's statement. A task's attempts all write to the same topics."""
    if statement_id := _first_output(messages).statement_id:
        end_statement(store, statement_id, (file.topic_id for file in files_of(messages)))


def abort_messages(target: Destination, messages: Sequence[WriterCommitMessage | None], statement_id: str) -> None:
    """Discard a failed write's hidden topic, and the files of all its attempts. Maintenance removes whatever remains."""
    files = files_of(messages)
    try:
        store = open_store(target.options.path)
        topics = [find_topic(store, name) for name in (target.options.topic, target.options.dead_letter) if name]
    except JjqError as error:  # do not mask the error that failed the write
        if files or target.plan.hidden_topic:
            log.warning("%s of a failed write left for maintenance: %s", counted(len(files), "staged file"), error)
        return
    topic_ids = [file.topic_id for file in files]
    topic_ids += [topic.id for topic in topics if topic is not None]
    # Without the adapter, a micro-batch is aborted by another writer object than the one that its tasks had.
    end_statement(store, _first_output(messages).statement_id or statement_id, topic_ids)
    target.plan.abort(store, files)


def sink_options(raw_options: Mapping[str, str], schema: StructType) -> SinkOptions:
    """Parse and check a write's options, apart from the connector's private ones."""
    public_options = {name: value for name, value in raw_options.items() if name not in _PRIVATE_OPTIONS}
    options = parse_sink(options_for_write(public_options, schema))
    if STREAM_COLUMNS_OPTION in raw_options:
        options = replace(options, stream_columns=tuple(json.loads(raw_options[STREAM_COLUMNS_OPTION])))
    takes_any_name = options.is_per_table and options.batch_id is not None  # as Delta Lake's txnAppId does
    if options.writer_id is not None and not takes_any_name:
        check_name(options.writer_id, "writer")
    check_user_metadata(options.user_metadata)
    return options


def _logged_batch(
    known_batch: LoggedBatch,
    options: SinkOptions,
    messages: Sequence[WriterCommitMessage | None],
    query_id: str,
    batch: int,
) -> LoggedBatch:
    """Return a micro-batch's entry in the checkpoint's offset log.

    `known_batch` has the entry if the adapter or `write_batches` has read it. Otherwise, a local checkpoint is read.
    """
    if known_batch.offsets:
        return known_batch
    checkpoint = options.checkpoint or _first_output(messages).checkpoint
    return read_local(checkpoint, query_id, batch) or known_batch


def _first_output(messages: Sequence[WriterCommitMessage | None]) -> TaskOutput:
    return next((message for message in messages if isinstance(message, TaskOutput)), TaskOutput(()))


def _with_target(record: QueryRecord, target: Destination) -> QueryRecord:
    """Return the query's record with the option `topic` as its target, even if the micro-batch has no rows."""
    name = target.options.topic
    if name is None:
        return record
    topic = WrittenTopic(name, target.topic_id, target.table_id)
    if not topic.origin:  # this write has created the topic
        topic = written_topic(with_retries(lambda: open_store(target.options.path).topic(name)))
    topic = replace(topic, name=visible_name(name))
    return replace(record, info=replace(record.info, targets=(topic,)))


def _micro_batch_id(run: RunId, target: Destination, record: QueryRecord, logged_batch: LoggedBatch) -> str:
    """Add a micro-batch's target and source offsets to its run ID, so that the store can recognise a repeat."""
    table_id = ""
    if record.info.targets and not isinstance(target.plan, Swap):  # the swap compares its own result
        table_id = record.info.targets[0].origin
    return str(run._replace(is_micro_batch=True, topic_id=table_id, source=run.source or logged_batch.digest))


class BatchWriter(DataSourceArrowWriter):
    """An atomic `df.write`.

    Deduplication requires writerId and batchId. Spark's own IDs are the same for two writes in one foreachBatch, so
    using them would drop the second write.
    """

    def __init__(
        self,
        raw_options: Mapping[str, str],
        schema: StructType,
        overwrite: bool,
        statement: Statement | None = None,
        *,
        running_query_ids: Sequence[str] = (),
    ) -> None:
        """Validate and plan the write, and create a missing topic unless the write is an overwrite."""
        self.write_id = uuid.uuid4()
        self.running_query_ids = running_query_ids
        # `write_batches` names the run, which the tasks of Spark Connect do not know.
        self.run: QueryRun | None = None
        if RUN_OPTION in raw_options:
            self.run = QueryRun(*raw_options[RUN_OPTION].split(maxsplit=1))
        options = sink_options(raw_options, schema)
        self.options = options
        self.logged_batch = LoggedBatch.from_option(raw_options.get(SOURCE_OPTION))
        statement = statement or Statement()
        only_appends = not overwrite and statement.draft is None and statement.operation == "append"
        check_appends(options, only_appends=only_appends and not statement.is_merge)
        if (options.writer_id is None) != (options.batch_id is None):
            raise InvalidArgument(
                "writerId and batchId must be set together in a batch write, as must txnAppId and txnVersion; set both (foreachBatch supplies a batch ID) or neither"
            )
        target = plan_batch(options, schema, overwrite, statement)
        target = replace(target, details=statement.details or WriteDetails("overwrite" if overwrite else "append"))
        self.target = target
        if target.is_new and not overwrite:
            if self.run is not None and _has_committed(options.path, options.writer_id, self.run.query_id):
                # This raises if the query's earlier output is gone, which a new topic would hide.
                _store_with_topic(target, options.batch_id or 0)
            target.create()
        shown_options = replace(target.options, topic=options.topic)  # warnings name the topic, and not its draft
        replace(target, options=shown_options).warn()

    @message_first()
    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskOutput:
        return run_task(self.target, iterator, self.write_id, streaming=False)

    @message_first()
    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        """Commit the tasks' output. Inside foreachBatch, also record the query's progress."""
        store = open_store(self.options.path)
        batch, record = self._identify_batch(messages)
        progress = self._describe_progress(messages) if record is None else None
        has_rows = any(message.rows or message.files for message in messages if isinstance(message, TaskOutput))
        if not has_rows:
            self.target.add_columns(store)
        warning = None
        if batch is not None and record is not None:
            warning = self._find_repeat_warning(store, messages, batch, record)
        written_topics = commit_messages(self.target, store, messages, batch, record)
        _remove_other_attempts(store, messages)
        if warning is not None:
            log.warning("%s", warning)
        if progress is not None:
            output = _first_output(messages)
            targets = targets_among(written_topics, self.options)
            record_progress(store, str(output.query_id), output.micro_batch or 0, progress, self.options.topic, targets)

    def _find_repeat_warning(
        self, store: Store, messages: Sequence[WriterCommitMessage | None], batch: WriterBatch, record: QueryRecord
    ) -> str | None:
        """Check the first append of `write_batches`. Other functions may leave out the rows that their target has."""
        if self.run is None or batch.batch_id or self.target.is_new or not isinstance(self.target.plan, Append):
            return None
        query_id = self.run.query_id
        logged_batch = _logged_batch(self.logged_batch, self.options, messages, query_id, batch.batch_id)
        first_start = FirstStart(batch.writer_id, query_id, record, logged_batch, self.running_query_ids)
        return first_start.find_warning(store, is_keyed=bool(self.target.key))

    def _describe_progress(self, messages: Sequence[WriterCommitMessage | None]) -> QueryRecord | None:
        """Describe the query in whose foreachBatch this write runs, if any. Raises InvalidArgument for resumeWriter."""
        output = _first_output(messages)
        if output.query_id is None or output.micro_batch is None:
            return None
        logged_batch = _logged_batch(self.logged_batch, self.options, messages, output.query_id, output.micro_batch)
        return describe_micro_batch(output.query_info, logged_batch, self.options, output.micro_batch, is_sink=False)

    def _identify_batch(
        self, messages: Sequence[WriterCommitMessage | None]
    ) -> tuple[WriterBatch | None, QueryRecord | None]:
        """Return the writer and batch number that deduplicate this write, and the record of its streaming query.

        Both are None if the write has no writer. The record is also None unless the write belongs to a micro-batch.
        """
        owner = _first_output(messages).owner or batch_owner(self.options, setting=lambda _: None)
        if owner is None:
            return None, None
        writer, batch = owner
        record = None
        query_id, run_id = self.run or query_of(messages)
        may_differ = self.run is not None
        is_micro_batch = self.run is not None or any(
            message.micro_batch == batch for message in messages if isinstance(message, TaskOutput)
        )
        if query_id and is_micro_batch:
            # A repeated micro-batch can have other rows, as when a lookup table has changed. Allow that only with a run
            # ID, which is needed to tell a repeat from a second write in the same micro-batch.
            may_differ = run_id is not None
            logged_batch = _logged_batch(self.logged_batch, self.options, messages, query_id, batch)
            record = describe_micro_batch(
                _first_output(messages).query_info, logged_batch, self.options, batch, is_sink=False
            )
            record = _with_target(record, self.target)
            run_id = _micro_batch_id(RunId.parse(run_id or uuid.uuid4().hex), self.target, record, logged_batch)
        return WriterBatch(writer, batch, query_id, run_id, rows_may_differ=may_differ, retry=with_retries), record

    def abort(self, messages: list[WriterCommitMessage | None]) -> None:
        abort_messages(self.target, messages, _statement_id(self.write_id, None))


class StreamWriter(DataSourceStreamArrowWriter):
    """`df.writeStream`. Commits every micro-batch, even an empty one, once per (query or writerId, batch ID)."""

    def __init__(
        self,
        raw_options: Mapping[str, str],
        schema: StructType,
        overwrite: bool,
        *,
        is_table: bool = False,
        is_first: bool = False,
        running_query_ids: Sequence[str] = (),
    ) -> None:
        """Validate and plan a micro-batch's write.

        `is_first` marks the first micro-batch of a run of `toTable`, for which Spark has created a missing table.
        """
        self.logged_batch = LoggedBatch.from_option(raw_options.get(SOURCE_OPTION))
        self.write_id = uuid.uuid4()
        self.is_table = is_table
        self.is_first = is_first
        self.running_query_ids = running_query_ids
        self.is_complete = overwrite
        options = sink_options(raw_options, schema)
        self.options = options
        check_appends(options, only_appends=not overwrite)
        if options.batch_id is not None:
            raise InvalidArgument("batchId is for batch writes: in a stream Spark numbers the batches; remove it")
        if is_first and is_table:
            apply_stream_settings(options)
        target = resolve_destination(options, schema, streaming=True, overwrite=overwrite)
        self.target = replace(target, details=WriteDetails("stream overwrite" if overwrite else "stream"))
        if overwrite and self.target.key:
            if not isinstance(self.target.plan, Append):  # only an append-only topic has another plan
                check_may_change(open_store(options.path).topic_by_id(self.target.topic_id))
            self.target = with_plan(self.target, ChangeRows(None, ALL_ROWS, topic=str(options.topic)))
        elif overwrite and is_table:  # the commit is planned separately, so it cannot share a draft with the tasks
            topic = open_store(options.path).topic_by_id(self.target.topic_id)
            self.target = with_plan(self.target, Overwrite.of(topic, Provenance()))
            self.is_first = False  # each result has all rows, so a recreated table lacks none

    @message_first()
    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskOutput:
        return run_task(self.target, iterator, self.write_id, streaming=True)

    @message_first()
    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:
        """Commit a micro-batch with its source offsets. The store skips a micro-batch that was committed before."""
        self.target.warn()  # not in __init__, which Spark runs in several processes
        # Spark gives the query ID only to tasks. There is always at least one.
        query_id, _ = query_of(messages)
        if query_id is None:
            raise InvalidArgument(
                "cannot deduplicate this micro-batch because Spark supplied no query ID; write with foreachBatch, writerId and batchId instead"
            )
        writer = writer_of(self.options, query_id)
        assert writer is not None
        logged_batch = _logged_batch(self.logged_batch, self.options, messages, query_id, batchId)
        record = describe_micro_batch(
            _first_output(messages).query_info, logged_batch, self.options, batchId, is_sink=True
        )
        record = replace(record, is_to_table=self.is_table)
        record = replace(record, is_complete=self.is_complete)
        record = replace(record, knows_partitioning=self.target.knows_partitioning)
        record = replace(record, partition_columns=tuple(map(str, self.target.partition_columns)))
        if record.resumed_at and self.target.is_new:
            raise TopicNotFound(
                f"writer {writer!r} has committed before, but topic {self.options.topic!r} does not exist. If it was "
                "renamed, use its new name. To fill it again, use a new checkpoint, and another name for writerId and "
                "resumeWriter"
            )
        store = store_for_stream(self.target, batchId, writer, query_id)
        record = _with_target(record, self.target)
        # Each attempt counts as a run of its own, because a stream writes only once in a micro-batch.
        run = RunId(uuid.uuid4().hex, is_first=self.is_first and self._is_unwritten(store))
        if run.is_first and batchId and not _has_committed(self.options.path, writer, query_id):
            warn_if_new(store.topic_by_id(self.target.topic_id))  # real-time batches leave no writer to compare with
        run_id = _micro_batch_id(run, self.target, record, logged_batch)
        # A non-deterministic query may replay different rows. The first commit wins.
        batch = WriterBatch(writer, batchId, query_id, run_id, rows_may_differ=True, retry=with_retries)
        warning = None
        if batchId == 0 and not self.target.is_new:
            first_start = FirstStart(writer, query_id, record, logged_batch, self.running_query_ids)
            warning = first_start.find_warning(store, is_keyed=bool(self.target.key))
        commit_messages(self.target, store, messages, batch, record)
        if files_of(messages):  # a small micro-batch saves this request; maintenance knows that it has been committed
            _remove_other_attempts(store, messages)
        if warning is not None:
            log.warning("%s", warning)
        if not logged_batch.offsets:
            warn_if_expected(writer)

    def _is_unwritten(self, store: Store) -> bool:
        topic = store.topic_by_id(self.target.topic_id)
        return not has_had_records(topic.row, (offsets.end for offsets in with_retries(topic.offsets)))

    def abort(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:
        abort_messages(self.target, messages, _statement_id(self.write_id, batchId))


def warn_if_new(topic: Topic) -> None:
    """Warn that `toTable` may have recreated a dropped target. Earlier batches may also just have had no output."""
    if not has_had_records(topic.row, (offsets.end for offsets in topic.offsets())):
        log.warning(
            "this query continues from a checkpoint, but table %r has never had a row. If the table was dropped or "
            "renamed, the new one lacks the query's earlier rows; to write all rows again, use an empty table and a "
            "new checkpointLocation",
            topic.name,
        )


def _log_duplicate(commit: Commit, batch: WriterBatch, files: Sequence[StagedFile], *, expects_same_rows: bool) -> None:
    """Warn that a repeated batch was skipped, and again if its row count has changed unexpectedly."""
    log.warning("batch %s of writer %s was committed before; skipping the duplicate", batch.batch_id, batch.writer_id)
    rows = sum(file.rows for file in files)
    if expects_same_rows and rows != commit.rows:
        log.warning(
            "the skipped batch has %s instead of %d, so the query is not deterministic or has changed; if its "
            "checkpoint was restored or copied instead, rows may be missing",
            counted(rows, "row"),
            commit.rows,
        )


@functools.lru_cache(1024)
def warn_of_null_rows(path: str, topic: str | None) -> None:
    log.warning(
        "topic %r gets rows that have only a key and nulls. If they are the deletes of a keyed source, also select the "
        "column _deleted, or their keys stay in the table",
        topic,
    )
