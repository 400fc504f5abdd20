"""Works out which topics and partitions a Spark query would read next, from the offsets of its sources."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

import pyarrow as pa

from jjq.api.jobs import kafka_topics_in
from jjq.catalog.job_list import QueryProgress
from jjq.columns import compute as pc
from jjq.engine.jobs.source_offsets import find_problem
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.history.queries import ReadTopic, feed_positions_in, skipping_positions_in, topics_in, unselected_topics_in
from jjq.history.stretches import TopicPositions
from jjq.model import TopicRow
from jjq.scans.feed_route import records_are_rows

_MAX_PATTERN_LENGTH = 10_000


class StreamStart(NamedTuple):
    """The position of a stream that has a correction or replacement ahead."""

    positions: TopicPositions
    partitions: Sequence[int] | None = None  # with the option `assign`


@dataclass
class JobSource:
    """One input of a reader. Only a topic of this store has a `row`, and `positions` in the topic `topic_id`."""

    kind: Literal["topic", "unknown", "kafka", "other"]  # an unknown topic was deleted, or is in another store
    name: str | None = None
    row: TopicRow | None = None
    topic_id: str = ""
    positions: dict[int, int] = field(default_factory=dict)
    is_deleted: bool = False  # or in another store; `row` may be a new topic with its name
    is_replaced: bool = False  # since the last commit, in a way that the query does not follow
    could_use_feed: bool = False  # with `is_replaced`: the table's change feed crosses corrections
    feed_starts: list[StreamStart] = field(default_factory=list)  # of the feeds that have a correction ahead
    skipping_starts: list[StreamStart] = field(default_factory=list)  # likewise, with skipChangeCommits


def query_sources(tables: TopicListing, progress: QueryProgress) -> list[JobSource]:
    """Returns a query's inputs. A topic that it reads twice is listed once, with the earlier positions."""
    sources = []
    sources_by_topic: dict[str, JobSource] = {}
    for offsets in progress.source_offsets:
        for source in _sources_in(tables, offsets, progress.finished_at):
            if source.row is None:
                sources.append(source)
            elif source.row.id in sources_by_topic:
                _merge_positions(sources_by_topic[source.row.id], source)
            else:
                sources_by_topic[source.row.id] = source
                sources.append(source)
    return sources


def _merge_positions(merged_source: JobSource, other_source: JobSource) -> None:
    merged_source.is_deleted &= other_source.is_deleted
    merged_source.is_replaced |= other_source.is_replaced
    merged_source.could_use_feed |= other_source.could_use_feed
    merged_source.feed_starts += other_source.feed_starts
    merged_source.skipping_starts += other_source.skipping_starts
    for partition, offset in other_source.positions.items():
        merged_source.positions[partition] = min(offset, merged_source.positions.get(partition, offset))


def _sources_in(tables: TopicListing, offsets: str, finished_at: int) -> list[JobSource]:
    """Returns the inputs of one Spark source."""
    if find_problem(offsets):  # a commit or an earlier release may have stored any offsets
        return [JobSource("other")]
    topics = topics_in(offsets)
    if topics is None:
        return [JobSource("kafka", name) for name in kafka_topics_in(offsets)] or [JobSource("other")]
    logged_offsets = json.loads(offsets)
    unselected_names = unselected_topics_in(offsets)
    selected_topics = [topic for topic in topics if topic.name not in unselected_names]
    feed_positions = feed_positions_in(offsets)
    skipping_positions = skipping_positions_in(offsets)
    sources = []
    for topic in selected_topics:
        row = tables.find_current(topic.id, topic.name)
        if row is None:
            sources.append(_deleted_source(tables, topic, finished_at))
        elif topic.name in feed_positions:
            sources.append(_feed_source(row, topic, feed_positions[topic.name]))
        else:
            sources.append(_record_source(tables, row, topic, skipping_positions.get(topic.name)))

    assignments = logged_offsets.get("assigned")
    if isinstance(assignments, dict):
        for topic, source in zip(selected_topics, sources, strict=True):
            _keep_assigned(source, assignments.get(topic.name))

    pattern = logged_offsets.get("pattern")
    read_names = {source.row.name for source in sources if source.row is not None}
    if isinstance(pattern, str) and read_names:  # without a known topic, the source may be in another store
        other_topics = [row for row in tables.visible_topics() if row.name not in read_names]
        sources += _find_new_matches(pattern, other_topics, finished_at)
    return sources or [JobSource("other")]


def _feed_source(row: TopicRow, topic: ReadTopic, positions: TopicPositions) -> JobSource:
    source = source_at(row, topic.id, dict(topic.offsets))
    if row.id != topic.id:
        source.feed_starts.append(StreamStart(positions))
    return source


def _record_source(
    tables: TopicListing, row: TopicRow, topic: ReadTopic, skipping_positions: TopicPositions | None
) -> JobSource:
    source = source_at(row, topic.id, dict(topic.offsets))
    if row.id == topic.id:
        return source
    if skipping_positions is not None and not row.settings.key:
        source.skipping_starts.append(StreamStart(skipping_positions))
    else:
        source.is_replaced = True
        source.could_use_feed = records_are_rows(tables.feed_routes(row).topic)
    return source


def _deleted_source(tables: TopicListing, topic: ReadTopic, finished_at: int) -> JobSource:
    row = tables.find_recreated(topic.name, since=finished_at)
    if row is not None:
        return replace(_unread_source(row), is_deleted=True, is_replaced=True)
    return JobSource("unknown", topic.name, is_deleted=True)


def source_at(row: TopicRow, topic_id: str, positions: dict[int, int]) -> JobSource:
    """Returns an input with these positions, and with the partitions that were added since."""
    # Gaps show that the query uses the option `assign`, which older releases did not record.
    has_gaps = positions.keys() != set(range(len(positions)))
    if not has_gaps:
        positions = dict.fromkeys(range(row.partitions), 0) | positions
    return JobSource("topic", row.name, row, topic_id, positions)


def _unread_source(row: TopicRow) -> JobSource:
    """Returns a topic that the query will read from its earliest record."""
    return source_at(row, "", {})


def _keep_assigned(source: JobSource, partitions: object) -> None:
    if isinstance(partitions, list):
        source.positions = {number: offset for number, offset in source.positions.items() if number in partitions}
        source.feed_starts = [start._replace(partitions=partitions) for start in source.feed_starts]
        source.skipping_starts = [start._replace(partitions=partitions) for start in source.skipping_starts]


def _find_new_matches(pattern: str, rows: list[TopicRow], finished_at: int) -> list[JobSource]:
    """Returns the topics that match a pattern, or an input of unknown lag if some new topic might."""
    matches = _match_names(pattern, [row.name for row in rows])
    if matches is not None:
        return [_unread_source(row) for row, is_match in zip(rows, matches, strict=True) if is_match]
    if any(row.named_at > finished_at for row in rows):
        return [JobSource("other")]
    return []


def _match_names(pattern: str, names: list[str]) -> list[bool] | None:
    """Returns whether each name matches, or None if the pattern is too long or unsupported, as lookahead is.

    It uses RE2, which takes linear time for any client's pattern.
    """
    if len(pattern) > _MAX_PATTERN_LENGTH:
        return None
    try:
        return list(pc.match_substring_regex(pa.array(names, pa.string()), f"^(?:{pattern})$").to_pylist())
    except pa.ArrowInvalid, UnicodeError:
        return None
