"""Moves positions from a corrected topic to a successor that keeps its offsets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from jjq import Topic, TopicDeleted
from jjq.integration import check_end_offsets, check_range, resume_at, translate
from pyspark_jjq.options.boundaries import Boundary, ByTopic, Edge
from pyspark_jjq.read.offsets import Offsets, TopicPositions
from pyspark_jjq.stores import TopicView, pinned_topic


def kept_topic(path: str, topic_id: str) -> Topic | None:
    """Return a handle for a current or replaced topic, or None if it is no longer kept."""
    try:
        return pinned_topic(path, topic_id)
    except TopicDeleted:
        return None


def first_holder(path: str, current: Topic, old_id: str) -> Topic:
    """Return the first kept successor with a topic's offsets. Later ones may use offsets that the next micro-batch needs."""
    earlier = list(current.row.earlier_ids)
    if old_id in earlier:
        earlier = earlier[earlier.index(old_id) + 1 :]
    for topic_id in earlier:
        topic = kept_topic(path, topic_id)
        if topic and topic.row.keeps_offsets_of(old_id):
            return topic
    return current


def moved(at: TopicPositions, topic: Topic) -> tuple[TopicPositions, bool]:
    """Return positions in a topic that keeps their offsets, and whether they are exact. If not, records may repeat."""
    if at.id == topic.id or topic.row.swap.continuation is None:
        return at, True
    resumed = {p: translate(topic.row, at.id, p, place.offset) for p, place in at.partitions.items()}
    places = {p: replace(at.partitions[p], offset=found.offset) for p, found in resumed.items()}
    return replace(at, id=topic.id, partitions=places), all(found.is_exact for found in resumed.values())


def moved_end(at: TopicPositions, topic: Topic) -> TopicPositions:
    """Like `moved`, for the end of a planned micro-batch. The next one may start at the exact positions."""
    places = {
        p: replace(place, offset=translate(topic.row, at.id, p, place.offset).end) for p, place in at.partitions.items()
    }
    return replace(at, id=topic.id, partitions=places)


def given_offsets(
    path: str, view: TopicView, given: Mapping[int, int], reported: TopicPositions | None
) -> tuple[Mapping[int, int], TopicPositions | None]:
    """Move an option's offsets, which may be from before corrections, and any progress report that they come from."""
    if all(offset < 0 for offset in given.values()):  # negative offsets mean earliest or latest
        return given, reported
    topic = kept_topic(path, view.id)
    if topic is None:
        return given, reported
    if reported is not None and not topic.row.keeps_offsets_of(reported.id):
        return given, reported
    old_id = reported.id if reported else None
    offsets = dict(given)
    for p, offset in given.items():
        if offset >= 0:
            offsets[p] = resume_at(topic.row, old_id, p, offset)
    if reported is not None:
        reported, _ = moved(reported, topic)
    return offsets, reported


def check_ranges(path: str, view: TopicView, starting: Boundary, ending: Boundary) -> None:
    """Raise OffsetOutOfRange if a correction or replacement has moved records out of a batch's given offsets."""
    starts = _plain_offsets(starting, view.name)
    ends = _plain_offsets(ending, view.name)
    topic = kept_topic(path, view.id) if ends else None
    if topic is not None:
        for partition, end in ends.items():
            check_range(topic.row, partition, starts.get(partition), end, lambda number: view.offsets[number].end)
        check_end_offsets(topic.row, {partition: end for partition, end in ends.items() if partition not in starts})


def _plain_offsets(boundary: Boundary, name: str) -> dict[int, int]:
    """Return the offsets that an option gives for a topic, unless a progress report tells when they were reached."""
    if not isinstance(boundary, ByTopic) or boundary.reported is not None:
        return {}
    given = boundary.topics[name]
    if isinstance(given, Edge):
        return {}
    return {partition: offset for partition, offset in given.items() if offset >= 0}


def in_topic(at: Offsets, name: str, old_id: str, topic: Topic, *, is_end: bool) -> tuple[Offsets, bool]:
    """Apply `moved` to all positions that the offsets of a name have in one topic."""
    exact: list[bool] = []

    def move(topics: Mapping[str, TopicPositions]) -> Mapping[str, TopicPositions]:
        if name not in topics or topics[name].id != old_id:
            return topics
        positions, is_exact = moved(topics[name], topic)
        exact.append(is_exact)
        return {**topics, name: positions}

    backlog = at.backlog
    if backlog is not None:
        backlog = replace(backlog, until=move(backlog.until))
    topics = move(at.topics)
    has_moved = topics is not at.topics
    if is_end and has_moved and backlog is None:  # with a backlog, `topics` has the first unread offsets, not ends
        topics = {**topics, name: moved_end(at.topics[name], topic)}
    since = move(at.since)
    return Offsets(topics, since, backlog), all(exact)
