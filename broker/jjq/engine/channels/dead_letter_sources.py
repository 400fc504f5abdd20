"""Finds the records from which a channel's dead letters came, also after corrections of their topic."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from jjq.access.offset_translation import translate
from jjq.api.topic import Topic
from jjq.engine.bases import may_have_bases
from jjq.engine.channels.dead_letter_topics import source_headers_of
from jjq.engine.channels.lookahead import rows_at
from jjq.model import ChannelRow, Record


class SourcePosition(NamedTuple):
    dead_letter: Record
    topic_id: str
    partition: int
    offset: int
    timestamp: int


def source_positions(topic: Topic, channel: ChannelRow, dead_letters: Iterable[Record]) -> list[SourcePosition]:
    """Returns the source positions of the dead letters that are from this channel."""
    positions = []
    continuation = topic.row.continuation
    for dead_letter in dead_letters:
        headers = {name: value.decode(errors="replace") for name, value in source_headers_of(dead_letter).items()}
        topic_id = headers.get("topic-id", "")
        is_own = topic_id == topic.id
        if continuation and not is_own:
            # Release 0.10.0 remembers only the latest topic IDs of a series of corrections, so match by name too.
            may_be_forgotten = continuation.kept > len(continuation.earlier) and headers.get("topic") == topic.name
            is_own = continuation.keeps_offsets_of(topic_id) or may_be_forgotten or topic_id in continuation.originals
        if is_own and headers.get("channel") == channel.name:
            try:
                source_position = int(headers["partition"]), int(headers["offset"]), int(headers.get("timestamp", 0))
            except KeyError, ValueError:
                continue
            positions.append(SourcePosition(dead_letter, topic_id, *source_position))
    return positions


def find_surviving(topic: Topic, candidates: Sequence[SourcePosition]) -> list[SourcePosition]:
    """Returns the positions whose records the topic's log or base still has, with their current offsets.

    A correction raises the offsets of the records that precede a removed one. Such a moved record is found by its
    timestamp, key and value.
    """
    bounds = {offsets.partition: offsets for offsets in topic.offsets()}
    surviving_positions = list[SourcePosition]()
    positions_before_start = list[SourcePosition]()
    moved_positions = dict[tuple[int, int], list[SourcePosition]]()
    for position in (position for position in candidates if position.partition in bounds):
        _, topic_id, partition, offset, timestamp = position
        # A revert copied the records, so the old offset is meaningless and the search starts at 0.
        if topic_id in topic.row.succession.reverted_topic_ids:
            moved_positions.setdefault((partition, timestamp), []).append(position._replace(offset=0))
        elif not translate(topic.row, topic_id, partition, offset).is_past_removals:
            moved_positions.setdefault((partition, timestamp), []).append(position)
        elif offset >= bounds[partition].start:
            surviving_positions.append(position)
        else:
            positions_before_start.append(position)
    surviving_positions[:0] = _find_in_bases(topic, positions_before_start)
    for (partition, timestamp), sought_positions in moved_positions.items():
        lowest_offset = min(position.offset for position in sought_positions)
        start = min(max(bounds[partition].start, lowest_offset), bounds[partition].end)
        slices = topic.plan(partition, start, bounds[partition].end, skip_lost=True)
        for record in topic.records(topic.reader.within(slices, timestamp, timestamp + 1)):
            if match := next((position for position in sought_positions if _is_copy(position, record)), None):
                surviving_positions.append(match._replace(offset=record.offset))
                sought_positions.remove(match)
                if not sought_positions:
                    break
    return surviving_positions


def _find_in_bases(topic: Topic, candidates: Sequence[SourcePosition]) -> list[SourcePosition]:
    if not candidates or not may_have_bases(topic):
        return []
    offsets_by_partition = dict[int, set[int]]()
    for position in candidates:
        offsets_by_partition.setdefault(position.partition, set()).add(position.offset)
    runs = [(partition, sorted(offsets)) for partition, offsets in offsets_by_partition.items()]
    addresses = set[tuple[int, int]]()
    for (partition, _), batches in zip(runs, rows_at(topic, runs), strict=True):
        for rows in batches:
            addresses.update((partition, offset) for offset in rows["_offset"].to_pylist())
    return [position for position in candidates if (position.partition, position.offset) in addresses]


def _is_copy(position: SourcePosition, record: Record) -> bool:
    dead_letter = position.dead_letter
    if record.offset < position.offset or (record.timestamp, record.key) != (position.timestamp, dead_letter.key):
        return False
    return _is_same(record.value, dead_letter.value)


def _is_same(value: object, old_value: object) -> bool:
    """Compares two values, allowing for the columns, nested fields and wider types that either topic has gained."""
    if isinstance(value, dict) and isinstance(old_value, dict):
        return all(_is_same(value[name], old_value[name]) for name in value.keys() & old_value.keys())
    if isinstance(value, list | tuple) and isinstance(old_value, list | tuple):
        return len(value) == len(old_value) and all(map(_is_same, value, old_value, strict=False))
    return value == old_value or repr(value) == repr(old_value)  # NaN too
