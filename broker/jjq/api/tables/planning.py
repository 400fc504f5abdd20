"""Turns the positions of a latest-by-key read into the parts that `TopicLog.read_table` takes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.tables import history, latest
from jjq.api.topic_state import TopicState, partition_of
from jjq.model import NOW, Slice, TablePart, TableRead

_KEY_BYTES = 64  # an estimate, for deciding how many partitions' keys to fetch together


def table_part(
    topic: TopicState, partition: int, table_start: int, first: int, end: int, lineage: int | None, before: int | None
) -> TablePart:
    """The rows of the table at `end` that were set from `first` on. With `sequence_by`, earlier records count too."""
    start = min(first, table_start) if topic.config.sequence_by else first
    return TablePart(partition, start, end, lineage, ((first, end),) if first < end else (), before)


def lookup_parts(topic: TopicState, keys: Iterable[bytes]) -> list[TablePart]:
    """The parts of a keyed topic's current table that have these record keys."""
    by_partition: dict[int, list[bytes]] = {}
    for key in keys:
        by_partition.setdefault(partition_of(key, topic.partitions), []).append(key)
    return [
        TablePart(partition, history.emptied_at(topic.row, partition), NOW, None, (), None, tuple(own))
        for partition, own in sorted(by_partition.items())
    ]


def check_placement(
    topic: TopicState, parts: Sequence[TablePart], read: Callable[[TableRead], Iterator[pa.RecordBatch]], skip: bool
) -> None:
    """`latest.check_placement` for the parts of all partitions."""
    if topic.key:
        return
    by_partition: Mapping[int, TablePart] = {each.partition: each for each in parts}

    def read_keys(slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str]) -> Iterator[pa.RecordBatch]:
        chosen = [by_partition[each.partition] for each in slices]
        return read(TableRead(chosen, user, tuple(metadata), skip, unfiltered=True))

    ranges = [(each.partition, each.start, each.end) for each in parts if each.start < each.end]
    slices = [Slice(topic.id, topic.name, p, start, end, 0, (end - start) * _KEY_BYTES) for p, start, end in ranges]
    latest.check_placement(topic, slices, read_keys)
