"""Drops the positions of deleted pipes that a revert of a correction outdates."""

from jjq.catalog.rows import Statements
from jjq.model import TopicRow


def drop_outdated(tx: Statements, corrected_topic: TopicRow, original: TopicRow, copy: TopicRow) -> None:
    """Drops a position that `copy` has inherited from `original`, if a pipe has since read on in `corrected_topic`.

    A new pipe would repeat rows from that position. Without one, it is refused unless its target is empty or has a key.
    """
    correction = corrected_topic.continuation
    if correction is None or correction.distance(original.id) is None:
        return
    original_offsets = _read_offsets(tx, original.id)
    for (route, partition), offset in _read_offsets(tx, corrected_topic.id).items():
        earlier_offset = original_offsets.get((route, partition))
        if earlier_offset is None or correction.translate(original.id, partition, earlier_offset).offset != offset:
            tx.run("drop_pipe_positions", id=copy.id + route)


def _read_offsets(tx: Statements, source_id: str) -> dict[tuple[str, int], int]:
    """Returns the offsets by the part of a route's ID after the source, and by partition."""
    rows = tx.rows("routes_from_source", topic_id=source_id)
    return {(route.removeprefix(source_id), partition): offset for route, partition, offset, *_ in rows}
