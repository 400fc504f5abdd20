"""A history: the calls that clients made, when each began and ended, and what it wrote or saw."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import NamedTuple

IDS_PER_DAY = 10


class Row(NamedTuple):
    """`id` is the key or record key, and `n` is unique in the history."""

    id: int
    n: int

    def __repr__(self) -> str:
        return f"{self.id}:{self.n}"


State = frozenset[Row]


def ids_of(day: int) -> range:
    return range(day * IDS_PER_DAY, (day + 1) * IDS_PER_DAY)


class Kind(StrEnum):
    """What an operation is to a reader. Those with a capital letter are columns in docs/guarantees.md."""

    CORRECT = "Correct"
    REPLACE = "Replace"
    TRIM = "Trim"
    EMPTY = "Empty"
    REDACT = "Redact"
    RECREATE = "Recreate"
    ROLL_BACK = "Roll back"
    PUSH = "push"
    COMMIT = "commit"
    EDIT = "edit"  # a correction that only appends, as in a keyed topic
    ALTER = "alter"
    RENAME = "rename"
    ERASE = "erase"  # of replaced topics and files, before their time
    UPKEEP = "upkeep"


class View(Enum):
    """What the rows of a read must be."""

    TABLE = auto()  # the table during the call
    PAST = auto()  # the table when the reader took its position
    REPLICA = auto()  # the table during the call, built from changes
    RECORDS = auto()  # the records since the reader's last call
    BACKUP = auto()  # the table during the call, with any subset of the pushes that it overlaps


@dataclass(frozen=True, eq=False)
class Effect:
    """An atomic change of the table."""

    added: State = frozenset()
    removed: State = frozenset()
    removed_ids: frozenset[int] = frozenset()
    clears: bool = False

    def removes(self, row: Row) -> bool:
        return self.clears or row.id in self.removed_ids or row in self.removed

    def apply(self, state: State) -> State:
        return frozenset(row for row in state if not self.removes(row)) | self.added


@dataclass(eq=False, kw_only=True)
class Call:
    """Times are from the machine's monotonic clock. `since` is when the client got the handle or position that it used."""

    client: str
    name: str
    began: float = 0
    ended: float = 0
    since: float | None = None
    error: str | None = None  # a code
    message: str = ""
    is_retryable: bool = False
    is_uncertain: bool = False  # it failed, but may have written

    def overlaps(self, began: float, ended: float) -> bool:
        return self.began <= ended and self.ended >= began

    def __str__(self) -> str:
        failure = f" FAILED {self.error}: {self.message}" if self.error else ""
        return f"{self.began:.4f}-{self.ended:.4f} {self.client} {self.name}{failure}"


@dataclass(eq=False, kw_only=True)
class Write(Call):
    kind: Kind
    effects: list[Effect] = field(default_factory=list)
    restores: bool = False  # its rows have been in the table before
    redacted: State = frozenset()

    @property
    def added(self) -> State:
        return frozenset().union(*(effect.added for effect in self.effects))

    def __str__(self) -> str:
        removed = [item for effect in self.effects for item in sorted(effect.removed or effect.removed_ids)]
        return f"{super().__str__()} ({self.kind}) +{sorted(self.added)} -{removed}"


@dataclass(eq=False, kw_only=True)
class Read(Call):
    view: View
    guarantee: str  # a row in docs/guarantees.md
    run: int = 0  # a new run has a new position
    from_end: bool = False
    binds_handle: bool = False  # it makes calls that a handle refuses once its topic is corrected
    keeps_offsets: bool = False  # it marks the topic, or is a consumer
    rows: list[Row] = field(default_factory=list)
    erased: set[Row] = field(default_factory=set)  # those that it saw redacted

    def __str__(self) -> str:
        return f"{super().__str__()} (run {self.run}{' from the end' * self.from_end}) {sorted(self.rows)}"


@dataclass
class History:
    calls: list[Call]
    is_marked: bool = False

    def __str__(self) -> str:
        return "\n".join(map(str, sorted(self.calls, key=lambda call: call.began)))
