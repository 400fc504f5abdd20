"""Value types shared by all layers. They do no I/O and can be pickled."""

import base64
import functools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, NamedTuple

import pyarrow as pa

from jjq._ranges import PositionRange as PositionRange
from jjq.base.checks import reject_duplicate_keys
from jjq.base.names import DRAFT_PREFIX as DRAFT_PREFIX
from jjq.base.names import check_name as check_name
from jjq.base.names import check_name_is_current as check_name_is_current
from jjq.base.names import check_topic as check_topic
from jjq.base.names import is_hidden as is_hidden
from jjq.base.names import is_replaced as is_replaced
from jjq.base.names import replaced_name as replaced_name
from jjq.base.names import visible_name as visible_name
from jjq.classes.instances import to_instance
from jjq.errors import InvalidArgument
from jjq.history.queries import QueryInfo
from jjq.history.topic_row import TopicRow as TopicRow

EPHEMERAL = "#ephemeral"
TAKE_BYTES = 64 << 20  # default limit of one poll or receive; equals the default record size limit
_ID = re.compile(r"[0-9a-f]{32}")


class LogPosition(NamedTuple):
    """The next offset to read in a partition, and the lineage in which that offset is valid."""

    offset: int
    lineage: int


class Position(NamedTuple):
    """Where a record was written.

    `timestamp` is in microseconds since the epoch. It is None for a duplicate batch whose records have expired.
    """

    partition: int
    offset: int
    timestamp: int | None


# Avoids the Python frame of the NamedTuple constructor, which is noticeable in a single push.
make_position: Callable[[tuple[int, int, int | None]], Position] = functools.partial(tuple.__new__, Position)


class Positions(Sequence[Position]):
    """The positions of records pushed together, in input order. `ranges` has one range per partition.

    `duplicate` means that the writer had already pushed this batch; the positions are then the original ones.
    """

    def __init__(
        self, ranges: Sequence[PositionRange], partitions: Iterable[int] | None = None, duplicate: bool = False
    ) -> None:
        self.ranges = tuple(ranges)
        self.duplicate = duplicate
        self._partitions = partitions
        self._each: list[Position] | None = None

    def __len__(self) -> int:
        return sum(offsets.end - offsets.start for offsets in self.ranges)

    def __getitem__(self, index: int) -> Position:  # type: ignore[override]
        return self._expand_ranges()[index]

    def __iter__(self) -> Iterator[Position]:
        return iter(self._expand_ranges())

    def __repr__(self) -> str:
        ranges_text = ", ".join(f"{r.partition}:[{r.start}, {r.end})" for r in self.ranges)
        return f"Positions({ranges_text})"

    def _expand_ranges(self) -> list[Position]:
        if self._each is None:
            if self._partitions is None:
                self._each = [
                    Position(r.partition, -1 if r.start < 0 else o, r.timestamp)
                    for r in self.ranges
                    for o in range(r.start, r.end)
                ]
            else:
                next_offsets = {r.partition: r.start for r in self.ranges}
                stamps = {r.partition: r.timestamp for r in self.ranges}
                self._each = []
                for partition in self._partitions:
                    self._each.append(Position(partition, next_offsets[partition], stamps[partition]))
                    if next_offsets[partition] >= 0:  # dropped records all have the offset -1
                        next_offsets[partition] += 1
        return self._each


class Record(NamedTuple):
    """One record as a consumer gets it.

    `value` is bytes (or None) in a topic without a schema, else a dict of the topic's columns. `timestamp` is in
    microseconds since the epoch. `headers` is a list of (name, bytes) pairs in the order pushed, or None.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: bytes | None
    headers: list[tuple[str, bytes | None]] | None
    value: Any

    def to[Instance](self, kind: type[Instance], *, pushed_as: Literal["object", "dict"] | None = None) -> Instance:
        """Rebuilds a dataclass, pydantic model, named tuple or typed dict from the columns. Raises SchemaMismatch.

        A field takes its default if its column is missing, or is null although its type does not allow None.
        `pushed_as` says whether the values have already passed the validators ("object") or not ("dict").
        """
        subject = f"record {self.partition}:{self.offset} of topic {self.topic!r}"
        instance: Instance = to_instance(kind, self.value, subject, pushed_as)
        return instance


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """A partition holds the offsets `[start, end)`. `lineage` increases whenever the end may have moved back."""

    partition: int
    start: int
    end: int
    lineage: int


@dataclass(frozen=True, slots=True)
class TopicOffsets:
    """A topic's offsets by partition. `id` distinguishes it from a later topic with the same name."""

    id: str
    name: str
    partitions: tuple[PartitionOffsets, ...]


@dataclass(frozen=True, slots=True)
class PartitionLag:
    """How far a subscriber at `position` lags in a partition that holds `[start, end)`.

    `records` and `bytes` (estimated, on disk) are still readable. `seconds` is the age of the oldest such record, or
    None if it is damaged. `lost` counts records that were removed unread.
    """

    partition: int
    position: int
    start: int
    end: int
    records: int
    bytes: int
    seconds: float | None
    lost: int


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of a partition, as described by the catalog or, for the active file, by its index.

    `kind` is `arrows` (active or rolled) or `arrow` (sealed). Offsets are `[base, end)`, times are in microseconds and
    `length` is in bytes. `prefix_max_ts` is the partition's highest timestamp up to and including this file. `crc` is
    the CRC32C of the file, and `meta_crc` that of a sealed file's header and footer.
    """

    uuid: str
    kind: str
    base: int
    end: int
    length: int
    crc: int
    meta_crc: int
    schema_version: int
    min_ts: int
    max_ts: int
    prefix_max_ts: int
    appended_at: int
    level: int = 0
    key: str | None = None  # of its copy in object storage

    @property
    def rows(self) -> int:
        return self.end - self.base


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """A segment as listed by `Topic.segments`. Times are in microseconds, and `bytes` is the size on disk.

    `state` is `active`, `rolled`, `sealed`, or `lost` for records that repair could not save, which have no `path`.
    `previous` and `next` are the IDs of the adjacent segments, if any. `cold_path` is the URL of an archived segment.
    After eviction, `local` is False and `path` is that URL too.
    """

    topic: str
    partition: int
    id: str
    state: str
    start: int
    end: int
    rows: int
    bytes: int
    min_timestamp: int | None
    max_timestamp: int | None
    appended_at: int
    checksum: str
    schema_version: int
    path: str | None
    previous: str | None
    next: str | None
    local: bool = True
    cold_path: str | None = None

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Slice:
    """The records `[start, end)` of one partition, with a hint about their file.

    If compaction has removed `segment`, the reader replans and gets the same rows. `bytes` is an estimate. `planned_on`
    is the planner's host and boot ID.
    """

    topic_id: str
    topic: str
    partition: int
    start: int
    end: int
    lineage: int
    bytes: int
    segment: Segment | None = None
    planned_on: str = ""
    cold_url: str | None = None  # the URL that `segment.key` is relative to

    def split(self, at: int) -> tuple[Slice, Slice]:
        """Two slices that meet at offset `at`, which must lie inside."""
        if not self.start < at < self.end:
            raise ValueError(f"{at} is not inside [{self.start}, {self.end})")
        left_bytes = int(self.bytes * (at - self.start) / (self.end - self.start))
        return self._cut(self.start, at, left_bytes), self._cut(at, self.end, self.bytes - left_bytes)

    def part(self, start: int, end: int) -> Slice:
        """The sub-slice for `[start, end)`."""
        return self._cut(start, end, int(self.bytes * (end - start) / (self.end - self.start)))

    def _cut(self, start: int, end: int, size: int) -> Slice:
        return Slice(
            self.topic_id,
            self.topic,
            self.partition,
            start,
            end,
            self.lineage,
            size,
            self.segment,
            self.planned_on,
            self.cold_url,
        )


@dataclass(frozen=True, slots=True)
class TableSnapshot:
    """A file with the `rows` of a partition that survive the records `[start, end)`.

    A base replaces those records. Any other snapshot is a cache of them. `max_ts` is their highest timestamp, except
    for those still in the future when a base replaced them. If some records were lost, keys may be missing unless a
    read starts at `intact_from` or later.
    """

    uuid: str
    topic_id: str
    partition: int
    is_base: bool
    start: int
    end: int
    lineage: int
    intact_from: int
    rows: int
    length: int
    crc: int
    meta_crc: int
    schema_version: int
    max_ts: int
    created_at: int
    key: str | None = None  # of its copy in object storage

    @property
    def file(self) -> Segment:
        """The file as a sealed segment of row numbers. A negative schema version stands for a snapshot's columns."""
        checks = (self.length, self.crc, self.meta_crc)
        times = (self.max_ts, self.max_ts, self.max_ts, self.created_at)
        return Segment(self.uuid, "arrow", 0, self.rows, *checks, -self.schema_version, *times, 0, self.key)


@dataclass(frozen=True, slots=True, kw_only=True)
class BitmapSnapshot(TableSnapshot):
    """A cache whose file only marks the surviving records. Its rows are read from the log's sealed segments."""

    log_bytes: int  # an estimate of the rows' size without compression


class PastState(NamedTuple):
    """Where a topic ended at a past time, and the limits of that answer. Times are in microseconds."""

    ends: list[int]  # by partition; the current ends if the topic has producer timestamps
    removed_at: int | None  # when records were last removed from its beginning
    thinned_until: int | None  # up to this time, `ends` is exact only for a whole minute


class TablePart(NamedTuple):
    """Selects rows from the table that the records `[start, end)` of one partition form.

    Records from the time `before` on are ignored. A row is selected if its offset is in `spans`, which are ordered
    ranges, and its record key is among any given `keys`. A lookup has only keys.
    """

    partition: int
    start: int
    end: int
    lineage: int | None
    spans: tuple[tuple[int, int], ...]
    before: int | None = None
    keys: tuple[bytes, ...] | None = None

    def after(self, offset: int) -> TablePart:
        """The remainder after the row at an offset."""
        return self._replace(
            spans=tuple((max(start, offset + 1), end) for start, end in self.spans if end > offset + 1)
        )


NOW = -1  # as the end of a `TablePart`


type ValueList = Mapping[str, Sequence[Any]]  # the values after an IN, by their kind; see `filters.value_lists`


@dataclass(frozen=True)
class WhereWithLists:
    """A filter whose lists are too long for its text. Each `IN (?)` in `sql` stands for the next of the `lists`."""

    sql: str
    lists: tuple[ValueList, ...] = field(repr=False)


Where = str | WhereWithLists


class TableRead(NamedTuple):
    """A read of distinct partitions. `skip` is the policy for data loss. `unfiltered` keeps deletes and keyless records.

    `deletes` keeps every delete that the log still has. `where` filters the rows. With it, `records` asks for all
    records in the spans instead of the current ones. `changes` asks for the change feed of a keyed topic's records in
    each part's only span.
    """

    parts: Sequence[TablePart]
    user: pa.Schema
    metadata: tuple[str, ...]
    skip: bool = False
    unfiltered: bool = False
    target_bytes: int = 1 << 20
    deletes: bool = False
    where: Where | None = None
    records: bool = False
    changes: bool = False


@dataclass(frozen=True, slots=True)
class StagedFile:
    """A complete, synced file that has no offsets until it is committed."""

    topic_id: str
    topic: str
    partition: int
    uuid: str
    rows: int
    length: int
    crc: int
    meta_crc: int
    schema_version: int
    min_ts: int
    max_ts: int

    def to_json(self) -> str:
        return json.dumps(asdict(self), sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> StagedFile:
        """The inverse of `to_json`. Raises InvalidArgument."""
        try:
            values = json.loads(text, object_pairs_hook=reject_duplicate_keys)
            if "data" in values:
                values["data"] = base64.b64decode(values["data"], validate=True)
            kind: type[StagedFile] = cls
            if "schema" in values:
                kind = MergingFile
            elif "data" in values:
                kind = StagedRows
            staged = kind(**values)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArgument(f"invalid staged file: {error}; pass the text from to_json unchanged") from error
        numbers = (values[declared.name] for declared in fields(cls) if declared.type is int)
        names = (staged.topic_id, staged.topic, staged.uuid, values.get("schema", ""))
        if not all(type(number) is int for number in numbers) or not all(isinstance(name, str) for name in names):
            raise InvalidArgument("invalid staged file: a value has the wrong type")
        if not is_id(staged.topic_id) or not is_id(staged.uuid):
            raise InvalidArgument("invalid staged file: malformed IDs")
        return staged


@dataclass(frozen=True, slots=True)
class MergingFile(StagedFile):
    """A staged file with a schema (Arrow IPC in base64) that its commit merges into the topic's and gives a version."""

    schema: str


@dataclass(frozen=True, slots=True)
class StagedRows(StagedFile):
    """Staged rows that are too few for a file of their own. `data` is an Arrow IPC message, described like a file."""

    data: bytes = field(repr=False)

    def to_json(self) -> str:
        return json.dumps(asdict(self) | {"data": base64.b64encode(self.data).decode()}, sort_keys=True)


@dataclass(frozen=True, slots=True)
class Commit:
    """The result of a commit. For a `duplicate` batch, `positions` are those of the original commit."""

    positions: Mapping[str, Mapping[int, tuple[int, int]]] = field(default_factory=dict)
    duplicate: bool = False
    transaction: str = ""

    @property
    def rows(self) -> int:
        return sum(end - start for topic in self.positions.values() for start, end in topic.values())


@dataclass(frozen=True, slots=True)
class WriterInfo:
    """An exactly-once writer, with its Spark query (if any) and its last batch. `updated_at` is in microseconds."""

    id: str
    query_id: str | None
    last_batch: int
    updated_at: int
    query: QueryInfo | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class ChannelCounts:
    """A channel's record counts.

    Current: `depth` (waiting), `in_flight` (delivered but unsettled) and `deferred` (not yet due). Totals: `delivered`
    (every attempt), `acked`, `requeued`, `timed_out`, `returned` (by consumers that closed or died), `dead` (dead
    letters) and `lost` (removed from the topic before being acknowledged).
    """

    depth: int
    in_flight: int
    deferred: int
    delivered: int
    acked: int
    requeued: int
    timed_out: int
    returned: int
    dead: int
    lost: int


@dataclass(frozen=True, slots=True)
class ConsumerInfo:
    """A consumer of a channel. `started_at` is in microseconds.

    A Flight client reports its own `host` and `pid`. An HTTP consumer has the broker's.
    """

    id: str
    host: str
    pid: int
    started_at: int
    in_flight: int


@dataclass(frozen=True, slots=True)
class ObjectInfo:
    """A stored object: its hex SHA-256, size, creation time in microseconds and number of referring records."""

    hash: str
    bytes: int
    created_at: int
    references: int


@dataclass(frozen=True, slots=True)
class SubscriberRow:
    id: str
    name: str
    topic_id: str
    on_data_loss: str
    created_at: int
    topic: str


@dataclass(frozen=True, slots=True)
class ChannelRow:
    id: int
    topic_id: str
    topic: str
    name: str
    ack_timeout_us: int
    max_attempts: int | None
    ordered: bool
    dead_letter: str
    paused: bool
    created_at: int


class GroupOffset(NamedTuple):
    """The next offset that a Kafka consumer group will read in a partition, with its client's `metadata`."""

    topic_id: str
    topic: str
    partition: int
    offset: int
    lineage: int
    metadata: bytes


def is_id(name: str) -> bool:
    """Whether this is a well-formed topic, segment or transaction ID."""
    return _ID.fullmatch(name) is not None


_SEGMENT_FIELDS = tuple(member.name for member in fields(Segment) if member.name != "key")


def segment_to_json(segment: Segment) -> dict[str, Any]:
    """A segment's fields under the catalog's column names."""
    values = {name: getattr(segment, name) for name in _SEGMENT_FIELDS}
    values["end_offset"] = values.pop("end")
    return values if segment.key is None else values | {"key": segment.key}


def segment_from_json(values: dict[str, Any]) -> Segment:
    """Ignores unknown fields. Raises KeyError, TypeError or ValueError for an invalid segment."""
    known_fields = {name: values["end_offset" if name == "end" else name] for name in _SEGMENT_FIELDS}
    segment = Segment(**known_fields, key=values.get("key"))
    if not is_id(segment.uuid) or not 0 <= segment.base < segment.end:
        raise ValueError(f"no segment: {segment}")
    return segment
