"""Lists, records and retires the jobs of an embedded store."""

from __future__ import annotations

import re
from dataclasses import replace

from jjq.api.jobs import ExportRun, Job, topics_of
from jjq.base.checks import check_int, list_of, short_repr
from jjq.catalog.job_list import ExportRecord, JobListCatalog
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import described_writers
from jjq.config import MAX_PARTITIONS
from jjq.engine.jobs.status import export_status, query_status
from jjq.engine.jobs.tables import Tables
from jjq.errors import InvalidArgument
from jjq.model import WriterInfo
from jjq.storage.context import Context

MAX_LISTED = 500  # of each kind, because every job is a series in the metrics
_MAX_LOCATION_BYTES = 4096
_ONE_OF_SEVERAL = re.compile(r"spark:[^:]+:\d+:")  # `write_batches` names its writers spark:QUERY:NUMBER:TOPIC


class EngineJobs:
    """Implements `Jobs`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._catalog = JobListCatalog(context.catalog.driver)

    def all(self, topic: str | None) -> list[Job]:
        entries = self._catalog.entries()
        exports = [export for export in entries.exports if not export.is_retired]
        queries = [
            (writer, writer.query)
            for writer in _with_shared_progress(described_writers(self._context.catalog.driver))
            if writer.query is not None and entries.retired_writers.get(writer.id) != writer.updated_at
        ]
        if not exports and not queries:
            return []

        tables = Tables(self._context)
        sources = [tables.current(export.origin) for export in exports]
        for _, query in queries:
            sources += [tables.current(source.id, source.name) for source in query.sources]
        tables.load_offsets({row.name for row in sources if row is not None})

        now = self._context.now_us()
        query_jobs = [query_status(tables, writer, query, now) for writer, query in queries]
        export_jobs = [export_status(tables, export, now) for export in exports]
        return _latest(query_jobs, topic) + _latest(export_jobs, topic)

    def retire(self, job_id: str) -> bool:
        for writer in _with_shared_progress(described_writers(self._context.catalog.driver)):
            if writer.id == job_id and writer.query is not None:
                self._context.catalog.set_meta(Meta.UNLISTED.key(job_id), str(writer.updated_at))
                return True
        for export in self._catalog.entries().exports:
            if export.id == job_id:
                self._catalog.retire_export(export)
                return True
        return False

    def record_export(self, run: ExportRun) -> None:
        self._context.check_open(write=True)
        row = self._context.catalog.topic_by_id(run.topic_id)
        if row is None:
            raise self._context.catalog.deleted(run.topic_id)
        ends = list_of(run.ends, int, "ends must be a list of offsets")
        check_int(len(ends), "the number of ends", 1, MAX_PARTITIONS)
        record = ExportRecord(
            location=_check_location(run.location),
            origin=row.origin,
            topic_id=row.id,
            ends=[check_int(end, "an end offset") for end in ends],
            redacted_at=check_int(run.redacted_at, "redacted_at"),
            version=check_int(run.version, "version"),
            ran_at=self._context.now_us(),
        )
        self._catalog.save_export(record)


def _with_shared_progress(writers: list[WriterInfo]) -> list[WriterInfo]:
    """Gives each writer of `write_batches` its query's last commit, so that an occasional write does not seem stalled."""
    latest: dict[str | None, tuple[int, tuple[str, ...]]] = {}
    shared = []
    for writer in sorted(writers, key=lambda writer: writer.updated_at, reverse=True):
        if writer.query is None or not _ONE_OF_SEVERAL.match(writer.id):
            shared.append(writer)
            continue
        updated_at, offsets = latest.setdefault(writer.query_id, (writer.updated_at, writer.query.source_offsets))
        query = replace(writer.query, source_offsets=offsets)
        shared.append(replace(writer, updated_at=updated_at, query=query))
    return shared


def _latest(jobs: list[Job | None], topic: str | None) -> list[Job]:
    wanted = [job for job in jobs if job is not None and (topic is None or topic in topics_of(job))]
    wanted.sort(key=lambda job: job["committed_at"], reverse=True)
    return wanted[:MAX_LISTED]


def _check_location(location: object) -> str:
    """Returns text that every listing can encode. A path that is not valid Unicode gets escapes."""
    if isinstance(location, str):
        encoded = location.encode(errors="backslashreplace")
        if 0 < len(encoded) <= _MAX_LOCATION_BYTES:
            return encoded.decode()
    raise InvalidArgument(f"a location must be text of 1 to {_MAX_LOCATION_BYTES} bytes, not {short_repr(location)}")
