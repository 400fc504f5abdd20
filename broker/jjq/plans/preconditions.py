"""The conditions under which a write commits. `CommitConflict` names the failed one in its field `precondition`."""

import enum
import logging
from dataclasses import replace

from jjq.access.read_point import ReadPoint
from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.errors import CommitConflict, Hint, InvalidArgument
from jjq.model import TopicRow, visible_name
from jjq.scans.past import Gap, locate

_log = logging.getLogger("jjq.topic")

APPEND_ONLY = "delta.appendOnly"  # a topic property
_LIMITS = ("retention_us", "retention_bytes", "retention_segments", "history_us")
_READ_AGAIN = Hint(
    "read the topic again, and repeat the write",
    spark='run the statement again, with a new load() if it reads format("jjq")',
)


class Precondition(enum.Enum):
    """Each value says what happened to the topic if the condition fails."""

    # Swap
    SAME_TOPIC = "was created, deleted or replaced"
    NO_NEW_RECORDS = "gained records"
    NOT_TRIMMED = "had records removed"
    NOT_REDACTED = "had records redacted"
    # ChangeRows
    NO_OVERLAPPING_OVERWRITE = "had rows that this write replaces overwritten by another writer"
    KEYS_UNCHANGED = "had its key {key} changed by another writer"
    NOT_EMPTIED = "was emptied"
    HISTORY_KEPT = "no longer has the history of the changes made"
    # Both
    SAME_DEFINITION = "had its columns or settings changed"
    SAME_LINEAGE = "may have lost records in a failover, restore or power cut"

    def conflict(self, topic: str, hint: Hint = _READ_AGAIN, **values: str) -> CommitConflict:
        topic = visible_name(topic)
        return CommitConflict(
            f"topic {topic!r} {self.value.format(**values)} after it was read, so nothing was written",
            hint=hint,
            topic=topic,
            precondition=self.name.lower(),
        )

    def has_failed(self, error: BaseException) -> bool:
        return isinstance(error, CommitConflict) and error.details.get("precondition") == self.name.lower()


def discarded_draft_error(topic: str) -> CommitConflict:
    hint = Hint("a redaction, erasure, rename or deletion has discarded the draft; write the replacement again")
    return Precondition.SAME_TOPIC.conflict(topic, hint)


def may_copy_again(error: BaseException) -> bool:
    """Whether a correction that failed like this may succeed with the same new rows; see `repeating.py`."""
    preconditions = Precondition.SAME_TOPIC, Precondition.NO_NEW_RECORDS
    return any(precondition.has_failed(error) for precondition in preconditions)


def check_same_table(topic: Topic, point: ReadPoint) -> None:
    """Raises CommitConflict if the topic has been replaced or emptied, or has gained partitions, since the point."""
    if (gap := locate(topic, point, (Gap.REPLACED, Gap.EMPTIED)).gap) is not None:
        raise (Precondition.SAME_TOPIC if gap is Gap.REPLACED else Precondition.NOT_EMPTIED).conflict(topic.name)
    if len(point.places) != topic.partitions:
        raise Precondition.SAME_DEFINITION.conflict(topic.name)


def was_trimmed(topic: Topic, point: ReadPoint) -> bool:
    """Whether a topic without a key has lost records since a point. Those that moved to a base are not lost."""
    if topic.key or point.removed is None or topic.row.has_bases:
        return False
    return locate(topic, point, (Gap.REPLACED, Gap.TRIMMED)).gap is Gap.TRIMMED


def may_expire(topic: TopicRow) -> bool:
    """Whether maintenance can move a topic's start offsets."""
    return any(getattr(topic.settings, name) is not None for name in _LIMITS) or topic.has_bases


def warn_of_unknown_trim(topic: Topic, point: ReadPoint) -> None:
    """Warn if the topic has had records removed, and the read point cannot tell when.

    The JSON that earlier releases wrote has no start offsets, so its point cannot tell when records were removed.
    """
    if point.removed is None and was_trimmed(topic, replace(point, removed=0)):
        _log.warning(
            "topic %r has had records removed, and a read point that an earlier release saved cannot tell when; if that "
            "was after the point, an overwrite brings them back and a restore lacks them",
            topic.name,
        )


def is_append_only(topic: TopicState) -> bool:
    return any((name.lower(), text.lower()) == (APPEND_ONLY.lower(), "true") for name, text in topic.config.properties)


def check_may_change(topic: TopicState) -> None:
    """Raises InvalidArgument if the topic's rows must not be updated or deleted."""
    if is_append_only(topic):
        raise InvalidArgument(
            f"topic {topic.name!r} has the property {APPEND_ONLY}, so its rows cannot be changed or deleted; set the "
            "property to false first",
            topic=topic.name,
        )
