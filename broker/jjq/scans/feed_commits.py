"""The commits of a change feed: its ranges of versions and of time, and the version and time of each change.

A change belongs to the first version that has its record. Pushes get a version before a feed names it, so a version
never gains changes afterwards.
"""

import bisect
import functools
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.data_loss import resolve_skipping_loss
from jjq.access.read_point import last_emptied
from jjq.base.checks import check_version
from jjq.base.clock import format_iso
from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.columns.schema import TIMESTAMP
from jjq.errors import DamagedSegment, DataLoss, Hint, InvalidArgument
from jjq.history.versions import ANY_VERSION, FeedPage, FeedVersion
from jjq.model import LogPosition, PartitionOffsets
from jjq.scans import history, latest
from jjq.scans.feed_removals import PreviousRead, warn_of_removals
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, parse_for

COMMIT_VERSION = "_commit_version"
COMMIT_TIMESTAMP = "_commit_timestamp"
COMMIT_TYPES = {COMMIT_VERSION: pa.int64(), COMMIT_TIMESTAMP: TIMESTAMP}
COMMIT_SOURCES = ("_partition", "_offset", "_timestamp")  # the metadata from which those columns are computed
MAX_PAGE = 1024
_log = logging.getLogger("jjq.topic")
SKIP_HINT = Hint(
    "to read the remaining changes, pass on_data_loss='skip'",
    cli="to read the remaining changes, add --on-data-loss skip",
    http="to read the remaining changes, add on_data_loss=skip",
    spark="to read the remaining changes, set failOnDataLoss to false",
)


def _version_pages(topic: TableSource, after: Mapping[int, int], *, with_times: bool = False) -> Iterator[FeedPage]:
    """The versions from these offsets on. Most callers need few, so the pages grow."""
    count = 16
    page = topic._log.feed_versions(dict(after), count, with_times=with_times)
    yield page
    while len(page.later_versions) == count:
        count = min(4 * count, MAX_PAGE)
        yield (page := topic._log.feed_versions(page.later_versions[-1].number, count, with_times=with_times))


def versions_after(topic: TableSource, offsets: Mapping[int, int]) -> Iterator[FeedVersion]:
    """The versions that have records from these offsets on, oldest first."""
    yield from (*page.later_versions for page in _version_pages(topic, offsets))


def round_up_to_version(topic: TableSource, end_offsets: Mapping[int, int]) -> dict[int, int]:
    """Returns the end offsets of the first version that includes all records before `end_offsets`.

    A new version is recorded if the latest pushes have none.
    """
    last_version = topic._log.feed_versions(ANY_VERSION, 0, record=True).previous_version
    if last_version is not None and any(end < last_version.end(p) for p, end in end_offsets.items()):
        last_version = topic._log.feed_versions(dict(end_offsets), 0).previous_version
    if last_version is not None and last_version.includes(end_offsets):
        return dict(end_offsets)
    covering_version = next(
        (version for version in versions_after(topic, end_offsets) if version.includes(end_offsets)), None
    )
    if covering_version is None:
        raise _no_version_error(topic)
    return {
        bounds.partition: min(covering_version.end(bounds.partition), bounds.end)
        for bounds in topic.offsets()
        if bounds.partition in end_offsets
    }


def end_version_at(topic: TableSource, end_offsets: Mapping[int, int]) -> None:
    """Gives the pushes before a past state's end offsets a version of their own, unless they already have one."""
    topic._log.feed_versions(dict(end_offsets), 0, record=True)


def with_closed_end(scan: Scan, *, is_point: bool, shows_versions: bool, by_version: bool) -> Scan:
    """Returns a change feed's scan with its end resolved to fixed offsets.

    If the end is a time or a read point (`is_point`), a version is recorded there, so that a job can continue at the
    next version. If the result `shows_versions` and ends inside an existing version, a read that started at a version
    (`by_version`) is refused, and any other read gets a warning.
    """
    topic = scan.topic
    now = topic._source.now_us()
    end_positions = set(parse_for(scan.end, topic.partitions, "end", now).values())
    position = scan.end
    resolve = functools.partial(resolve_skipping_loss, topic) if scan.skip else topic.resolve
    try:
        position = resolve_times(topic, position, end=True)
    except DamagedSegment:
        if not scan.skip:
            raise
    end_offsets = resolve(position, end=True, partitions=range(topic.partitions))
    limits = {partition: end for partition, (end, _) in scan.ends.items()}
    end_offsets = {partition: min(end, limits.get(partition, end)) for partition, end in end_offsets.items()}
    end_time = None
    if not isinstance(scan.end, Mapping):
        end_time = next((end.us for end in end_positions if isinstance(end, At)), None)
    # Read the clock again, because resolving a time in the near future waits until that time.
    if end_time is not None and end_time > now and end_time > topic._source.now_us():
        end_offsets = round_up_to_version(topic, end_offsets)
    elif is_point or end_time is not None:  # other offsets need not be a state that the table has had
        end_version_at(topic, end_offsets)
    offsets = [bounds for bounds in topic.offsets() if bounds.partition in (scan.partitions or end_offsets)]
    if shows_versions:
        check_ends_at_version(topic, offsets, end_offsets, by_version)
    lineages = {bounds.partition: bounds.lineage for bounds in offsets}
    lineages |= {partition: lineage for partition, (_, lineage) in scan.ends.items()}
    return replace(
        scan, ends={partition: LogPosition(end_offsets[partition], lineage) for partition, lineage in lineages.items()}
    )


def check_ends_at_version(
    topic: TableSource, offsets: Sequence[PartitionOffsets], all_end_offsets: Mapping[int, int], by_version: bool
) -> None:
    """Warns if a read ends inside a version. Raises InvalidArgument instead if the read started `by_version`.

    `offsets` are the topic's current offsets in the partitions that are read.
    """
    # An end among removed records is not known exactly. The version must only have no remaining record beyond it.
    end_offsets = {bounds.partition: max(all_end_offsets.get(bounds.partition, 0), bounds.start) for bounds in offsets}
    exact_ends = {bounds.partition: end for bounds in offsets if (end := end_offsets[bounds.partition]) > bounds.start}
    if not exact_ends:
        return
    last_version, later_versions, _ = topic._log.feed_versions(end_offsets, 1)
    if last_version is not None and last_version.includes(exact_ends):
        return
    if not later_versions and round_up_to_version(topic, end_offsets) == end_offsets:
        return
    number = (later_versions or topic._log.feed_versions(end_offsets, 1).later_versions)[0].number
    problem = (
        f"the feed of topic {topic.name!r} ends inside version {number}, so a read from the next version would miss "
        "changes; end at a version instead, or start each read at the time or position where the last one ended"
    )
    if by_version:
        raise InvalidArgument(problem, topic=topic.name, version=number)
    _log.warning("%s", problem)


def _no_version_error(topic: TableSource) -> InvalidArgument:
    return InvalidArgument(
        f"the latest pushes to topic {topic.name!r} have no version yet, and this store cannot record one; open it for "
        "writing, or end the feed at a version",
        topic=topic.name,
    )


def resolve_times(topic: TableSource, position: Any, *, end: bool) -> Any:
    """Returns a feed's start or end position with each time replaced by an offset.

    The offset is the end of the changes that had become visible before that time.
    """
    positions = parse_for(position, topic.partitions, "end" if end else "start", topic._source.now_us())
    times = {time.us for time in positions.values() if isinstance(time, At)}
    if not times:
        return position
    offsets_by_time = {time: offsets_at_time(topic, time, end=end) for time in times}
    offsets = {p: offsets_by_time[time.us][p] for p, time in positions.items() if isinstance(time, At)}
    return {**position, **offsets} if isinstance(position, Mapping) else offsets


def offsets_at_time(topic: TableSource, time_us: int, *, end: bool) -> dict[int, int]:
    """Returns each partition's end of the changes that had become visible before a time."""
    visible_ends, is_exact = topic._log.visible_ends(time_us)
    if not is_exact and not end:
        history.warn_of_late_changes(
            topic, f"has only its records' timestamps for the changes around {format_iso(time_us)}"
        )
    # As in a read by timestamps, a time before the remaining records of a log means its start.
    start_offsets = {
        bounds.partition: history.emptied_at(topic.row, bounds.partition) if topic.key else bounds.start
        for bounds in topic.offsets()
    }
    return {p: max(visible_end, start_offsets.get(p, 0)) for p, visible_end in enumerate(visible_ends)}


def check_version_order(first_version: int | None, last_version: int | None) -> None:
    if (
        first_version is not None
        and last_version is not None
        and check_version(last_version, "the ending version") < check_version(first_version, "the starting version")
    ):
        raise InvalidArgument(f"the ending version, {last_version}, is before the starting version, {first_version}")


def starting_offsets(log: LogAccess, number: int, *, warns_of_removals: bool = True) -> dict[int, int] | str:
    """Returns the offsets at which the changes of version `number` begin. It may be the next, unrecorded version.

    If those changes are gone and `log` skips data loss, returns "earliest" or the first remaining offsets.
    `warns_of_removals` is for feeds, whose readers expect a delete for each row that the table loses.
    """
    topic = log.topic
    number = check_version(number, "the starting version")
    newest_version = topic._log.feed_versions(ANY_VERSION, 0).previous_version
    # Record a version only if the start needs it; otherwise the end of the read decides where a version ends.
    if newest_version is None or number > newest_version.number + 1:
        newest_version = topic._log.feed_versions(ANY_VERSION, 0, record=True).previous_version
    if newest_version is None:
        raise _no_version_error(topic)
    if number > newest_version.number + 1:
        raise InvalidArgument(
            f"topic {topic.name!r} has no version {number} to start at; its latest is {newest_version.number}",
            topic=topic.name,
        )
    previous_version, later_versions, _ = topic._log.feed_versions(number - 1, 1)
    current_offsets = topic.offsets()
    start_offsets = {bounds.partition: bounds.start for bounds in current_offsets}
    if _may_be_another_tables(topic, previous_version):
        log.report_loss(
            changes_gone_error(topic, f"version {number}", "was renamed into the place of another since then")
        )
        return "earliest"
    if not _has_all_changes_since(topic, previous_version):
        log.report_loss(
            changes_gone_error(
                topic, f"version {number}", "was emptied, corrected or replaced since then, without deletes"
            )
        )
        return "earliest"
    offsets = {p: previous_version.end(p) if previous_version else 0 for p in start_offsets}
    is_known = is_end_known(topic, number - 1, previous_version, later_versions)
    if not is_known or any(offsets[p] < start for p, start in start_offsets.items()):
        log.report_loss(changes_gone_error(topic, f"version {number}", "no longer has the changes of that version"))
    elif previous_version is not None:
        if warns_of_removals:
            warn_of_removals(topic, current_offsets, offsets, PreviousRead(time=previous_version.time))
        if previous_version.time < (named_at := history.current_since(topic.row)):
            history.warn_of_later_name(topic, named_at)
        else:
            history.warn_of_reused_version(topic, number)
    return {p: max(offsets[p], start) for p, start in start_offsets.items()}


def _may_be_another_tables(topic: TableSource, version: FeedVersion | None) -> bool:
    """Whether a reader may have saved a version's number from the table that had this topic's name before it."""
    return version is not None and version.time < topic.row.state.took_name_at


def is_end_known(
    topic: TableSource, number: int, last_version: FeedVersion | None, later_versions: Sequence[FeedVersion]
) -> bool:
    """Whether version `number` is known to have ended where `last_version` does.

    Numbers that a repair or a restored backup skipped may have had changes.
    """
    if not later_versions or (last_version is not None and last_version.number == number):
        return True
    is_empty = last_version is None and (number <= 0 or history.is_first_load(topic))
    return later_versions[0].is_exact and (later_versions[0].number == number + 1 or is_empty)


def _has_all_changes_since(topic: TableSource, version: FeedVersion | None) -> bool:
    """Whether the records after a version are all the changes since."""
    reset_at = max(history.took_over_at(topic.row), last_emptied(topic.row))
    return not reset_at or (history.is_first_load(topic) if version is None else version.time >= reset_at)


def ending_offsets(log: LogAccess, number: int) -> dict[int, int]:
    """Returns the offsets at which version `number` ends. A number above the latest version selects the latest."""
    topic = log.topic
    number = check_version(number, "the ending version")
    version, later_versions, _ = topic._log.feed_versions(number, 1)
    if not later_versions and (version is None or version.number < number):
        version, later_versions, _ = topic._log.feed_versions(number, 1, record=True)
    if version is None and history.is_first_load(topic):
        return dict.fromkeys(range(topic.partitions), 0)
    replaced_at = history.took_over_at(topic.row)
    if version is None and replaced_at and not topic.key and later_versions and later_versions[0].is_exact:
        raise history.end_before_swap_error(topic)
    if (
        version is None
        or not is_end_known(topic, number, version, later_versions)
        or not _has_all_changes_since(topic, version)
    ):
        raise changes_gone_error(topic, f"version {number}", "no longer has the changes of that version", None)
    return {bounds.partition: min(version.end(bounds.partition), bounds.end) for bounds in topic.offsets()}


def _earliest_version(topic: TableSource, start_offsets: Mapping[int, int]) -> int:
    """Returns the first version from which the topic alone has all changes."""
    earliest_version = None
    previous_version = None
    for version_before_page, page_versions, _ in _version_pages(topic, start_offsets, with_times=True):
        previous_version = version_before_page
        for version in page_versions:
            is_intact = (
                previous_version.includes(start_offsets) if previous_version else not any(start_offsets.values())
            )
            is_own = _has_all_changes_since(topic, previous_version) and not _may_be_another_tables(
                topic, previous_version
            )
            if not (is_intact and version.is_exact and is_own):
                earliest_version = None
            elif earliest_version is None:
                earliest_version = version.number
            previous_version = version
    if earliest_version is not None:
        return earliest_version
    return previous_version.number + 1 if previous_version else 0


def changes_gone_error(
    topic: TableSource, subject: str, reason: str, hint: Hint | None = SKIP_HINT, earliest_version: int | None = None
) -> DataLoss:
    """Returns the error for changes that the feed no longer has. It names a version from which the feed works."""
    start_offsets = {bounds.partition: bounds.start for bounds in topic.offsets()}
    if earliest_version is None:
        earliest_version = _earliest_version(topic, start_offsets)
    return DataLoss(
        f"the change feed of topic {topic.name!r} cannot give {subject}, because the topic {reason}; for all remaining "
        f"rows, discard what was computed and start at 'earliest'. It can give the versions from {earliest_version} on, "
        "without the rows from before them",
        hint=hint,
        topic=topic.name,
        partition=0,
        asked=0,
        earliest=start_offsets[0],
        lost=0,
        earliest_version=earliest_version,
    )


class _StepFunction:
    """A value for each offset of a partition, which never falls."""

    def __init__(self) -> None:
        self._offsets = [0]
        self._values = [0]

    def add(self, offset: int, value: int) -> None:
        """Sets the value from an offset on. Offsets must be added in order."""
        self._offsets.append(offset)
        self._values.append(max(value, self._values[-1]))

    def values_at(self, offsets: pa.Array) -> pa.Array:
        """Returns the value at each of the `offsets`, which must be ascending and not empty."""
        numbers = numbers_of(offsets)
        first_step, last_step = (bisect.bisect_right(self._offsets, numbers[index]) for index in (0, -1))
        run_ends = [
            *(bisect.bisect_left(numbers, offset) for offset in self._offsets[first_step:last_step]),
            len(numbers),
        ]
        # Arrow forbids empty runs. Among runs with the same end only the first has rows, so insert in reverse order to
        # let that run win.
        runs = {
            end: value
            for end, value in reversed(list(zip(run_ends, self._values[first_step - 1 : last_step], strict=True)))
            if end
        }
        values = pa.array(reversed(runs.values()), pa.int64())
        return pc.run_end_decode(pa.RunEndEncodedArray.from_arrays(pa.array(reversed(runs), pa.int64()), values))


class CommitColumns:
    """The version and time of the changes in some ranges of offsets. Raises DataLoss if a version was dropped."""

    def __init__(self, log: LogAccess, ranges: Mapping[int, tuple[int, int]]) -> None:
        self._log = log
        self._ranges = ranges
        topic = log.topic
        self._versions = dict[int, _StepFunction]()
        self._times = dict[int, _StepFunction]()
        self._has_broker_timestamps = topic.config.timestamps == "broker"
        if ranges and not self._load_versions():
            topic._log.feed_versions(ANY_VERSION, 0, record=True)
            if not self._load_versions():
                raise _no_version_error(topic)

    def _load_versions(self) -> bool:
        """Loads the version and commit time of each offset. Returns whether the versions cover the ranges."""
        topic = self._log.topic
        next_offsets = {p: start for p, (start, _) in self._ranges.items()}
        self._versions, self._times = ({p: _StepFunction() for p in next_offsets} for _ in range(2))
        times = [(p, 0, history.visible_from(topic.row)) for p in next_offsets]
        inexact_ends = dict[int, int]()
        for page in _version_pages(topic, next_offsets, with_times=True):
            times += page.commit_times
            for version in page.later_versions:
                for p, (_, end) in self._ranges.items():
                    if next_offsets[p] < min(end, version.end(p)):
                        self._versions[p].add(next_offsets[p], version.number)
                        times += [] if self._has_broker_timestamps else [(p, next_offsets[p], version.time)]
                        inexact_ends |= {} if version.is_exact else {p: min(end, version.end(p))}
                        next_offsets[p] = version.end(p)
            if all(next_offsets[p] >= end for p, (_, end) in self._ranges.items()):
                break
        else:
            return False
        # Dropped versions matter only for records in the log, because a base snapshot holds rows, not changes.
        if inexact_ends and any(inexact_ends.get(bounds.partition, 0) > bounds.start for bounds in topic.offsets()):
            self._log.report_loss(
                changes_gone_error(topic, "the commits of its oldest changes", "has dropped their versions")
            )
        for partition, offset, time in sorted(commit for commit in times if commit[0] in next_offsets):
            self._times[partition].add(offset, time)
        return True

    def add_to(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Appends the commit columns to a batch.

        `rows` must have the `COMMIT_SOURCES`, and each partition's rows together and in order.
        """
        runs = list(latest.partition_runs(rows))
        empty_array = pa.array([], pa.int64())
        versions, times = (
            pa.concat_arrays([empty_array, *(steps[p].values_at(run["_offset"]) for p, run in runs)])
            for steps in (self._versions, self._times)
        )
        # A pushed record became visible at its own timestamp, and a staged record at its later commit time.
        if self._has_broker_timestamps:
            times = pc.max_element_wise(times, rows["_timestamp"].cast(pa.int64()))
        for name, column in ((COMMIT_VERSION, versions), (COMMIT_TIMESTAMP, times.cast(TIMESTAMP))):
            rows = rows if name in rows.schema.names else rows.append_column(name, column)  # a topic may have its own
        return rows


def check_commit_columns(topic: TableSource, names: Sequence[str]) -> None:
    """Raises InvalidArgument if the topic has its own column with the name of a requested commit column."""
    for field in topic.schema or ():
        if field.name.lower() in COMMIT_TYPES and field.name.lower() in names:
            raise InvalidArgument(
                f"topic {topic.name!r} has its own column {field.name}, so its change feed cannot add that; leave it "
                "out of the metadata, or replace the topic with one in which that column has another name",
                topic=topic.name,
            )
