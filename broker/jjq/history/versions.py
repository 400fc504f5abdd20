"""The values that describe a table's versions."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from jjq.base.checks import check_int, short_repr
from jjq.errors import InvalidArgument

LOAD = "load"  # an overwrite of a topic without a key that only appended
ADD_KEY = "add key"  # the command of a replacement that only gives a table its key
UNKNOWN = "unknown"  # a replacement that recorded no version, and any writes after it
ANY_VERSION = 1 << 62  # as the upper limit of a listing, it keeps the listing from recording a version
_WRITER_OPERATIONS = ("append", "delete", "update", "merge", "overwrite", "restore", "revert")
_COMMAND = re.compile(r"[a-z][a-z ]{0,39}")
_STATEMENT_ID = re.compile(r"[0-9a-f]{32}")
_UNSTORABLE_CHARACTER = re.compile(r"[\x00\ud800-\udfff]")
_MAX_USER_METADATA = 100_000  # characters

type ReplacedBy = Literal["id", "time", "original"]  # see `TopicLog.find_replaced`


class WriteDetails(NamedTuple):
    """What a statement reports about the version that it writes. A count is None if the statement does not know it.

    `command` is more specific than the version's operation: a merge that only inserts is stored as a load, for example.
    By `statement_id`, a caller finds the version of its own statement among those of other writers.
    """

    command: str
    inserted: int | None = None
    updated: int | None = None
    deleted: int | None = None
    statement_id: str | None = None
    user_metadata: str | None = None  # any text of the user's, as in Delta Lake's history


class Change(NamedTuple):
    """What a write does, and how many rows it removes if the writer knows that. It only labels the version."""

    operation: str
    removed: int | None = None
    details: WriteDetails | None = None


EMPTY_MERGE = Change("merge", 0)  # with an `OverwritePoint` and no files, a commit records only this version


def check_change(change: Any) -> Change | None:
    if change is None:
        return None
    if isinstance(change, Change):
        change = change.operation, change.removed
    if not (isinstance(change, tuple | list) and len(change) == 2 and change[0] in _WRITER_OPERATIONS):
        raise InvalidArgument(
            f"change must be one of {', '.join(_WRITER_OPERATIONS)} and a count of removed rows, not {short_repr(change)}"
        )
    return Change(change[0], None if change[1] is None else check_int(change[1], "the count of removed rows"))


def check_details(details: Any) -> WriteDetails | None:
    if details is None:
        return None
    field_count = len(WriteDetails._fields)
    if not isinstance(details, tuple | list) or len(details) not in (field_count - 1, field_count):
        raise InvalidArgument(f"details must have {', '.join(WriteDetails._fields)}, not {short_repr(details)}")
    fields: Sequence[Any] = WriteDetails(*details)
    command, *counts, statement_id, user_metadata = fields
    if not (isinstance(command, str) and _COMMAND.fullmatch(command)):
        raise InvalidArgument(f"a command is up to 40 lowercase letters and spaces, not {short_repr(command)}")
    for count in counts:
        if count is not None:
            check_int(count, "a count of rows")
    check_statement_id(statement_id)
    check_user_metadata(user_metadata)
    return WriteDetails(*details)


def check_user_metadata(text: object) -> None:
    if text is None:
        return
    if not isinstance(text, str) or len(text) > _MAX_USER_METADATA or _UNSTORABLE_CHARACTER.search(text):
        raise InvalidArgument(
            f"userMetadata must be text of up to {_MAX_USER_METADATA:,} characters, without NUL, not {short_repr(text)}"
        )


def check_statement_id(statement_id: object) -> None:
    if statement_id is not None and not (isinstance(statement_id, str) and _STATEMENT_ID.fullmatch(statement_id)):
        raise InvalidArgument(f"a statement's ID is 32 hexadecimal digits, not {short_repr(statement_id)}")


@dataclass(frozen=True, slots=True)
class Version:
    """A state of a table: the topic `topic_id` up to `places`, which has each partition's end offset and lineage.

    `timestamp` is in microseconds. `rows_removed` is None if it is unknown, and `rows_added` then counts all written
    records. `readable` is false once any of the version's records are gone.
    """

    version: int
    timestamp: int
    operation: str
    rows_added: int
    rows_removed: int | None
    writer: str | None
    readable: bool
    topic_id: str = field(repr=False)
    places: tuple[tuple[int, int], ...] = field(repr=False)
    # Of its partitions' start offsets, so a higher sum means that records were removed.
    start_sum: int = field(default=0, repr=False, compare=False)

    def to_dict(self) -> dict[str, Any]:
        """The fields without `places` and `start_sum`."""
        return {name: getattr(self, name) for name in self.__slots__ if name not in ("places", "start_sum")}


class FeedVersion(NamedTuple):
    """A version as a change feed needs it. Its changes lie between the previous version's end offsets and its own."""

    number: int
    time: int
    is_push: bool  # it stands for any number of separate pushes
    is_exact: bool  # no version or commit time was dropped since the previous one
    end_offsets: Sequence[int]

    def end(self, partition: int) -> int:
        return self.end_offsets[partition] if partition < len(self.end_offsets) else 0

    def includes(self, end_offsets: Mapping[int, int]) -> bool:
        return all(end <= self.end(partition) for partition, end in end_offsets.items())


class FeedPage(NamedTuple):
    """The last version up to a position, if there is one, and the next ones."""

    previous_version: FeedVersion | None
    later_versions: Sequence[FeedVersion]
    commit_times: Sequence[tuple[int, int, int]]  # the partition, first offset and time of their staged writes
