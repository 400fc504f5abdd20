"""Decides whether a micro-batch continues what its target already has.

With resumeWriter, the target gets each row once, or the query is refused before it writes. A reader only proposes a start,
from its checkpoint, its writer or its starting options. `check_start` judges it at the commit, where the target is known.
"""

import shlex
from typing import NamedTuple

from jjq.catalog.writers import BatchRecord, all_last_batches, last_batches
from jjq.engine.resuming.acceptances import is_accepted
from jjq.engine.resuming.rewinds import Rewind
from jjq.engine.resuming.shared_targets import other_writers_advice
from jjq.engine.resuming.target_history import TargetHistory
from jjq.engine.resuming.version_contents import OpenTopic
from jjq.errors import Hint, InvalidArgument, WriterConflict
from jjq.history.queries import QueryRecord, WrittenTopic
from jjq.history.undone_commits import Undo
from jjq.storage.context import Context


class MicroBatch(NamedTuple):
    """A micro-batch that is not a repeat."""

    writer: str
    query_id: str | None
    number: int  # Spark's
    query: QueryRecord
    previous_commit: BatchRecord | None  # the writer's last batch, or the query's last under another writer
    is_same_target: bool  # as that of `previous_commit`
    is_copy: bool


class _StartRefusal(NamedTuple):
    reason: str
    advice: str
    alternative: str = ""  # what `jjq writer accept` leads to, if it applies
    caused_at: int = 0


def check_start(context: Context, open_topic: OpenTopic, batch: MicroBatch) -> None:
    """Raise WriterConflict if the target would miss rows or get them twice, unless an operator has accepted that."""
    last_commit = batch.previous_commit
    if batch.query.resumed_at and (last_commit is None or last_commit.query_id != batch.query_id):
        refusal = _judge_resumed_start(context, open_topic, batch)
    elif last_commit is None and batch.number == 0:
        refusal = _judge_first_start(context, batch)
    elif last_commit is None:
        refusal = _judge_unknown_checkpoint(context, batch)
    elif last_commit.query_id != batch.query_id:
        refusal = _judge_other_query(context, batch, last_commit)
    else:
        refusal = _judge_undone_commits(context, open_topic, batch, last_commit) or _judge_skipped_batches(
            context, batch, last_commit
        )
    if refusal is None:
        return
    advice = refusal.advice
    if refusal.alternative:
        if is_accepted(context, batch.writer, refusal.caused_at):
            return
        advice += f". To {refusal.alternative}, run `jjq writer accept {batch.writer}` and restart the query"
    message = f"writer {batch.writer!r} {refusal.reason}; nothing was written"
    details = {} if last_commit is None else {"last": last_commit.last_batch}
    raise WriterConflict(message, hint=Hint(advice), writer=batch.writer, batch=batch.number, **details)


def _judge_resumed_start(context: Context, open_topic: OpenTopic, batch: MicroBatch) -> _StartRefusal | None:
    """Return the reason to refuse a new checkpoint that starts where its writer last committed, or None."""
    last_commit = batch.previous_commit
    if last_commit is None:
        return _StartRefusal(
            "has been reset since this query took its start from it",
            "use a new checkpoint, which begins at the reader's starting options",
        )
    start_offsets = batch.query.resumed_at
    end_offsets = last_commit.query.info.source_offsets
    if len(end_offsets) != len(start_offsets):
        return _StartRefusal(
            f"has read {len(end_offsets)} sources, and this query reads {len(start_offsets)}",
            "resume with the same sources and a new checkpoint",
        )
    if set(end_offsets) != set(start_offsets):
        return _StartRefusal(
            f"has committed batch {last_commit.last_batch} of query {last_commit.query_id}, which does not end where "
            "this query starts",
            "stop that query if it still runs, and start this one again with a new checkpoint",
        )
    if not batch.is_same_target and not _is_target_recreated(batch, last_commit):
        return _StartRefusal(
            "has written its earlier rows to another topic, which may have been deleted or renamed",
            "write to that topic, under its current name. To fill this one from the start, use a new checkpoint, and "
            "another name for writerId and resumeWriter",
        )
    for other_commit in all_last_batches(context.catalog.driver):
        if other_commit.query.former_writer == batch.writer and other_commit.updated_at > last_commit.updated_at:
            return _StartRefusal(
                f"is outdated, because its query has continued as {other_commit.writer!r}",
                _resume_advice(other_commit.writer),
                "continue from this writer's last commit",
            )
    return _judge_undone_commits(context, open_topic, batch, last_commit)


def _judge_first_start(context: Context, batch: MicroBatch) -> _StartRefusal | None:
    """Return the reason to refuse a new checkpoint whose writer has no commit, or None.

    Such a query begins at its starting options, and so would repeat any of its rows that the target already has.
    """
    if not batch.query.has_resume_writer:
        return None
    alternative = "write from the starting options, as for a new job"
    last_commits = all_last_batches(context.catalog.driver)
    for target in batch.query.info.targets:
        history = TargetHistory(context, target)
        if not history.has_records():
            continue
        for other_commit in last_commits:
            if _is_same_job(batch, target, other_commit):
                return _StartRefusal(
                    f"has no commit, but a query of that name has written to topic {target.name!r} as writer "
                    f"{other_commit.writer!r}",
                    _resume_advice(other_commit.writer),
                    alternative,
                )
        if history.writers_lost_at():
            return _StartRefusal(
                f"has no commit, but topic {target.name!r} may have its rows, because it was restored from a cold "
                "store, which keeps no writers",
                _start_over_advice(context, batch),
                alternative,
            )
    return None


def _is_same_job(batch: MicroBatch, target: WrittenTopic, other_commit: BatchRecord) -> bool:
    """Return whether `other_commit` went to `target` from a query that is named like this batch's writer."""
    info = other_commit.query.info
    if other_commit.writer == batch.writer:  # a rival has just committed, and will fence this query
        return False
    if target.origin not in {other_commit.run.topic_id, *(topic.origin for topic in info.targets)}:
        return False
    return info.name == batch.writer


def _judge_unknown_checkpoint(context: Context, batch: MicroBatch) -> _StartRefusal | None:
    """Return the reason to refuse a used checkpoint of which the store has no commit, or None.

    That state is normal after a reset of the writer or a change of the sink, so only a restored store refuses it.
    """
    if not _commits_every_batch(batch) or batch.is_copy:
        return None
    histories = [TargetHistory(context, target) for target in batch.query.info.targets]
    if not any(history.was_store_restored(history.last_written_at(batch.writer)) for history in histories):
        return None
    if _has_preceding_batch(context, batch):
        return None
    return _StartRefusal(
        f"has no commit, but its checkpoint is at micro-batch {batch.number} and the store has been restored, so "
        "earlier rows may be missing",
        _start_over_advice(context, batch),
        "continue from this checkpoint",
    )


def _judge_other_query(context: Context, batch: MicroBatch, last_commit: BatchRecord) -> _StartRefusal | None:
    """Return the reason to refuse a query that uses another query's writer without resuming it, or None.

    Batch numbers that the writer has already used are refused later, by `known_batch`.
    """
    if last_commit.first_batch and batch.number:
        return _StartRefusal(
            f"has been resumed by another query ({last_commit.query_id}), so query {batch.query_id} may no "
            "longer write",
            "leave this query stopped. To run the job here again, stop the other query, and start with resumeWriter "
            "and a new checkpoint",
        )
    reason = f"has committed up to batch {last_commit.last_batch} for another query ({last_commit.query_id})"
    if batch.number > last_commit.last_batch:
        if not batch.query.has_resume_writer:
            return None
        return _StartRefusal(reason, _write_rest_advice(context, batch, last_commit), "continue from this checkpoint")
    if batch.query.is_sink and last_commit.query.info.source_offsets and not last_commit.query.can_resume:
        return _StartRefusal(
            f"{reason}, so batch {batch.number} may be a duplicate", _write_rest_advice(context, batch, last_commit)
        )
    return None


def _judge_skipped_batches(context: Context, batch: MicroBatch, last_commit: BatchRecord) -> _StartRefusal | None:
    """Return a refusal if the checkpoint is past micro-batches that the store lacks, and otherwise None."""
    if batch.number <= last_commit.last_micro_batch + 1 or not _commits_every_batch(batch):
        return None
    was_foreach_batch = last_commit.run.query is not None and not last_commit.query.is_sink
    if was_foreach_batch:  # foreachBatch may have left out empty frames
        return None
    if _has_preceding_batch(context, batch):
        return None
    histories = [
        TargetHistory(context, target) for target in batch.query.info.targets or last_commit.query.info.targets
    ]
    if not any(history.was_store_restored(last_commit.updated_at) for history in histories):
        # Restoring a file system snapshot leaves no trace, so refuse the gap unless it has a harmless explanation. A
        # trial run may have copied its checkpoint again, and real-time mode pushes its rows without commits.
        if batch.is_copy or not last_commit.query.info.source_offsets:
            return None
        if any(history.has_pushes_since(last_commit) for history in histories):
            return None
    return _StartRefusal(
        f"has committed up to micro-batch {last_commit.last_micro_batch}, but its checkpoint is at {batch.number}, "
        "so the rows in between are missing, as after a restore of the store",
        _write_rest_advice(context, batch, last_commit),
        "continue without those rows",
    )


def _commits_every_batch(batch: MicroBatch) -> bool:
    """Return whether the target needs one commit for each micro-batch."""
    return batch.query.is_sink and not batch.query.is_complete


def _has_preceding_batch(context: Context, batch: MicroBatch) -> bool:
    """Return whether the query has written the micro-batch before this one in foreachBatch."""
    records = last_batches(context.catalog.driver, batch.query_id or "")
    return any(not record.query.is_sink and record.last_micro_batch >= batch.number - 1 for record in records)


def _judge_undone_commits(
    context: Context, open_topic: OpenTopic, batch: MicroBatch, last_commit: BatchRecord
) -> _StartRefusal | None:
    """Refuse a query with resumeWriter whose target has been rolled back, or replaced by an empty table."""
    if not batch.query.has_resume_writer or not _commits_every_batch(batch):
        return None
    alternative = "continue without those rows"
    if not batch.is_same_target:
        if not _is_target_recreated(batch, last_commit):
            return None
        return _StartRefusal(
            "has written its earlier rows to another topic of this name, which has been deleted or renamed",
            f"if it was renamed, use its new name. Otherwise, {_start_over_advice(context, batch)}",
            alternative,
            max(TargetHistory(context, target).named_at() for target in batch.query.info.targets),
        )
    if last_commit.query.changed_target:
        return _StartRefusal(
            f"has committed rows to topic {last_commit.query.changed_target!r}, which has changed since, and the "
            "rebuilt catalog cannot rule out a restore",
            _start_over_advice(context, batch),
            "continue with the rows that it has now",
        )
    # If rows choose their own topics, this batch may omit a target of the last commit. Check that commit's targets,
    # because a later commit could no longer tell what happened to them.
    targets = batch.query.info.targets if last_commit.run.topic_id else last_commit.query.info.targets
    if len(targets) > 1:
        changed_table_ids = {
            row[0] for row in context.catalog.driver.rows("tables_rolled_back", since=last_commit.updated_at)
        }
        targets = tuple(target for target in targets if target.origin in changed_table_ids)
    for target in targets:
        history = TargetHistory(context, target)
        undo = history.undo_since(last_commit, batch.query.target_version, open_topic)
        if undo is not None:
            effect = "removed"
            if undo.may_repeat_rows:
                effect = "removed or brought back"
                alternative = "continue although rows may be missing or repeated"
            return _StartRefusal(
                f"has committed rows to topic {target.name!r} that version {undo.state.version} "
                f"({undo.state.operation}) may have {effect}",
                _write_again_advice(context, open_topic, batch, undo),
                alternative,
                undo.state.recorded_at,
            )
        if history.has_unlisted_replacement(last_commit):
            return _StartRefusal(
                f"has committed rows to topic {target.name!r}, which has since been restored, replaced or corrected, "
                "and its versions no longer show which",
                _start_over_advice(context, batch),
                "continue with the rows that it has now",
                history.named_at(),
            )
    return None


def _is_target_recreated(batch: MicroBatch, last_commit: BatchRecord) -> bool:
    """Return whether the target has the name of the last commit's, but is another table."""
    table_ids = {target.name: target.origin for target in last_commit.query.info.targets}
    return any(table_ids.get(target.name, target.origin) != target.origin for target in batch.query.info.targets)


def _resume_advice(writer: str) -> str:
    return f"to continue after that writer's last commit, set resumeWriter and writerId to {writer!r}, and use a new checkpoint"


def _write_rest_advice(context: Context, batch: MicroBatch, last_commit: BatchRecord) -> str:
    """Return the advice for writing the rows after a writer's last commit."""
    if last_commit.query.has_state or not last_commit.query.info.source_offsets:
        return _start_over_advice(context, batch)
    manual_steps = (
        f"give each jjq or Kafka source the startingOffsets that `jjq writer show {last_commit.writer}` prints, and "
        "use a new checkpoint and a new writerId"
    )
    if last_commit.query.can_resume:
        return f"{_resume_advice(last_commit.writer)}. If the query reads another store, {manual_steps}"
    return (
        f"to continue after that commit, {manual_steps}. Other sources, such as files, have no such offsets: "
        f"{_start_over_advice(context, batch)}"
    )


def _write_again_advice(context: Context, open_topic: OpenTopic, batch: MicroBatch, undo: Undo) -> str:
    """Return the advice for writing the rows that a rollback has removed. It names only a rewind that would succeed."""
    has_changed_writer = batch.previous_commit is not None and batch.previous_commit.writer != batch.writer
    if not undo.state.records or has_changed_writer:
        return _start_over_advice(context, batch)
    try:
        rewind = Rewind(context, open_topic, batch.writer)
    except InvalidArgument:
        return _start_over_advice(context, batch)
    command = f"jjq writer rewind {batch.writer} --version"
    version = rewind.certain_version()
    oldest_version = rewind.oldest_reachable_version() if version is None else version
    if oldest_version is None:
        return _start_over_advice(context, batch)
    source_name = rewind.find_incomplete_source(oldest_version)
    if source_name is not None:  # starting over would lose even more rows
        return (
            f"topic {source_name!r} no longer has all the records for those rows, so use `jjq topic restore` to return "
            "the target to a version that has them"
        )
    if version is not None:
        return f"to get each row once, run `{command} {version}`, and use a new checkpoint"
    return (
        f"if the topic has returned to a version N of {oldest_version} or later, run `{command} N`, and use a new "
        "checkpoint to get each row once. Otherwise, first restore it to such a version"
    )


def _start_over_advice(context: Context, batch: MicroBatch) -> str:
    targets = batch.query.info.targets
    steps = "empty the query's targets"
    if len(targets) == 1 and (batch.previous_commit is None or len(batch.previous_commit.query.info.targets) <= 1):
        steps = f"run `jjq topic empty {shlex.quote(targets[0].name)}`"
    writer = batch.writer
    if batch.previous_commit is not None:
        writer = batch.previous_commit.writer
        steps += f", run `jjq writer reset {writer}`"
    return (
        f"to write all rows again if the sources still have them, {steps}, and use a new checkpoint that reads them "
        f"from the beginning{other_writers_advice(context, writer, targets)}"
    )
