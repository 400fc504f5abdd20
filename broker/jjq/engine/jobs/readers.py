"""Computes `stats()["readers"]`: one status for queries, exports, pipes, subscribers, channels and Kafka groups."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jjq.api.jobs import ReaderStats
from jjq.catalog.job_list import QueryFailure
from jjq.catalog.retention import Waits, missing_consumers
from jjq.engine.jobs.channel_waiting import channel_waiting_seconds
from jjq.engine.jobs.feed_lag import measure_feed
from jjq.engine.jobs.reader_list import ConsumerKey, ReaderList
from jjq.engine.jobs.rule import RECENT_DEAD_LETTER_S, judge_lag
from jjq.engine.jobs.sources import JobSource
from jjq.engine.jobs.status import MeasuredJob
from jjq.engine.jobs.waiting import ReaderBacklog, waiting_seconds
from jjq.model import TopicRow
from jjq.storage.context import Context

type StatsEntry = Mapping[str, Any]  # of one of the other lists in the statistics

_STATE_MESSAGES = {
    "behind": "its work has waited for over ten minutes",
    "unknown": "it has not committed for over ten minutes, and its lag is unknown",
    "paused": "it is paused",
}
_FAILED_MESSAGE = "its last run ended with an error; see the log of its Spark driver"
_REFUSED_MESSAGE = "the store refused its last micro-batch; the error in its Spark driver's log says how to continue"
_REPLACED_MESSAGE = (
    "its source {} was corrected or replaced after its last commit, so its next run fails or reads the rows again; "
    "that run's error or warning says how to continue"
)
_FEED_ADVICE = (
    ". A query that reads the change feed (readChangeFeed) follows corrections, but must delete or subtract the rows "
    "whose _change_type is delete or update_preimage, and not append them (see docs/guides/change-feed.md)"
)
_STOPPED_FEED_MESSAGE = (
    "the change feed of its source {} cannot cross a later correction or replacement, so its next run fails or reads the "
    "rows again; either the earlier rows are no longer kept, which a longer `history` prevents, or the columns or key "
    "have changed"
)
_MISSING_MESSAGE = (
    "topic {0!r} keeps all its records for this name in its retention_waits, but has no such consumer; start the "
    "consumer, or correct the names with `jjq topic alter {0} --retention-waits NAMES`"
)
_DENIED_MESSAGE = (
    "a query with this subscriber has read further, but does not move it, because it belongs to an earlier job; if "
    "that job has ended, run the `jjq writer retire` in the query's log, and otherwise give the query another subscriber"
)


@dataclass
class _ReaderStatus:
    kind: str
    id: str
    name: str
    sources: list[dict[str, Any]]
    lag: int | None
    lost: int = 0
    targets: list[str] = field(default_factory=list)
    dead: int = 0
    dead_letter: str | None = None
    has_recent_dead_letters: bool = False
    failure: QueryFailure | None = None
    is_outdated: bool = False
    replaced_sources: Sequence[str | None] = ()
    could_use_feed: bool = False
    stopped_feeds: Sequence[str] = ()
    halt: str | None = None  # paused, stopped, delayed or missing
    halt_reason: str | None = None
    warnings: Sequence[str] = ()
    waiting_s: float = 0.0
    unknown_s: float = 0.0
    backlogs: Sequence[ReaderBacklog] = ()  # whose waiting time is still to be measured
    has_waiting_time: bool = True  # in the two fields above; otherwise it follows from the reader's position

    def to_entry(self) -> ReaderStats:
        has_work = bool(self.lag or self.lost or self.is_outdated)
        waiting_s = self.waiting_s if has_work else 0.0
        state = self.halt or judge_lag(waiting_s=waiting_s, unknown_s=self.unknown_s)
        return {
            "kind": self.kind,
            "id": self.id,
            "name": self.name,
            "sources": self.sources,
            "targets": self.targets,
            "lag": self.lag,
            "lost": self.lost,
            "dead": self.dead,
            "dead_letter": self.dead_letter,
            "waiting_seconds": max(waiting_s, self.unknown_s),
            "state": state,
            "problems": list(self._problems(state)),
        }

    def _problems(self, state: str) -> Iterator[dict[str, str]]:
        if state != "ok":
            yield {"code": state, "message": self.halt_reason or _STATE_MESSAGES.get(state, state)}
        # If another query has failed, the writer's own may still run. That is a problem only while records wait.
        if self.failure is not None and (self.failure.is_certain or self.lag != 0):
            yield {"code": "failed", "message": _REFUSED_MESSAGE if self.failure.is_refusal else _FAILED_MESSAGE}
        if self.lost:
            yield {"code": "lost", "message": f"{self.lost:,} of its records had been deleted before it read them"}
        if self.is_outdated:
            yield {"code": "outdated", "message": "it has rows that were since corrected or erased; export it again"}
        if self.replaced_sources:
            message = _REPLACED_MESSAGE.format(", ".join(map(repr, self.replaced_sources)))
            yield {"code": "outdated", "message": message + _FEED_ADVICE if self.could_use_feed else message}
        elif self.stopped_feeds:
            yield {
                "code": "outdated",
                "message": _STOPPED_FEED_MESSAGE.format(", ".join(map(repr, self.stopped_feeds))),
            }
        for warning in self.warnings:
            yield {"code": "warning", "message": warning}
        if self.has_recent_dead_letters:
            message = f"it has written dead letters in the last hour, and {self.dead:,} in all"
            if self.dead_letter is not None:
                message += f"; topic {self.dead_letter!r} has their reasons"
            yield {"code": "dead_letters", "message": message}


def describe_readers(
    context: Context, stats: Mapping[str, Any], reader_list: ReaderList, topics: Collection[TopicRow]
) -> list[ReaderStats]:
    """Returns the status of the listed readers. `stats` has the consumers' counters, and `topics` are their topics."""
    # With the broker's timestamps, a record's age is its waiting time.
    broker_timed_topics = {row.name for row in topics if row.settings.timestamps == "broker"}
    replaced_tables = {row.name for row in topics if row.id != row.table_id}
    readers = [_job_status(measured_job) for measured_job in reader_list.jobs]
    readers += [_pipe_status(pipe) for pipe in stats["pipes"]]
    readers += [
        _subscriber_status(context, subscriber, reader_list, broker_timed_topics, replaced_tables)
        for subscriber in stats["subscribers"]
    ]
    readers += _channel_statuses(context, stats, broker_timed_topics)
    readers += [_group_status(group) for group in stats["groups"]]
    _find_recent_dead_letters(context, [reader for reader in readers if reader.dead])
    _find_backlogs(reader_list, [reader for reader in readers if reader.lag and not reader.has_waiting_time])

    owners = [reader for reader in readers for _ in reader.backlogs]
    backlogs = [*reader.backlogs for reader in readers]
    for reader, seconds in zip(owners, waiting_seconds(context, backlogs), strict=True):
        reader.waiting_s = max(reader.waiting_s, seconds)
    return [reader.to_entry() for reader in readers]


def describe_missing(context: Context, stats: Mapping[str, Any], waits: Mapping[str, Waits]) -> list[ReaderStats]:
    """Returns a status for each name in `waits`, which is keyed by topic ID, that holds records without a consumer."""
    record_counts = {topic["id"]: topic["records"] for topic in stats["topics"]}
    entries = []
    for topic, name in missing_consumers(context.catalog.driver, waits):
        reader = _new_status("consumer", topic.name, name, record_counts.get(topic.id, 0))
        reader.halt = "missing"
        reader.halt_reason = _MISSING_MESSAGE.format(topic.name)
        entries.append(reader.to_entry())
    return entries


def _job_status(measured_job: MeasuredJob) -> _ReaderStatus:
    job = measured_job.job
    copied_keys = ("kind", "id", "name", "sources", "lag", "lost", "targets", "dead", "dead_letter")
    return _ReaderStatus(
        **{key: job[key] for key in copied_keys},
        failure=measured_job.failure,
        is_outdated=job["outdated"],
        replaced_sources=[source.name for source in measured_job.sources if source.is_replaced],
        could_use_feed=any(source.could_use_feed for source in measured_job.sources),
        stopped_feeds=measured_job.stopped_feeds,
        waiting_s=measured_job.other_waiting_s,
        unknown_s=measured_job.unknown_s,
        backlogs=measured_job.backlogs,
    )


def _new_status(kind: str, topic: str, name: str, lag: int | None, lost: int = 0) -> _ReaderStatus:
    source = {"kind": "topic", "topic": topic, "lag": lag, "lost": lost}
    return _ReaderStatus(kind, f"{topic}/{name}", name, [source], lag, lost)


def _pipe_status(pipe: StatsEntry) -> _ReaderStatus:
    reader = _new_status("pipe", pipe["source"], pipe["name"], pipe["lag"])
    reader.targets = [pipe["target"]]
    reader.dead = pipe["dead"]
    reader.dead_letter = pipe["dead_letter"]
    reader.warnings = pipe["warnings"]
    reader.has_waiting_time = False
    if pipe["state"] != "running":
        reader.halt = pipe["state"]
        reader.halt_reason = pipe["problem"]
    return reader


def _subscriber_status(
    context: Context,
    subscriber: StatsEntry,
    reader_list: ReaderList,
    broker_timed_topics: Collection[str],
    replaced_tables: Collection[str],
) -> _ReaderStatus:
    topic = subscriber["topic"]
    name = subscriber["name"]
    # The statistics have all that an ordinary subscriber needs, and the positions would take further requests.
    is_denied = any(name in job.denied_subscribers for job in reader_list.jobs)
    needs_position = is_denied or (topic in replaced_tables and name in reader_list.streams)
    consumer = reader_list.consumers.get(ConsumerKey("subscriber", topic, name)) if needs_position else None
    source = None if consumer is None else consumer.sources[0]
    has_correction_ahead = source is not None and bool(source.feed_starts)
    feed = measure_feed(reader_list.tables, source) if source is not None and has_correction_ahead else None
    if feed is not None:
        reader = _new_status("subscriber", topic, name, feed.lag.records, feed.lag.lost)
        reader.backlogs = [] if feed.backlog is None else [feed.backlog]
        if feed.corrected_at is not None:
            reader.waiting_s = max(0, context.now_us() - feed.corrected_at) / 1_000_000
    else:
        reader = _new_status("subscriber", topic, name, subscriber["records"], subscriber["lost"])
        reader.stopped_feeds = [topic] if has_correction_ahead else []
        if topic in broker_timed_topics and subscriber["seconds"] is not None:
            reader.waiting_s = subscriber["seconds"]
        else:
            reader.has_waiting_time = False
    if source is not None and any(_has_left_behind(job, name, source) for job in reader_list.jobs):
        reader.warnings = [_DENIED_MESSAGE]
    return reader


def _has_left_behind(measured_job: MeasuredJob, subscriber: str, subscriber_source: JobSource) -> bool:
    """Returns whether a query names a subscriber that it may not move, and has read past it."""
    if subscriber not in measured_job.denied_subscribers:
        return False
    cursors = subscriber_source.positions
    sources = [source for source in measured_job.sources if source.name == subscriber_source.name]
    return any(offset > cursors.get(p, offset) for source in sources for p, offset in source.positions.items())


def _group_status(group: StatsEntry) -> _ReaderStatus:
    reader = _new_status("group", group["topic"], group["name"], group["records"], group["lost"])
    reader.has_waiting_time = False
    return reader


def _channel_statuses(
    context: Context, stats: Mapping[str, Any], broker_timed_topics: Collection[str]
) -> list[_ReaderStatus]:
    paused_topics = {topic["name"] for topic in stats["topics"] if topic["paused"]}
    waiting_times = channel_waiting_seconds(context, stats["channels"], broker_timed_topics)
    readers = []
    for channel, waiting_s in zip(stats["channels"], waiting_times, strict=True):
        reader = _new_status("channel", channel["topic"], channel["name"], channel["depth"], channel["lost"])
        reader.dead = channel["dead"]
        reader.waiting_s = waiting_s
        if channel["paused"] or channel["topic"] in paused_topics:
            reader.halt = "paused"
        readers.append(reader)
    return readers


def _find_recent_dead_letters(context: Context, readers: Sequence[_ReaderStatus]) -> None:
    """Sets `has_recent_dead_letters`, and the `dead_letter` of each channel with dead letters to revive."""
    if not readers:
        return
    readers_by_key = {(reader.kind, reader.name if reader.kind == "pipe" else reader.id): reader for reader in readers}
    since = context.now_us() - RECENT_DEAD_LETTER_S * 1_000_000
    for kind, key, written_at, topic in context.catalog.driver.rows("last_dead_letters"):
        reader = readers_by_key.get((kind, key))
        if reader is not None:
            reader.has_recent_dead_letters = int(written_at) > since
            reader.dead_letter = reader.dead_letter or topic


def _find_backlogs(reader_list: ReaderList, readers: Sequence[_ReaderStatus]) -> None:
    """Sets each consumer's `backlogs` from its position. A partition without a position counts as wholly unread."""
    if not readers:
        return
    tables = reader_list.tables
    rows = [tables.find_by_name(reader.sources[0]["topic"]) for reader in readers]
    tables.load_offsets({row.name for row in rows if row is not None})
    for reader, row in zip(readers, rows, strict=True):
        if row is not None:
            positions = dict.fromkeys(range(row.partitions), 0)
            if consumer := reader_list.consumers.get(ConsumerKey(reader.kind, row.name, reader.name)):
                positions |= consumer.sources[0].positions
            reader.backlogs = [ReaderBacklog(row, tables.lag(row, row.id, positions).first_unread_offsets)]
