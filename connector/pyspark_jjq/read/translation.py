"""Moves positions from a corrected topic to a successor that keeps its offsets."""

from collections.abc import Mapping
from dataclasses import replace

from jjq import Topic, TopicDeleted
from jjq.access.offset_translation import check_end_offsets, check_range, resume_at, translate
from jjq.history.stretches import StreamPosition, TopicPositions
from pyspark_jjq.options.boundaries import Boundary, Edge, OffsetsByTopic
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.stores import TopicView, pinned_topic


def find_retained_topic(path: str, topic_id: str) -> Topic | None:
    """Return a handle for a current or replaced topic, or None if it is no longer retained."""
    try:
        return pinned_topic(path, topic_id)
    except TopicDeleted:
        return None


def first_retained_successor(path: str, current_topic: Topic, old_id: str) -> Topic:
    """Return the oldest retained successor of topic `old_id` that keeps its offsets, or else the current topic.

    The oldest is chosen because later successors may use offsets that the next micro-batch needs.
    """
    earlier_ids = list(current_topic.row.earlier_ids)
    if old_id in earlier_ids:
        earlier_ids = earlier_ids[earlier_ids.index(old_id) + 1 :]
    for topic_id in earlier_ids:
        topic = find_retained_topic(path, topic_id)
        if topic and topic.row.keeps_offsets_of(old_id):
            return topic
    return current_topic


def translate_positions(positions: TopicPositions, topic: Topic) -> tuple[TopicPositions, bool]:
    """Return positions in a topic that keeps their offsets, and whether they are exact. If not, records may repeat."""
    if positions.id == topic.id or topic.row.continuation is None:
        return positions, True
    moves = {p: translate(topic.row, positions.id, p, position.offset) for p, position in positions.partitions.items()}
    partitions = {p: replace(positions.partitions[p], offset=move.offset) for p, move in moves.items()}
    return replace(positions, id=topic.id, partitions=partitions), all(move.is_exact for move in moves.values())


def positions_in_copy(positions: TopicPositions, topic: Topic) -> TopicPositions | None:
    """Return the same positions in `topic`, which is a revert's copy or a correction of one.

    Return None if the copy lacks the records after them, or a correction has made them inexact.
    """
    if not topic.row.keeps_offsets_of(positions.id):
        if (found := topic.row.find_copy(positions.id)) is None:
            return None
        copy_id, original = found
        partitions = {}
        for p, position in positions.partitions.items():
            moved_position = original.position_in_copy(p, position.offset, position.lineage)
            if moved_position is None:
                return None
            partitions[p] = StreamPosition(*moved_position)
        positions = replace(positions, id=copy_id, partitions=partitions)
    positions, is_exact = translate_positions(positions, topic)
    return positions if is_exact else None


def translate_end_positions(positions: TopicPositions, topic: Topic) -> TopicPositions:
    """Translate the end of a planned micro-batch to a successor that keeps the topic's offsets.

    The next micro-batch may still start at the exact positions.
    """
    partitions = {
        p: replace(position, offset=translate(topic.row, positions.id, p, position.offset).end)
        for p, position in positions.partitions.items()
    }
    return replace(positions, id=topic.id, partitions=partitions)


def translate_option_offsets(
    path: str, view: TopicView, option_offsets: Mapping[int, int], report: TopicPositions | None
) -> tuple[Mapping[int, int], TopicPositions | None]:
    """Translate the offsets of a starting or ending option to the current topic, which may have been corrected.

    `report` is the progress report that the offsets came from, if any. It is translated and returned too.
    """
    if all(offset < 0 for offset in option_offsets.values()):  # negative offsets mean earliest or latest
        return option_offsets, report
    topic = find_retained_topic(path, view.id)
    if topic is None:
        return option_offsets, report
    if report is not None and not topic.row.keeps_offsets_of(report.id):
        return option_offsets, report
    old_id = report.id if report else None
    offsets = dict(option_offsets)
    for p, offset in option_offsets.items():
        if offset >= 0:
            offsets[p] = resume_at(topic.row, old_id, p, offset)
    if report is not None:
        report, _ = translate_positions(report, topic)
    return offsets, report


def check_ranges(path: str, view: TopicView, starting: Boundary, ending: Boundary) -> None:
    """Raise OffsetOutOfRange if a correction or replacement has moved records out of a batch's given offsets."""
    start_offsets = _plain_offsets(starting, view.name)
    end_offsets = _plain_offsets(ending, view.name)
    topic = find_retained_topic(path, view.id) if end_offsets else None
    if topic is not None:
        for partition, end in end_offsets.items():
            check_range(
                topic.row, partition, start_offsets.get(partition), end, lambda number: view.offsets[number].end
            )
        check_end_offsets(
            topic.row, {partition: end for partition, end in end_offsets.items() if partition not in start_offsets}
        )


def _plain_offsets(boundary: Boundary, name: str) -> dict[int, int]:
    """Return the offsets that an option gives for a topic, unless a progress report tells when they were reached."""
    if not isinstance(boundary, OffsetsByTopic) or boundary.progress_report is not None:
        return {}
    topic_offsets = boundary.topics[name]
    if isinstance(topic_offsets, Edge):
        return {}
    return {partition: offset for partition, offset in topic_offsets.items() if offset >= 0}


def translate_offsets(
    offsets: StreamOffsets, name: str, old_id: str, topic: Topic, *, is_end: bool
) -> tuple[StreamOffsets, bool]:
    """Translate all positions that `offsets` has in topic `old_id` to its successor `topic`.

    Also return whether every translation is exact. `is_end` says that the offsets end a planned micro-batch.
    """
    exact_flags: list[bool] = []

    def move(topics: Mapping[str, TopicPositions]) -> Mapping[str, TopicPositions]:
        if name not in topics or topics[name].id != old_id:
            return topics
        positions, is_exact = translate_positions(topics[name], topic)
        exact_flags.append(is_exact)
        return {**topics, name: positions}

    backlog = offsets.backlog
    if backlog is not None:
        backlog = replace(backlog, until=move(backlog.until))
    topics = move(offsets.topics)
    has_moved = topics is not offsets.topics
    if is_end and has_moved and backlog is None:  # with a backlog, `topics` has the first unread offsets, not ends
        topics = {**topics, name: translate_end_positions(offsets.topics[name], topic)}
    since = move(offsets.since)
    return StreamOffsets(topics, since, backlog), all(exact_flags)
