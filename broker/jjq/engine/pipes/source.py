"""A pipe's source: its offsets, and where its records begin."""

from __future__ import annotations

from collections import ChainMap
from typing import Any

from jjq.api.topic import Topic
from jjq.engine.consume.cursors import resolve_positions
from jjq.errors import DamagedSegment
from jjq.model import Place, TopicOffsets
from jjq.storage.context import Context


def start_positions(source: Topic, start: Any) -> dict[int, Place]:
    return resolve_positions(source, start, "error", with_base=True)


def source_offsets(context: Context, names: set[str]) -> dict[str, TopicOffsets]:
    """By topic ID. A damaged source is left out, so that it does not hide the other pipes."""
    try:
        return {each.id: each for each in context.storage.topics.offsets(sorted(names), None).values()}
    except DamagedSegment:
        return {} if len(names) == 1 else dict(ChainMap(*(source_offsets(context, {each}) for each in names)))
