"""Flight actions on the list of jobs."""

from collections.abc import Callable
from typing import Any

from jjq.api.jobs import ExportRun, JobStats, QuerySource
from jjq.model import check_name
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.flight.actions import FlightCall, action
from jjq.server.operations.internals import query_failures, record_query_progress, stored_jobs
from jjq.server.operations.jobs import visible_jobs


@action
def jobs(call: FlightCall, topic: Any = None) -> list[JobStats]:
    """List the Spark queries and Delta exports that the caller may see."""
    if topic is not None:
        check_name(topic, "topic")
    return visible_jobs(call.caller, stored_jobs(call.store).all(topic))


@action
def retire_job(call: FlightCall, job_id: Any) -> bool:
    """Leave a job out of the list until it commits again."""
    call.caller.authorize("job.retire", None)
    return call.store.retire_job(job_id)


@action
def record_export(
    call: FlightCall, location: Any, topic_id: Any, ends: Any, redacted_at: Any, version: Any, starts: Any = ()
) -> None:
    """Record the last run of a Delta export."""
    topic = call.refreshed_topic("commit", topic_id)
    stored_jobs(call.store).record_export(ExportRun(location, topic.id, ends, redacted_at, version, starts))


@action
def record_progress(call: FlightCall, query_id: Any, checkpoint: Any, source_offsets: Any) -> None:
    """Record the end of a micro-batch that wrote nothing. The caller must be able to write to the query's targets."""
    record_query_progress(call.store, query_id, checkpoint, source_offsets, _target_check(call))


@action
def record_failure(call: FlightCall, query_id: Any, checkpoint: Any, source_offsets: Any, resumed_writer: Any) -> None:
    """Record that a query has ended with an error. The caller must be able to write to its targets."""
    query_failures(call.store, _target_check(call)).record(query_id, checkpoint, source_offsets, resumed_writer)


@action
def clear_failure(call: FlightCall, query_id: Any, resumed_writer: Any) -> None:
    """Record that a query runs again. The caller must be able to write to its targets."""
    query_failures(call.store, _target_check(call)).clear(query_id, resumed_writer)


@action
def set_failed_start(call: FlightCall, name: Any, topics: Any, target: Any, query_id: Any, start_offsets: Any) -> None:
    """Record or clear the failure of a query's first micro-batch. The caller must be able to write to its target."""
    query_failures(call.store, _target_check(call)).set_start(
        QuerySource(name, topics, target), query_id, start_offsets
    )


def _target_check(call: FlightCall) -> Callable[[str | None], None]:
    def check_target(topic: str | None) -> None:
        call.caller.require(PERMISSION_FOR["commit"], topic, named=False)

    return check_target
