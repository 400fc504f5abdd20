"""What a topic stores beside its settings, and what becomes of each entry when its table changes.

A table is a series of topics. A correction, overwrite, replacement or revert gives the table's name to a new topic, and
a rename or `empty` changes the same topic. Every entry declares its *fate* in each of these, in `FATES`:

    KEEP      the table has the same value afterwards
    DROP      the table loses the value. A new topic has only what it stored while it was a draft
    RESTORE   a revert brings back the value of the topic that it copies
    DERIVE    the operation computes the value, from more than the old one

The functions below apply the first three, so an operation has code only for what it derives. For example, a table is
emptied, is renamed from `a` to `b`, is corrected, and that correction is reverted:

                     emptied             former_names   topic
    empty            at 10:00, offset 7  none           1
    rename           KEEP: the same      DERIVE: [a]    1
    correction       DROP: none          KEEP: [a]      2, which starts after the emptied offsets anyway
    revert           DERIVE: offset 19   KEEP: [a]      3, a copy of topic 1 whose offsets are 12 higher

To add an entry, give `StoredState` a field, `FATES` a row, and `stored_config.py` its stored form.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jjq.history.swap_record import DraftRecord, RevertRecord, Succession, Tenure


class Emptying(NamedTuple):
    """A topic's last `empty`. It lets a read by key tell that from expiry."""

    at: int
    offsets: Sequence[int]  # the end offsets then
    removed_before: int = 0  # the sum of the start offsets before it, for the row count of its version


class FormerName(NamedTuple):
    """A name that a rename or deletion has freed; see `catalog/renames.py`."""

    until: int
    version: int  # that of the rename or deletion
    name: str
    taken_at: int = 0  # when the topic took that name from another, if it did
    epoch_s: int = 0  # its `last_epoch_s` under that name


class EarlierNameUse(NamedTuple):
    """The version number and epoch that a name's earlier topics have reached. A new topic with that name keeps this."""

    name: str = ""
    next_version: int = 0
    epoch_s: int = 0  # see `last_epoch_s`


class ErasedTimes(NamedTuple):
    """The time columns that a redaction erased. `offset_ranges` has (partition, start, end) per affected partition."""

    finished_at: int | None
    columns: Sequence[str]
    offset_ranges: Sequence[Sequence[int]]


class RedactionRecord(NamedTuple):
    """A topic's last redaction, with what readers must know of the earlier ones."""

    at: int = 0  # 0 if the topic has had none
    finished: bool = True
    times: Sequence[ErasedTimes] = ()
    keys_end: Mapping[int, int] = frozendict()  # by partition, the end of the records that lost only their key
    effects: Sequence[dict[str, Any]] = ()  # those that an interrupted redaction has yet to report


class Rollback(NamedTuple):
    """The period between a backup and its restore."""

    backed_up_at: int
    restored_at: int


class StoredState(NamedTuple):
    """The entries beside a topic's settings. Times are in microseconds."""

    tenure: Tenure = Tenure()
    succession: Succession = Succession()
    revert: RevertRecord = RevertRecord()
    draft: DraftRecord = DraftRecord()
    emptied: Emptying | None = None
    had_history: bool = False  # it has had a `history_us` or a vacuum, so rows may be in a base instead of its log
    original_starts: Sequence[int] = ()  # where a revert's copy would begin, had its original lost no records
    closed_early: Sequence[Sequence[int]] | None = None  # see engine/early_closes.py; each partition and end offset
    retention_weights: Sequence[Sequence[Any]] = ()  # likewise, the partition and `Weight` of corrected segments
    kafka_routed: bool = False  # see format/kafka_routing.py
    redacted: RedactionRecord = RedactionRecord()
    predecessor_redacted_at: int = 0  # the last redaction of any topic that this one has replaced
    rollbacks: Sequence[Rollback] = ()
    former_names: Sequence[FormerName] = ()
    took_name_at: int = 0  # when a rename gave it a name that another table has had
    earlier_use: EarlierNameUse = EarlierNameUse()
    from_publish: bool = False  # it is ephemeral only because `publish` created it
    moving: bool = False  # only in the file of a hidden topic, while a transaction may be making it visible


class Fate(enum.Enum):
    KEEP = enum.auto()
    DROP = enum.auto()
    RESTORE = enum.auto()
    DERIVE = enum.auto()


class Operation(enum.IntEnum):
    """The columns of `FATES`."""

    CORRECTION = 0
    OVERWRITE = 1  # a replacement that keeps the definition
    REPLACEMENT = 2
    REVERT = 3
    RENAME = 4
    EMPTY = 5


KEEP, DROP, RESTORE, DERIVE = Fate

# fmt: off
FATES: Mapping[str, tuple[Fate, ...]] = frozendict({
    #                           correction overwrite replacement revert  rename  empty
    "tenure":                  (DERIVE,    DERIVE,   DERIVE,     DERIVE,  DERIVE, KEEP),
    "succession":              (DERIVE,    DERIVE,   DERIVE,     DERIVE,  DERIVE, KEEP),
    "revert":                  (DERIVE,    DROP,     DROP,       DERIVE,  KEEP,   KEEP),
    "draft":                   (DROP,      DROP,     DROP,       DROP,    DROP,   KEEP),
    "emptied":                 (DROP,      DROP,     DROP,       DERIVE,  KEEP,   DERIVE),
    "had_history":             (DROP,      DROP,     DROP,       RESTORE, KEEP,   KEEP),
    "original_starts":         (DROP,      DROP,     DROP,       DERIVE,  KEEP,   KEEP),
    "closed_early":            (DERIVE,    DERIVE,   DERIVE,     DERIVE,  KEEP,   KEEP),
    "retention_weights":       (DERIVE,    DERIVE,   DERIVE,     DERIVE,  KEEP,   KEEP),
    "kafka_routed":            (KEEP,      KEEP,     DROP,       RESTORE, KEEP,   KEEP),
    "redacted":                (DROP,      DROP,     DROP,       DERIVE,  KEEP,   KEEP),
    "predecessor_redacted_at": (DERIVE,    DERIVE,   DERIVE,     DERIVE,  KEEP,   KEEP),
    "rollbacks":               (DROP,      DROP,     DROP,       RESTORE, KEEP,   KEEP),
    "former_names":            (KEEP,      KEEP,     KEEP,       KEEP,    DERIVE, KEEP),
    "took_name_at":            (KEEP,      KEEP,     KEEP,       KEEP,    DERIVE, KEEP),
    "earlier_use":             (KEEP,      KEEP,     KEEP,       KEEP,    KEEP,   KEEP),
    "from_publish":            (DROP,      DROP,     DROP,       DROP,    KEEP,   KEEP),
    "moving":                  (DROP,      DROP,     DROP,       DROP,    DROP,   DROP),
})

# A draft gets its settings when it is created. `engine/swaps/inherited_settings.py` derives the ones that say how long
# the table keeps rows, which the definition of a replacement may leave out.
SETTING_FATES: Mapping[str, tuple[Fate, ...]] = frozendict({
    "history_us":              (KEEP,      KEEP,     DERIVE,     DERIVE,  KEEP,   KEEP),
    "replaced_history_us":     (KEEP,      KEEP,     DERIVE,     DERIVE,  KEEP,   KEEP),
    "retention_us":            (KEEP,      KEEP,     DROP,       DERIVE,  KEEP,   KEEP),
    "retention_bytes":         (KEEP,      KEEP,     DROP,       DERIVE,  KEEP,   KEEP),
    "retention_segments":      (KEEP,      KEEP,     DROP,       DERIVE,  KEEP,   KEEP),
})
OTHER_SETTING_FATES =          (KEEP,      KEEP,     DROP,       RESTORE, KEEP,   KEEP)
# fmt: on

_DEFAULTS = StoredState()


def _values_with_fate(state: StoredState, operation: Operation, fate: Fate) -> dict[str, Any]:
    return {name: getattr(state, name) for name, fates in FATES.items() if fates[operation] is fate}


def after_swap(old_state: StoredState, new_state: StoredState, operation: Operation) -> StoredState:
    """Returns the state of a topic that takes another's name, with the entries that the table keeps."""
    return new_state._replace(**_values_with_fate(old_state, operation, KEEP))


def after_change(state: StoredState, operation: Operation) -> StoredState:
    """Returns a topic's state without the entries that a rename or `empty` drops."""
    return state._replace(**_values_with_fate(_DEFAULTS, operation, DROP))


def restored(source_state: StoredState) -> StoredState:
    """Returns the state with which a revert's copy of a topic begins."""
    return StoredState(**_values_with_fate(source_state, Operation.REVERT, RESTORE))
