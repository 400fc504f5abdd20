"""Lists the streaming queries that fill a table, from their writers' last commits."""

import json
from itertools import takewhile

from jjq.api.writer_positions import TableQuery
from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import BatchRecord, all_last_batches, writer_lookup
from jjq.engine.resuming.target_history import TargetHistory
from jjq.history.queries import WrittenTopic
from jjq.history.run_ids import RunId
from jjq.history.undone_commits import ROLLBACKS
from jjq.storage.context import Context


def find_table_queries(context: Context, topic_id: str) -> list[TableQuery]:
    """Return the queries that have committed to a table since it was last replaced, newest first."""
    topic = context.catalog.topic_by_id(topic_id)
    if topic is None:
        return []
    target = WrittenTopic(topic.name, topic.id, topic.table_id)
    commits = [commit for commit in all_last_batches(context.catalog.driver) if _went_to(commit, target)]
    reset_commit = _load_reset_commit(context, target)
    if reset_commit is not None:
        commits.append(reset_commit)
    if not commits:
        return []
    history = TargetHistory(context, target)
    is_empty = not history.has_records()
    queries = []
    for commit, operations in zip(commits, history.operations_since(commits), strict=True):
        query = TableQuery.of(commit.writer, commit.query_id, commit.updated_at, commit.run.query)
        if query is not None and operations is not None and not _has_lasted("replace", operations):
            was_emptied = is_empty or _has_lasted("empty", operations)
            queries.append(query._replace(was_emptied=was_emptied, was_reset=commit is reset_commit))
    return queries


def _has_lasted(operation: str, operations: list[str]) -> bool:
    """Return whether an operation has occurred since the last rollback, which may have undone any earlier one."""
    return operation in takewhile(lambda name: name not in ROLLBACKS, reversed(operations))


def remember_unknown_partitioning(context: Context, writer_id: str) -> None:
    """Before a writer is reset, save its last commit with its table, if that table's partitioning is unknown."""
    commit = writer_lookup(context.catalog.driver, writer_id).last_batch
    if commit is None or not commit.run.topic_id:
        return
    query = TableQuery.of(commit.writer, commit.query_id, commit.updated_at, commit.run.query)
    if query is None or not query.has_unknown_partitioning:
        return
    if versions.find_latest(context.catalog.driver, commit.run.topic_id) is not None:  # the table still exists
        fields = [commit.writer, commit.query_id, commit.updated_at, str(commit.run)]
        context.catalog.set_meta(Meta.RESET_STREAM.key(commit.run.topic_id), json.dumps(fields))


def _load_reset_commit(context: Context, target: WrittenTopic) -> BatchRecord | None:
    text = context.catalog.meta(Meta.RESET_STREAM.key(target.origin))
    if text is None:
        return None
    writer, query_id, updated_at, run_id = json.loads(text)
    return BatchRecord(writer, 0, query_id, 0, updated_at, RunId.parse(run_id), {})


def _went_to(commit: BatchRecord, target: WrittenTopic) -> bool:
    written_ids = commit.targets | {topic.origin for topic in commit.query.info.targets}
    return target.origin in written_ids or target.id in written_ids
