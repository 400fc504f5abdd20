"""Computes the entry of a query or export in `stats()["jobs"]`."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Literal

from jjq.access.read_point import last_emptied, last_redacted
from jjq.api.jobs import Job, kafka_topics_in
from jjq.catalog.job_list import ExportRecord
from jjq.engine.jobs.tables import Tables
from jjq.history.queries import QueryInfo, ReadTopic, topics_in, unselected_in
from jjq.model import WriterInfo

ACTIVE_S = 600  # how long a job counts as active after a commit


@dataclass
class _Source:
    kind: Literal["topic", "unknown", "kafka", "other"]  # an unknown topic was deleted, or is in another store
    topic: str | None = None
    lag: int | None = None
    lost: int = 0


@dataclass
class _Status:
    id: str
    kind: Literal["query", "export"]
    name: str
    committed_at: int
    sources: list[_Source]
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

    def at(self, now: int) -> Job:
        """Returns the entry, with its totals and its state at a time."""
        known_lags = [source.lag for source in self.sources if source.lag is not None]
        lag = sum(known_lags) if known_lags else None
        lost = sum(source.lost for source in self.sources)
        seconds = max(0, now - self.committed_at) / 1_000_000
        if seconds < ACTIVE_S:
            state = "active"
        elif lag or lost or self.outdated:
            state = "behind"
        else:
            state = "idle"
        return asdict(self) | {"lag": lag, "lost": lost, "seconds": seconds, "state": state}


def query_status(tables: Tables, writer: WriterInfo, query: QueryInfo, now: int) -> Job | None:
    """Describes a query, or returns None if all its targets were deleted."""
    rows = [tables.current(target.origin) for target in query.targets]
    targets = sorted({row.name for row in rows if row is not None})
    if query.targets and not targets:
        return None
    status = _Status(
        id=writer.id,
        kind="query",
        name=_query_name(writer, query),
        committed_at=writer.updated_at,
        sources=[source for offsets in query.source_offsets for source in _sources(tables, offsets)],
        targets=targets,
        application=query.application,
        query_id=writer.query_id,
        dead=query.dead_letters,
    )
    if query.dead_letter is not None:
        row = tables.current(query.dead_letter.origin)
        status.dead_letter = None if row is None else row.name
    return status.at(now)


def _query_name(writer: WriterInfo, query: QueryInfo) -> str:
    """Returns the first name that the user has chosen: that of the query, its writer or its application."""
    if query.name:
        return query.name
    is_generated = writer.id.startswith(f"spark:{writer.query_id}")
    if is_generated and query.application:
        return query.application
    return writer.id


def _sources(tables: Tables, offsets: str) -> list[_Source]:
    """Describes each topic in the offsets of one Spark source."""
    topics = topics_in(offsets)
    if topics is not None:
        unselected = unselected_in(offsets)
        return [_topic_source(tables, topic) for topic in topics if topic.name not in unselected]
    return [_Source("kafka", name) for name in kafka_topics_in(offsets)] or [_Source("other")]


def _topic_source(tables: Tables, topic: ReadTopic) -> _Source:
    row = tables.current(topic.id, topic.name)
    if row is None:
        return _Source("unknown", topic.name)
    lag = tables.lag(row, topic.id, topic.offsets)
    return _Source("topic", row.name, lag.records, lag.lost)


def export_status(tables: Tables, export: ExportRecord, now: int) -> Job | None:
    """Describes an export, or returns None if its topic was deleted. It mirrors retention, so it loses no records."""
    row = tables.current(export.origin)
    if row is None:
        return None
    positions = dict.fromkeys(range(row.partitions), 0) | dict(enumerate(export.ends))
    lag = tables.lag(row, export.topic_id, positions)
    was_replaced = row.id != export.topic_id
    was_erased = last_redacted(row) > export.redacted_at or last_emptied(row) > export.ran_at
    status = _Status(
        id=export.id,
        kind="export",
        name=export.location,
        committed_at=export.ran_at,
        sources=[_Source("topic", row.name, lag.records)],
        location=export.location,
        version=export.version,
        outdated=was_replaced or was_erased,
    )
    return status.at(now)
