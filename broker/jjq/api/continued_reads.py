"""Lets a live read that holds its own positions go on in the successor of a corrected topic."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from jjq.access.offset_translation import resume_at
from jjq.api.backend import Backend
from jjq.api.topic import Topic
from jjq.errors import TopicDeleted
from jjq.model import LogPosition, PartitionOffsets, Record, TopicRow


def resume_positions(
    row: TopicRow,
    offsets: Sequence[PartitionOffsets],
    old_topic: TopicRow | str,
    old_positions: Mapping[int, LogPosition],
) -> dict[int, LogPosition]:
    """Returns where a subscription continues after a correction, which can change the offsets of records.

    `old_topic` is the topic before the correction, or its ID, and `row` is the topic after it. `old_positions` has the
    subscription's positions in `old_topic`.
    """
    positions = {bounds.partition: LogPosition(bounds.start, bounds.lineage) for bounds in offsets}
    for partition in old_positions.keys() & positions.keys():
        start, lineage = positions[partition]
        old_offset, _ = old_positions[partition]
        offset = resume_at(row, old_topic, partition, old_offset)
        positions[partition] = LogPosition(max(start, offset), lineage)
    return positions


def locate_in_successor(
    topic: Topic, offsets: Mapping[int, int], *, new_partitions: bool = True
) -> tuple[Topic, dict[int, LogPosition]] | None:
    """Returns the topic that a correction has put in place of `topic`, and the matching positions in it.

    Returns None if there is no such topic.
    """
    while True:
        row = topic.successor_row()
        if row is None:
            return None
        continuation = row.continuation
        if continuation is None:
            return None
        partitions = range(len(continuation.floors)) if new_partitions else offsets
        new_offsets = {
            partition: resume_at(row, topic.row, partition, offsets.get(partition, 0)) for partition in partitions
        }
        successor = Topic(topic._log.for_topic(row), row).stay()
        with contextlib.suppress(TopicDeleted):  # it was corrected again
            bounds = successor.offsets()
            return successor, {
                partition: LogPosition(offset, bounds[partition].lineage) for partition, offset in new_offsets.items()
            }


def tail_across_corrections(
    backend: Backend,
    topic: Topic,
    positions: Mapping[int, LogPosition],
    columns: Sequence[str] | None,
    new_partitions: bool,
) -> Iterator[list[Record]]:
    """Yields lists of new records from `positions` on, and continues in the successor after each correction.

    `topic` must be a handle that a concurrent push cannot switch to a successor.
    """
    positions = {
        partition: LogPosition(resume_at(topic.row, None, partition, offset), lineage)
        for partition, (offset, lineage) in positions.items()
    }
    while True:
        offsets = {partition: offset for partition, (offset, _) in positions.items()}
        try:
            for records in backend.follow(topic, positions, columns, new_partitions):
                offsets |= {record.partition: record.offset + 1 for record in records}
                yield records
            return
        except TopicDeleted:
            successor = locate_in_successor(topic, offsets, new_partitions=new_partitions)
            if successor is None:
                raise
            topic, positions = successor
