"""What a topic records of renames, replacements, corrections and reverts, as one type for each use.

All four are stored in the entry `swap`. Times are in microseconds. Older releases leave some fields out, and so does a
repair, so every field needs a default that is right for the topics without it.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jjq.history.continuation import Continuation, CopiedPartition
from jjq.history.reverted_topics import RevertedTopic

_ANY_SETTING = "*"


class BackdatedRange(NamedTuple):
    """Offsets `[start, end)` whose records may be older than those before them, because an overwrite appended them."""

    partition: int
    start: int
    end: int


class Tenure(NamedTuple):
    """When a topic was the current one of its table, and under which name."""

    at: int = 0  # when the topic got its current name
    names: Mapping[str, str] = frozendict()  # all names that were given out then, by topic ID
    origin: str | None = None  # see `TopicRow.table_id`
    history_from: int = 0  # when it first took the place of another topic
    swapped_at: int = 0  # when it last became visible or hidden
    written: int = 0  # the sum of its end offsets then
    current_during: Sequence[Sequence[int]] = ()  # the start and end of finished periods in which it was visible
    last_visible_as: str | None = None
    first_epoch_s: int = 0  # see engine/swaps/succession.py
    changed_settings: Mapping[str, int] = frozendict()  # when a replacement or revert last changed each setting
    copies_first_topic: bool = False  # a revert's original took no topic's place, although `history_from` is set

    @property
    def last_replaced_at(self) -> int:
        """When the topic last took the place of another, also by a revert, or 0."""
        return (self.swapped_at or self.history_from) if self.history_from or len(self.names) > 1 else 0

    @property
    def _setting_changes(self) -> Mapping[str, int]:
        """When each setting was last changed. A replacement by an older release may have changed any setting."""
        return self.changed_settings or {_ANY_SETTING: self.last_replaced_at}

    def has_changed(self, setting: str, since: int) -> bool:
        """Whether a replacement or revert changed a setting at that time or later."""
        return any(self._setting_changes.get(name, 0) >= since for name in (setting, _ANY_SETTING))

    def after_replacing(self, old_tenure: Tenure, settings: Iterable[str]) -> Tenure:
        return self._replace(changed_settings={**old_tenure._setting_changes, **dict.fromkeys(settings, self.at)})

    @property
    def has_predecessor(self) -> bool:
        """Whether another topic had the name before `history_from`."""
        return bool(self.history_from) and not self.copies_first_topic

    def was_current(self, time_us: int) -> bool:
        """Whether the topic is known to have been visible at a time before `at`."""
        return any(start <= time_us < end for start, end in self.current_during)

    def may_have_been_current(self, time_us: int) -> bool:
        """Like `was_current`, but also true before the first recorded period, unless another topic had the name."""
        first_start = self.current_during[0][0] if self.current_during else self.swapped_at or self.at
        return self.was_current(time_us) or (
            time_us < first_start and not (self.has_predecessor and time_us < self.history_from)
        )


class UnkeyedTopic(NamedTuple):
    """The topic whose rows `add_key` has copied."""

    id: str
    continuation: Continuation | None


class Succession(NamedTuple):
    """How a topic's records relate to those of the topic that it replaced."""

    continuation: Continuation | None = None  # of a correction, or if the replaced topic had used offsets
    pushed_before: Sequence[int] = ()  # the table's pushed records and bytes, less those that this topic counts itself
    former_ends: Sequence[int] = ()  # of all partitions, if a replacement has removed some
    backdated: Sequence[BackdatedRange] = ()  # in order
    before_key: UnkeyedTopic | None = None
    changed_block_count: int | None = None  # of a correction's bitmaps, or None if it has stored none

    @property
    def reverted_topic_ids(self) -> Sequence[str]:
        """The IDs of the topics whose records a revert has copied to begin this series."""
        return self.continuation.originals if self.continuation else ()


class CorrectedCopy(NamedTuple):
    """The copy that a revert has made and that a correction continues, with the last entries of its `copy_of`."""

    id: str
    copy_of: Sequence[RevertedTopic]


class RevertRecord(NamedTuple):
    """Which topics a revert has copied to create this one."""

    copy_of: Sequence[RevertedTopic] = ()
    base_until: int = 0  # its records up to this timestamp were the rows of a base snapshot, so they are not a history
    corrected_copy: CorrectedCopy | None = None  # a correction of such a copy has only this field

    def reverted_topic(self, topic_id: str) -> RevertedTopic | None:
        """Describes the topic with that ID, if a revert has created this one as its copy."""
        return next((original for original in self.copy_of if original.id == topic_id), None)


class DraftRecord(NamedTuple):
    """What a draft is for, and what its swap must check."""

    mode: str | None = None  # None in any topic but a draft
    replaces: Sequence[Any] | None = None  # with `removed`, a `SwapState`
    removed: int | None = None
    pipes: Sequence[str] = ()
    backdated_from_end: Sequence[BackdatedRange] = ()  # with the next field, see `TopicLog.note_backdated`
    backdated_if_carried: bool = False
    # Only the draft of a correction has the following.
    copied: Sequence[CopiedPartition] = ()
    is_strict: bool = False  # appends and retention conflict too
