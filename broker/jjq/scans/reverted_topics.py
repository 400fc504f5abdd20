"""Moves the read points and versions of a topic to the copy that a revert has made of it."""

from dataclasses import replace

from jjq.access.read_point import ReadPoint, last_emptied
from jjq.history.versions import Version
from jjq.model import TopicRow
from jjq.scans.history import initial_start_offsets


def point_in_copy(copy: TopicRow, point: ReadPoint, *, needs_all_records: bool) -> ReadPoint:
    """Translates a read point of a reverted topic to `copy`, the topic that the revert created.

    Returns `point` unchanged if the copy does not have the point's state.
    """
    reverted_topic = copy.revert.reverted_topic(point.topic_id)
    if reverted_topic is None or point.emptied_at != reverted_topic.emptied_at:
        return point
    removed = point.removed if needs_all_records else None
    end_positions = reverted_topic.positions_in_copy(point.places, removed)
    if end_positions is None:
        return point
    if removed is not None:
        removed = sum(initial_start_offsets(copy))
    # A copy by 0.17.0 or earlier lacks the time at which its original was emptied.
    emptied_at = point.emptied_at if last_emptied(copy) else 0
    return replace(point, topic_id=copy.id, places=tuple(end_positions), emptied_at=emptied_at, removed=removed)


def version_in_copy(copy: TopicRow, version: Version) -> list[tuple[int, int]] | None:
    """Returns the ends of a readable version in `copy`, or None unless that is a copy of the version's topic."""
    reverted_topic = copy.revert.reverted_topic(version.topic_id)
    return None if reverted_topic is None else reverted_topic.positions_in_copy(version.places, None)
