"""Finds the records from which a channel's dead letters came, also after corrections of their topic."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from jjq.access.kept_offsets import translate
from jjq.api.topic import Topic
from jjq.engine.channels.dead_letter_topics import origin_of
from jjq.model import ChannelRow, Record


class Origin(NamedTuple):
    letter: Record
    topic_id: str
    partition: int
    offset: int
    timestamp: int


def origins(topic: Topic, channel: ChannelRow, letters: Iterable[Record]) -> list[Origin]:
    """Those of the letters that are from this channel."""
    found = []
    continuation = topic.row.swap.continuation
    for letter in letters:
        named = {name: value.decode(errors="replace") for name, value in origin_of(letter).items()}
        topic_id = named.get("topic-id", "")
        is_own = topic_id == topic.id
        if continuation and not is_own:
            # Release 0.10.0 keeps only the latest IDs of a series.
            may_be_forgotten = continuation.kept > len(continuation.earlier) and named.get("topic") == topic.name
            is_own = continuation.keeps_offsets_of(topic_id) or may_be_forgotten or topic_id in continuation.originals
        if is_own and named.get("channel") == channel.name:
            try:
                place = int(named["partition"]), int(named["offset"]), int(named.get("timestamp", 0))
            except (KeyError, ValueError):
                continue
            found.append(Origin(letter, topic_id, *place))
    return found


def remaining(topic: Topic, given: Sequence[Origin]) -> list[Origin]:
    """The origins whose records the topic still has, with their current offsets.

    A record before a removed one has a higher offset now, and is found by its timestamp, key and value.
    """
    bounds = {at.partition: at for at in topic.offsets()}
    found = list[Origin]()
    moved = dict[tuple[int, int], list[Origin]]()
    for origin in (origin for origin in given if origin.partition in bounds):
        _, topic_id, partition, offset, timestamp = origin
        if topic_id in topic.row.swap.originals:  # its offset says nothing in the copy
            moved.setdefault((partition, timestamp), []).append(origin._replace(offset=0))
        elif not translate(topic.row, topic_id, partition, offset).is_past_removals:
            moved.setdefault((partition, timestamp), []).append(origin)
        elif offset >= bounds[partition].start:
            found.append(origin)
    for (partition, timestamp), sought in moved.items():
        start = min(max(bounds[partition].start, min(origin.offset for origin in sought)), bounds[partition].end)
        slices = topic.plan(partition, start, bounds[partition].end, skip_lost=True)
        for record in topic.records(topic.reader.within(slices, timestamp, timestamp + 1)):
            if match := next((origin for origin in sought if _is_copy(origin, record)), None):
                found.append(match._replace(offset=record.offset))
                sought.remove(match)
                if not sought:
                    break
    return found


def _is_copy(origin: Origin, record: Record) -> bool:
    letter = origin.letter
    if record.offset < origin.offset or (record.timestamp, record.key) != (origin.timestamp, letter.key):
        return False
    return _is_same(record.value, letter.value)


def _is_same(value: object, earlier: object) -> bool:
    """Either topic may have gained columns or nested fields, or wider types."""
    if isinstance(value, dict) and isinstance(earlier, dict):
        return all(_is_same(value[name], earlier[name]) for name in value.keys() & earlier.keys())
    if isinstance(value, list | tuple) and isinstance(earlier, list | tuple):
        return len(value) == len(earlier) and all(map(_is_same, value, earlier))
    return value == earlier or repr(value) == repr(earlier)  # NaN too
