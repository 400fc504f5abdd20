"""Cursors: the positions that pages return as `next` and streams as event IDs.

    3f2a9c01d4e7=0:17,1:4@2;77b0e2c95a10=0:3,1:8@0.1

Each topic has a prefix of its ID, the next offset of each partition, and after `@` their lineages: one number if all
are equal. The ID reveals a recreated topic, and the lineages reveal offsets that were reused after a failover.
A change feed's cursor ends with `~` and the time at which the topic was last emptied, which offsets do not reveal.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jjq.access.offset_translation import resume_at
from jjq.api.topic import Topic
from jjq.errors import DataLoss, TopicDeleted
from jjq.model import LogPosition, PartitionOffsets, TopicRow
from jjq.server.http.errors import RequestError
from jjq.server.http.records import parse_start_json, parse_start_text
from jjq.server.operations.internals import PartitionRequest, read, rewind_loss

type LogPositions = dict[int, LogPosition]  # the next offset and its lineage by partition

NO_TOPICS = "none"
_ID_CHARACTERS = 12
_TOPIC = re.compile(
    rf"(\w{{1,{_ID_CHARACTERS}}})=(\d{{1,4}}:\d{{1,19}}(?:,\d{{1,4}}:\d{{1,19}})*)(?:@(\d{{1,18}}(?:\.\d{{1,18}})*))?"
    r"(?:~(\d{1,19}))?",
    re.ASCII,
)


class TopicCursor(NamedTuple):
    offsets: dict[int, int]
    lineages: dict[int, int]  # empty if the offsets were translated from a replaced topic
    emptied_at: int | None = None  # only in a change feed's cursor


def topic_key(topic_id: str) -> str:
    return topic_id[:_ID_CHARACTERS]


def offsets_text(offsets: Mapping[int, int]) -> str:
    """Format the next offset of each partition, as in `0:17,1:4`."""
    return ",".join(f"{partition}:{offset}" for partition, offset in sorted(offsets.items()))


def cursor_affixes(topic_id: str, lineages: Mapping[int, int]) -> tuple[str, str]:
    """Return the text of a topic's cursor before and after its offsets."""
    numbers = [lineage for _, lineage in sorted(lineages.items())]
    return f"{topic_key(topic_id)}=", "@" + ".".join(map(str, numbers[:1] if len(set(numbers)) == 1 else numbers))


def format_cursor(topics: Mapping[str, Mapping[int, LogPosition]]) -> str:
    """Format the positions of topics, given by ID."""
    topic_cursors = []
    for topic_id, positions in sorted(topics.items()):
        prefix, suffix = cursor_affixes(topic_id, {partition: lineage for partition, (_, lineage) in positions.items()})
        topic_cursors.append(prefix + offsets_text(offsets_of(positions)) + suffix)
    return ";".join(topic_cursors) or NO_TOPICS


def format_feed_cursor(topic_id: str, positions: Mapping[int, LogPosition], emptied_at: int) -> str:
    return f"{format_cursor({topic_id: positions})}~{emptied_at}"


def parse_cursor(text: str) -> dict[str, TopicCursor] | None:
    """Parse a cursor into positions by `topic_key`, or return None if the text is not one."""
    cursors: dict[str, TopicCursor] = {}
    for topic_text in [] if text == NO_TOPICS else text.split(";"):
        match = _TOPIC.fullmatch(topic_text)
        if match is None:
            return None
        offsets = parse_start_text(match[2])
        lineages = [int(number) for number in match[3].split(".")] if match[3] else []
        if len(lineages) not in (1, len(offsets)):
            raise RequestError("the cursor is incomplete; pass `next` or the event ID unchanged")
        # Repeating the list gives a single lineage to every partition. `zip` ignores the surplus.
        lineage_by_partition = dict(zip(offsets, lineages * len(offsets), strict=False))
        cursors[match[1]] = TopicCursor(offsets, lineage_by_partition, int(match[4]) if match[4] else None)
    return cursors


def offsets_of(positions: Mapping[int, LogPosition]) -> dict[int, int]:
    return {partition: offset for partition, (offset, _) in positions.items()}


def with_offsets(positions: Mapping[int, LogPosition], offsets: Mapping[int, int]) -> LogPositions:
    """Return positions that have these offsets, and the lineages of `positions`."""
    return {partition: LogPosition(offset, positions[partition].lineage) for partition, offset in offsets.items()}


def resolve_positions(topic: Topic, start: Any, partitions: Sequence[int] | None = None) -> LogPositions:
    """Resolve a start such as `latest` to the offset and lineage of each partition.

    The lineages are read before the offsets, so that a failover between the two reads is not overlooked.
    """
    if partitions is None:
        topic.catch_up()
        partitions = range(topic.partitions)
    lineages = {partition: topic.reader.offsets(partition).lineage for partition in partitions}
    offsets = topic.resolve(start, partitions=list(partitions))
    return {partition: LogPosition(offset, lineages[partition]) for partition, offset in offsets.items()}


class Resumption:
    """Checks the topics of a cursor one by one, and then reports any loss with a cursor that skips nothing."""

    def __init__(self) -> None:
        self._positions: dict[str, LogPositions] = {}
        self._loss: DataLoss | None = None

    def add(
        self,
        topic_id: str,
        partitions: Sequence[PartitionOffsets],
        cursor: TopicCursor,
        open_topic: Callable[[], Topic],
    ) -> None:
        """Check one topic's cursor, and record its positions.

        Partitions that the cursor lacks begin at their start. The topic is opened only if a lineage has changed.
        """
        positions = self._positions[topic_id] = {}
        for bounds in partitions:
            offset = cursor.offsets.get(bounds.partition, bounds.start)
            lineage = cursor.lineages.get(bounds.partition, bounds.lineage)
            if lineage != bounds.lineage or offset > bounds.end:
                bounds, loss = check_position(open_topic(), bounds.partition, LogPosition(offset, lineage))
                if loss is not None:
                    offset = max(loss.earliest, bounds.start)
                    self._loss = self._loss or loss
            positions[bounds.partition] = LogPosition(offset, bounds.lineage)

    def checked_positions(self) -> dict[str, LogPositions]:
        """Return the positions by topic ID. Raises DataLoss if the cursor has passed records that no longer exist."""
        if self._loss is not None:
            raise DataLoss(
                f"{self._loss.message}; to read the records that replaced them, start from `resume` in the details",
                **self._loss.details,
                resume=format_cursor(self._positions),
            )
        return self._positions


def check_position(topic: Topic, partition: int, position: LogPosition) -> tuple[PartitionOffsets, DataLoss | None]:
    """Return a partition's current offsets, and a DataLoss error if the log was rewound to before the position."""
    (partition_read,) = read([PartitionRequest(topic, partition, *position, max_rows=0)])
    loss = partition_read.find_loss()
    bounds = partition_read.offsets
    if position.lineage > bounds.lineage and position.offset > bounds.start:
        # The store was restored from an older copy, so the offset at which its history diverges from the client's
        # history is unknown.
        loss = rewind_loss(topic, partition, position.offset, bounds.start)
    return bounds, loss.error if loss is not None and loss.kind == "rewound" else None


def earlier_cursors(row: TopicRow, cursors: Mapping[str, TopicCursor]) -> Iterator[tuple[str, TopicCursor]]:
    """Yield the cursors of the topics that this one continues, each with its topic's ID."""
    if (continuation := row.continuation) is not None:
        for key, cursor in cursors.items():
            if topic_id := continuation.earlier_id(key):
                yield topic_id, cursor


def continued_cursor(topic: Topic, cursors: Mapping[str, TopicCursor]) -> TopicCursor | None:
    """Find the cursor of a predecessor whose offsets this topic keeps, and convert it for this topic.

    A predecessor is the topic as it was before a correction or a rename. Returns None if no cursor belongs to one.
    """
    row = topic.row
    for topic_id, cursor in earlier_cursors(row, cursors):
        if row.keeps_offsets_of(topic_id):
            return _translate_cursor(row, topic_id, cursor)
    continuation = row.continuation
    for key in map(topic_key, continuation.before_rename if continuation else ()):
        if key in cursors:
            return _translate_cursor(row, None, cursors[key])
    return None


def _translate_cursor(row: TopicRow, topic_id: str | None, cursor: TopicCursor) -> TopicCursor:
    offsets = {partition: resume_at(row, topic_id, partition, offset) for partition, offset in cursor.offsets.items()}
    return cursor._replace(offsets=offsets)


def resume_cursor(topic: Topic, text: str, partitions: Sequence[int] | None = None) -> LogPositions | None:
    """Check a cursor against a topic and return the positions to resume from, or None if `text` is not a cursor.

    `partitions` defaults to the partitions that the cursor names.
    """
    topics = parse_cursor(text)
    if not topics:
        return None
    cursor = topics.get(topic_key(topic.id)) or continued_cursor(topic, topics)
    if cursor is None:
        raise foreign_cursor_error(topic)
    topic.catch_up()
    selection = partitions or [topic.check_partition(partition) for partition in sorted(cursor.offsets)]
    resumption = Resumption()
    resumption.add(topic.id, [topic.reader.offsets(partition) for partition in selection], cursor, lambda: topic)
    return resumption.checked_positions()[topic.id]


def foreign_cursor_error(topic: Topic) -> TopicDeleted:
    return TopicDeleted(
        f"the cursor belongs to another topic, or to a topic {topic.name!r} that was deleted; start from "
        "`earliest` to read the present one",
        topic=topic.name,
        resume="earliest",
    )


def positions_of(topic: Topic, start: str, partition: int | None = None) -> LogPositions:
    """Resolve a cursor or any other start, in one partition or all."""
    topic.catch_up()
    partitions = range(topic.partitions) if partition is None else [topic.check_partition(partition)]
    return resume_cursor(topic, start, partitions) or resolve_positions(topic, parse_start_text(start), partitions)


def convert_start(start: Any, open_topic: Callable[[], Topic]) -> Any:
    """Convert a request's start for the library. A cursor is checked against the topic and becomes offsets."""
    if isinstance(start, str) and parse_cursor(start):
        return offsets_of(resume_cursor(open_topic(), start) or {})
    return parse_start_json(start)
