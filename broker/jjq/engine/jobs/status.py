"""Computes the entry of a query or export in `stats()["jobs"]`."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from itertools import islice
from typing import Literal, NamedTuple

from jjq.access.read_point import last_emptied, last_redacted
from jjq.api.jobs import JobStats
from jjq.catalog.job_list import ExportRecord, QueryFailure
from jjq.engine.jobs.feed_lag import measure_feed
from jjq.engine.jobs.queries import QueryWriter
from jjq.engine.jobs.rule import BEHIND_S, judge_lag
from jjq.engine.jobs.sources import JobSource, source_at
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.engine.jobs.waiting import ReaderBacklog, waiting_seconds
from jjq.history.writer_names import WriterName
from jjq.model import TopicRow
from jjq.storage.context import Context


class MeasuredJob(NamedTuple):
    job: JobStats
    backlogs: list[ReaderBacklog]
    failure: QueryFailure | None = None
    sources: Sequence[JobSource] = ()  # of a query
    denied_subscribers: Sequence[str] = ()  # those that the query names, but that belong to another job
    stopped_feeds: Sequence[str] = ()  # the sources whose change feed cannot cross a correction
    correction_waiting_s: float = 0.0  # how long the oldest correction that a feed has yet to read has waited

    @property
    def is_silent(self) -> bool:
        return bool(self.job["seconds"] >= BEHIND_S)

    @property
    def other_waiting_s(self) -> float:
        """How long the work outside `backlogs` has waited.

        Lost records and outdated rows have no arrival time, so they count from the last commit.
        """
        undated_s = float(self.job["seconds"]) if self.job["lost"] or self.job["outdated"] else 0.0
        return max(undated_s, self.correction_waiting_s)

    @property
    def unknown_s(self) -> float:
        """The time since the last commit if the lag of a source is unknown, and otherwise 0."""
        lags = [source["lag"] for source in self.job["sources"]]
        return float(self.job["seconds"]) if not lags or None in lags else 0.0


def with_states(context: Context, jobs: list[MeasuredJob]) -> list[MeasuredJob]:
    """Returns the jobs with their `state`. A job with a recent commit is active, so its backlog is not measured."""
    backlogs = [*measured_job.backlogs for measured_job in jobs if measured_job.is_silent]
    waiting_times = iter(waiting_seconds(context, backlogs) if backlogs else ())
    judged_jobs = []
    for measured_job in jobs:
        state = "active"
        if measured_job.is_silent:
            waiting_s = max([measured_job.other_waiting_s, *islice(waiting_times, len(measured_job.backlogs))])
            verdict = judge_lag(waiting_s=waiting_s, unknown_s=measured_job.unknown_s)
            state = "idle" if verdict == "ok" else verdict
        judged_jobs.append(measured_job._replace(job={**measured_job.job, "state": state}))
    return judged_jobs


@dataclass
class _SourceLag:
    kind: str
    topic: str | None
    lag: int | None = None
    lost: int = 0


@dataclass
class _JobStatus:
    id: str
    kind: Literal["query", "export"]
    name: str
    committed_at: int
    sources: list[_SourceLag]
    targets: list[str] = field(default_factory=list)
    # Only a query has the following.
    application: str | None = None
    query_id: str | None = None
    dead_letter: str | None = None
    dead: int = 0
    # Only an export has the following.
    location: str | None = None
    version: int | None = None
    outdated: bool = False

    def to_entry(self, now: int) -> JobStats:
        """Returns the entry, with its totals and its age at a time. `with_states` completes it."""
        known_lags = [source.lag for source in self.sources if source.lag is not None]
        is_lag_known = bool(known_lags) and len(known_lags) == len(self.sources)
        lag = sum(known_lags) if is_lag_known or any(known_lags) else None
        lost = sum(source.lost for source in self.sources)
        seconds = max(0, now - self.committed_at) / 1_000_000
        return asdict(self) | {"lag": lag, "lost": lost, "seconds": seconds}


def query_status(tables: TopicListing, query: QueryWriter, sources: list[JobSource], now: int) -> MeasuredJob | None:
    """Describes a query, or returns None if all its targets were deleted."""
    info = query.record.info
    rows = [tables.find_current(target.origin) for target in info.targets]
    targets = sorted({row.name for row in rows if row is not None})
    if info.targets and not targets:
        return None
    source_lags = []
    backlogs = []
    stopped_feeds = []
    corrected_at = now
    for source in sources:
        if source.row is None:
            source_lags.append(_SourceLag(source.kind, source.name))
            continue
        feed = measure_feed(tables, source) if source.feed_starts else None
        if feed is None:
            lag = tables.lag(source.row, source.topic_id, source.positions)
            backlogs.append(ReaderBacklog(source.row, lag.first_unread_offsets))
            if source.feed_starts:
                stopped_feeds.append(source.row.name)
        else:
            lag = feed.lag
            corrected_at = min(corrected_at, feed.corrected_at or now)
            if feed.backlog is not None:
                backlogs.append(feed.backlog)
        source_lags.append(_SourceLag(source.kind, source.name, lag.records, lag.lost))
    status = _JobStatus(
        id=query.writer,
        kind="query",
        name=query.name,
        committed_at=query.progress.finished_at,
        sources=source_lags,
        targets=targets,
        application=info.application,
        query_id=query.query_id,
        dead=info.dead_letters,
    )
    if info.dead_letter is not None:
        row = tables.find_current(info.dead_letter.origin)
        status.dead_letter = None if row is None else row.name
    denied_names = () if WriterName(query.writer).is_copy else query.record.denied_subscribers
    correction_waiting_s = (now - corrected_at) / 1_000_000
    return MeasuredJob(
        status.to_entry(now), backlogs, query.failure, sources, denied_names, stopped_feeds, correction_waiting_s
    )


def export_status(tables: TopicListing, export: ExportRecord, now: int) -> MeasuredJob | None:
    """Describes an export, or returns None if its topic was deleted.

    An export mirrors its topic's retention, so it never counts records as lost. Unread changes that a base has
    replaced still count as lag, because the export lacks their effect.
    """
    row = tables.find_current(export.origin)
    if row is None:
        return None
    source = source_at(row, export.topic_id, dict(enumerate(export.ends)))
    lag = tables.lag(row, source.topic_id, source.positions)
    was_replaced = row.id != export.topic_id
    was_erased = last_redacted(row) > export.redacted_at or last_emptied(row) > export.ran_at
    records = lag.records
    if records is not None and not was_replaced and row.has_bases:
        records += lag.lost
        was_erased |= _has_base_moved(tables, row, export)
    status = _JobStatus(
        id=export.id,
        kind="export",
        name=export.location,
        committed_at=export.ran_at,
        sources=[_SourceLag("topic", row.name, records)],
        location=export.location,
        version=export.version,
        outdated=was_replaced or was_erased,
    )
    return MeasuredJob(status.to_entry(now), [ReaderBacklog(row, lag.first_unread_offsets)])


def _has_base_moved(tables: TopicListing, row: TopicRow, export: ExportRecord) -> bool:
    """Whether a vacuum or a history may have erased rows that the export still has.

    The export of a keyed topic drops a row when it reads its change. That of a compacted topic has all its records.
    """
    has_all_records = not row.settings.key and bool(export.starts)
    exported_offsets = dict(enumerate(export.starts if has_all_records else export.ends))
    return any(start > exported_offsets.get(p, 0) for p, start in tables.start_offsets(row).items())
