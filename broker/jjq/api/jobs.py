"""The jobs that a store knows of: Spark queries that write to it, and Delta exports of its topics."""

import json
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol

from jjq.errors import Forbidden, JjqError, StoreReadOnly, TopicDeleted

_log = logging.getLogger("jjq.topic")

type JobStats = dict[str, Any]  # an entry of `stats()["jobs"]`; docs/reference/job-status.md lists its keys
type ReaderStats = dict[str, Any]  # an entry of `stats()["readers"]`, which the same page describes
type MaySee = Callable[[Collection[str], Collection[str]], bool]  # a reader with these source and target topics

HIDDEN_NAME = "(hidden)"  # in place of a name that the caller may not see; no topic can have it


class ExportRun(NamedTuple):
    """The state of a topic that an export has copied. `version` is the Delta table's."""

    location: str
    topic_id: str
    ends: Sequence[int]  # by partition
    redacted_at: int
    version: int
    starts: Sequence[int] = ()


class QuerySource(NamedTuple):
    """Identifies a source of a query that has no writer yet, also after a change of its checkpoint."""

    name: str  # of the query, or else of its application
    topics: str  # the source's selection
    target: str | None  # None if the sink does not name one topic


class Jobs(Protocol):
    """The store's list of jobs. A vacuum waits for them, but retention and corrections do not."""

    def all(self, topic: str | None) -> list[JobStats]:
        """Lists the jobs that are not retired, or only those that read or write a topic."""

    def retire(self, job_id: str) -> bool:
        """Leaves a job out of the list until it commits again. Returns False if there is no such job."""

    def record_export(self, run: ExportRun) -> None: ...

    def record_progress(self, query_id: str, checkpoint: str, source_offsets: Sequence[str]) -> None:
        """Records the end of a finished micro-batch, if the query has written in foreachBatch."""

    def record_failure(
        self, query_id: str, checkpoint: str, source_offsets: Sequence[str], resumed_writer: str | None
    ) -> None:
        """Records that a query has ended with an error. `source_offsets` are those of its last finished micro-batch."""

    def clear_failure(self, query_id: str, resumed_writer: str | None) -> None:
        """Records that a query runs again. `resumed_writer` is its option resumeWriter."""

    def set_failed_start(self, source: QuerySource, query_id: str, start_offsets: str | None) -> None:
        """Records that a query has failed in a first micro-batch from these offsets, or with None that it runs."""


def report_export(jobs: Jobs, run: ExportRun) -> None:
    """Records a finished export if the caller may write. A failure here does not fail the export."""
    try:
        jobs.record_export(run)
    except (StoreReadOnly, Forbidden, TopicDeleted) as error:
        _log.debug("the export to %s is not recorded: %s", run.location, error.message)
    except JjqError as error:
        _log.warning("the export to %s is complete, but `jjq stats` lacks this run: %s", run.location, error.message)


def topics_of(job: JobStats | ReaderStats) -> set[str]:
    """Returns the names of this store's topics that a job reads or writes."""
    names = {source["topic"] for source in job["sources"] if source["kind"] == "topic"}
    names.update(job["targets"])
    if job["dead_letter"] is not None:
        names.add(job["dead_letter"])
    return names


def reader_topics(reader: JobStats | ReaderStats) -> tuple[list[str], list[str]]:
    """Returns the sources and the targets that decide who may see a reader."""
    sources = [source["topic"] for source in reader["sources"] if source["topic"] is not None]
    targets = list(reader["targets"])
    if reader["kind"] == "query" and reader["dead_letter"] is not None:  # a query writes there with its own token
        targets.append(reader["dead_letter"])
    return sources, targets


def kafka_topics_in(source_offsets: str) -> list[str]:
    """Returns the topics in offsets such as `{"orders":{"0":23}}`. The offsets of any other source give none."""
    try:
        offsets_by_topic = json.loads(source_offsets)
    except ValueError, RecursionError:
        return []
    if not isinstance(offsets_by_topic, dict):
        return []
    for name, offsets in offsets_by_topic.items():
        if not name.isascii() or not isinstance(offsets, dict):
            return []
        if not all(partition.isdigit() and isinstance(offset, int) for partition, offset in offsets.items()):
            return []
    return sorted(offsets_by_topic)
