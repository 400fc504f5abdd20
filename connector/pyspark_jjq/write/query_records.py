"""Describes a micro-batch's query for its commit, and checks that resumeWriter can keep its promise."""

import functools
import logging
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace

from pyspark import TaskContext
from pyspark.sql import SparkSession

from jjq import InvalidArgument, JjqError, StagedFile, Store, Topic, WriterConflict
from jjq.history.queries import QueryInfo, QueryRecord, WrittenTopic, topics_in, unselected_topics_in
from jjq.history.run_ids import RunId
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.resume_tokens import JobOptions, job_options_in, position_in, resume_token_in, start_position_in
from pyspark_jjq.stores import find_topic, has_store_id, open_store
from pyspark_jjq.write.checkpoints import LoggedBatch, read_in_session
from pyspark_jjq.write.identity import numbered_writer

log = logging.getLogger("jjq.spark")

_MANUAL_RESUME_ADVICE = (
    "If its checkpoint is lost, give each jjq or Kafka source the startingOffsets that `jjq writer show` prints, and use "
    "a new writerId"
)


def names_in_task(task: TaskContext, query_id: str) -> QueryInfo:
    """Return the names of a task's query and application."""
    name = _query_name(task.getLocalProperty("spark.job.description"), query_id)
    return QueryInfo(name, task.getLocalProperty("spark.app.name"), task.getLocalProperty("spark.app.id"))


def query_in_session(session: SparkSession, query_id: str, batch: int) -> QueryInfo:
    """Return the names and source offsets of the query that has called this thread's foreachBatch function."""
    context = session.sparkContext
    name = _query_name(context.getLocalProperty("spark.job.description"), query_id)
    logged_batch = read_in_session(session, query_id, batch)
    offsets = tuple(position_in(line) for line in logged_batch.offsets)
    return QueryInfo(name, context.appName, context.applicationId, offsets)


def _query_name(description: str | None, query_id: str) -> str | None:
    """Return the query's name, with which Spark begins a job's description."""
    name, separator, _ = (description or "").partition(f"\nid = {query_id}")
    if not separator:  # the user has set another description
        return None
    return name or None


def written_topic(topic: Topic) -> WrittenTopic:
    return WrittenTopic(topic.name, topic.id, topic.row.table_id)


def describe_micro_batch(
    names: QueryInfo, logged_batch: LoggedBatch, options: SinkOptions, batch: int, *, is_sink: bool
) -> QueryRecord:
    """Return the description of a micro-batch's query that its commit stores, still without the written topics.

    If resumeWriter could not resume this query exactly once, the first micro-batch raises InvalidArgument, and later
    micro-batches warn. `is_sink` is false for a write in foreachBatch.
    """
    info = replace(names, source_offsets=tuple(position_in(line) for line in logged_batch.offsets))
    record = QueryRecord(info, is_sink, logged_batch.location, logged_batch.has_state)
    resume_tokens = [token for token in map(resume_token_in, logged_batch.offsets) if token is not None]
    jobs = [job for job in map(job_options_in, logged_batch.offsets) if job is not None]
    subscribers = tuple(*job.subscribers for job in jobs if has_store_id(options.path, job.store))
    record = replace(record, subscribers=subscribers)
    if batch == 0 and all(token.start is None for token in resume_tokens):
        record = replace(record, start_offsets=_start_offsets(logged_batch))
    resuming_jobs = [job for job in jobs if job.writer is not None]
    if not resuming_jobs:
        return record
    obstacle = _find_resume_obstacle(resuming_jobs, record, options, batch)
    found_commit = [token.start is not None for token in resume_tokens]
    if obstacle is None and batch == 0 and any(found_commit) and not all(found_commit):
        obstacle = "found that another query has just begun to commit as this writer; stop that query"
    record = replace(record, has_resume_writer=obstacle is None)
    if _has_ambiguous_sources(info):
        _warn_cannot_resume(
            f"cannot tell apart two sources that are at different offsets of a partition. {_MANUAL_RESUME_ADVICE}"
        )
    if batch > 0:  # the checkpoint has made progress, so it must stay usable
        if obstacle is not None:
            _warn_cannot_resume(obstacle)
        return record
    if obstacle is not None:
        raise InvalidArgument(
            f"resumeWriter {obstacle}. Nothing was written; start again with a new checkpoint", option="resumeWriter"
        )
    return replace(record, resumed_at=tuple(token.start for token in resume_tokens if token.start is not None))


def _start_offsets(first_batch: LoggedBatch) -> tuple[str, ...]:
    """Return where each source began, or nothing if that is unknown for any of them."""
    positions = tuple(filter(None, map(start_position_in, first_batch.offsets)))
    return positions if len(positions) == len(first_batch.offsets) else ()


def _reads_other_format(record: QueryRecord) -> bool:
    return any(topics_in(offsets) is None for offsets in record.info.source_offsets)


def _has_ambiguous_sources(info: QueryInfo) -> bool:
    """Return whether two sources with different offsets share a partition."""
    partitions = []
    for offsets in set(info.source_offsets):
        for topic in topics_in(offsets) or ():
            partitions += [(topic.id, partition) for partition in topic.offsets]
    return len(set(partitions)) < len(partitions)


def _find_resume_obstacle(jobs: list[JobOptions], record: QueryRecord, options: SinkOptions, batch: int) -> str | None:
    """Return why resumeWriter could not resume this query exactly once, with advice, or None if it could."""
    if record.has_state:
        return (
            "cannot restore the state of an aggregation, join or deduplication, which only the checkpoint holds; remove "
            "the option. If such a query's checkpoint is lost, run it with a new writerId and startingOffsets=earliest, "
            "into a new or emptied topic"
        )
    if not record.is_sink:
        return 'is not for foreachBatch; write with writeStream.format("jjq") or toTable, or remove the option'
    # In a later micro-batch, an idle source may still have the offsets from before the option was added.
    lacks_option = batch == 0 and len(jobs) < len(record.info.source_offsets)
    if lacks_option or _reads_other_format(record):
        return (
            "is set on only some of the query's sources; set it on all of them, or remove it if the query also reads "
            f"another format. {_MANUAL_RESUME_ADVICE}"
        )
    for job in jobs:
        if job.writer != options.writer_id:
            return f"is {job.writer!r}, but the sink's writerId is {options.writer_id!r}; give both the same name"
        if not has_store_id(options.path, job.store):
            return f"looks for the writer in the source's store, but this query writes to another; remove the option. {_MANUAL_RESUME_ADVICE}"
    return None


@functools.lru_cache(1024)
def _warn_cannot_resume(obstacle: str) -> None:
    log.warning("this query cannot recover from a lost checkpoint: resumeWriter %s", obstacle)


def record_progress(
    store: Store,
    query_id: str,
    batch: int,
    record: QueryRecord,
    topic: str | None,
    routed_topics: Sequence[WrittenTopic],
) -> None:
    """Record a query's progress for `jjq job list`, after a write in foreachBatch without a writer, such as a MERGE.

    The progress goes in a separate, empty commit. Giving the write itself a writer would deduplicate it, although a
    foreachBatch function may make several such writes in one micro-batch. Without the option `topic`, the rows have
    named the `routed_topics`, which share one writer.
    """
    if topic is None and not routed_topics:
        return
    try:
        targets = tuple(routed_topics)
        table_id = ""
        if topic is not None:
            targets = (written_topic(store.topic(topic)),)
            table_id = targets[0].origin
        info = replace(record.info, targets=targets)
        run = RunId(uuid.uuid4().hex, is_micro_batch=True, topic_id=table_id, query=replace(record, info=info))
        store.commit([], numbered_writer(query_id, topic or "", 0), batch, query_id=query_id, run_id=str(run))
    except WriterConflict:  # a copy of the checkpoint has come further
        return
    except JjqError as error:  # raising would make Spark write the committed rows again
        log.warning("the progress of query %s was not recorded: %s", query_id, error)


def _check_dead_letters_unread(info: QueryInfo, options: SinkOptions) -> None:
    """Raise InvalidArgument if the query reads its dead-letter topic, which a pattern can match once it exists."""
    name = options.dead_letter
    if name is None:
        return
    read_ids = set()
    for offsets in info.source_offsets:
        for source in topics_in(offsets) or ():
            if source.name == name and name not in unselected_topics_in(offsets):
                read_ids.add(source.id)
    if not read_ids:
        return
    topic = find_topic(open_store(options.path), name)
    if topic is not None and topic.id in read_ids:  # a source in another store may have the same name
        raise InvalidArgument(
            f"this query reads its own deadLetter topic {name!r}, so its letters would circle; nothing was written. "
            "Name a topic that the query does not read. If a pattern matches it by accident, narrow the pattern "
            "instead, and continue from a new checkpoint with resumeWriter",
            option="deadLetter",
        )


def targets_among(topics: Mapping[str, WrittenTopic], options: SinkOptions) -> tuple[WrittenTopic, ...]:
    """Return the written topics in name order, without the dead-letter topic."""
    return tuple(topic for name, topic in sorted(topics.items()) if name != options.dead_letter)


def with_output(
    record: QueryRecord, options: SinkOptions, topics: Mapping[str, WrittenTopic], files: list[StagedFile]
) -> QueryRecord:
    """Return the query's record with its dead-letter count and, if rows name their topics, with those topics.

    `topics` has the topics of the staged `files`, by name.
    """
    info = record.info
    _check_dead_letters_unread(info, options)
    if options.topic is None:
        info = replace(info, targets=targets_among(topics, options))
    if options.dead_letter is not None and options.dead_letter in topics:
        dead_letter = topics[options.dead_letter]
        count = sum(file.rows for file in files if file.topic == options.dead_letter)
        info = replace(info, dead_letter=dead_letter, dead_letters=count)
    return replace(record, info=info)
