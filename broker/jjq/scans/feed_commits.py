"""The commits of a change feed: its ranges of versions and of time, and the version and time of each change.

A change belongs to the first version that has its record. Pushes get a version before a feed names it, so a version
never gains changes afterwards.
"""

from __future__ import annotations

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
from jjq.base.clock import iso
from jjq.columns import compute as pc
from jjq.columns.schema import TIMESTAMP
from jjq.errors import DamagedSegment, DataLoss, Hint, InvalidArgument
from jjq.history.versions import ANY_VERSION, TOOK_NAME_AT, FeedPage, FeedVersion
from jjq.scans import history, latest
from jjq.scans.feed_removals import Seen, warn_of_removals
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess, TableSource
from jjq.start import At, parse_for

COMMIT_VERSION = "_commit_version"
COMMIT_TIMESTAMP = "_commit_timestamp"
COMMIT_TYPES = {COMMIT_VERSION: pa.int64(), COMMIT_TIMESTAMP: TIMESTAMP}
COMMIT_SOURCES = ("_partition", "_offset", "_timestamp")  # the metadata from which those columns are computed
MAX_PAGE = 1024
_log = logging.getLogger("jjq.topic")
_SKIP = Hint(
    "to read the remaining changes, pass on_data_loss='skip'",
    http="to read the remaining changes, add on_data_loss=skip",
    spark="to read the remaining changes, set failOnDataLoss to false",
)


def _pages(topic: TableSource, after: Mapping[int, int], *, with_times: bool = False) -> Iterator[FeedPage]:
    """The versions from these offsets on. Most callers need few, so the pages grow."""
    count = 16
    page = topic._log.feed_versions(dict(after), count, with_times=with_times)
    yield page
    while len(page.later) == count:
        count = min(4 * count, MAX_PAGE)
        yield (page := topic._log.feed_versions(page.later[-1].number, count, with_times=with_times))


def versions_after(topic: TableSource, offsets: Mapping[int, int]) -> Iterator[FeedVersion]:
    """The versions that have records from these offsets on, oldest first. An older broker gives none."""
    if topic._log.has_feed_versions():
        yield from (version for page in _pages(topic, offsets) for version in page.later)


def whole_version_ends(topic: TableSource, ends: Mapping[int, int]) -> dict[int, int]:
    """The ends of the first version that has all records before `ends`. It records one if necessary."""
    before = topic._log.feed_versions(ANY_VERSION, 0, record=True).before
    if before is not None and any(end < before.end(p) for p, end in ends.items()):
        before = topic._log.feed_versions(dict(ends), 0).before
    if before is not None and before.includes(ends):
        return dict(ends)
    found = next((version for version in versions_after(topic, ends) if version.includes(ends)), None)
    if found is None:
        raise _without_version(topic)
    return {at.partition: min(found.end(at.partition), at.end) for at in topic.offsets() if at.partition in ends}


def end_version_at(topic: TableSource, ends: Mapping[int, int]) -> None:
    """Gives the pushes before the ends of a past state a version of their own, unless they already have one."""
    topic._log.feed_versions(dict(ends), 0, record=True)


def with_closed_end(scan: Scan, *, is_point: bool, shows_versions: bool, by_version: bool) -> Scan:
    """Fixes the end of a feed with commit columns, and ends a version there, so that a job can continue at the next.

    If the end is inside a recorded version, it refuses a read that started at a version, and warns of any other.
    """
    topic = scan.topic
    now = topic._source.now_us()
    asked = set(parse_for(scan.end, topic.partitions, "end", now).values())
    position = scan.end
    resolve = functools.partial(resolve_skipping_loss, topic) if scan.skip else topic.resolve
    try:
        position = resolve_times(topic, position, end=True)
    except DamagedSegment:
        if not scan.skip:
            raise
    ends = resolve(position, end=True, partitions=range(topic.partitions))
    limits = {partition: end for partition, (end, _) in scan.ends.items()}
    ends = {partition: min(end, limits.get(partition, end)) for partition, end in ends.items()}
    time = None
    if not isinstance(scan.end, Mapping):
        time = next((at.us for at in asked if isinstance(at, At)), None)
    if time is not None and time > now and time > topic._source.now_us():  # resolving waits for a near time
        ends = whole_version_ends(topic, ends)
    elif is_point or time is not None:  # other offsets need not be a state that the table has had
        end_version_at(topic, ends)
    offsets = [at for at in topic.offsets() if at.partition in (scan.partitions or ends)]
    retained_ends = {}
    for bounds in offsets:
        has_expired = bounds.start > 0 and ends[bounds.partition] <= bounds.start
        if not has_expired:
            retained_ends[bounds.partition] = ends[bounds.partition]
    if shows_versions and any(retained_ends.values()):
        _check_undivided(topic, retained_ends, by_version)
    lineages = {bounds.partition: bounds.lineage for bounds in offsets}
    lineages |= {partition: lineage for partition, (_, lineage) in scan.ends.items()}
    return replace(scan, ends={partition: (ends[partition], lineage) for partition, lineage in lineages.items()})


def _check_undivided(topic: TableSource, ends: Mapping[int, int], by_version: bool) -> None:
    before, later, _ = topic._log.feed_versions(ends, 1)
    if before is not None and before.includes(ends):
        return
    if not later and whole_version_ends(topic, ends) == ends:
        return
    number = (later or topic._log.feed_versions(ends, 1).later)[0].number
    problem = (
        f"the feed of topic {topic.name!r} ends inside version {number}, so a read from the next version would miss "
        "changes; end at a version instead, or start each read at the time or position where the last one ended"
    )
    if by_version:
        raise InvalidArgument(problem, topic=topic.name, version=number)
    _log.warning("%s", problem)


def _without_version(topic: TableSource) -> InvalidArgument:
    return InvalidArgument(
        f"the latest pushes to topic {topic.name!r} have no version yet, and this store cannot record one; open it for "
        "writing, or end the feed at a version",
        topic=topic.name,
    )


def resolve_times(topic: TableSource, position: Any, *, end: bool) -> Any:
    """Replaces each time in a feed's start or end by the offset up to which changes had become visible before it."""
    parsed = parse_for(position, topic.partitions, "end" if end else "start", topic._source.now_us())
    times = {at.us for at in parsed.values() if isinstance(at, At)}
    if not times:
        return position
    if not topic._log.has_feed_versions():
        if topic.config.timestamps == "producer" or not topic.key:
            history.warn_of_late_changes(topic, "is on a broker that selects changes by their records' timestamps")
        return position
    found = {time: topic._log.visible_ends(time) for time in times}
    inexact = [time for time, (_, is_exact) in found.items() if not is_exact]
    if inexact and not end:
        history.warn_of_late_changes(
            topic, f"has only its records' timestamps for the changes around {iso(inexact[0])}"
        )
    # As in a read by timestamps, a time before the remaining records of a log means its start.
    starts = {
        at.partition: history.emptied_at(topic.row, at.partition) if topic.key else at.start for at in topic.offsets()
    }
    offsets = {}
    for partition, asked in parsed.items():
        if isinstance(asked, At):
            visible_ends, _ = found[asked.us]
            offsets[partition] = max(visible_ends[partition], starts[partition])
    return {**position, **offsets} if isinstance(position, Mapping) else offsets


def check_version_order(first: int | None, last: int | None) -> None:
    if (
        first is not None
        and last is not None
        and check_version(last, "the ending version") < check_version(first, "the starting version")
    ):
        raise InvalidArgument(f"the ending version, {last}, is before the starting version, {first}")


def starting_offsets(log: LogAccess, number: int) -> dict[int, int] | str:
    """Return where a version's changes begin. This also works for the next version, before it exists."""
    topic = log.topic
    number = check_version(number, "the starting version")
    newest = topic._log.feed_versions(ANY_VERSION, 0).before
    if newest is None or number > newest.number + 1:  # otherwise the end of the read decides where a version ends
        newest = topic._log.feed_versions(ANY_VERSION, 0, record=True).before
    if newest is None:
        raise _without_version(topic)
    if number > newest.number + 1:
        raise InvalidArgument(
            f"topic {topic.name!r} has no version {number} to start at; its latest is {newest.number}", topic=topic.name
        )
    before, later, _ = topic._log.feed_versions(number - 1, 1)
    current = topic.offsets()
    starts = {at.partition: at.start for at in current}
    if _may_be_another_tables(topic, before):
        log.lost(_not_kept(topic, f"version {number}", "was renamed into the place of another since then"))
        return "earliest"
    if not _continues(topic, before):
        log.lost(
            _not_kept(topic, f"version {number}", "was emptied, corrected or replaced since then, without deletes")
        )
        return "earliest"
    offsets = {p: before.end(p) if before else 0 for p in starts}
    is_known = _is_known(topic, number - 1, before, later)
    if not is_known or any(offsets[p] < start for p, start in starts.items()):
        log.lost(_not_kept(topic, f"version {number}", "no longer has the changes of that version"))
    elif before is not None:
        warn_of_removals(topic, current, offsets, Seen(time=before.time))
        if before.time < topic.row.swap.at:
            history.warn_of_later_name(topic)
        else:
            history.warn_of_reused_version(topic, number)
    return {p: max(offsets[p], start) for p, start in starts.items()}


def _may_be_another_tables(topic: TableSource, version: FeedVersion | None) -> bool:
    """Whether a reader may have saved a version's number from the table that had this topic's name before it."""
    return version is not None and version.time < topic.row.config.get(TOOK_NAME_AT, 0)


def _is_known(topic: TableSource, number: int, last: FeedVersion | None, later: Sequence[FeedVersion]) -> bool:
    """Whether a version ended where `last` does. Numbers that a repair or restored backup skipped may have had changes."""
    if not later or (last is not None and last.number == number):
        return True
    is_empty = last is None and (number <= 0 or history.is_first_load(topic))
    return later[0].is_exact and (later[0].number == number + 1 or is_empty)


def _continues(topic: TableSource, version: FeedVersion | None) -> bool:
    """Whether the records after a version are all the changes since."""
    since = max(topic.row.swap.last_replaced_at, last_emptied(topic.row))
    return not since or (history.is_first_load(topic) if version is None else version.time >= since)


def ending_offsets(log: LogAccess, number: int) -> dict[int, int]:
    """Where the changes of a version end. A version that does not exist yet means the latest."""
    topic = log.topic
    number = check_version(number, "the ending version")
    last, later, _ = topic._log.feed_versions(number, 1)
    if not later and (last is None or last.number < number):
        last, later, _ = topic._log.feed_versions(number, 1, record=True)
    if last is None and history.is_first_load(topic):
        return dict.fromkeys(range(topic.partitions), 0)
    if last is None or not _is_known(topic, number, last, later) or not _continues(topic, last):
        raise _not_kept(topic, f"version {number}", "no longer has the changes of that version", None)
    return {at.partition: min(last.end(at.partition), at.end) for at in topic.offsets()}


def _not_kept(topic: TableSource, what: str, reason: str, hint: Hint | None = _SKIP) -> DataLoss:
    starts = {at.partition: at.start for at in topic.offsets()}
    earliest = None
    previous = None
    for before, later, _ in _pages(topic, starts, with_times=True):
        previous = before
        for version in later:
            is_intact = previous.includes(starts) if previous else not any(starts.values())
            is_own = _continues(topic, previous) and not _may_be_another_tables(topic, previous)
            if not (is_intact and version.is_exact and is_own):
                earliest = None
            elif earliest is None:
                earliest = version.number
            previous = version
    if earliest is None:
        earliest = previous.number + 1 if previous else 0
    return DataLoss(
        f"the change feed of topic {topic.name!r} cannot give {what}, because the topic {reason}; for all remaining "
        f"rows, discard what was computed and start at 'earliest'. Version {earliest} is the first that it can give, "
        "without the rows from before it",
        hint=hint,
        topic=topic.name,
        partition=0,
        asked=0,
        earliest=starts[0],
        lost=0,
        earliest_version=earliest,
    )


class _Steps:
    """A value for each offset of a partition, which never falls."""

    def __init__(self) -> None:
        self._offsets = [0]
        self._values = [0]

    def add(self, offset: int, value: int) -> None:
        """Sets the value from an offset on. Offsets must be added in order."""
        self._offsets.append(offset)
        self._values.append(max(value, self._values[-1]))

    def at(self, offsets: pa.Array) -> pa.Array:
        numbers = latest.numbers_of(offsets)
        first, last = (bisect.bisect_right(self._offsets, numbers[index]) for index in (0, -1))
        ends = [*(bisect.bisect_left(numbers, offset) for offset in self._offsets[first:last]), len(numbers)]
        runs = {
            end: value for end, value in reversed(list(zip(ends, self._values[first - 1 : last], strict=True))) if end
        }
        values = pa.array(reversed(runs.values()), pa.int64())
        return pc.run_end_decode(pa.RunEndEncodedArray.from_arrays(pa.array(reversed(runs), pa.int64()), values))


class CommitColumns:
    """The version and time of the changes in some ranges of offsets. Raises DataLoss if a version was dropped."""

    def __init__(self, log: LogAccess, ranges: Mapping[int, tuple[int, int]]) -> None:
        self._log = log
        self._ranges = ranges
        topic = log.topic
        self._versions = dict[int, _Steps]()
        self._times = dict[int, _Steps]()
        self._is_stamped = topic.config.timestamps == "broker"
        if ranges and not self._load():
            topic._log.feed_versions(ANY_VERSION, 0, record=True)
            if not self._load():
                raise _without_version(topic)

    def _load(self) -> bool:
        """Returns whether the versions cover the ranges."""
        topic = self._log.topic
        reached = {p: start for p, (start, _) in self._ranges.items()}
        self._versions, self._times = ({p: _Steps() for p in reached} for _ in range(2))
        times = [(p, 0, history.visible_from(topic.row)) for p in reached]
        inexact = dict[int, int]()
        for page in _pages(topic, reached, with_times=True):
            times += page.commit_times
            for version in page.later:
                for p, (_, end) in self._ranges.items():
                    if reached[p] < min(end, version.end(p)):
                        self._versions[p].add(reached[p], version.number)
                        times += [] if self._is_stamped else [(p, reached[p], version.time)]
                        inexact |= {} if version.is_exact else {p: min(end, version.end(p))}
                        reached[p] = version.end(p)
            if all(reached[p] >= end for p, (_, end) in self._ranges.items()):
                break
        else:
            return False
        # The rows of a base are not the changes of their versions anyway.
        if inexact and any(inexact.get(at.partition, 0) > at.start for at in topic.offsets()):
            self._log.lost(_not_kept(topic, "the commits of its oldest changes", "has dropped their versions"))
        for partition, offset, time in sorted(entry for entry in times if entry[0] in reached):
            self._times[partition].add(offset, time)
        return True

    def add_to(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """`rows` must have the `COMMIT_SOURCES`, and each partition's rows together and in order."""
        runs = list(latest.partition_runs(rows))
        empty = pa.array([], pa.int64())
        versions, times = (
            pa.concat_arrays([empty, *(steps[p].at(own["_offset"]) for p, own in runs)])
            for steps in (self._versions, self._times)
        )
        if self._is_stamped:  # a push is stamped when it becomes visible, and a commit's rows earlier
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
