"""Lists, records and retires the jobs of an embedded store."""

from collections.abc import Callable, Sequence

from jjq.api.jobs import ExportRun, JobStats, QuerySource, topics_of
from jjq.base.checks import check_int, check_list, short_repr
from jjq.catalog.job_list import ExportRecord, JobListCatalog
from jjq.catalog.meta_keys import Meta
from jjq.config import MAX_PARTITIONS
from jjq.engine.jobs.failed_starts import reports_of_query, with_failed_starts
from jjq.engine.jobs.failures import QueryFailures
from jjq.engine.jobs.queries import load_queries, record_progress
from jjq.engine.jobs.redeployments import Deployment, without_superseded
from jjq.engine.jobs.sources import query_sources
from jjq.engine.jobs.status import MeasuredJob, export_status, query_status, with_states
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.errors import InvalidArgument
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format

MAX_LISTED = 500  # of each kind, because every job is a series in the metrics
_MAX_LOCATION_BYTES = 4096


class EngineJobs:
    """Implements `Jobs`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._catalog = JobListCatalog(context.catalog.driver)

    def all(self, topic: str | None) -> list[JobStats]:
        return [measured_job.job for measured_job in self.measure(topic, lambda: TopicListing(self._context))]

    def measure(self, topic: str | None, list_tables: Callable[[], TopicListing]) -> list[MeasuredJob]:
        """Returns the status and backlogs of the listed Spark queries and exports, or only of those using `topic`."""
        entries = self._catalog.entries()
        exports = [export for export in entries.exports if not export.is_retired]
        queries = load_queries(self._context.catalog.driver, entries.progress)
        queries = [query.with_failure(entries.failures.get(query.writer)) for query in queries]
        if not exports and not queries and not entries.failed_starts:
            return []

        tables = list_tables()
        now = self._context.now_us()
        deployments = [Deployment(query, query_sources(tables, query.progress)) for query in queries]
        listed_deployments = [
            deployment
            for deployment in without_superseded(deployments, now)
            if deployment.query.written_at > entries.retired_writers.get(deployment.query.writer, 0)
        ]
        listed_deployments = with_failed_starts(tables, listed_deployments, deployments, entries.failed_starts)
        rows = [tables.find_current(export.origin) for export in exports]
        rows += [source.row for deployment in listed_deployments for source in deployment.sources]
        tables.load_offsets({row.name for row in rows if row is not None})

        query_jobs = [query_status(tables, query, sources, now) for query, sources in listed_deployments]
        export_jobs = [export_status(tables, export, now) for export in exports]
        return with_states(
            self._context, _select_latest_jobs(query_jobs, topic) + _select_latest_jobs(export_jobs, topic)
        )

    def retire(self, job_id: str) -> bool:
        for query in load_queries(self._context.catalog.driver, {}):
            if query.writer == job_id:
                self._context.catalog.set_meta(Meta.UNLISTED.key(job_id), str(query.written_at))
                return True
        entries = self._catalog.entries()
        if reports := reports_of_query(entries.failed_starts, job_id):
            for report in reports:
                self._catalog.set_failed_start(report.id, None)
            return True
        for export in entries.exports:
            if export.id == job_id:
                self._catalog.retire_export(export)
                return True
        return False

    @keeping_format()  # an export only reads the store
    def record_export(self, run: ExportRun) -> None:
        self._context.check_open(write=True)
        row = self._context.catalog.topic_by_id(run.topic_id)
        if row is None:
            raise self._context.catalog.deleted_error(run.topic_id)
        end_offsets = check_list(run.ends, int, "ends must be a list of offsets")
        check_int(len(end_offsets), "the number of ends", 1, MAX_PARTITIONS)
        start_offsets = check_list(run.starts, int, "starts must be a list of offsets")
        check_int(len(start_offsets), "the number of starts", 0, MAX_PARTITIONS)
        record = ExportRecord(
            location=_check_location(run.location),
            origin=row.table_id,
            topic_id=row.id,
            ends=[check_int(end, "an end offset") for end in end_offsets],
            redacted_at=check_int(run.redacted_at, "redacted_at"),
            version=check_int(run.version, "version"),
            ran_at=self._context.now_us(),
            starts=[check_int(start, "a start offset") for start in start_offsets],
        )
        self._catalog.save_export(record)

    def record_progress(self, query_id: str, checkpoint: str, source_offsets: Sequence[str]) -> None:
        record_progress(self._context, query_id, checkpoint, source_offsets)

    def record_failure(
        self, query_id: str, checkpoint: str, source_offsets: Sequence[str], resumed_writer: str | None
    ) -> None:
        QueryFailures(self._context).record(query_id, checkpoint, source_offsets, resumed_writer)

    def clear_failure(self, query_id: str, resumed_writer: str | None) -> None:
        QueryFailures(self._context).clear(query_id, resumed_writer)

    def set_failed_start(self, source: QuerySource, query_id: str, start_offsets: str | None) -> None:
        QueryFailures(self._context).set_start(source, query_id, start_offsets)


def _select_latest_jobs(jobs: list[MeasuredJob | None], topic: str | None) -> list[MeasuredJob]:
    existing_jobs = [measured_job for measured_job in jobs if measured_job is not None]
    selected_jobs = [
        measurement for measurement in existing_jobs if topic is None or topic in topics_of(measurement.job)
    ]
    selected_jobs.sort(key=lambda measurement: measurement.job["committed_at"], reverse=True)
    return selected_jobs[:MAX_LISTED]


def _check_location(location: object) -> str:
    """Returns the location as text that every listing can encode. A path that is not valid Unicode gets escapes."""
    if isinstance(location, str):
        location_bytes = location.encode(errors="backslashreplace")
        if 0 < len(location_bytes) <= _MAX_LOCATION_BYTES:
            return location_bytes.decode()
    raise InvalidArgument(f"a location must be text of 1 to {_MAX_LOCATION_BYTES} bytes, not {short_repr(location)}")
