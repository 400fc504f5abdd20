"""Decides whether a batch with a number that its writer has used can be a repeat. Any other is refused, never skipped."""

from collections import Counter

from jjq.access.stage import CommitRequest
from jjq.base.checks import counted
from jjq.catalog.rows import Positions
from jjq.catalog.writers import BatchRecord, batch_record, last_batches, reset_advice, topic_ids_in
from jjq.engine.resuming.acceptances import is_accepted
from jjq.engine.resuming.target_history import TargetHistory
from jjq.errors import Hint, WriterConflict
from jjq.history.run_ids import RunId
from jjq.history.writer_names import WriterName
from jjq.model import Commit
from jjq.storage.context import Context

_START_OVER_ADVICE = (
    "To get every row once, run the query with a new checkpoint and writer name, and with startingOffsets=earliest, "
    "into a new or emptied topic."
)


def find_repeat(context: Context, request: CommitRequest) -> Commit | None:
    """Skips a batch that was committed before, and returns its commit. Returns None if the batch is new."""
    positions = None if request.writer is None else context.catalog.find_batch(*request.writer)
    if positions is not None:
        return skip_repeat(context, request, positions)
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
    if not WriterName(writer).is_write_of(query_id):
        own_records = (record for record in records if record.writer == writer)
        has_new_target = any(record.targets and not is_same_target(request, record) for record in own_records)
        if has_new_target and not _is_new_target_accepted(context, request, writer):
            raise WriterConflict(
                f"the earlier micro-batches of writer {writer!r} went to another table, which may have been dropped or "
                "renamed, and this empty one lacks their rows; nothing was written",
                hint=reset_advice(
                    writer,
                    f"if it was renamed, restart the query with its new name. {_START_OVER_ADVICE} To continue without the earlier rows,",
                ),
                writer=writer,
                batch=batch,
            )
        return None
    # The writers of `write_batches` are `spark:QUERY:NUMBER:TOPIC`, so a renamed topic's batch is under its former name.
    for record in records:
        differs_only_in_topic = WriterName(record.writer).differs_only_in_topic(WriterName(writer))
        if differs_only_in_topic and is_same_target(request, record):
            former_writer = (record.writer, batch, query_id)
            positions = context.catalog.find_batch(*former_writer)
            if positions is None:
                return None
            return skip_repeat(context, request._replace(writer=former_writer), positions)
    return None


def _is_new_target_accepted(context: Context, request: CommitRequest, writer: str) -> bool:
    query = RunId.parse(request.run_id).query
    if query is None:
        return False
    return any(is_accepted(context, writer, TargetHistory(context, target).named_at()) for target in query.info.targets)


def is_same_target(request: CommitRequest, record: BatchRecord) -> bool:
    """Whether a micro-batch goes to a recorded batch's table, which may have been renamed or corrected since."""
    run = RunId.parse(request.run_id)
    written_ids = {run.topic_id, *(file.topic_id for file in request.staged)}
    if run.query is not None and run.query.info.dead_letter is not None:  # queries into two tables may share it
        written_ids.discard(run.query.info.dead_letter.id)
    return bool(run.topic_id) and not record.targets.isdisjoint(written_ids)


def skip_repeat(context: Context, request: CommitRequest, positions: Positions) -> Commit:
    """Discards the files of a batch that was already committed at `positions`, and returns a duplicate `Commit`.

    Raises WriterConflict if the request differs too much from the earlier commit to be a repeat.
    """
    assert request.writer is not None
    same_files = context.sink.are_committed(request.staged)
    context.sink.discard(request.staged)
    writer, batch, _ = request.writer
    record = batch_record(context.catalog.driver, writer, batch)
    if not (same_files and request.staged):
        _check_micro_batch(request, record)
    positions = _under_current_names(context, request, record, positions)
    _check_rows(request, positions)
    _check_run(context, request, record, same_files)
    return Commit(positions, duplicate=True)


def check_swap_in_effect(context: Context, request: CommitRequest, earlier_commit: Commit, name: str) -> None:
    """Raises WriterConflict unless the topic `name` is the result of a repeated batch, or of a later one of its writer."""
    if request.is_per_table and not earlier_commit.positions:  # as a DELETE that matched nothing
        return
    if name not in earlier_commit.positions or not _has_written_current(context, request, name):
        raise _other_topic_error(request, name)


def _has_written_current(context: Context, request: CommitRequest, name: str) -> bool:
    """Whether this batch or a later one of its writer went to the topic that now has the name.

    A write to a reverted topic also counts, if the revert has copied its records into that topic. So does one from
    before the topic got its key.
    """
    assert request.writer is not None
    writer, batch, _ = request.writer
    batches = context.catalog.driver.rows("writer_batches", writer_id=writer)
    topic = context.catalog.topic(name)
    ids = {topic_ids_in(positions).get(name) for number, positions in batches if number >= batch}
    topics = filter(None, [topic, topic and topic.before_key])
    return any(not ids.isdisjoint([row.id, *row.succession.reverted_topic_ids]) for row in topics)


def _other_topic_error(request: CommitRequest, name: str) -> WriterConflict:
    assert request.writer is not None
    writer, _, _ = request.writer
    advice = "if the current topic has kept its rows, skip this batch. To write it again, use another writer name or"
    if RunId.parse(request.run_id).is_micro_batch:
        advice = f"the current topic may lack the query's earlier rows. {_START_OVER_ADVICE} To write this batch again to all its topics,"
    return _conflict(
        request,
        f"to another topic than the current {name!r}, such as one that has been deleted or replaced",
        reset_advice(writer, advice),
    )


def _check_micro_batch(request: CommitRequest, record: BatchRecord) -> None:
    """Raises WriterConflict unless Spark could repeat this batch: the last one, with the same offsets and target."""
    recorded_run = record.run
    this_run = RunId.parse(request.run_id)
    from_older_connector = record.query_id is not None and request.rows_may_differ
    if (this_run.is_micro_batch or from_older_connector) and record.batch < record.last_batch:
        reason = f"and so was batch {record.last_batch}, but Spark repeats only the last one"
    elif _known_to_differ(recorded_run.source, this_run.source):
        reason = "with other source offsets"
    elif _known_to_differ(recorded_run.topic_id, this_run.topic_id) and not is_same_target(request, record):
        reason = "to another topic; if that was renamed, restart the query with its new name"
    else:
        return
    raise _conflict(
        request,
        reason,
        reset_advice(
            record.writer,
            "the checkpoint may have been restored or copied. If another query runs from a copy, give that query its "
            f"own writerId or a new checkpoint. {_START_OVER_ADVICE} To continue from this checkpoint,",
        ),
    )


def _under_current_names(
    context: Context, request: CommitRequest, record: BatchRecord, positions: Positions
) -> Positions:
    """Returns the `positions` of an earlier commit, keyed by the names that its topics have now.

    Raises WriterConflict if the repeat writes to an unrelated topic that has taken one of the recorded names.
    """
    names = {file.topic_id: file.topic for file in request.staged}
    if len(names) == len(positions) == 1 and is_same_target(request, record):
        return dict(zip(names.values(), positions.values(), strict=True))
    run = RunId.parse(request.run_id)
    for topic_id, name in list(names.items()):
        if topic_id in record.topic_ids.values():
            continue
        if name in positions and _is_continued(context, topic_id, name, record):
            continue
        if run.is_micro_batch and (former_id := _corrected_from(context, topic_id, name, record)):
            names[former_id] = name
            continue
        if name not in positions:
            continue
        if _is_dead_letter_topic(record, name):
            continue  # the dead-letter topic was deleted or renamed since, and the repeat has created it again
        if run.is_micro_batch and not run.topic_id and _table_id_of(context, record.topic_ids.get(name, "")):
            continue  # the rows are in a renamed topic, and a `topic` column has created its former name again
        is_corrected = request.is_per_table and context.topic_row(topic_id).table_id != topic_id
        if is_corrected and _has_written_current(context, request, name):
            continue
        # Older releases and a rebuilt catalog record no topic IDs, so the creation time decides for them.
        if name in record.topic_ids or context.topic_row(topic_id).created_at > record.updated_at:
            raise _other_topic_error(request, name)
    renamed_positions: Positions = {}
    for recorded_name, ranges in positions.items():
        recorded_id = record.topic_ids.get(recorded_name, "")
        renamed_positions[names.get(recorded_id, recorded_name)] = ranges
    return renamed_positions


def _is_dead_letter_topic(record: BatchRecord, name: str) -> bool:
    """Whether a micro-batch's query has written its dead letters under this name."""
    query = record.run.query
    if query is None or query.info.dead_letter is None:
        return False
    return query.info.dead_letter.name == name


def _is_continued(context: Context, topic_id: str, name: str, record: BatchRecord) -> bool:
    """Returns whether `topic_id` is a corrected, reverted or keyed copy of the topic that the recorded batch went to.

    A rebuilt catalog may lack that topic's ID, and the time of the batch then decides.
    """
    current_topic = context.catalog.topic(name)
    if current_topic is None or not current_topic.stands_for(topic_id):
        return False
    former_id = record.topic_ids.get(name)
    if (unkeyed_topic := current_topic.before_key) is not None and unkeyed_topic.id == former_id:
        return True
    is_dated = record.batch == record.last_batch or former_id is None
    for topic in filter(None, [current_topic, unkeyed_topic]):
        if (continuation := topic.continuation) is not None:
            is_in_series = topic.stands_for(former_id or "") or (is_dated and continuation.since <= record.updated_at)
            if is_in_series or former_id in continuation.originals:
                return True
    return False


def _corrected_from(context: Context, topic_id: str, name: str, record: BatchRecord) -> str | None:
    """Returns the ID of the recorded batch's topic that `topic_id` has replaced, or None.

    A batch with a `topic` column records no table IDs, so they are looked up. An erased topic has none to look up, so
    any correction after the batch counts as its replacement.
    """
    topic = context.topic_row(topic_id)
    is_later = topic.table_id != topic.id and topic.named_at > record.updated_at
    candidates = list(record.topic_ids.values())
    if name in record.topic_ids:
        candidates = [record.topic_ids[name]]
    for former_id in candidates:
        table_id = _table_id_of(context, former_id)
        if topic.table_id in (former_id, table_id) or (table_id is None and is_later):
            return former_id
    return None


def _table_id_of(context: Context, topic_id: str) -> str | None:
    topic = context.catalog.topic_by_id(topic_id)
    return None if topic is None else topic.table_id


def _check_rows(request: CommitRequest, positions: Positions) -> None:
    """Raises WriterConflict if the batch's topics or row counts have changed in a way that a repeat's cannot."""
    assert request.writer is not None
    writer, _, query_id = request.writer
    recorded_counts: Counter[str] = Counter()
    for topic, ranges in positions.items():
        recorded_counts[topic] = sum(end - first for first, end in ranges.values())
    staged_counts: Counter[str] = Counter()
    for file in request.staged:
        staged_counts[file.topic] += file.rows
    keeps_its_topics = query_id is not None or bool(request.read_at)
    has_moved = (
        keeps_its_topics and recorded_counts and staged_counts and recorded_counts.keys().isdisjoint(staged_counts)
    )
    if has_moved or (staged_counts != recorded_counts and not request.rows_may_differ):
        raise _conflict(
            request,
            f"with {_format_row_counts(recorded_counts)}, and this one has {_format_row_counts(staged_counts)}",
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
    recorded_run = record.run
    this_run = RunId.parse(request.run_id)
    if _known_to_differ(recorded_run.call, this_run.call):
        raise _conflict(
            request,
            f"by the call `{recorded_run.call}`, and now the call `{this_run.call}` takes its place",
            Hint(
                "number the writes to this topic, as in write(frame, batch_id, number=2), and give the committed one "
                "the number in the writer's name"
            ),
        )
    is_new_run = recorded_run.run != this_run.run and context.catalog.claim_batch(
        record.writer, record.batch, request.run_id
    )
    if not (is_new_run or same_files):
        raise _conflict(
            request,
            f"by the same run, to {', '.join(map(repr, record.topic_ids)) or 'no topic'}",
            Hint(
                "give each write its own writer_id. If this is a retry after an error, the rows are already stored: "
                "skip it, or begin a new run"
            ),
        )


def _known_to_differ(old_value: str, new_value: str) -> bool:
    """Whether both values are known, and differ."""
    return bool(old_value and new_value) and old_value != new_value


def _conflict(request: CommitRequest, reason: str, hint: Hint) -> WriterConflict:
    assert request.writer is not None
    writer, batch, _ = request.writer
    message = f"batch {batch} of writer {writer!r} was committed before {reason}; nothing was written"
    return WriterConflict(message, hint=hint, writer=writer, batch=batch)


def _format_row_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{counted(count, 'row')} into {topic!r}" for topic, count in sorted(counts.items())) or "no rows"
