"""Chooses the writer and the batch number under which a streaming query's micro-batch is stored.

A query that resumes a writer continues its numbers. If the writer's last batch is 7, the new query's micro-batch 0 is
stored as batch 8, which is also the old query's next number. Every backend commits a number only once, so exactly one of
the two succeeds, and the other can never get past that batch. This needs no lock.

A copy of a checkpoint has the original's query ID. If it writes to another table, it gets a writer of its own.
A query whose writerId has changed repeats its last micro-batch under the former writer, which recognises it.
"""

from collections.abc import Sequence
from dataclasses import replace

from jjq.access.stage import CommitRequest
from jjq.catalog.writers import REMEMBERED_BATCHES, BatchRecord, last_batches, writer_lookup
from jjq.engine.resuming.rewinds import forget_unreachable_batches
from jjq.engine.resuming.start_rule import MicroBatch, check_start
from jjq.engine.resuming.subscriber_owners import granted_subscribers
from jjq.engine.resuming.version_contents import OpenTopic
from jjq.engine.write.repeats import is_same_target
from jjq.errors import Hint, WriterConflict
from jjq.history.queries import QueryInfo, QueryRecord, WrittenTopic
from jjq.history.run_ids import RunId
from jjq.history.writer_names import COPY_TO, WriterName
from jjq.storage.context import Context

MAX_TARGETS = 1000  # remembered for a query whose rows name their topics
_PREFIX_LENGTH = 200  # leaves room for a topic's ID in a writer's name


def resolve(context: Context, open_topic: OpenTopic, request: CommitRequest) -> CommitRequest:
    """Return a micro-batch's request with the writer, batch number and run ID under which it is to be stored.

    Raises WriterConflict if the query may not use the writer. The result also says whether the batch is new, which
    saves the commit a second lookup.
    """
    run = RunId.parse(request.run_id)
    if request.writer is None or run.query is None:
        return request
    writer, micro_batch, query_id = request.writer
    copy_writer = f"{writer[:_PREFIX_LENGTH]}{COPY_TO}{run.topic_id}"
    last_commit, copy_commit, target_version = writer_lookup(context.catalog.driver, writer, copy_writer, run.topic_id)
    is_known_copy = copy_commit is not None and copy_commit.query_id == query_id
    is_copy = run.query.is_sink and (is_known_copy or _is_copy(request, run, last_commit))
    if is_copy:
        writer = copy_writer
        last_commit = copy_commit
    resumes_wrong_writer = (
        run.query.resumed_at
        and copy_commit is not None
        and last_commit is not None
        and not is_same_target(request, last_commit)
    )
    if resumes_wrong_writer:
        raise _conflict(
            request,
            "writes to another topic, and this one was written from a copy of its checkpoint",
            f"to resume the copy, use a new checkpoint, and {copy_writer!r} as both writerId and resumeWriter",
        )
    former_commit = _last_under_former_writer(context, request, run, last_commit)
    if former_commit is not None and former_commit.last_micro_batch == micro_batch:
        writer = former_commit.writer
        last_commit = former_commit
    previous_commit = former_commit or last_commit

    record = replace(run.query, target_version=target_version)
    is_repeat = (
        last_commit is not None and last_commit.query_id == query_id and micro_batch <= last_commit.last_micro_batch
    )
    if not is_repeat:
        keeps_target = previous_commit is not None and _keeps_target(request, run, previous_commit)
        new_batch = MicroBatch(writer, query_id, micro_batch, record, previous_commit, keeps_target, is_copy)
        check_start(context, open_topic, new_batch)

    first_batch = _first_batch(query_id, record, last_commit)
    batch = first_batch + micro_batch
    is_new = last_commit is None or batch > last_commit.last_batch
    record = replace(record, first_batch=first_batch, resumed_at=())
    if is_new:
        if previous_commit is not None:
            record = _with_history(record, previous_commit, query_id, has_one_target=bool(run.topic_id))
        if former_commit is not None:
            record = replace(record, former_writer=former_commit.writer)
        started_at = (
            last_commit.query.started_at
            if last_commit is not None and last_commit.query_id == query_id
            else context.now_us()
        )
        subscribers = () if is_copy else granted_subscribers(context, writer, query_id, record)
        denied_names = tuple(name for name in record.subscribers if name not in subscribers)
        record = replace(record, subscribers=subscribers, denied_subscribers=denied_names, started_at=started_at)
        if batch % REMEMBERED_BATCHES == 0 and last_commit is not None and last_commit.query.may_be_rewound:
            forget_unreachable_batches(context, last_commit)
    elif last_commit is not None:
        # A repeat saves its run ID, but the first commit's rows are the ones that count.
        record = last_commit.run.query or replace(record, target_version=None, subscribers=())
        # This one writer records every plain write with a `topic` column in the micro-batch.
        if writer == WriterName.of_write(query_id, 0, "").text:
            record = replace(record, info=_with_targets(record.info, run.query.info.targets))
    run_id = str(run._replace(query=record))
    return request._replace(writer=(writer, batch, query_id), run_id=run_id, is_new_batch=is_new)


def _keeps_target(request: CommitRequest, run: RunId, last_commit: BatchRecord) -> bool:
    return last_commit.run.topic_id == run.topic_id or is_same_target(request, last_commit)


def _last_under_former_writer(
    context: Context, request: CommitRequest, run: RunId, last_commit: BatchRecord | None
) -> BatchRecord | None:
    """Return the sink's last batch in this target, if it was committed under another writerId."""
    assert request.writer is not None
    assert run.query is not None
    _, micro_batch, query_id = request.writer
    if query_id is None or not run.query.is_sink:
        return None
    if last_commit is not None and (
        last_commit.query_id != query_id or micro_batch <= last_commit.last_micro_batch + 1
    ):
        return None
    own_micro_batch = -1 if last_commit is None else last_commit.last_micro_batch
    candidates = []
    for record in last_batches(context.catalog.driver, query_id):
        is_sink = record.query.is_sink or WriterName(record.writer).is_sink_of(query_id)
        # A checkpoint that is behind that writer, or has other offsets, is a copy with a writerId of its own.
        is_same_batch = record.last_micro_batch == micro_batch and record.run.source in ("", run.source)
        is_earlier_batch = own_micro_batch < record.last_micro_batch < micro_batch
        if is_sink and (is_same_batch or is_earlier_batch) and _keeps_target(request, run, record):
            candidates.append(record)
    return max(candidates, key=lambda record: record.last_micro_batch, default=None)


def _is_copy(request: CommitRequest, run: RunId, last_commit: BatchRecord | None) -> bool:
    """Return whether a micro-batch seems to come from a copy of the checkpoint that made `last_commit`.

    Such a batch has the same query ID, but goes to another table.
    """
    assert request.writer is not None
    assert run.query is not None
    _, micro_batch, query_id = request.writer
    if last_commit is None or last_commit.query_id != query_id:
        return False
    if not run.topic_id or is_same_target(request, last_commit):
        return False
    last_query = last_commit.run.query
    names = set(last_commit.topic_ids)
    if last_query is not None:
        names.update(topic.name for topic in last_query.info.targets)
    if any(topic.name in names for topic in run.query.info.targets):  # the table was dropped and created again
        return False
    if last_query is not None and last_query.checkpoint and run.query.checkpoint:
        return last_query.checkpoint != run.query.checkpoint
    # Without checkpoint locations, this may be the original query after a rename of its target. A batch that `repeats`
    # would refuse in that case must not count as a copy, or it would escape that check.
    return bool(last_commit.targets) and micro_batch > last_commit.last_micro_batch and not run.is_first


def _first_batch(query_id: str | None, record: QueryRecord, last_commit: BatchRecord | None) -> int:
    """Return the writer's number for this query's micro-batch 0."""
    if last_commit is None:
        return 0
    if last_commit.query_id == query_id:
        return last_commit.first_batch
    return last_commit.last_batch + 1 if record.resumed_at else 0


def _with_history(
    record: QueryRecord, last_commit: BatchRecord, query_id: str | None, *, has_one_target: bool
) -> QueryRecord:
    """Add what the writer's earlier micro-batches have recorded."""
    last_query = last_commit.query
    info = replace(
        record.info,
        dead_letter=record.info.dead_letter or last_query.info.dead_letter,
        dead_letters=record.info.dead_letters + last_query.info.dead_letters,
    )
    if not has_one_target:
        info = _with_targets(info, last_query.info.targets)
    had_state = last_query.has_state and last_commit.query_id == query_id
    return replace(record, info=info, has_state=record.has_state or had_state, former_writer=last_query.former_writer)


def _with_targets(info: QueryInfo, targets: Sequence[WrittenTopic]) -> QueryInfo:
    """Add those of `targets` whose names `info` lacks."""
    known_names = {topic.name for topic in info.targets}
    other_targets = [topic for topic in targets if topic.name not in known_names]
    return replace(info, targets=(*info.targets, *other_targets)[:MAX_TARGETS])


def _conflict(request: CommitRequest, reason: str, advice: str) -> WriterConflict:
    assert request.writer is not None
    writer, batch, _ = request.writer
    message = f"writer {writer!r} {reason}; nothing was written"
    return WriterConflict(message, hint=Hint(advice), writer=writer, batch=batch)
