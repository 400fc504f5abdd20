"""The entry beside the stored settings of a topic that is hidden or has changed its name."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jjq.history.continuation import Continuation
from jjq.history.reverted_topics import RevertedTopic

_ANY_SETTING = "*"


class BackdatedRange(NamedTuple):
    """Offsets `[start, end)` whose records may be older than those before them, because an overwrite appended them."""

    partition: int
    start: int
    end: int


class SwapRecord(NamedTuple):
    """What a topic records of its renames, replacements and corrections.

    Times are in microseconds. Older releases leave some fields out, and so does a repair.
    """

    at: int = 0  # when the topic got its current name
    names: Mapping[str, str] = frozendict()  # all names that were given out then, by topic ID
    origin: str | None = None  # see `TopicRow.table_id`
    history_from: int = 0  # when it first took the place of another topic
    swapped_at: int = 0  # when it last became visible or hidden
    written: int = 0  # the sum of its end offsets then
    current_during: Sequence[Sequence[int]] = ()  # the start and end of finished periods in which it was visible
    last_visible_as: str | None = None
    first_epoch_s: int = 0  # see engine/swaps/succession.py
    changed_settings: Mapping[str, int] = (
        frozendict()
    )  # when a replacement or revert of the table last changed each setting
    continues: Mapping[str, Any] | None = None  # a `Continuation`
    pushed_before: Sequence[int] = ()  # the table's pushed records and bytes, less those that this topic counts itself
    former_ends: Sequence[int] = ()  # of all partitions, if a replacement has removed some
    backdated: Sequence[Sequence[int]] = ()  # each is a `BackdatedRange`, in order
    # Only the copy that a revert has made has the following.
    copy_of: Sequence[Mapping[str, Any]] = ()  # each is a `RevertedTopic`
    base_until: int = 0  # its records up to this timestamp were the rows of a base snapshot, so they are not a history
    copies_first_topic: bool = False  # its original took no topic's place, although `history_from` is set
    # Only the corrections of such a copy have the following.
    corrected_copy: Sequence[Any] = ()  # the copy's ID and the last entries of its `copy_of`
    # Only a draft has the following.
    mode: str | None = None
    replaces: Sequence[Any] | None = None  # with `removed`, a `SwapState`
    removed: int | None = None
    pipes: Sequence[str] = ()
    backdated_from_end: Sequence[Sequence[int]] = ()  # with the next field, see `TopicLog.note_backdated`
    backdated_if_carried: bool = False
    # Only the draft of a correction has the following.
    copied: Sequence[Sequence[int]] = ()  # a `CopiedPartition` for each partition
    is_strict: bool = False  # appends and retention conflict too
    # Only the copy that `add_key` has made has the following.
    before_key: Sequence[Any] = ()  # the ID and `continues` of the topic without the key
    # Only a correction and its draft have the following.
    changed_block_count: int | None = None  # of its bitmaps, or None if it has stored none

    @classmethod
    def load(cls, stored_fields: Mapping[str, Any]) -> SwapRecord:
        return cls(**{name: value for name, value in stored_fields.items() if name in cls._fields})

    def to_stored_fields(self) -> dict[str, Any]:
        required_fields = ("replaces", "removed", "pipes") if self.mode else ("written",) if self.swapped_at else ()
        stored_fields = {name: value for name, value in self._asdict().items() if value or name in required_fields}
        if self.changed_block_count is not None:  # 0 differs from None
            stored_fields["changed_block_count"] = self.changed_block_count
        return stored_fields

    @property
    def continuation(self) -> Continuation | None:
        """The continuation, if the topic was created by a correction or replaced one that had used offsets."""
        return Continuation.load(self.continues) if self.continues else None

    @property
    def reverted_topic_ids(self) -> Sequence[str]:
        """The IDs of the topics whose records a revert has copied to begin this series."""
        return continuation.originals if (continuation := self.continuation) else ()

    def reverted_topic(self, topic_id: str) -> RevertedTopic | None:
        """Describes the topic with that ID, if a revert has created this one as its copy."""
        return next((RevertedTopic.load(fields) for fields in self.copy_of if fields["id"] == topic_id), None)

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

    def after_replacing(self, old_swap: SwapRecord, settings: Iterable[str]) -> SwapRecord:
        return self._replace(changed_settings={**old_swap._setting_changes, **dict.fromkeys(settings, self.at)})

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
