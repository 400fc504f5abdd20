"""Results and progress reporting of verification, maintenance, vacuums and repair."""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, TypedDict

from jjq.base.checks import counted, format_bytes
from jjq.base.clock import format_iso

_REPAIR = "`jjq repair`"
RUN_REPAIR = f"Run {_REPAIR}"
RESTORE_OR_REPAIR = f"Restore it from a backup, or run {_REPAIR}, which gives up records that no other file has"
COPY_LOSES = "a copy loses offsets and large objects, and a table its history (docs/guides/operations.md, copy a topic)"
type Progress = Callable[[int, int, str], None]  # bytes done, total bytes, current topic or step


def no_progress(done: int, total: int, what: str) -> None:
    """A progress callback that ignores its arguments."""


@dataclass(slots=True)
class ProgressMeter:
    """Counts processed bytes and passes them to an optional progress callback."""

    callback: Progress | None
    label: str = ""
    total: int = 0
    done: int = 0

    def advance(self, size: int) -> None:
        self.done += size
        (self.callback or no_progress)(min(self.done, self.total), self.total, self.label)


@dataclass(frozen=True, slots=True)
class Problem:
    """A fault found by verification, with its location and advice. Offsets are `[start, end)`.

    `code` is `catalog`, `missing` or `damaged` (a file), `row` (inconsistent catalog rows), `gap`, `overlap`,
    `cursor`, `topic_file` or `unavailable` (object storage could not be checked).
    """

    code: str
    message: str
    advice: str
    topic: str | None = None
    partition: int | None = None
    path: str | None = None
    start: int | None = None
    end: int | None = None

    def __str__(self) -> str:
        repeats_advice = _REPAIR in self.message and self.advice.startswith(RUN_REPAIR)
        return f"{self.code}: {self.message}" if repeats_advice else f"{self.code}: {self.message}. {self.advice}"


@dataclass(slots=True)
class VerifyReport:
    """The result of verification. `problems` is empty for an intact store, and `notes` require no action.

    `unknown` lists the store-relative paths of unrecognised files. They are harmless, and jjq never deletes them.
    """

    path: str
    problems: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    topics: int = 0
    partitions: int = 0
    segments: int = 0
    records: int = 0
    lost: int = 0
    bytes: int = 0

    @property
    def ok(self) -> bool:
        return not self.problems

    def to_dict(self) -> dict[str, Any]:
        return {"ok": self.ok, **asdict(self)}

    def __str__(self) -> str:
        state = "intact" if self.ok else counted(len(self.problems), "problem")
        totals = [(self.topics, "topic"), (self.segments, "segment"), (self.records, "record")]
        counts = ", ".join([*(counted(number, noun) for number, noun in totals), format_bytes(self.bytes)])
        lines = [f"{self.path}: {state}; {counts}"]
        lines += [str(problem) for problem in self.problems]
        lines += [f"note: {note}" for note in self.notes]
        lines += [f"unknown file: {path}" for path in self.unknown]
        return "\n".join(lines)


@dataclass(slots=True)
class MaintenanceReport:
    """The work done by one maintenance run. Sizes are in bytes.

    `busy` means that work was left to another process: all of it in a directory, and only the part that the other
    process had claimed in a shared store. `reaped` counts deleted ephemeral topics and `objects` counts removed big
    objects. `waiting` names the consumers that delay retention. `errors` lists failed steps; the other steps still ran.
    `kept` lists unrecognised files left in the directories of deleted topics. `archived`, `evicted` and `cold_deleted`
    count files that were uploaded to the cold store, lost their local copy, and were deleted from the cold store.
    `snapshots` counts the snapshots of tables that were written.
    """

    busy: bool = False
    rolled: int = 0
    compacted: int = 0
    compacted_into: int = 0
    bytes_read: int = 0
    bytes_written: int = 0
    expired: int = 0
    expired_records: int = 0
    expired_bytes: int = 0
    removed: int = 0
    removed_bytes: int = 0
    staged_reaped: int = 0
    leftovers: int = 0
    reaped: int = 0
    objects: int = 0
    manifests: int = 0
    topic_files: int = 0
    backup: bool = False
    waiting: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    archived: int = 0
    archived_bytes: int = 0
    evicted: int = 0
    evicted_bytes: int = 0
    cold_deleted: int = 0
    snapshots: int = 0
    snapshot_bytes: int = 0

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class LostRange:
    """Unrecoverable offsets `[start, end)` of a partition. `path` is their file, or empty if that is unknown."""

    topic: str
    partition: int
    start: int
    end: int
    path: str

    def __str__(self) -> str:
        return f"offsets {self.start} to {self.end - 1} of partition {self.partition} of topic {self.topic!r}"


@dataclass(slots=True)
class RepairReport:
    """The result of a repair.

    `rebuilt` is the reason that the catalog was rebuilt, or None. `topics`, `writers` and `subscribers` are the
    counts after the repair. `saved` counts records salvaged from damaged files. `lost` lists unrecoverable ranges,
    and `gone` describes losses of unknown size. `quarantined` lists the new store-relative paths of quarantined
    files.
    """

    path: str
    rebuilt: str | None = None
    topics: int = 0
    writers: int = 0
    subscribers: int = 0
    segments: int = 0
    bytes: int = 0
    saved: int = 0
    lost: list[LostRange] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    quarantined: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    def __str__(self) -> str:
        lines = [f"{self.path}: {counted(self.segments, 'segment')} checked, {format_bytes(self.bytes)}"]
        if self.rebuilt is not None:
            lines.append(
                f"the catalog was rebuilt ({self.rebuilt}): {counted(self.topics, 'topic')}, "
                f"{counted(self.writers, 'writer')}, {counted(self.subscribers, 'subscriber')}"
            )
        if self.saved:
            lines.append(f"salvaged {counted(self.saved, 'record')} from damaged files")
        lines += [f"lost: {loss}" for loss in (*self.lost, *self.gone)]
        lines += [f"quarantined: {path}" for path in self.quarantined]
        lines += [f"note: {note}" for note in self.notes]
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class RestoredPartition:
    """The restored offsets `[start, end)`, and when the last of them was appended, in microseconds."""

    topic: str
    partition: int
    start: int
    end: int
    appended_at: int | None


@dataclass(slots=True)
class RestoreReport:
    """The result of a restore from a cold store. `lost` lists gaps, and `skipped` lists unusable metadata objects.

    `consumers` lists those that were recreated for `retention_waits`. With `needs_tokens`, a broker admits nobody until
    a token is created.
    """

    path: str
    adopted: bool
    partitions: list[RestoredPartition] = field(default_factory=list)
    lost: list[LostRange] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    consumers: list[str] = field(default_factory=list)
    needs_tokens: bool = False

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    def __str__(self) -> str:
        lines = [f"{self.path}: restored {counted(len({partition.topic for partition in self.partitions}), 'topic')}"]
        for partition in self.partitions:
            summary = f"no archived records from offset {partition.end} on" if partition.end else "no archived records"
            if partition.appended_at is not None:
                summary = f"offsets {partition.start} to {partition.end - 1}, appended up to {format_iso(partition.appended_at)}"
            lines.append(f"{partition.topic} partition {partition.partition}: {summary}")
        lines += [f"lost: {loss}" for loss in self.lost]
        lines += [f"skipped, because it is damaged or its data is missing: {key}" for key in self.skipped]
        lines += [f"recreated at the oldest record, because retention waits for it: {name}" for name in self.consumers]
        lines.append("Later records, consumers' positions, writers and tokens are not in the archive.")
        if self.needs_tokens:
            lines.append(
                "A broker refuses every client until you run `jjq token create`. "
                "To give everyone full access instead, delete tokens.json from the store."
            )
        if not self.adopted:
            lines.append("If the original store is gone, run `jjq cold adopt` to resume archiving.")
        return "\n".join(lines)


@dataclass(slots=True)
class BackupReport:
    """The result of a backup. `bytes` is the size of all its data files, and `copied` counts those that this run wrote.

    `removed` counts obsolete files of the previous backup, and `evicted` the files that are only in the cold store.
    `replaced` counts the damaged files that were copied again.
    """

    path: str
    topics: int = 0
    bytes: int = 0
    copied: int = 0
    copied_bytes: int = 0
    removed: int = 0
    evicted: int = 0
    replaced: int = 0

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    def __str__(self) -> str:
        cold = f"\nnote: {counted(self.evicted, 'file is', 'files are')} only in the cold store, which this copy needs"
        replaced = f"; replaced {counted(self.replaced, 'damaged file')}" if self.replaced else ""
        return (
            f"{self.path} now has {counted(self.topics, 'topic')}, {format_bytes(self.bytes)}; "
            f"copied {counted(self.copied, 'file')} ({format_bytes(self.copied_bytes)}){replaced}{cold if self.evicted else ''}"
        )


_URL_FIELDS = ("flight", "http", "nsq")


@dataclass(frozen=True, slots=True)
class BrokerInfo:
    """A live broker of a shared store. The URL of a protocol that it does not serve is None."""

    id: str
    flight: str | None
    http: str | None
    nsq: str | None
    version: str
    started_at: int  # microseconds since the epoch
    clients: int  # sessions of all protocols but HTTP
    cache_bytes: int
    other_urls: dict[str, str] | None = field(default=None, hash=False)  # of the protocols without a field, by name

    @classmethod
    def serving(cls, urls: Mapping[str, str], **fields: Any) -> BrokerInfo:
        """Describe a broker from the URLs of its protocols, by name, and the remaining fields."""
        other_urls = {name: url for name, url in urls.items() if name not in _URL_FIELDS}
        fields |= {name: urls.get(name) for name in _URL_FIELDS}
        return cls(other_urls=other_urls or None, **fields)

    @property
    def urls(self) -> dict[str, str]:
        """The URL of every protocol that the broker serves, by name."""
        return {name: url for name in _URL_FIELDS if (url := getattr(self, name))} | (self.other_urls or {})


@dataclass(frozen=True, slots=True)
class DeltaExport:
    """One run of `Store.export_delta`. `version` is the Delta table's, and `records` counts the rows that it wrote.

    `action` is `none`, `append`, or `rewrite` if rows were replaced or removed, as in the first run. At the end of the run,
    the copy lacked `lag_records` records and was `lag_seconds` old. Both are 0 if the topic had not changed.
    """

    topic: str
    location: str
    version: int
    action: str
    records: int
    seconds: float
    lag_records: int
    lag_seconds: float


class VacuumCopy(TypedDict):
    """An entry of `VacuumReport.copies`. Of a copy that the caller may not see, it has only the kind."""

    topic: str
    kind: str  # query_target, table, dead_letters or delta_export
    location: str | None  # of an export
    command: str | None
    delete_command: str | None  # for a topic that still has the rows as current ones; the caller fills in CONDITION


@dataclass(frozen=True, slots=True)
class VacuumReport:
    """The result of `Store.vacuum`. `hours` is the period that it applied.

    `copies` has the topics and exports downstream, in the order in which to erase them, each with the `command` for that.
    `stranded` names the readers that `force` has overridden.
    """

    topic: str
    hours: float
    copies: list[VacuumCopy]
    stranded: list[str]

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)
