"""Carries the positions of deleted pipes across a revert or restore of their source, so that a new pipe repeats no row.

`reverted_copies` moves the positions in a replaced topic. This module moves those in the topic that is being undone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from jjq.catalog.pipes import PipeProgress
from jjq.catalog.rows import Statements
from jjq.catalog.versions import closed_offsets
from jjq.model import PartitionOffsets, TopicRow

_Routes = dict[str, dict[int, PipeProgress]]  # by the part of a route's ID after the source, and then by partition


def after_reverted_correction(
    tx: Statements, corrected_topic: TopicRow, original: TopicRow, copy: TopicRow, offsets: Sequence[PartitionOffsets]
) -> None:
    """Moves positions in the correction of `original` to its `copy`. Does nothing if the revert undoes another swap."""
    correction = corrected_topic.swap.continuation
    if correction is None or not correction.kept or correction.distance(original.id) != 1:
        return
    original_offsets = closed_offsets(tx, original.id)
    original_routes = _read_routes(tx, original.id)

    def to_copy(partition: int, offset: int) -> int:
        if offset < correction.floors[partition]:
            offset += correction.early_shifts[partition]
        old_end = original_offsets[partition].end
        return min(offset, old_end) - old_end + offsets[partition].end

    for route, positions in _read_routes(tx, corrected_topic.id).items():
        for partition, earlier_position in original_routes.get(route, {}).items():
            unmoved = correction.translate(original.id, partition, earlier_position.offset)
            # A pipe that has not run since the correction keeps its own position, which may be before the removed rows.
            if partition in positions and positions[partition].offset == unmoved.offset:
                del positions[partition]
        _save(tx, copy.id + route, positions, offsets, to_copy)


def after_reverted_load(tx: Statements, topic: TopicRow, copy: TopicRow, offsets: Sequence[PartitionOffsets]) -> None:
    """Moves positions in `topic` to its `copy`, which has all records but the last ones."""
    old_offsets = closed_offsets(tx, topic.id)

    def to_copy(partition: int, offset: int) -> int:
        bounds = offsets[partition]
        return min(offset - old_offsets[partition].start + bounds.start, bounds.end)

    for route, positions in _read_routes(tx, topic.id).items():
        _save(tx, copy.id + route, positions, offsets, to_copy)


def after_restore(tx: Statements, topic: TopicRow, restored: TopicRow, offsets: Sequence[PartitionOffsets]) -> None:
    """Moves the pipes that had read all of `topic` past the restored rows. No offset there matches other positions."""
    old_offsets = closed_offsets(tx, topic.id)
    for route, positions in _read_routes(tx, topic.id).items():
        unread = (bounds.end > positions.get(bounds.partition, PipeProgress()).offset for bounds in old_offsets)
        if not any(unread):
            _save(tx, restored.id + route, positions, offsets, lambda partition, _: offsets[partition].end)


def _read_routes(tx: Statements, source_id: str) -> _Routes:
    routes: _Routes = {}
    for route, partition, *fields in tx.rows("routes_from_source", topic_id=source_id):
        routes.setdefault(route.removeprefix(source_id), {})[partition] = PipeProgress(*fields)
    return routes


def _save(
    tx: Statements,
    route: str,
    positions: dict[int, PipeProgress],
    offsets: Sequence[PartitionOffsets],
    translate: Callable[[int, int], int],
) -> None:
    """Saves the translated positions of the partitions that the new topic has. `offsets` are that topic's."""
    rows = [
        {"id": route, "partition": partition}
        | position._replace(offset=translate(partition, position.offset), lineage=offsets[partition].lineage)._asdict()
        for partition, position in positions.items()
        if partition < len(offsets)
    ]
    tx.run_many("set_pipe_position", rows)
