"""Where the history of a table begins, and the errors for a read that reaches further back."""

import functools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from jjq.access import rollbacks
from jjq.access.read_point import ReadPoint, last_emptied
from jjq.access.topic_state import TopicState
from jjq.base.checks import counted
from jjq.base.clock import format_iso
from jjq.errors import DataLoss, Hint, InvalidArgument
from jjq.history.topic_state import Emptying
from jjq.history.versions import UNKNOWN
from jjq.model import PartitionOffsets, TableSnapshot, TopicRow
from jjq.scans.source import TableSource
from jjq.start import At, Edge, parse_for

_log = logging.getLogger("jjq.topic")
_EVERY_CHANGE_ADVICE = (
    "to get every change since an earlier run, start at a jjq.ReadPoint, or use a Spark stream's checkpoint"
)


def emptied_at(row: TopicRow, partition: int) -> int:
    """The offset at which a partition's table started anew, or 0."""
    offsets = emptying.offsets if (emptying := row.state.emptied) else original_start_offsets(row)
    return int(offsets[partition]) if partition < len(offsets) else 0


def initial_start_offsets(row: TopicRow) -> Sequence[int]:
    """Returns the offsets at which a corrected or replaced topic began. They can be above 0 without any loss."""
    return continuation.starts if (continuation := row.continuation) else ()


def original_start_offsets(row: TopicRow) -> Sequence[int]:
    """Like `initial_start_offsets`, but a revert's copy counts the records that its original had lost as its own."""
    return row.state.original_starts or initial_start_offsets(row)


def has_had_records(row: TopicRow, end_offsets: Iterable[int]) -> bool:
    """Returns whether the topic had a record before these end offsets, even one that has been removed since."""
    return sum(end_offsets) > sum(original_start_offsets(row))


def numbered_from(row: TopicRow) -> Sequence[int]:
    """Returns the offsets at which a topic began before any correction. The result may be empty if all are 0."""
    continuation = row.continuation
    return continuation.numbered_from if continuation and is_correction(row) else original_start_offsets(row)


def is_correction(row: TopicRow) -> bool:
    """Whether a correction created the topic, so that it has the other records of the topic that it replaced."""
    continuation = row.continuation
    return continuation is not None and bool(continuation.first_removed)


def visible_from(row: TopicRow) -> int:
    """Returns the time before which no record of a topic was visible, even if it was written to a draft earlier."""
    tenure = row.tenure
    return tenure.history_from or (tenure.current_during[0][0] if tenure.current_during else tenure.swapped_at)


def _was_replaced(row: TopicRow) -> bool:
    """A pinned handle keeps its table's name, so only the topic's last period shows that it has been replaced."""
    tenure = row.tenure
    return bool(tenure.current_during) and tenure.current_during[-1][1] == tenure.swapped_at


def current_since(row: TopicRow) -> int:
    """Returns when a topic last got its visible name, even if it has been replaced since. It may be 0 for a creation."""
    return row.tenure.current_during[-1][0] if _was_replaced(row) else row.tenure.at


def took_over_at(row: TopicRow) -> int:
    """Returns when a topic last took the place of another, or 0. It stays the same when the topic is replaced in turn."""
    tenure = row.tenure
    if not _was_replaced(row):
        return tenure.last_replaced_at
    periods = list(tenure.current_during)
    start, _ = periods.pop()
    while periods and periods[-1][1] == start:  # a rename divides a period
        start, _ = periods.pop()
    return start if tenure.history_from or periods else 0


def table_start_offsets(offsets: Iterable[PartitionOffsets], snapshots: Iterable[TableSnapshot]) -> dict[int, int]:
    """The first offset of each partition's table, which is below that of its log if it has a base."""
    base_starts = {snapshot.partition: snapshot.start for snapshot in snapshots if snapshot.is_base}
    return {bounds.partition: base_starts.get(bounds.partition, bounds.start) for bounds in offsets}


def is_earliest(topic: TopicState, start: Any) -> Callable[[int], bool]:
    """Returns a function that tells whether `start` asks for all of a given partition."""
    positions = parse_for(start, topic.partitions)
    return lambda partition: positions.get(partition, Edge.EARLIEST) is Edge.EARLIEST


def check_bases(topic: TopicState, snapshots: Sequence[TableSnapshot], start: Any, end: Any) -> None:
    """Raises DataLoss if `start` or `end` is a time whose records a base snapshot has replaced.

    The caller must fetch `snapshots` after it has resolved the times to offsets.
    """
    _check_copied_base(topic, start, end)
    if base_snapshots := [snapshot for snapshot in snapshots if snapshot.is_base]:
        now = topic._source.now_us()
        for positions in (
            parse_for(start, topic.partitions, "start", now),
            parse_for(end, topic.partitions, "end", now),
        ):
            for base_snapshot in base_snapshots:
                if isinstance(time := positions.get(base_snapshot.partition), At) and time.us <= base_snapshot.max_ts:
                    raise before_base_error(topic, base_snapshot, base_snapshot.start)


def _check_copied_base(topic: TopicState, start: Any, end: Any) -> None:
    """Raises DataLoss if `start` or `end` is a time within a base snapshot that a revert by 0.17.0 copied as records."""
    base_until = topic.row.revert.base_until
    if not base_until:
        return
    now = topic._source.now_us()
    start_positions = parse_for(start, topic.partitions, "start", now)
    end_positions = parse_for(end, topic.partitions, "end", now)
    if any(
        isinstance(position, At) and position.us <= base_until
        for position in (*start_positions.values(), *end_positions.values())
    ):
        raise DataLoss(
            f"the history of topic {topic.name!r} does not reach back that far; use a time after {format_iso(base_until)}",
            topic=topic.name,
            partition=0,
            asked=0,
            earliest=0,
            lost=0,
        )


def name_was_taken(topic: TopicState, end_us: int) -> bool:
    """Whether another topic had the name just before a time. Producer timestamps do not refer to the store's history."""
    tenure = topic.row.tenure
    is_earlier = topic.config.timestamps == "broker" and end_us <= tenure.last_replaced_at
    return is_earlier and not tenure.may_have_been_current(end_us - 1)


def check_replaced(topic: TopicState, end_positions: Iterable[object]) -> None:
    """Raises DataLoss if one of the parsed end positions is a time at which another topic had this topic's name."""
    if any(isinstance(end, At) and name_was_taken(topic, end.us) for end in end_positions):
        raise DataLoss(
            f"topic {topic.name!r} was replaced at {format_iso(topic.row.tenure.last_replaced_at)}, and another topic had its name "
            f"at the requested time; use a later time, or read a version that `jjq topic versions {topic.name}` lists",
            topic=topic.name,
            partition=0,
            asked=0,
            earliest=0,
            lost=0,
        )


def check_rollbacks(topic: TableSource, positions: Iterable[object]) -> None:
    """Raises DataLoss if a parsed position is a time between a backup and its restore, or during a failover."""
    times = {position.us for position in positions if isinstance(position, At)}
    if not times:
        return
    failovers = topic._log.failovers()
    for time_us in sorted(times):
        loss = rollbacks.loss_at(topic.row, topic.name, time_us, failovers)
        if loss is not None:
            raise loss


def check_point_is_of_table(topic: TopicState, point: ReadPoint) -> None:
    """Raises InvalidArgument for a read point that is plainly of another table."""
    if point.topic_id not in (topic.id, topic.row.table_id) and point.topic != topic.name:
        raise InvalidArgument(f"the read point is of topic {point.topic!r}, not {topic.name!r}", topic=topic.name)


def _feed_loss(topic: TopicState, message: str, partition: int = 0) -> DataLoss:
    """Returns a DataLoss for a change feed. Its offsets are 0, because the missing changes have none in this topic."""
    return DataLoss(message, topic=topic.name, partition=partition, asked=0, earliest=0, lost=0)


def feed_gap_error(topic: TopicState, event: str, partition: int = 0) -> DataLoss:
    return _feed_loss(
        topic,
        f"topic {topic.name!r} {event}, and its change feed has no deletes for the removed rows; discard what was "
        "computed from the feed, and start at 'earliest'",
        partition,
    )


def replaced_topic_gone_error(topic: TopicState) -> DataLoss:
    return _feed_loss(
        topic,
        f"a replaced topic of {topic.name!r} was deleted while its change feed was read; discard what was computed, and "
        "start at 'earliest'. The setting `history` says how long replaced topics stay",
    )


def end_before_swap_error(topic: TopicState) -> DataLoss:
    """Returns the error for a feed that starts in the current topic, and ends in a replaced one."""
    return _feed_loss(
        topic,
        f"topic {topic.name!r} was corrected or replaced after the end of this feed, but 'earliest' and offsets mean "
        "the current topic; start at an earlier version, time or read point, or use a later end",
    )


def warn_of_late_changes(topic: TopicState, reason: str) -> None:
    _log.warning(
        "topic %r %s, so its feed can miss changes that arrived late; %s", topic.name, reason, _EVERY_CHANGE_ADVICE
    )


def warn_of_inexact_feed(topic: TopicState, start: Any) -> None:
    """Warns if a change feed from `start` may miss changes, because the topic was replaced or got its name later."""
    start_positions = parse_for(start, topic.partitions, "start", topic._source.now_us()).values()
    replaced_at = took_over_at(topic.row)
    named_at = current_since(topic.row) or topic.row.created_at
    if replaced_at and any(isinstance(position, int) and position > 0 for position in start_positions):
        _log.warning(
            "topic %r was corrected or replaced at %s, so offsets from before then give the wrong changes; %s",
            topic.name,
            format_iso(replaced_at),
            _EVERY_CHANGE_ADVICE,
        )
    # Another topic may have had this name before `named_at`; a deleted topic leaves no trace to check. Times before a
    # replacement are excluded, because `check_feed_start` reports them as data loss.
    if any(
        isinstance(position, At) and position.us < named_at and not (replaced_at and position.us <= replaced_at)
        for position in start_positions
    ):
        warn_of_later_name(topic, named_at)


def warn_of_later_name(topic: TopicState, named_at: int) -> None:
    _log.warning(
        "topic %r was created or got its name at %s, after the start of this feed. If another topic had that name, "
        "the feed lacks the change from its rows to these: discard what was computed, and start at 'earliest'; %s",
        topic.name,
        format_iso(named_at),
        _EVERY_CHANGE_ADVICE,
    )


def warn_of_reused_version(topic: TopicState, number: int) -> None:
    """Warns if a feed's starting version may have been saved from an earlier topic with the same name."""
    earlier_use = topic.row.state.earlier_use
    if earlier_use.name == topic.name and 0 < number <= earlier_use.next_version:
        _log.warning(
            "topic %r was created after another with that name, which also had a version %d. If this feed continues "
            "a read of that topic, discard what was computed, and start at 'earliest'; %s",
            topic.name,
            number - 1,
            _EVERY_CHANGE_ADVICE,
        )


def is_first_load(topic: TableSource, since: int | None = None) -> bool:
    """Returns whether the topic replaced only topics that never had a row, so its feed has all of the table's changes.

    If the time `since` is given, the table must not have been created or renamed after that time.
    """
    replaced_at = took_over_at(topic.row)
    if not replaced_at or last_emptied(topic.row):
        return False
    own_versions = topic._log.feed_versions(-1, 1).later_versions
    if not own_versions or not own_versions[0].number or own_versions[0].time < replaced_at:
        return False
    versions = topic._log.versions(None, own_versions[0].number)
    if since is not None and any(v.timestamp > since for v in versions if not v.version or v.operation == "rename"):
        return False
    is_complete = len(versions) == own_versions[0].number + 1 and all(
        version.operation != UNKNOWN for version in versions
    )
    # The list is newest first, so `versions[1:]` belong to the replaced topics. All their end offsets must be 0.
    return is_complete and not any(end for version in versions[1:] for end, _ in version.places)


def check_feed_start(topic: TableSource, start: Any, partitions: Iterable[int]) -> None:
    """Raises DataLoss if `start` is a time, and rows were removed after it without delete records."""
    start_positions = parse_for(start, topic.partitions, "start", topic._source.now_us())
    replaced_at = took_over_at(topic.row)
    check_rollbacks(topic, start_positions.values())
    early_times = [
        position.us for position in start_positions.values() if isinstance(position, At) and position.us <= replaced_at
    ]
    if replaced_at and early_times and not is_first_load(topic, min(early_times)):
        raise feed_gap_error(topic, f"was corrected or replaced at {format_iso(replaced_at)}")
    if (emptying := topic.row.state.emptied) is None:
        return
    for partition in partitions:
        offset = emptied_at(topic.row, partition)
        start_position = start_positions.get(partition)
        if not offset or not isinstance(start_position, At):
            continue
        emptying_time = emptying.at
        if start_position.us < emptying_time:
            raise DataLoss(
                f"topic {topic.name!r} was emptied at {format_iso(emptying_time)}, and its change feed lacks the removed rows; start "
                "at a later time, or at 'earliest'",
                topic=topic.name,
                partition=partition,
                asked=0,
                earliest=offset,
                lost=offset,
            )


def check_history(
    topic: TopicState,
    offsets: Iterable[PartitionOffsets],
    start: Any,
    end: Any,
    resolve_start: Callable[[], Mapping[int, int]],
) -> None:
    """Raises DataLoss if a read by key would miss keys whose records have expired.

    A partition is checked if the read starts at "earliest", or at a time that `resolve_start` maps to the first
    retained offset. Records that `Topic.empty` removed are no loss, unless the read ends before the emptying. `topic`
    must have been refreshed.
    """
    start_offsets = functools.cache(resolve_start)
    now = topic._source.now_us()
    start_positions = parse_for(start, topic.partitions, "start", now)
    end_positions = parse_for(end, topic.partitions, "end", now)
    row = topic.row
    emptying = row.state.emptied or Emptying(_reverted_topic_emptied_at(row), original_start_offsets(row))
    for bounds in offsets:
        start_position = start_positions.get(bounds.partition, Edge.EARLIEST)
        if not bounds.start or not (
            start_position is Edge.EARLIEST
            or (isinstance(start_position, At) and start_offsets()[bounds.partition] <= bounds.start)
        ):
            continue
        table_start = dict(enumerate(emptying.offsets)).get(bounds.partition, 0)
        end_position = end_positions.get(bounds.partition)
        ends_before_emptying = (isinstance(end_position, At) and end_position.us < emptying.at) or (
            isinstance(end_position, int) and end_position < table_start
        )
        if ends_before_emptying:
            table_start = 0
        if table_start < bounds.start and end_position != 0:
            raise missing_keys_error(topic, bounds.partition, table_start, bounds.start)


def _reverted_topic_emptied_at(row: TopicRow) -> int:
    """Returns when the topic that a revert has copied last lost its records by being emptied, or 0."""
    return max((topic.emptied_at for topic in row.revert.copy_of if topic.removed), default=0)


def missing_keys_error(
    topic: TopicState, partition: int, first_offset: int, intact_from: int, *, exact: bool = True
) -> DataLoss:
    """Returns the error for a partition that has lost the records from `first_offset` up to `intact_from`.

    Pass `exact=False` if only some of those records may be lost; the message then gives no count.
    """
    return DataLoss(
        f"partition {partition} of topic {topic.name!r} has lost "
        f"{counted(intact_from - first_offset, 'record') if exact else 'records'} before offset {intact_from}, so keys may be missing",
        hint=Hint(
            "to read the remaining keys, pass on_data_loss='skip'",
            cli="to read the remaining keys, add --on-data-loss skip",
            http="to read the remaining keys, add on_data_loss=skip",
            spark="to read the remaining keys, set failOnDataLoss to false",
        ),
        topic=topic.name,
        partition=partition,
        asked=first_offset,
        earliest=intact_from,
        lost=intact_from - first_offset,
    )


def before_base_error(topic: TopicState, base_snapshot: TableSnapshot, asked_offset: int) -> DataLoss:
    return DataLoss(
        f"the history of topic {topic.name!r} does not reach back that far: partition {base_snapshot.partition} has no earlier "
        f"state than that at offset {base_snapshot.end}, after {format_iso(base_snapshot.max_ts)}; use a later time or offset, "
        "or repeat a read of the current rows",
        topic=topic.name,
        partition=base_snapshot.partition,
        asked=asked_offset,
        earliest=base_snapshot.end,
        lost=max(0, base_snapshot.end - asked_offset),
    )
