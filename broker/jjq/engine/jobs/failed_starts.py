"""Lists the queries that have failed before their first commit, and so have no writer."""

from collections.abc import Sequence

from jjq.catalog.job_list import FailedStart, QueryFailure, QueryProgress
from jjq.engine.jobs.queries import MAX_TEXT_LENGTH, QueryWriter
from jjq.engine.jobs.redeployments import Deployment, continues_work
from jjq.engine.jobs.sources import query_sources
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.history.queries import QueryInfo, QueryRecord, WrittenTopic


def with_failed_starts(
    tables: TopicListing, listed: Sequence[Deployment], known: Sequence[Deployment], starts: Sequence[FailedStart]
) -> list[Deployment]:
    """Adds the failed starts to the `listed` queries. One counts for its job's entry, if that has committed before.

    `known` also has the queries that are not listed.
    """
    deployments = list(listed)
    new_jobs = []
    for reports in _by_query(starts):
        start = reports[0]
        new_job = _as_deployment(tables, reports)
        is_gone = all(source.is_deleted for source in new_job.sources)
        later_jobs = (other for other in known if other.query.progress.finished_at > start.failed_at)
        has_committed = any(other.query.query_id == start.query_id for other in known)
        if is_gone or has_committed or any(_is_same_job(start, new_job, other) for other in later_jobs):
            continue
        index = next((i for i, other in enumerate(deployments) if _is_same_job(start, new_job, other)), None)
        if index is None:
            new_jobs.append(new_job)
        elif (query := deployments[index].query).failure is None:
            deployments[index] = deployments[index]._replace(query=query.with_failure(QueryFailure(start.failed_at)))
    return deployments + new_jobs


def reports_of_query(starts: Sequence[FailedStart], job_id: str) -> list[FailedStart]:
    """Returns all reports of the query that has a report with the ID `job_id`. The list is empty if none has."""
    return next((reports for reports in _by_query(starts) if any(start.id == job_id for start in reports)), [])


def _by_query(starts: Sequence[FailedStart]) -> list[list[FailedStart]]:
    """Groups the reports by query, because each source reports separately. Each group is sorted by ID."""
    reports_by_query: dict[tuple[str, str, str | None], list[FailedStart]] = {}
    for start in sorted(starts, key=lambda start: start.id):
        reports_by_query.setdefault((start.query_id, start.name, start.target), []).append(start)
    return list(reports_by_query.values())


def _as_deployment(tables: TopicListing, reports: Sequence[FailedStart]) -> Deployment:
    start = reports[0]
    progress = QueryProgress(start.failed_at, tuple(report.start_offsets for report in reports))
    record = QueryRecord(QueryInfo(start.name, targets=_find_targets(tables, start)))
    failure = QueryFailure(start.failed_at, is_certain=True)
    query = QueryWriter(start.id, start.query_id[:MAX_TEXT_LENGTH], record, start.failed_at, progress, failure)
    return Deployment(query, query_sources(tables, progress))


def _find_targets(tables: TopicListing, start: FailedStart) -> tuple[WrittenTopic, ...]:
    """Returns the target as a commit records it. Its name counts only if no table was recorded."""
    if not start.target:
        return ()
    if start.target_table_id:
        return (WrittenTopic(start.target, start.target_table_id, start.target_table_id),)
    row = tables.find_by_name(start.target)
    return () if row is None else (WrittenTopic(row.name, row.id, row.table_id),)


def _is_same_job(start: FailedStart, new_job: Deployment, other: Deployment) -> bool:
    info = other.query.record.info
    # The unnamed queries of an application share its name, so only a target tells them apart.
    has_same_name = start.name == (info.name or (start.target and info.application))
    lacks_target = start.target is not None and not new_job.target_table_ids  # it has yet to be created
    return has_same_name and not lacks_target and continues_work(other, new_job)
