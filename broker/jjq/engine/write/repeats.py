"""Decides whether a batch with a number that its writer has used can be a repeat. Any other is refused, never skipped."""

from __future__ import annotations

from collections import Counter

from jjq.access.stage import CommitRequest
from jjq.base.checks import counted
from jjq.catalog.rows import Positions
from jjq.catalog.writers import BatchRecord, batch_record, last_batches, reset_advice, topic_ids_in
from jjq.engine.resuming.acceptances import is_accepted
from jjq.engine.resuming.target_history import TargetHistory
from jjq.errors import Hint, WriterConflict
from jjq.history.run_ids import RunId
from jjq.model import Commit
from jjq.storage.context import Context

_START_OVER = (
    "To get every row once, run the query with a new checkpoint and writer name, and with startingOffsets=earliest, "
    "into a new or emptied topic."
)


def find_repeat(context: Context, request: CommitRequest) -> Commit | None:
    """Skips a batch that was committed before, and returns its commit. Returns None if the batch is new."""
    known = None if request.writer is None else context.catalog.find_batch(*request.writer)
    if known is not None:
        return skip_repeat(context, request, known)
    return find_renamed_repeat(context, request)


def find_renamed_repeat(context: Context, request: CommitRequest) -> Commit | None:
    """Skips a run's first micro-batch if it was committed under its topic's former name, and returns that commit.

    Raises WriterConflict if the writer's earlier micro-batches went to another table.
    """
    if not RunId.parse(request.run_id).is_first:
        return None
    if request.writer is None:
        return None
    writer, batch, query_id = request.writer
    if query_id is None:
        return None
    records = last_batches(context.catalog.driver, query_id)
    if not writer.startswith(f"spark:{query_id}:"):
        own_records = (record for record in records if record.writer == writer)
        has_new_target = any(record.targets and not is_same_target(request, record) for record in own_records)
        if has_new_target and not _is_new_target_accepted(context, request, writer):
            raise WriterConflict(
                f"the earlier micro-batches of writer {writer!r} went to another table, which may have been dropped or "
                "renamed, and this empty one lacks their rows; nothing was written",
                hint=reset_advice(
                    writer,
                    f"if it was renamed, restart the query with its new name. {_START_OVER} To continue without the earlier rows,",
                ),
                writer=writer,
                batch=batch,
            )
        return None
    # The writers of `write_batches` are `spark:QUERY:NUMBER:TOPIC`, so a renamed topic's batch is under its former name.
    for record in records:
        differs_only_in_topic = record.writer.split(":")[:3] == writer.split(":")[:3]
        if differs_only_in_topic and is_same_target(request, record):
            former = (record.writer, batch, query_id)
            known = context.catalog.find_batch(*former)
            if known is None:
                return None
            return skip_repeat(context, request._replace(writer=former), known)
    return None


def _is_new_target_accepted(context: Context, request: CommitRequest, writer: str) -> bool:
    query = RunId.parse(request.run_id).query
    if query is None:
        return False
    return any(is_accepted(context, writer, TargetHistory(context, target).named_at()) for target in query.info.targets)


def is_same_target(request: CommitRequest, record: BatchRecord) -> bool:
    """Whether a micro-batch goes to a recorded batch's table, which may have been renamed or corrected since."""
    run = RunId.parse(request.run_id)
    written = {run.topic_id, *(file.topic_id for file in request.staged)}
    if run.query is not None and run.query.info.dead_letter is not None:  # queries into two tables may share it
        written.discard(run.query.info.dead_letter.id)
    return bool(run.topic_id) and not record.targets.isdisjoint(written)


def skip_repeat(context: Context, request: CommitRequest, known: Positions) -> Commit:
    """Discards the files of a batch that was committed at `known`. Raises WriterConflict unless it can be a repeat."""
    assert request.writer is not None
    same_files = context.sink.are_committed(request.staged)
    context.sink.discard(request.staged)
    writer, batch, _ = request.writer
    record = batch_record(context.catalog.driver, writer, batch)
    if not (same_files and request.staged):
        _check_micro_batch(request, record)
    known = _under_current_names(context, request, record, known)
    _check_rows(request, known)
    _check_run(context, request, record, same_files)
    return Commit(known, duplicate=True)


def check_swap_in_effect(context: Context, request: CommitRequest, repeated: Commit, name: str) -> None:
    """Raises WriterConflict unless the topic `name` is the result of a repeated batch, or of a later one of its writer."""
    if request.is_per_table and not repeated.positions:  # as a DELETE that matched nothing
        return
    if name not in repeated.positions or not _has_written_current(context, request, name):
        raise _not_in_topic(request, name)


def _has_written_current(context: Context, request: CommitRequest, name: str) -> bool:
    """Whether this batch or a later one of its writer went to the topic that now has the name.

    A write to one of that topic's originals also counts, since a revert has copied their records into it.
    """
    assert request.writer is not None
    writer, batch, _ = request.writer
    batches = context.catalog.driver.rows("writer_batches", writer_id=writer)
    topic = context.catalog.topic(name)
    ids = {topic_ids_in(positions).get(name) for number, positions in batches if number >= batch}
    return topic is not None and not ids.isdisjoint([topic.id, *topic.swap.originals])


def _not_in_topic(request: CommitRequest, name: str) -> WriterConflict:
    assert request.writer is not None
    writer, _, _ = request.writer
    advice = "if the current topic has kept its rows, skip this batch. To write it again, use another writer name or"
    if RunId.parse(request.run_id).is_micro_batch:
        advice = f"the current topic may lack the query's earlier rows. {_START_OVER} To write this batch again to all its topics,"
    return _conflict(
        request,
        f"to another topic than the current {name!r}, such as one that has been deleted or replaced",
        reset_advice(writer, advice),
    )


def _check_micro_batch(request: CommitRequest, record: BatchRecord) -> None:
    """Raises WriterConflict unless Spark could repeat this batch: the last one, with the same offsets and target."""
    before = record.run
    now = RunId.parse(request.run_id)
    from_older_connector = record.query_id is not None and request.rows_may_differ
    if (now.is_micro_batch or from_older_connector) and record.batch < record.last_batch:
        reason = f"and so was batch {record.last_batch}, but Spark repeats only the last one"
    elif _differ(before.source, now.source):
        reason = "with other source offsets"
    elif _differ(before.topic_id, now.topic_id) and not is_same_target(request, record):
        reason = "to another topic; if that was renamed, restart the query with its new name"
    else:
        return
    raise _conflict(
        request,
        reason,
        reset_advice(
            record.writer,
            "the checkpoint may have been restored or copied. If another query runs from a copy, give that query its "
            f"own writerId or a new checkpoint. {_START_OVER} To continue from this checkpoint,",
        ),
    )


def _under_current_names(context: Context, request: CommitRequest, record: BatchRecord, known: Positions) -> Positions:
    """The positions by the names that the topics have now. Raises WriterConflict if a name has a different topic."""
    names = {file.topic_id: file.topic for file in request.staged}
    if len(names) == len(known) == 1 and is_same_target(request, record):
        return dict(zip(names.values(), known.values(), strict=True))
    run = RunId.parse(request.run_id)
    for topic_id, name in list(names.items()):
        if topic_id in record.topic_ids.values():
            continue
        if name in known and _is_continued(context, topic_id, name, record):
            continue
        if run.is_micro_batch and (former := _corrected_from(context, topic_id, name, record)):
            names[former] = name
            continue
        if name not in known:
            continue
        if _is_dead_letter_topic(record, name):
            continue  # the committed letters were deleted or renamed since, and the repeat has created their topic again
        if run.is_micro_batch and not run.topic_id and _origin(context, record.topic_ids.get(name, "")):
            continue  # the rows are in a renamed topic, and a `topic` column has created its former name again
        is_corrected = request.is_per_table and context.topic_row(topic_id).origin != topic_id
        if is_corrected and _has_written_current(context, request, name):
            continue
        # Older versions and a rebuilt catalog have no IDs.
        if name in record.topic_ids or context.topic_row(topic_id).created_at > record.updated_at:
            raise _not_in_topic(request, name)
    renamed: Positions = {}
    for recorded_name, spans in known.items():
        recorded_id = record.topic_ids.get(recorded_name, "")
        renamed[names.get(recorded_id, recorded_name)] = spans
    return renamed


def _is_dead_letter_topic(record: BatchRecord, name: str) -> bool:
    """Whether a micro-batch's query has written its dead letters under this name."""
    query = record.run.query
    if query is None or query.info.dead_letter is None:
        return False
    return query.info.dead_letter.name == name


def _is_continued(context: Context, topic_id: str, name: str, record: BatchRecord) -> bool:
    """Whether this topic is a corrected or reverted copy of the batch's. A rebuilt catalog may have only its time."""
    current = context.catalog.topic(name)
    if current is None:
        return False
    continuation = current.swap.continuation
    if continuation is None:
        return False
    former = record.topic_ids.get(name)
    is_dated = record.batch == record.last_batch or former is None
    is_in_series = current.stands_for(former or "") or (is_dated and continuation.since <= record.updated_at)
    return (is_in_series or former in continuation.originals) and current.stands_for(topic_id)


def _corrected_from(context: Context, topic_id: str, name: str, record: BatchRecord) -> str | None:
    """The ID of the batch's topic that this one has replaced. A batch with a `topic` column records no origins.

    An erased topic has no origin to compare, so any correction that is later than the batch counts as its replacement.
    """
    topic = context.topic_row(topic_id)
    is_later = topic.origin != topic.id and topic.named_at > record.updated_at
    candidates = list(record.topic_ids.values())
    if name in record.topic_ids:
        candidates = [record.topic_ids[name]]
    for former in candidates:
        origin = _origin(context, former)
        if topic.origin in (former, origin) or (origin is None and is_later):
            return former
    return None


def _origin(context: Context, topic_id: str) -> str | None:
    topic = context.catalog.topic_by_id(topic_id)
    return None if topic is None else topic.origin


def _check_rows(request: CommitRequest, known: Positions) -> None:
    """Raises WriterConflict if the batch's topics or row counts have changed in a way that a repeat's cannot."""
    assert request.writer is not None
    writer, _, query_id = request.writer
    before: Counter[str] = Counter()
    for topic, spans in known.items():
        before[topic] = sum(end - first for first, end in spans.values())
    now: Counter[str] = Counter()
    for file in request.staged:
        now[file.topic] += file.rows
    keeps_its_topics = query_id is not None or bool(request.read_at)
    has_moved = keeps_its_topics and before and now and before.keys().isdisjoint(now)
    if has_moved or (now != before and not request.rows_may_differ):
        raise _conflict(
            request,
            f"with {_rows(before)}, and this one has {_rows(now)}",
            reset_advice(
                writer,
                "give each write its own writer_id, commit related writes together with store.stage, or",
                cli="give each write its own --writer, or",
                http="give each write its own writer, commit related writes together with POST /api/commit, or",
                spark="give each write its own writerId or txnAppId, or",
            ),
        )


def _check_run(context: Context, request: CommitRequest, record: BatchRecord, same_files: bool) -> None:
    """Raises WriterConflict if this is a second write under one batch number.

    A run may repeat its own batch only with the same files, as it does after a lost reply.
    """
    if request.run_id is None:
        return
    before = record.run
    now = RunId.parse(request.run_id)
    if _differ(before.call, now.call):
        raise _conflict(
            request,
            f"by the call `{before.call}`, and now the call `{now.call}` takes its place",
            Hint(
                "number the writes to this topic, as in write(frame, batch_id, number=2), and give the committed one "
                "the number in the writer's name"
            ),
        )
    is_new_run = before.run != now.run and context.catalog.claim_batch(record.writer, record.batch, request.run_id)
    if not (is_new_run or same_files):
        raise _conflict(
            request,
            f"by the same run, to {', '.join(map(repr, record.topic_ids)) or 'no topic'}",
            Hint(
                "give each write its own writer_id. If this is a retry after an error, the rows are already stored: "
                "skip it, or begin a new run"
            ),
        )


def _differ(before: str, now: str) -> bool:
    """Whether both values are known, and differ."""
    return bool(before and now) and before != now


def _conflict(request: CommitRequest, reason: str, hint: Hint) -> WriterConflict:
    assert request.writer is not None
    writer, batch, _ = request.writer
    message = f"batch {batch} of writer {writer!r} was committed before {reason}; nothing was written"
    return WriterConflict(message, hint=hint, writer=writer, batch=batch)


def _rows(counts: Counter[str]) -> str:
    return ", ".join(f"{counted(count, 'row')} into {topic!r}" for topic, count in sorted(counts.items())) or "no rows"
