"""The one list of a table's readers and their positions, which `jjq status` reports and a vacuum respects.

A reader is a listed job (a Spark query or an export) or a consumer (a subscriber, channel, Kafka group or pipe). Its
position in a table is a `JobSource`, which includes the corrections that it has yet to cross:

    topic       A                B                 the reader at ^ has
                | read | unread  | unread
    position           ^       swap                `feed_starts` in A, if it reads the change feed
                                                   `skipping_starts` in A, with skipChangeCommits
                                                   `is_replaced`, if it is any other query

A consumer is always in the current topic, because a swap waits for it or is refused. The exception is the subscriber of a
stream that passes swaps. Its cursors move to B at once, and its `StreamState` keeps the position in A.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

from jjq.catalog import continuations
from jjq.engine.jobs.listing import EngineJobs
from jjq.engine.jobs.sources import JobSource, StreamStart
from jjq.engine.jobs.status import MeasuredJob
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.history.stream_state import StreamState
from jjq.model import TopicRow
from jjq.storage.context import Context


class ConsumerKey(NamedTuple):
    kind: str
    topic: str
    name: str


class Reader(NamedTuple):
    kind: str  # as in `stats()["readers"]`
    name: str
    sources: Sequence[JobSource]
    job: MeasuredJob | None = None  # of a query or an export
    stream: StreamState | None = None  # of a subscriber that a Spark stream moves


class ReaderList:
    """The readers of the topic `name`, or of all topics. Each part is loaded once, when it is first needed."""

    def __init__(self, context: Context, name: str | None) -> None:
        self._context = context
        self._name = name

    @functools.cached_property
    def tables(self) -> TopicListing:
        return TopicListing(self._context)

    def all(self) -> list[Reader]:
        jobs = [Reader(job.job["kind"], job.job["name"], job.sources, job=job) for job in self.jobs]
        return [*jobs, *self.consumers.values()]

    @functools.cached_property
    def jobs(self) -> list[MeasuredJob]:
        """The listed jobs, including those that only write the topic."""
        return EngineJobs(self._context).measure(self._name, lambda: self.tables)

    @functools.cached_property
    def _topic_id(self) -> str | None:
        """The parameter that selects the topic, which is "" for all. None if the topic does not exist."""
        if self._name is None:
            return ""
        topic = self.tables.find_by_name(self._name)
        return None if topic is None else topic.id

    @functools.cached_property
    def streams(self) -> dict[str, StreamState]:
        """The state of each subscriber that a Spark stream moves, by name."""
        driver = self._context.catalog.driver
        rows = [] if self._topic_id is None else driver.rows("stream_states", topic_id=self._topic_id)
        return {name: StreamState.from_text(text) for name, text in rows}

    @functools.cached_property
    def consumers(self) -> dict[ConsumerKey, Reader]:
        """The consumers that have a position. A group has one only in the partitions to which it has committed."""
        topic_id = self._topic_id
        if topic_id is None:
            return {}
        consumers: dict[ConsumerKey, Reader] = {}
        for position in continuations.first_unfinished(self._context.catalog.driver, topic_id):
            row = self.tables.find_by_id(position.topic_id)
            if row is None:
                continue
            key = ConsumerKey(position.kind, row.name, position.name)
            if key not in consumers:
                stream = self.streams.get(key.name) if key.kind == "subscriber" else None
                consumers[key] = Reader(key.kind, key.name, [_consumer_source(row, stream)], stream=stream)
            offsets = consumers[key].sources[0].positions
            offsets[position.partition] = min(position.offset, offsets.get(position.partition, position.offset))
        return consumers


def _consumer_source(row: TopicRow, stream: StreamState | None) -> JobSource:
    """Returns a consumer's position in the topic `row`, without its offsets."""
    source = JobSource("topic", row.name, row, row.id)
    if stream is not None and stream.position is not None:
        starts = source.feed_starts if stream.kind == "feed" else source.skipping_starts
        starts.append(StreamStart(stream.position, stream.partitions))
    return source
