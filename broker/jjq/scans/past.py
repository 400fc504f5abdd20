"""Turns a time, a read point, end offsets or a version into a topic and its ends, or into the reason why it cannot.

Time travel, restores, reverts, change feeds and overwrites all call `locate`. They differ in the gaps that they refuse.
"""

import contextlib
import enum
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from jjq.access import rollbacks
from jjq.access.read_point import ReadPoint, last_emptied
from jjq.base.checks import check_version
from jjq.base.clock import format_duration, format_iso
from jjq.config import TopicConfig, replaced_topics_us
from jjq.errors import DataLoss, Hint, InvalidArgument, TopicDeleted
from jjq.history.versions import ANY_VERSION, ReplacedBy, Version
from jjq.model import LogPosition, PartitionOffsets, TopicRow
from jjq.scans import history
from jjq.scans.as_of import end_offsets_as_of
from jjq.scans.reverted_topics import point_in_copy, version_in_copy
from jjq.scans.scan import Scan
from jjq.scans.source import TableSource
from jjq.start import At, Last, parse_for

type CheckLineage = Callable[[int, int, int], int | None]  # as `TopicReader.check_lineage`
_log = logging.getLogger("jjq.topic")


class Gap(enum.Enum):
    """Each value says what has happened to a table since an earlier state."""

    REPLACED = "was corrected or replaced"
    NOT_RETAINED = "was replaced, and no topic of that time is kept"
    NOT_CREATED = "did not exist yet"
    EMPTIED = "was emptied"
    TRIMMED = "had records removed"
    EXPIRED = "had records removed beyond the end of that state"
    LOST = "lost records in a failover, restore or power cut"
    ROLLED_BACK = "was restored from an earlier backup"
    UNREADABLE = "no longer has all records of that version"
    FORGOTTEN = "has dropped that version from its list"


INCOMPLETE = frozenset(Gap) - {Gap.REPLACED, Gap.NOT_CREATED}
_TOPIC_GAPS = frozenset({Gap.NOT_RETAINED, Gap.NOT_CREATED})
_OFFSET_GAPS = frozenset({Gap.TRIMMED, Gap.EXPIRED, Gap.LOST})


@dataclass(frozen=True)
class PastTable[TopicHandle: TableSource]:
    """A topic up to the ends in `offsets`, unless there is a gap. With `Gap.LOST`, those end where the loss begins."""

    topic: TopicHandle
    offsets: Sequence[PartitionOffsets] = ()
    gap: Gap | None = None
    partition: int = 0  # of the gap
    loss: DataLoss | None = None  # a more exact explanation of it

    @property
    def end_offsets(self) -> dict[int, int]:
        return {bounds.partition: bounds.end for bounds in self.offsets}

    @property
    def end_positions(self) -> dict[int, LogPosition]:
        return {bounds.partition: LogPosition(bounds.end, bounds.lineage) for bounds in self.offsets}

    def start_of(self, start: Any) -> Any:
        """Makes a start such as -10 count back from these ends, rather than from the topic's current ones."""
        positions = parse_for(start, self.topic.partitions)
        offsets = {
            bounds.partition: max(bounds.start, bounds.end - position.count)
            for bounds in self.offsets
            if isinstance(position := positions.get(bounds.partition), Last)
        }
        return {**start, **offsets} if isinstance(start, Mapping) else offsets or start

    def require(self, action: str) -> PastTable[TopicHandle]:
        """Returns this table, or raises DataLoss if it has a gap.

        `action` completes the error message "topic ... cannot be", as in "read as of version 3".
        """
        if self.gap is None:
            return self
        name = self.topic.name
        asked = 0
        earliest = 0
        if self.gap is Gap.EXPIRED:
            asked = self.offsets[self.partition].end
            earliest = self.offsets[self.partition].start
        raise self.loss or DataLoss(
            f"topic {name!r} cannot be {action}, because it {self.gap.value}; `jjq topic versions {name}` shows the "
            "versions that can be read",
            hint=history_hint(name, self.topic.config) if self.gap is Gap.NOT_RETAINED else None,
            topic=name,
            partition=self.partition,
            asked=asked,
            earliest=earliest,
            lost=earliest - asked,
        )


def history_hint(name: str, config: TopicConfig) -> Hint | None:
    """Advises a `history` for a table that has none. With a key or compaction, it does not cover replaced topics."""
    if (period_us := replaced_topics_us(config)) is not None:
        return Hint(
            f"the table's history keeps replaced topics for {format_duration(period_us)}, but not those that were "
            "vacuumed, erased, or gone before it was set"
        )
    if config.has_rows_by_key:
        return None
    advice = "to keep replaced topics for longer from now on, set the table's history"
    return Hint(
        f"{advice} with store.alter_topic({name!r}, history='30 days')",
        cli=f"{advice} with `jjq topic alter {name} --history '30 days'`",
        http=f"{advice} in its settings",
        spark=f"{advice} with ALTER TABLE ... SET TBLPROPERTIES ('history' = '30 days')",
    )


def locate[TopicHandle: TableSource](
    topic: TopicHandle, when: At | ReadPoint | Mapping[Any, int] | int, gaps: Collection[Gap] = INCOMPLETE
) -> PastTable[TopicHandle]:
    """Finds the topic and end offsets of an earlier state of a table. `topic` must have been refreshed.

    `when` is an inclusive time, a read point, end offsets by partition, or a version number. The result may refer to a
    replaced topic, unless `gaps` includes `Gap.REPLACED`. For a read point or a time, only the kinds of gap in `gaps`
    are checked, and the result has offsets only if those checks need them. Raises InvalidArgument for a state that
    never existed.
    """
    if isinstance(when, At):
        return _locate_time(topic, when.us, gaps)
    if isinstance(when, Mapping):
        return _locate_user_offsets(topic, when)
    if isinstance(when, ReadPoint):
        return _locate_point(topic, when, gaps)
    return _locate_version(topic, when)


def version_of[TopicHandle: TableSource](topic: TopicHandle, version: object) -> PastTable[TopicHandle]:
    """A version for reading. Call it again after planning, in case records were removed in between. Raises DataLoss."""
    return locate(topic.pinned(), check_version(version)).require(f"read as of version {version}")


def topic_to_read_at[TopicHandle: TableSource](
    topic: TopicHandle, time_us: int, *, skip: bool = False, may_be_newer: bool = False
) -> TopicHandle:
    """Returns the topic that had the table's rows at a time. Raises DataLoss if that state cannot be read.

    With producer timestamps, the result is `topic` itself, because a time selects among its current records. With
    `skip`, a time before the topic's creation, or between a backup and its restore, only logs a warning. With
    `may_be_newer`, a time before the topic's creation is accepted silently.
    """
    if topic.config.timestamps == "producer":
        return topic
    source = locate(topic, At(time_us), _TOPIC_GAPS).require(f"read as it was at {format_iso(time_us)}").topic
    loss = rollbacks.loss_at(source.row, topic.name, time_us, source._log.failovers())
    if loss is None and not may_be_newer:
        loss = _loss_before_creation(source, time_us)
    if loss is not None:
        if not skip:
            raise loss
        _log.warning("%s", loss.message)
    return source


def _loss_before_creation(topic: TableSource, time_us: int) -> DataLoss | None:
    """Returns an error if the topic did not exist at `time_us`, or else None.

    An empty result could be wrong, because an earlier topic with the same name may have had rows then.
    """
    tenure = topic.row.tenure
    created_at = min([topic.row.created_at, *(start for start, _ in tenure.current_during)])
    if time_us >= created_at:
        return None
    # Records can be older than their topic, if they were copied or an older release renamed it.
    end_offsets = topic.resolve(format_iso(max(time_us + 1, 0)), end=True)
    if any(end_offsets[bounds.partition] > bounds.start for bounds in topic.offsets()):
        return None
    return DataLoss(
        f"topic {topic.name!r} cannot be read as it was at {format_iso(time_us)}, because it was created at "
        f"{format_iso(created_at)}; use a later time",
        topic=topic.name,
        partition=0,
        asked=0,
        earliest=0,
        lost=0,
    )


def resolve_scan(scan: Scan) -> Scan:
    """Points a scan of an earlier table at the topic that had its rows. The scan's topic must have been refreshed."""
    return scan if scan.is_resolved else replace(_resolve_topic_and_end(scan), is_resolved=True)


def _resolve_topic_and_end(scan: Scan) -> Scan:
    """Returns the scan with the topic and end that its version or end time selects. Other scans are unchanged."""
    topic = scan.topic
    if scan.version is not None:
        if scan.end != "latest" or scan.skip:
            raise InvalidArgument("version cannot be combined with end or on_data_loss='skip'; remove one of them")
        past = version_of(topic, scan.version)
        return replace(scan, topic=past.topic, start=past.start_of(scan.start), end=past.end_offsets)
    topic._check_ranges(scan.start, scan.end, scan.partitions)
    if scan.end == "latest" or scan.start != "earliest" or not (scan.current or scan.as_of):
        return scan
    end_positions = set(parse_for(scan.end, topic.partitions, "end", topic._log.now_us()).values())
    if len(end_positions) != 1 or not isinstance(end_time := end_positions.pop(), At):
        return scan
    topic = topic_to_read_at(topic, end_time.us - 1, skip=scan.skip)
    if scan.current or not scan.exact:  # the planner checks the history of a read by key
        return replace(scan, topic=topic)
    start_offsets = [bounds.start for bounds in topic.offsets()]
    end_offsets = end_offsets_as_of(topic, end_time.us - 1, with_base=scan.with_base, skip=scan.skip)
    if topic.config.timestamps == "producer":
        return replace(scan, topic=topic)
    return replace(scan, topic=topic, end=dict(enumerate(map(max, start_offsets, end_offsets, strict=False))))


def find_gap(
    row: TopicRow,
    current_offsets: Sequence[PartitionOffsets],
    end_positions: Sequence[tuple[int, int]],
    removed: int | None,
    check_lineage: CheckLineage,
    gaps: Collection[Gap] = INCOMPLETE,
) -> tuple[list[PartitionOffsets], Gap | None, int]:
    """Checks whether a topic still has all records of an earlier state.

    `end_positions` has that state's end offset and lineage for each partition. `removed` is the sum of its start
    offsets, if known. Returns the state's offsets, the first gap found that is among `gaps` (or None), and the
    partition of that gap.
    """
    offsets = []
    gap_partitions = dict[Gap, int]()
    # Records that moved to a base are not lost.
    start_offsets = (
        history.emptied_at(row, bounds.partition) if row.has_bases else bounds.start for bounds in current_offsets
    )
    if removed is not None and removed < sum(start_offsets):
        gap_partitions[Gap.TRIMMED] = 0
    for bounds in current_offsets:
        end, lineage = end_positions[bounds.partition] if bounds.partition < len(end_positions) else (0, bounds.lineage)
        reused_from = (
            None if lineage == bounds.lineage or Gap.LOST not in gaps else check_lineage(bounds.partition, end, lineage)
        )
        intact_end = min(end, bounds.end) if reused_from is None else reused_from
        if intact_end < end or end < bounds.start:
            gap_partitions.setdefault(Gap.LOST if intact_end < end else Gap.EXPIRED, bounds.partition)
        offsets.append(PartitionOffsets(bounds.partition, bounds.start, intact_end, bounds.lineage))
    if any(end for end, _ in end_positions[len(current_offsets) :]):
        gap_partitions.setdefault(Gap.LOST, len(current_offsets))
    return next(
        ((offsets, gap, partition) for gap, partition in gap_partitions.items() if gap in gaps), (offsets, None, 0)
    )


def _locate_positions[TopicHandle: TableSource](
    topic: TopicHandle, positions: Sequence[tuple[int, int]], removed: int | None, gaps: Collection[Gap]
) -> PastTable[TopicHandle]:
    return PastTable(topic, *find_gap(topic.row, topic.offsets(), positions, removed, topic.reader.check_lineage, gaps))


def _locate_end_offsets[TopicHandle: TableSource](
    topic: TopicHandle, offsets: Sequence[PartitionOffsets], end_offsets: Mapping[int, int], gaps: Collection[Gap]
) -> PastTable[TopicHandle]:
    positions = [(min(end_offsets.get(bounds.partition, 0), bounds.end), bounds.lineage) for bounds in offsets]
    return PastTable(topic, *find_gap(topic.row, offsets, positions, None, topic.reader.check_lineage, gaps))


def _locate_point[TopicHandle: TableSource](
    topic: TopicHandle, point: ReadPoint, gaps: Collection[Gap]
) -> PastTable[TopicHandle]:
    """Finds the table's state at a read point, which may be of a replaced topic. Only `gaps` are checked."""
    if Gap.REPLACED not in gaps:
        point = point_in_copy(topic.row, point, needs_all_records=not topic.key)
    if point.topic_id != topic.id:
        if Gap.REPLACED in gaps:
            return PastTable(topic, gap=Gap.REPLACED)
        if point.topic_id not in find_replaced(topic, "id", point.topic_id):
            raise InvalidArgument(
                f"the read point is neither of topic {topic.name!r} nor of a replaced one that is still kept",
                hint=history_hint(topic.name, topic.config),
            )
        topic = topic.pinned(point.topic_id)
    if Gap.EMPTIED in gaps and point.emptied_at != last_emptied(topic.row):
        return PastTable(topic, gap=Gap.EMPTIED)
    if _OFFSET_GAPS.isdisjoint(gaps):
        return PastTable(topic)
    return _locate_positions(topic, point.places, None if topic.key else point.removed, gaps)


def _locate_version[TopicHandle: TableSource](topic: TopicHandle, number: int) -> PastTable[TopicHandle]:
    version = next((candidate for candidate in topic._log.versions(1, number) if candidate.version == number), None)
    if version is None:
        latest_numbers = [version.version for version in topic._log.versions(1, ANY_VERSION)]
        if latest_numbers and number < latest_numbers[0]:
            return PastTable(topic, gap=Gap.FORGOTTEN)
        advice = f"its latest is {latest_numbers[0]}" if latest_numbers else "listing its versions records the first"
        raise InvalidArgument(f"topic {topic.name!r} has no version {number}; {advice}", topic=topic.name)
    if not version.readable:
        is_retained = version.topic_id == topic.id or find_replaced(topic, "id", version.topic_id)
        return PastTable(topic, gap=Gap.UNREADABLE if is_retained else Gap.NOT_RETAINED)
    return _locate_readable_version(topic, version)


def _locate_readable_version[TopicHandle: TableSource](topic: TopicHandle, version: Version) -> PastTable[TopicHandle]:
    """Finds a version in the topic that recorded it, or in a revert's copy of that topic.

    The current topic is tried first, then the version's own topic, then the replaced topics.
    """
    with contextlib.suppress(TopicDeleted):
        if end_positions := version_in_copy(topic.row, version):
            return _locate_positions(topic, end_positions, None, INCOMPLETE)
        source = topic if version.topic_id == topic.id else topic.pinned(version.topic_id)
        return _locate_positions(source, version.places, None, INCOMPLETE)
    with contextlib.suppress(TopicDeleted):
        for source in map(topic.pinned, find_replaced(topic, "original", version.topic_id)):
            if end_positions := version_in_copy(source.row, version):
                return _locate_positions(source, end_positions, None, INCOMPLETE)
    return PastTable(topic, gap=Gap.UNREADABLE)


def _locate_time[TopicHandle: TableSource](
    topic: TopicHandle, time_us: int, gaps: Collection[Gap]
) -> PastTable[TopicHandle]:
    if (source := _topic_at(topic, time_us)) is None:
        return PastTable(topic, gap=Gap.NOT_RETAINED)
    if Gap.NOT_CREATED in gaps and source is not topic:
        tenure = source.row.tenure
        # Report a gap instead of an empty result, because an overwrite from that result would erase the table.
        if tenure.current_during and not tenure.was_current(time_us):
            return PastTable(topic, gap=Gap.NOT_CREATED)
    if Gap.ROLLED_BACK in gaps:
        rollback_loss = rollbacks.loss_at(source.row, topic.name, time_us, source._log.failovers())
        if rollback_loss is not None:
            return PastTable(source, gap=Gap.ROLLED_BACK, loss=rollback_loss)
    if _OFFSET_GAPS.isdisjoint(gaps):
        return PastTable(source)
    try:
        end_offsets = end_offsets_as_of(source, time_us, with_base=True, skip=Gap.TRIMMED not in gaps)
    except DataLoss as loss:
        return PastTable(source, gap=Gap.TRIMMED, loss=loss)
    return _locate_end_offsets(source, source.offsets(), dict(enumerate(end_offsets)), gaps)


def _topic_at[TopicHandle: TableSource](topic: TopicHandle, time_us: int) -> TopicHandle | None:
    """Returns the topic that had the table's name at a time, or None if that is no longer retained."""
    if time_us >= topic.row.tenure.swapped_at or topic.row.tenure.was_current(time_us):
        return topic
    for topic_id in find_replaced(topic, "time", time_us):
        with contextlib.suppress(TopicDeleted):
            return topic if topic_id == topic.id else topic.pinned(topic_id)
    return None


def find_replaced(topic: TableSource, by: ReplacedBy, value: str | int) -> list[str]:
    """See `TopicLog.find_replaced`."""
    return topic._log.find_replaced(by, value)


def _locate_user_offsets[TopicHandle: TableSource](
    topic: TopicHandle, position: Mapping[Any, int]
) -> PastTable[TopicHandle]:
    """Finds the table's state at end offsets that a user gave.

    If no record before those offsets remains, the result is a gap and not an empty table, because the user may have
    saved the offsets before the records were removed.
    """
    explicit_ends = {
        int(partition): offset for partition, offset in position.items() if offset >= 0 and str(partition).isdigit()
    }
    if any(explicit_ends.values()) and topic.row.tenure.last_replaced_at:
        _check_offsets_are_own(topic, explicit_ends)
    end_offsets = topic.resolve(position, end=True)
    offsets = topic.offsets()
    start_offsets = [
        history.emptied_at(topic.row, bounds.partition) if topic.row.has_bases else bounds.start for bounds in offsets
    ]
    earlier_records_are_gone = any(explicit_ends.values()) and all(
        offset <= start_offsets[partition] for partition, offset in explicit_ends.items()
    )
    if earlier_records_are_gone:
        return PastTable(topic, gap=Gap.TRIMMED)
    return _locate_end_offsets(topic, offsets, end_offsets | explicit_ends, INCOMPLETE)


def _check_offsets_are_own(topic: TableSource, end_offsets: Mapping[int, int]) -> None:
    """Raises InvalidArgument if `end_offsets` match a version of a replaced topic, but none of the current topic.

    Otherwise it logs a warning, because plain offsets do not show which topic they came from.
    """
    matches = [
        version
        for version in topic._log.versions(None, ANY_VERSION)
        if end_offsets.items() <= {partition: end for partition, (end, _) in enumerate(version.places)}.items()
    ]
    event = f"topic {topic.name!r} was corrected or replaced at {format_iso(topic.row.tenure.last_replaced_at)}"
    if matches and all(version.topic_id != topic.id for version in matches):
        raise InvalidArgument(
            f"{event}, and these are the end offsets of its earlier version {matches[0].version}; they now mean other "
            "rows, so restore to that version, or to a time or read point",
            topic=topic.name,
            version=matches[0].version,
        )
    _log.warning("%s, so offsets from before then give other rows; a version or a read point names its topic", event)
