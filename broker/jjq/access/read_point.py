"""The state of a topic that a conditional commit depends on."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from typing import Protocol

from jjq.base.checks import check_int, short_repr
from jjq.errors import InvalidArgument
from jjq.model import LogPosition, PartitionOffsets, TopicRow, is_id


class _Topic(Protocol):
    @property
    def row(self) -> TopicRow: ...
    def refresh(self) -> object: ...
    def offsets(self) -> list[PartitionOffsets]: ...
    def _on_one_topic(self, call: Callable[[], ReadPoint], *, may_switch: bool = False) -> ReadPoint: ...


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """Where a topic ended when a writer read it, for the `read_at` of `Store.commit`.

    `places` has the end offset and lineage of each partition. `emptied_at` is the time of the last `Topic.empty`, or 0.
    """

    topic_id: str
    topic: str
    places: tuple[tuple[int, int], ...]
    emptied_at: int
    # The sum of the start offsets, and the time of the last redaction. The JSON of earlier releases lacks the sum.
    removed: int | None = field(default=None, kw_only=True, compare=False, repr=False)
    redacted_at: int | None = field(default=None, kw_only=True, compare=False, repr=False)

    @classmethod
    def of(cls, topic: _Topic) -> ReadPoint:
        """The topic's current ends. Call it before reading the rows that the commit depends on.

        A handle from before a correction switches to the successor, as it does in `read`.
        """
        if not hasattr(topic, "row"):
            raise InvalidArgument(f"ReadPoint.of takes a topic from store.topic, not {short_repr(topic)}")
        return topic._on_one_topic(lambda: own_read_point(topic), may_switch=True)

    @classmethod
    def _at(cls, row: TopicRow, offsets: Sequence[PartitionOffsets]) -> ReadPoint:
        """Returns the point for a definition and offsets that the caller has already read."""
        end_positions = tuple((partition.end, partition.lineage) for partition in offsets)
        removed = sum(partition.start for partition in offsets)
        return cls(row.id, row.name, end_positions, last_emptied(row), removed=removed, redacted_at=last_redacted(row))

    @property
    def ends(self) -> dict[int, int]:
        """The end offsets by partition, as the `end` of a read takes them."""
        return {partition: end for partition, (end, _) in enumerate(self.places)}

    def _end_position(self, partition: int) -> LogPosition:
        return LogPosition(*self.places[partition])

    def _end_positions(self) -> dict[int, LogPosition]:
        return {partition: LogPosition(end, lineage) for partition, (end, lineage) in enumerate(self.places)}

    def to_json(self) -> str:
        values = [getattr(self, member.name) for member in fields(self) if member.compare]
        extra_fields = {"redacted_at": self.redacted_at or 0}
        if self.removed is not None:
            return json.dumps([*values, extra_fields | {"removed": self.removed}])
        if self.redacted_at:
            return json.dumps([*values, extra_fields])
        return json.dumps(values)

    @classmethod
    def from_json(cls, text: str) -> ReadPoint:
        """The inverse of `to_json`. Raises InvalidArgument."""
        try:
            topic_id, name, positions, emptied_at, *rest = json.loads(text)
            if not (is_id(topic_id) and isinstance(name, str) and name.isprintable()):
                raise ValueError("malformed topic ID or name")
            end_positions = tuple(
                (check_int(end, "offset"), check_int(lineage, "lineage")) for end, lineage in positions
            )
            values = topic_id, name, end_positions, check_int(emptied_at, "emptied_at")
            # `rest` may have the `compared` offsets of an OverwritePoint, and then an object with further fields.
            has_extra = bool(rest) and isinstance(rest[-1], dict)
            extra = rest.pop() if has_extra else {"redacted_at": 0}
            redacted_at = check_int(extra.get("redacted_at"), "redacted_at")
            removed = check_int(extra["removed"], "removed") if "removed" in extra else None
            if not rest:
                return ReadPoint(*values, removed=removed, redacted_at=redacted_at)
            by_partition = zip(end_positions, *rest, strict=True)  # requires one offset for each partition
            validated_offsets = tuple(check_int(offset, "offset") for _, offset in by_partition)
            return OverwritePoint(*values, validated_offsets, removed=removed, redacted_at=redacted_at)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArgument(f"invalid read point: {error}; pass the text from to_json unchanged") from error


@dataclass(frozen=True, slots=True)
class OverwritePoint(ReadPoint):
    """A topic's state when an overwrite read it. The commit uses it to detect a conflict with another overwrite.

    `compared` has an offset for each partition. The writer has checked that no other overwrite added a matching row
    between its read and that offset. If `removed` is set, a later trim fails the commit, but retention does not.
    """

    compared: tuple[int, ...]


def own_read_point(topic: _Topic) -> ReadPoint:
    """Like `ReadPoint.of`, but raises TopicDeleted after a correction, for a write that has already used the handle."""
    topic.refresh()
    return ReadPoint._at(topic.row, topic.offsets())


def last_redacted(row: TopicRow) -> int:
    """Returns the time of the topic's last redaction, or 0."""
    return row.state.redacted.at


def table_redacted_at(row: TopicRow) -> int:
    """The last redaction of a topic or of any topic that it has replaced, or 0."""
    return max(last_redacted(row), row.state.predecessor_redacted_at)


def inherit_redaction_time(old_topic: TopicRow, new_topic: TopicRow) -> TopicRow:
    """Gives a new topic the redaction time of the one it replaces, so that copies of the table still notice it."""
    redacted_at = table_redacted_at(old_topic)
    if redacted_at <= table_redacted_at(new_topic):
        return new_topic
    return new_topic.with_state(new_topic.state._replace(predecessor_redacted_at=redacted_at))


def last_emptied(row: TopicRow) -> int:
    """Returns the time of the last `Topic.empty`, or 0."""
    return emptying.at if (emptying := row.state.emptied) else 0
