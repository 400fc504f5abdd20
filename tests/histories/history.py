"""A history: the calls that clients made, when each began and ended, and what it wrote or saw."""

import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import NamedTuple

IDS_PER_DAY = 10
# Error codes
KILLED = "killed"
NO_TOPIC = {"topic_deleted", "topic_not_found"}
NO_CONSUMER = {"subscriber_not_found", "channel_not_found", "pipe_not_found", "group_not_found", "delivery_expired"}
NO_POSITION = NO_TOPIC | NO_CONSUMER | {"data_loss", "offset_out_of_range", "invalid_argument"}

Headers = tuple[tuple[str, bytes], ...]


class Row(NamedTuple):
    """`id` is the key or record key, and `n` is unique in the history."""

    id: int
    n: int

    def __repr__(self) -> str:
        return f"{self.id}:{self.n}"

    @property
    def key(self) -> bytes:
        return b"%d" % self.id

    @property
    def headers(self) -> Headers:
        """Every third row has none, because plain records take other paths."""
        return (("n", b"%d" % self.n), ("a", b"second")) if self.n % 3 else ()


@dataclass
class Record:
    """A row as a reader or an acknowledgement showed it. A field is None if that interface does not show it."""

    row: Row
    partition: int | None = None
    offset: int | None = None
    time_ms: int | None = None
    key: bytes | None = None
    headers: Headers | None = None
    is_erased: bool | None = None


class Change(NamedTuple):
    """A row of a change feed."""

    row: Row
    is_removal: bool


State = frozenset[Row]


def ids_of(day: int) -> range:
    return range(day * IDS_PER_DAY, (day + 1) * IDS_PER_DAY)


class Kind(StrEnum):
    """What an operation is to a reader. Those with a capital letter are columns in docs/guarantees.md."""

    CORRECT = "Correct"
    REPLACE = "Replace"
    TRIM = "Trim"
    EXPIRE_KEYS = "Expire keys"
    EMPTY = "Empty"
    REDACT = "Redact"
    RENAME = "Rename"
    RECREATE = "Recreate"
    ROLL_BACK = "Roll back"
    PUSH = "push"
    COMMIT = "commit"
    EDIT = "edit"  # a correction that only appends, as in a keyed topic
    ALTER = "alter"
    RENAME_BACK = "rename and back"
    ERASE = "erase"  # of replaced topics and files, before their time
    UPKEEP = "upkeep"
    KILL_BROKER = "kill broker"


SWAPS = {Kind.CORRECT, Kind.REPLACE}
NEW_NAME = {Kind.REPLACE, Kind.RENAME, Kind.RENAME_BACK, Kind.RECREATE}
LOSSES = {Kind.TRIM, Kind.EXPIRE_KEYS, Kind.EMPTY, Kind.RENAME, Kind.RECREATE, Kind.ROLL_BACK}


class View(Enum):
    """What the rows of a read must be."""

    TABLE = auto()  # the table during the call
    PAST = auto()  # the table when the reader took its position
    REPLICA = auto()  # the table during the call, built from changes
    RECORDS = auto()  # the records since the reader's last call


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
        if self.clears:
            return self.added
        if self.removed_ids:
            state = state.difference([row for row in state if row.id in self.removed_ids])
        return (state - self.removed) | self.added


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
    binds_handle: bool = False  # it makes calls that a handle refuses once its topic is corrected
    records: list[Record] = field(default_factory=list)  # as they were read or acknowledged
    clock_began_ms: int = 0  # on the wall clock, like the records' timestamps
    clock_ended_ms: int = 0

    def begin(self) -> None:
        self.began = time.monotonic()
        self.clock_began_ms = time.time_ns() // 10**6

    def end(self) -> None:
        self.ended = time.monotonic()
        self.clock_ended_ms = time.time_ns() // 10**6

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
    discarded: State = frozenset()  # it stages these rows, and never commits them
    redacted: State = frozenset()  # in the table and its earlier versions
    redacted_ids: frozenset[int] = frozenset()  # it may also erase other rows with these
    is_forced: bool = False  # it gives up concurrent appends
    is_gradual: bool = False  # it removes its rows in any number of steps

    @property
    def added(self) -> State:
        return frozenset().union(*(effect.added for effect in self.effects))

    @property
    def removed_ids(self) -> frozenset[int]:
        return frozenset().union(*(effect.removed_ids for effect in self.effects))

    def removes(self, row: Row) -> bool:
        return any(effect.removes(row) for effect in self.effects)

    def __str__(self) -> str:
        removed = [item for effect in self.effects for item in sorted(effect.removed or effect.removed_ids)]
        return f"{super().__str__()} ({self.kind}) +{sorted(self.added)} -{removed}"


@dataclass(eq=False, kw_only=True)
class Read(Call):
    view: View
    guarantee: str  # a row in docs/guarantees.md
    run: int = 0  # a new run has a new position
    from_end: bool = False
    is_ordered: bool = True  # it gives each partition's records in the order of their offsets
    changes: list[Change] = field(default_factory=list)  # what a feed gave, in order

    @property
    def rows(self) -> list[Row]:
        return [record.row for record in self.records]

    def __str__(self) -> str:
        return f"{super().__str__()} (run {self.run}{' from the end' * self.from_end}) {self.rows}"


class History:
    def __init__(self, calls: Iterable[Call], is_keyed: bool = False) -> None:
        self.calls = sorted(calls, key=lambda call: call.began)
        self.is_keyed = is_keyed
        self.attempts = [call for call in self.calls if isinstance(call, Write)]
        self.writes = [write for write in self.attempts if not write.error or write.is_uncertain]
        self.reads = [call for call in self.calls if isinstance(call, Read)]
        self.runs: dict[tuple[str, int], list[Read]] = {}
        for read in self.reads:
            self.runs.setdefault((read.client, read.run), []).append(read)

    def between(
        self, began: float, ended: float, kinds: Collection[Kind] = frozenset(Kind), other_than: Call | None = None
    ) -> list[Write]:
        """Returns the writes that may have taken effect between two times."""
        writes = (write for write in self.writes if write.kind in kinds and write is not other_than)
        return [write for write in writes if write.overlaps(began, ended)]

    def has_run(self, operation: str, began: float, ended: float) -> bool:
        return any(write.name == operation for write in self.between(began, ended))

    def __str__(self) -> str:
        return "\n".join(map(str, self.calls))


class Finding(NamedTuple):
    """Something that a client noticed. It breaks `rule` unless it has an excuse. `word` is as in the table."""

    rule: int
    word: str
    call: Call
    detail: str = ""
    excuse: str | None = None

    @property
    def symptom(self) -> str:
        return self.call.error if self.rule == 4 else self.word

    def __str__(self) -> str:
        return f"rule {self.rule}, {self.word} {self.detail}: {Call.__str__(self.call)}"
