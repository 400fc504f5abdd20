"""Flight actions for clients that plan their own reads, such as the Spark driver."""

from __future__ import annotations

from typing import Any

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, check_int, flag, short_repr
from jjq.columns.schema import MAX_COLUMNS
from jjq.errors import InvalidArgument
from jjq.model import Slice, segment_to_json
from jjq.server.flight.actions import MAX_RANGES, Call, action, listed, texts
from jjq.server.flight.subscribers import waiting
from jjq.server.operations.internals import internals

MAX_AWAITED = 4096  # partitions per request


def _packed(each: Slice, files: bool) -> list[Any]:
    """Encode `partition, start, end, lineage, bytes`, and the segment if it is archived, or sealed with `files`."""
    fields: list[Any] = [each.partition, each.start, each.end, each.lineage, each.bytes]
    if each.cold_url and each.segment is not None:
        # Clients before 0.4 cannot read a part of a pack. Without `cold_url`, they ask the broker for its rows.
        name = "pack_url" if "#" in str(each.segment.key) else "cold_url"
        fields.append(segment_to_json(each.segment) | {name: each.cold_url})
    elif files and each.segment is not None:
        fields.append(segment_to_json(each.segment) if each.segment.kind == "arrow" else None)
    return fields


@action
def plan(
    call: Call,
    topic_id: Any,
    partition: Any,
    start: Any,
    end: Any,
    lineage: Any = None,
    skip_lost: bool = False,
    files: bool = False,
) -> list[Any]:
    """Split a range into slices: `partition, start, end, lineage, bytes`, and with `files` the sealed segment."""
    slices = call.topic("read", topic_id).plan(partition, start, end, lineage, skip_lost=skip_lost)
    return [_packed(each, flag(files, "files")) for each in slices]


@action
def plan_all(call: Call, topic_id: Any, ranges: Any, files: bool = False) -> list[Any]:
    """Plan each `partition, start, lineage, end, lineage`. A range with lost or reassigned offsets gives null."""
    topic = call.topic("read", topic_id)
    found = topic.reader.plan_all(_ranges(topic, ranges, "start", "its lineage", "end", "its lineage"))
    return [None if slices is None else [_packed(each, flag(files, "files")) for each in slices] for slices in found]


@action
def within(call: Call, topic_id: Any, ranges: Any, since: Any, until: Any, files: bool = False) -> list[Any]:
    """Plan each `partition, start, end, lineage`, pruning slices with no timestamp in `[since, until)`."""
    topic = call.topic("read", topic_id)
    first = check_int(since, "since", -MAX_INT)
    last = check_int(until, "until", -MAX_INT)
    return [_packed(each, flag(files, "files")) for each in topic.reader.within(_planned(topic, ranges), first, last)]


@action
def bounds(call: Call, topic_id: Any, ranges: Any, columns: Any, batches: bool = True) -> list[Any]:
    """Return min/max statistics per sealed batch or file.

    Each entry is `partition, start, end`, then `[low, high, nulls, rows]` or null for each column.
    """
    topic = call.topic("read", topic_id)
    names = texts(columns, "columns")
    if len(names) > MAX_COLUMNS or len(set(names)) < len(names):
        raise InvalidArgument(f"columns must be at most {MAX_COLUMNS:,} distinct names")
    return [
        [partition, start, end, [None if each is None else list(each) for each in statistics]]
        for partition, start, end, statistics in internals(call.store).column_bounds(
            topic, _planned(topic, ranges), names, batches=flag(batches, "batches")
        )
    ]


def _ranges(topic: Topic, given: Any, *names: str) -> list[list[int]]:
    """Validate ranges. They must not overlap, so that the size of the topic bounds the response."""
    if len(listed(given, "ranges")) > MAX_RANGES:
        raise InvalidArgument(f"a request is limited to {MAX_RANGES:,} ranges")
    for each in given:
        if not isinstance(each, list) or len(each) != 1 + len(names):
            raise InvalidArgument(f"a range must be partition, {', '.join(names)}, not {short_repr(each)}")
    found = [[topic.check_partition(each[0]), *map(check_int, each[1:], names)] for each in given]
    ends: dict[int, int] = {}
    for each in found:
        partition = each[0]
        start = each[1]
        end = each[1 + names.index("end")]
        if start < ends.get(partition, 0):
            raise InvalidArgument(
                f"ranges must be ordered and must not overlap: [{start}, {end}) of partition {partition} follows a range "
                f"ending at {ends[partition]}; request it separately"
            )
        ends[partition] = max(start, end)
    return found


def _planned(topic: Topic, ranges: Any) -> list[Slice]:
    """Plan each range. A range with lost records stays unsplit, so that its reader reports the loss."""
    wanted = [each for each in _ranges(topic, ranges, "start", "end", "lineage") if each[1] < each[2]]
    planned = topic.reader.plan_all([(p, start, lineage, end, lineage) for p, start, end, lineage in wanted])
    found: list[Slice] = []
    for (partition, start, end, lineage), slices in zip(wanted, planned, strict=True):
        found += slices or [Slice(topic.id, topic.name, partition, start, end, lineage, 0)]
    return found


@action
def check_lineage(call: Call, topic_id: Any, partition: Any, offset: Any, lineage: Any) -> int | None:
    """Return the start of the lineage that replaced an offset, or null if the offset is still valid."""
    topic = call.topic("topic.describe", topic_id)
    partition = topic.check_partition(partition)
    return topic.reader.check_lineage(partition, check_int(offset, "offset"), check_int(lineage, "lineage"))


@action
def offset_for_timestamp(call: Call, topic_id: Any, ts_us: Any, partition: Any = None) -> list[Any]:
    """Return the first offset at or after `ts_us` in one partition, or in each."""
    topic = call.topic("topic.describe", topic_id)
    if partition is None:
        return list(topic.offset_for_timestamp(ts_us).items())
    partition = topic.check_partition(partition)
    return [[partition, topic.reader.seek_time(partition, check_int(ts_us, "a timestamp in microseconds", -MAX_INT))]]


@action
def past_state(call: Call, topic_id: Any, ts_us: Any, pinned: bool = False) -> dict[str, Any]:
    """Return the `ends` of the partitions just before `ts_us`, with the times `removed_at` and `thinned_until`."""
    topic = call.topic("topic.describe", topic_id, pinned=pinned)
    return topic.past_state(check_int(ts_us, "ts_us", -MAX_INT))._asdict()


@action
def await_records(call: Call, ends: Any, timeout: Any = 0) -> bool:
    """Wait until the end of any `topic_id, partition, end` changes."""
    if len(listed(ends, "ends")) > MAX_AWAITED:
        raise InvalidArgument(f"a request can wait for at most {MAX_AWAITED} partitions")
    awaited = [_awaited(call, each) for each in ends]
    with waiting(call, timeout) as seconds:
        return call.store.await_records(awaited, seconds)


def _awaited(call: Call, each: object) -> tuple[str, int, int]:
    if not isinstance(each, list) or len(each) != 3:
        raise InvalidArgument(f"each end must be topic_id, partition, end, not {short_repr(each)}")
    topic = call.topic("read", each[0])
    return topic.id, topic.check_partition(each[1]), check_int(each[2], "end")
