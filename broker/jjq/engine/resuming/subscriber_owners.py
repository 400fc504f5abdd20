"""Gives the subscriber of a Spark source to one job, beyond whose commits no other query moves it.

Each commit lists the subscribers that its writer owns. A later writer of the same target takes them over, as in a
redeployment. A writer of another target gets them only after the owner has been retired or its targets have been dropped.
The sink of a copied checkpoint never does. The writers of one foreachBatch function own its subscribers together.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import BatchRecord, last_batches, last_batches_with_subscribers
from jjq.history.queries import QueryRecord, WrittenTopic
from jjq.storage.context import Context


class _Claim(NamedTuple):
    """The last commit that has listed some subscribers as its own."""

    commit: BatchRecord
    subscribers: set[str]
    rival_commits: list[BatchRecord]  # later ones, to which some of these subscribers were denied


def limiting_commits(
    context: Context, subscribers: Sequence[str], query_id: str | None = None
) -> dict[str, BatchRecord]:
    """Return the commit beyond which a query must not move each subscriber, leaving out those without a limit."""
    commits: dict[str, BatchRecord] = {}
    for claim in _last_claims(context, subscribers):
        if _limits_query(context, claim, query_id) and not _has_ended(context, claim.commit):
            commits |= dict.fromkeys(claim.subscribers, claim.commit)
    return commits


def _limits_query(context: Context, claim: _Claim, query_id: str | None) -> bool:
    """Return whether a claim limits a query. A foreachBatch function may skip its write, so it never limits itself.

    Without the adapter, a source does not know its query. It counts as the owner unless a rival has written last.
    """
    if claim.commit.query.is_sink:
        return True
    if query_id is not None:
        return query_id != claim.commit.query_id
    return any(not _has_ended(context, commit) for commit in claim.rival_commits)


def granted_subscribers(context: Context, writer: str, query_id: str | None, query: QueryRecord) -> tuple[str, ...]:
    """Return those of a query's subscribers that its writer may own."""
    denied_names: set[str] = set()
    for claim in _last_claims(context, query.subscribers):
        owner = claim.commit
        is_same_writer = owner.writer in (writer, query.former_writer)
        is_same_function = owner.query_id == query_id and not owner.query.is_sink
        if is_same_writer or is_same_function:
            continue
        if not _shares_target(context, query, owner) and not _has_ended(context, owner):
            denied_names |= claim.subscribers
    return tuple(name for name in query.subscribers if name not in denied_names)


def _last_claims(context: Context, subscribers: Sequence[str]) -> Iterator[_Claim]:
    undecided_names = set(subscribers)
    if not undecided_names:
        return
    later_commits: list[BatchRecord] = []
    for record in last_batches_with_subscribers(context.catalog.driver, subscribers):
        claimed_names = undecided_names.intersection(record.query.subscribers)
        undecided_names -= claimed_names
        if claimed_names:
            rivals = [commit for commit in later_commits if claimed_names.intersection(commit.query.denied_subscribers)]
            yield _Claim(record, claimed_names, rivals)
        later_commits.append(record)


def _has_ended(context: Context, record: BatchRecord) -> bool:
    return _is_retired(context, record) or not _has_target(context, record)


def _job_targets(context: Context, record: BatchRecord) -> Sequence[WrittenTopic]:
    """Return a sink's targets, or those of all the writers of a foreachBatch function."""
    if record.query.is_sink or record.query_id is None:
        return record.query.info.targets
    commits = last_batches(context.catalog.driver, record.query_id)
    return [*commit.query.info.targets for commit in commits]


def _is_retired(context: Context, record: BatchRecord) -> bool:
    retired_after = int(context.catalog.meta(Meta.UNLISTED.key(record.writer)) or 0)
    return retired_after >= record.updated_at  # in foreachBatch, another writer of the query may have written last


def _has_target(context: Context, record: BatchRecord) -> bool:
    """Return whether any of a job's tables still exists, under any name."""
    targets = _job_targets(context, record)
    if not targets:
        return False
    table_ids = {target.origin for target in targets}
    first_topic = context.catalog.topic(targets[0].name)
    if first_topic is not None and first_topic.table_id in table_ids:  # the usual case needs no listing
        return True
    return any(topic.table_id in table_ids for topic in context.catalog.visible_topics())


def _shares_target(context: Context, query: QueryRecord, owner: BatchRecord) -> bool:
    names = {target.name for target in query.info.targets}
    table_ids = {target.origin for target in query.info.targets}
    return any(target.name in names or target.origin in table_ids for target in _job_targets(context, owner))
