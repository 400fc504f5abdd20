"""Reads what the catalog knows of a table's past: its versions, and where it ended at a time."""

import collections
import contextlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import cast

from jjq.access.read_point import last_emptied
from jjq.access.topic_state import TopicState
from jjq.base.clock import format_iso
from jjq.catalog import versions
from jjq.catalog.commit_times import has_commit_times, seeks_by_commit, thinned_until
from jjq.catalog.removal_times import last_removal
from jjq.engine.swaps import replaced_lookup
from jjq.errors import DamagedSegment, DataLoss, StoreError, StoreReadOnly, TopicDeleted
from jjq.history.versions import Version
from jjq.model import PartitionOffsets, PastState, TopicRow, visible_name
from jjq.scans.backdated import count_older_rows
from jjq.scans.history import check_replaced, initial_start_offsets, name_was_taken
from jjq.scans.past import find_gap
from jjq.scans.source import TableSource
from jjq.start import At
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format

# Takes a version's state and its time, and returns whether all of its records can still be read.
type CompletenessTest = Callable[[versions.VersionState, int], bool]


def state_before(context: Context, topic: TopicState, ts_us: int) -> PastState:
    """Returns a topic's end offsets at `ts_us`, and the limits of its history; see `TopicLog.past_state`.

    Without commit times, the current end offsets are returned. The last removal and the thinning of commit times are
    fetched after the offsets, so that they cover any concurrent maintenance.
    """
    topic.refresh()
    reader = context.reader(topic.id, topic.name)
    partitions = range(topic.partitions)
    thinned_until_us = None
    if by_commit := has_commit_times(topic.row.settings):
        reader.await_time(partitions, ts_us)
    end_offsets = [offsets.end for offsets in reader.source.offsets(partitions)]
    if by_commit:
        seek_offsets = reader.seek_times(partitions, ts_us, as_of=True)
        end_offsets = [
            end if first is None else min(first, end) for first, end in zip(seek_offsets, end_offsets, strict=True)
        ]
        thinned_until_us = (
            None if seeks_by_commit(topic.row.settings) else thinned_until(context.catalog.driver, topic.id)
        )
    return PastState(end_offsets, last_removal(context.catalog.driver, topic.id), thinned_until_us)


def check_end(context: Context, topic: TopicState, ts_us: int) -> None:
    """Raises DataLoss if a range that ends at this time is empty because the topic was replaced since.

    Records that a correction copied have their original timestamps, and can still be selected by them.
    """
    if not name_was_taken(topic, ts_us):
        return
    reader = context.reader(topic.id, topic.name)
    partitions = range(topic.partitions)
    seeks = list(zip(reader.source.offsets(partitions), reader.seek_times(partitions, ts_us), strict=True))
    has_earlier_records = any(offsets.start != (offsets.end if end is None else end) for offsets, end in seeks)
    if has_earlier_records:
        return
    start_offsets = {offsets.partition: offsets.start for offsets, _ in seeks}
    if topic.row.succession.backdated and count_older_rows(cast(TableSource, topic), format_iso(ts_us), start_offsets):
        return
    check_replaced(topic, [At(ts_us)])


def list_versions(context: Context, topic: TopicRow, count: int | None, newest_version: int | None) -> list[Version]:
    """Returns a table's versions, and marks those that can still be read. See `TopicLog.versions`."""
    if newest_version is None:
        record_current_version(context, topic)  # the caller warns of a failure
    rows = versions.find(context.catalog.driver, topic.table_id, count, newest_version)
    holders = _find_holders(context, topic, {row.state.topic_id for row in rows})
    topics_by_id = {holder.id: holder for holders_of_id in holders.values() for holder in holders_of_id}
    completeness = _completeness_tests(context, topics_by_id)

    def is_readable(state: versions.VersionState, recorded_at: int) -> bool:
        possible_states = (_state_in(holder, state, recorded_at) for holder in holders[state.topic_id])
        states = list(filter(None, possible_states))
        return bool(states) and all(completeness[own_state.topic_id](own_state, recorded_at) for own_state in states)

    return [
        Version(
            number,
            recorded_at,
            *summary,
            is_readable(state, recorded_at),
            state.topic_id,
            state.end_positions,
            state.starts,
        )
        for number, recorded_at, summary, state, _ in rows
    ]


def _find_holders(context: Context, topic: TopicRow, topic_ids: Collection[str]) -> dict[str, list[TopicRow]]:
    """Returns the topics from which a read may take the versions of each of `topic_ids`.

    Those are the topic itself and a current copy of it. If the topic is gone, its replaced copies count too.
    """
    other_ids = set(topic_ids) - {topic.id}
    if not other_ids:
        return {topic.id: [topic]}
    holders: dict[str, list[TopicRow]] = {topic_id: [] for topic_id in topic_ids}
    current_topics = {row.id: row for row in (context.catalog.topic(visible_name(topic.name)), topic) if row}
    for row in (*replaced_lookup.find_by_ids(context, other_ids - current_topics.keys()), *current_topics.values()):
        if row.id in holders:
            holders[row.id].append(row)
    gone_ids = {topic_id for topic_id in topic_ids if not holders[topic_id]}
    for copy in current_topics.values():
        for original_id in _original_ids(copy) & holders.keys():
            holders[original_id].append(copy)
    for copy in replaced_lookup.list_newest_first(context, topic) if gone_ids else ():
        for original_id in _original_ids(copy) & gone_ids:
            holders[original_id].append(copy)
    return holders


def _original_ids(copy: TopicRow) -> set[str]:
    return {original.id for original in copy.revert.copy_of}


def _state_in(topic: TopicRow, state: versions.VersionState, recorded_at: int) -> versions.VersionState | None:
    """Translates a version's state into the offsets of `topic`.

    Returns None unless the version belongs to `topic`, or a revert has copied its records there.
    """
    if state.topic_id == topic.id:
        return state
    reverted_topic = topic.revert.reverted_topic(state.topic_id)
    if reverted_topic is None or recorded_at < reverted_topic.emptied_at:
        return None
    positions = reverted_topic.positions_in_copy(state.end_positions, state.starts)
    if positions is None:
        return None
    end_offsets = [end for end, _ in positions]
    lineages = [lineage for _, lineage in positions]
    return state._replace(
        topic_id=topic.id, starts=sum(initial_start_offsets(topic)), ends=end_offsets, lineages=lineages
    )


def record_current_version(
    context: Context, topic: TopicRow, *, for_feed: bool = False, end_offsets: Mapping[int, int] | None = None
) -> bool:
    """Records a table version for the pushes that have none yet. Returns False if the store cannot record it.

    With `end_offsets`, the version covers only the pushes before those offsets.
    """
    try:
        # A concurrent caller may record an older state first. One retry is enough: a caller that wins again has read
        # the table after this call began.
        with keeping_format():
            if not _try_record_version(context, topic, for_feed, end_offsets or {}):
                _try_record_version(context, topic, for_feed, end_offsets or {})
    except StoreReadOnly, StoreError, TopicDeleted, DamagedSegment:
        return False
    return True


def _try_record_version(context: Context, topic: TopicRow, for_feed: bool, end_offsets: Mapping[int, int]) -> bool:
    """Records a table version for the pushes and trims since the last version.

    The version ends at `end_offsets` if they lie between the last version and the end of the log. Returns False if a
    concurrent caller recorded a version first.
    """
    context.check_open(write=True)
    catalog = context.catalog
    last_version = versions.find_latest(catalog.driver, topic.table_id)
    row = catalog.topic(visible_name(topic.name))
    if row is None or row.table_id != topic.table_id:
        return True
    offsets = context.reader(row.id, row.name).source.offsets(range(row.partitions))
    state = versions.VersionState.of(row, offsets)
    time = None
    if (
        last_version is not None
        and last_version.state.topic_id == row.id == topic.id
        and len(end_offsets) == len(last_version.state.ends) == len(offsets)
        and all(
            max(bounds.start, last_version.state.ends[p]) <= end_offsets[p] <= bounds.end
            for p, bounds in enumerate(offsets)
        )
    ):
        state = state._replace(ends=[end_offsets[bounds.partition] for bounds in offsets])
        time = _time_before(
            context, row, {p: end_offsets[p] for p, bounds in enumerate(offsets) if end_offsets[p] < bounds.end}
        )
    if last_version is not None and last_version.state.includes(state):
        if last_version.is_for_feed and not for_feed:  # the caller may restore it later
            values = {"origin": topic.table_id, "number": last_version.number}
            catalog.retry(lambda: catalog.driver.run("keep_version_listed", durable=True, **values))
        return True

    def record() -> bool:
        with context.storage.topics.lock_versions(row.id), catalog.driver.write(durable=True) as tx:
            return versions.record_observed_state(
                tx, row, last_version, state, context.now_us(), for_feed=for_feed, time=time
            )

    return catalog.retry(record)


def _time_before(context: Context, topic: TopicRow, offsets: dict[int, int]) -> int | None:
    """The last time at which none of these records had been pushed, if that is known."""
    if offsets and has_commit_times(topic.settings):
        with contextlib.suppress(DataLoss):
            return min(time for _, time in context.reader(topic.id, topic.name).with_timestamps(offsets).values()) - 1
    return None


def _completeness_tests(context: Context, topics_by_id: Mapping[str, TopicRow]) -> dict[str, CompletenessTest]:
    """Returns a test for each topic, by ID. Replaced topics add no query and no file operation."""
    if not topics_by_id:
        return {}
    driver = context.catalog.driver
    topic_ids = json.dumps(list(topics_by_id))
    offsets_by_topic = _read_offsets(context, topics_by_id)
    first_lost_offsets = collections.defaultdict[str, dict[int, int]](dict)
    for topic_id, partition, offset in driver.rows("first_lost_offsets", topic_ids=topic_ids):
        first_lost_offsets[topic_id][partition] = offset
    lineage_starts = collections.defaultdict(list)
    if any(bounds.lineage for offsets in offsets_by_topic.values() for bounds in offsets):
        for topic_id, *lineage_start in driver.rows("lineage_starts_of_topics", topic_ids=topic_ids):
            lineage_starts[topic_id].append(lineage_start)
    tests: dict[str, CompletenessTest] = dict.fromkeys(topics_by_id, lambda *_: False)
    for topic_id, offsets in offsets_by_topic.items():
        tests[topic_id] = _completeness_test(
            topics_by_id[topic_id], offsets, first_lost_offsets[topic_id], lineage_starts[topic_id]
        )
    return tests


def _read_offsets(context: Context, topics_by_id: Mapping[str, TopicRow]) -> dict[str, list[PartitionOffsets]]:
    """Returns the offsets of each topic that is neither deleted nor damaged.

    The catalog has the end offsets of a topic without active segments, and a swap closes those.
    """
    offsets_by_topic = dict[str, list[PartitionOffsets]]()
    active_ids = set()
    rows = context.catalog.driver.rows("partitions_of_topics", topic_ids=json.dumps(list(topics_by_id)))
    for topic_id, active_segment, *bounds in rows:
        offsets_by_topic.setdefault(topic_id, []).append(PartitionOffsets(*bounds))
        if active_segment is not None:
            active_ids.add(topic_id)
    for topic_id in active_ids:
        partitions = range(len(offsets_by_topic.pop(topic_id)))
        with contextlib.suppress(TopicDeleted, DamagedSegment):
            offsets_by_topic[topic_id] = context.reader(topic_id, topics_by_id[topic_id].name).source.offsets(
                partitions
            )
    return offsets_by_topic


def _completeness_test(
    topic: TopicRow,
    offsets: Sequence[PartitionOffsets],
    first_lost_offsets: Mapping[int, int],
    lineage_starts: Sequence[Sequence[int]],
) -> CompletenessTest:
    """`lineage_starts` has the partition, number and first offset of each lineage. The test does no I/O."""
    intact_offsets = [replace(bounds, end=first_lost_offsets.get(bounds.partition, bounds.end)) for bounds in offsets]
    lineages = collections.defaultdict(list)
    for partition, number, start in lineage_starts:
        lineages[partition].append((number, start))

    def find_reused_offset(partition: int, end: int, lineage: int) -> int | None:
        return min((start for number, start in lineages[partition] if number > lineage and start < end), default=None)

    def is_complete(state: versions.VersionState, recorded_at: int) -> bool:
        # Compare times, because emptying a topic moves no offset if all of its rows were in the base snapshot.
        if recorded_at < last_emptied(topic) and any(state.ends):
            return False
        return find_gap(topic, intact_offsets, state.end_positions, state.starts, find_reused_offset)[1] is None

    return is_complete
