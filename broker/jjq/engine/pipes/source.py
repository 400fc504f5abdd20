"""A pipe's source: its offsets, and where its records begin."""

from collections import ChainMap
from typing import Any

from jjq.api.topic import Topic
from jjq.engine.consume.cursors import resolve_positions
from jjq.errors import DamagedSegment
from jjq.model import LogPosition, TopicOffsets
from jjq.storage.context import Context


def start_positions(source: Topic, start: Any) -> dict[int, LogPosition]:
    """Resolves a pipe's `start` to an offset and lineage in each partition of its source."""
    return resolve_positions(source, start, "error", with_base=True)


def source_offsets(context: Context, names: set[str]) -> dict[str, TopicOffsets]:
    """Returns the offsets of topics by ID. A damaged one is left out, so that it does not hide the other pipes."""
    try:
        return {topic.id: topic for topic in context.storage.topics.offsets(sorted(names), None).values()}
    except DamagedSegment:
        if len(names) == 1:
            return {}
        one_by_one = [source_offsets(context, {name}) for name in names]
        return dict(ChainMap(*one_by_one))
