"""A pipe's source: its offsets, and where its records begin."""

from __future__ import annotations

from collections import ChainMap
from typing import Any

from jjq.api.topic import Topic
from jjq.engine.consume.cursors import resolve_positions
from jjq.errors import DamagedSegment
from jjq.model import Place, TableSnapshot, TopicOffsets
from jjq.start import Edge, parse_for
from jjq.storage.context import Context


def bases_of(source: Topic) -> dict[int, TableSnapshot]:
    """By partition. A compacted topic with a `history` keeps its older records only there."""
    return {each.partition: each for each in source.table_snapshots() if each.is_base}


def start_positions(source: Topic, start: Any) -> dict[int, Place]:
    """The earliest position is that of the base, if there is one."""
    places, named = resolve_positions(source, start, "error"), parse_for(start, source.partitions)
    for partition, base in bases_of(source).items():
        if named.get(partition, Edge.EARLIEST) is Edge.EARLIEST:
            places[partition] = min(base.start, places[partition][0]), places[partition][1]
    return places


def source_offsets(context: Context, names: set[str]) -> dict[str, TopicOffsets]:
    """By topic ID. A damaged source is left out, so that it does not hide the other pipes."""
    try:
        return {each.id: each for each in context.storage.topics.offsets(sorted(names), None).values()}
    except DamagedSegment:
        return {} if len(names) == 1 else dict(ChainMap(*(source_offsets(context, {each}) for each in names)))
