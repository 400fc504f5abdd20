"""Chooses the writer and the batch number under which a streaming query's micro-batch is stored.

A query that resumes a writer continues its numbers. If the writer's last batch is 7, the new query's micro-batch 0 is
stored as batch 8, which is also the old query's next number. Every backend commits a number only once, so exactly one of
the two succeeds, and the other can never get past that batch. This needs no lock, and also fences older releases.

A copy of a checkpoint has the original's query ID. If it writes to another table, it gets a writer of its own.
"""

from __future__ import annotations

from dataclasses import replace

from jjq.access.stage import CommitRequest
from jjq.catalog.writers import BatchRecord, last_batches_of
from jjq.engine.write.repeats import is_same_target
from jjq.errors import Hint, WriterConflict
from jjq.history.queries import QueryRecord
from jjq.history.run_ids import RunId
from jjq.storage.context import Context

MAX_TARGETS = 1000  # remembered for a query whose rows name their topics
_PREFIX_LENGTH = 200  # leaves room for a topic's ID in a writer's name


def resolve(context: Context, request: CommitRequest) -> CommitRequest:
    """Return the request as it is to be stored. Raises WriterConflict if the query may not use the writer.

    Its one lookup also tells whether the batch is new, so the commit need not ask that again.
    """
    run = RunId.parse(request.run_id)
    if request.writer is None or run.query is None:
        return request
    writer, micro_batch, query_id = request.writer
    copy_writer = f"{writer[:_PREFIX_LENGTH]}:to:{run.topic_id}"
    records = last_batches_of(context.catalog.driver, writer, copy_writer)
    is_known_copy = copy_writer in records and records[copy_writer].query_id == query_id
    if run.query.is_sink and (is_known_copy or _is_copy(request, run, records.get(writer))):
        writer = copy_writer
    last = records.get(writer)
    if run.query.resumed_at and copy_writer in records and last is not None and not is_same_target(request, last):
        raise _conflict(
            request,
            "writes to another topic, and this one was written from a copy of its checkpoint",
            f"to resume the copy, use a new checkpoint, and {copy_writer!r} as both writerId and resumeWriter",
        )

    first_batch = _first_batch(request, run.query, last)
    batch = first_batch + micro_batch
    is_new = last is None or batch > last.last_batch
    record = replace(run.query, first_batch=first_batch, resumed_at=())
    if last is not None and last.run.query is not None:
        if is_new:
            record = _with_history(record, last, query_id, has_one_target=bool(run.topic_id))
        else:
            record = last.run.query  # a repeat saves its run ID, but the first commit's rows are the ones that count
    run_id = str(run._replace(query=record))
    return request._replace(writer=(writer, batch, query_id), run_id=run_id, is_new_batch=is_new)


def _is_copy(request: CommitRequest, run: RunId, last: BatchRecord | None) -> bool:
    """Return whether a micro-batch goes to another table than the writer's last, and may be from another checkpoint."""
    assert request.writer is not None
    assert run.query is not None
    _, micro_batch, query_id = request.writer
    if last is None or last.query_id != query_id:
        return False
    if not run.topic_id or is_same_target(request, last):
        return False
    earlier = last.run.query
    names = set(last.topic_ids)
    if earlier is not None:
        names.update(topic.name for topic in earlier.info.targets)
    if any(topic.name in names for topic in run.query.info.targets):  # the table was dropped and created again
        return False
    if earlier is not None and earlier.checkpoint and run.query.checkpoint:
        return earlier.checkpoint != run.query.checkpoint
    # This may be the original after a rename. Whatever `repeats` would then refuse must still reach it.
    return bool(last.targets) and micro_batch > last.last_micro_batch and not run.is_first


def _first_batch(request: CommitRequest, record: QueryRecord, last: BatchRecord | None) -> int:
    """Return the writer's number for this query's micro-batch 0."""
    assert request.writer is not None
    _, micro_batch, query_id = request.writer
    if last is not None and last.query_id == query_id:
        return last.first_batch
    if record.resumed_at:
        return _check_resumes(request, record, last).last_batch + 1
    if last is not None and last.first_batch and micro_batch:
        raise _conflict(
            request,
            f"has been resumed by another query ({last.query_id}), so query {query_id} may no longer write",
            "leave this query stopped. To run the job here again, stop the other query, and start with resumeWriter "
            "and a new checkpoint",
        )
    return 0


def _check_resumes(request: CommitRequest, record: QueryRecord, last: BatchRecord | None) -> BatchRecord:
    """Return the writer's last batch if the micro-batch continues it exactly. Raises WriterConflict."""
    if last is None:
        raise _conflict(
            request,
            "has been reset since this query took its start from it",
            "use a new checkpoint, which begins at the reader's starting options",
        )
    earlier = last.run.query
    ends = set() if earlier is None else set(earlier.info.source_offsets)
    if earlier is not None and len(earlier.info.source_offsets) != len(record.resumed_at):
        raise _conflict(
            request,
            f"has read {len(earlier.info.source_offsets)} sources, and this query reads {len(record.resumed_at)}",
            "resume with the same sources and a new checkpoint",
        )
    if ends != set(record.resumed_at):
        raise _conflict(
            request,
            f"has committed batch {last.last_batch} of query {last.query_id}, which does not end where this query starts",
            "stop that query if it still runs, and start this one again with a new checkpoint",
        )
    if last.run.topic_id != RunId.parse(request.run_id).topic_id and not is_same_target(request, last):
        raise _conflict(
            request,
            "has written its earlier rows to another topic, which may have been deleted or renamed",
            "write to that topic, under its current name. To fill this one from the start, use a new checkpoint, and "
            "another name for writerId and resumeWriter",
        )
    return last


def _with_history(record: QueryRecord, last: BatchRecord, query_id: str | None, *, has_one_target: bool) -> QueryRecord:
    """Add what the writer's earlier micro-batches have recorded."""
    earlier = last.run.query
    assert earlier is not None
    info = replace(
        record.info,
        dead_letter=record.info.dead_letter or earlier.info.dead_letter,
        dead_letters=record.info.dead_letters + earlier.info.dead_letters,
    )
    if not has_one_target:
        written = {topic.name for topic in info.targets}
        others = [topic for topic in earlier.info.targets if topic.name not in written]
        info = replace(info, targets=(*info.targets, *others)[:MAX_TARGETS])
    had_state = earlier.has_state and last.query_id == query_id
    return replace(record, info=info, has_state=record.has_state or had_state)


def _conflict(request: CommitRequest, reason: str, advice: str) -> WriterConflict:
    assert request.writer is not None
    writer, batch, _ = request.writer
    message = f"writer {writer!r} {reason}; nothing was written"
    return WriterConflict(message, hint=Hint(advice), writer=writer, batch=batch)
