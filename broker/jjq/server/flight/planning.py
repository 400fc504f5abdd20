"""Flight actions for clients that plan their own reads, such as the Spark driver."""

from typing import Any

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, check_bool, check_int, short_repr
from jjq.columns.schema import MAX_COLUMNS
from jjq.errors import InvalidArgument
from jjq.model import Slice, segment_to_json
from jjq.server.flight.actions import MAX_RANGES, FlightCall, action, check_list, check_strings
from jjq.server.flight.subscribers import waiting_slot
from jjq.server.operations.internals import file_of, internals

MAX_AWAITED_PARTITIONS = 4096  # partitions per request


def _pack_slice(log_slice: Slice, files: bool) -> list[Any]:
    """Encode a slice as `partition, start, end, lineage, bytes`, followed by its segment if that is archived.

    With `files`, a local segment is added too: its description if it is sealed, and otherwise None.
    """
    fields: list[Any] = [log_slice.partition, log_slice.start, log_slice.end, log_slice.lineage, log_slice.bytes]
    if log_slice.cold_url and log_slice.segment is not None:
        # A pack member has a field of its own, because its object is not a whole segment.
        key = file_of(str(log_slice.segment.key))
        is_pack_member = "#" in key
        name = "pack_url" if is_pack_member else "cold_url"
        fields.append(segment_to_json(log_slice.segment) | {"key": key, name: log_slice.cold_url})
    elif files and log_slice.segment is not None:
        fields.append(segment_to_json(log_slice.segment) if log_slice.segment.kind == "arrow" else None)
    return fields


@action
def plan(
    call: FlightCall,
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
    return [_pack_slice(log_slice, check_bool(files, "files")) for log_slice in slices]


@action
def plan_all(call: FlightCall, topic_id: Any, ranges: Any, files: bool = False) -> list[Any]:
    """Plan each `partition, start, lineage, end, lineage`. A range with lost or reassigned offsets gives null."""
    topic = call.topic("read", topic_id)
    plans = topic.reader.plan_all(_check_ranges(topic, ranges, "start", "its lineage", "end", "its lineage"))
    return [
        None if slices is None else [_pack_slice(log_slice, check_bool(files, "files")) for log_slice in slices]
        for slices in plans
    ]


@action
def within(call: FlightCall, topic_id: Any, ranges: Any, since: Any, until: Any, files: bool = False) -> list[Any]:
    """Plan each `partition, start, end, lineage`, pruning slices with no timestamp in `[since, until)`."""
    topic = call.topic("read", topic_id)
    since_us = check_int(since, "since", -MAX_INT)
    until_us = check_int(until, "until", -MAX_INT)
    return [
        _pack_slice(log_slice, check_bool(files, "files"))
        for log_slice in topic.reader.within(_plan_ranges(topic, ranges), since_us, until_us)
    ]


@action
def bounds(call: FlightCall, topic_id: Any, ranges: Any, columns: Any, batches: bool = True) -> list[Any]:
    """Return min/max statistics per sealed batch or file.

    Each entry is `partition, start, end`, then `[low, high, nulls, rows]` or null for each column.
    """
    topic = call.topic("read", topic_id)
    names = check_strings(columns, "columns")
    if len(names) > MAX_COLUMNS or len(set(names)) < len(names):
        raise InvalidArgument(f"columns must be at most {MAX_COLUMNS:,} distinct names")
    return [
        [partition, start, end, [None if column is None else list(column) for column in statistics]]
        for partition, start, end, statistics in internals(call.store).column_bounds(
            topic, _plan_ranges(topic, ranges), names, batches=check_bool(batches, "batches")
        )
    ]


def _check_ranges(topic: Topic, ranges: Any, *names: str) -> list[list[int]]:
    """Validate and return a request's ranges. Each is a partition followed by one integer for each of `names`.

    Ranges must not overlap, so that the size of the topic bounds the response.
    """
    if len(check_list(ranges, "ranges")) > MAX_RANGES:
        raise InvalidArgument(f"a request is limited to {MAX_RANGES:,} ranges")
    for fields in ranges:
        if not isinstance(fields, list) or len(fields) != 1 + len(names):
            raise InvalidArgument(f"a range must be partition, {', '.join(names)}, not {short_repr(fields)}")
    checked_ranges = [
        [topic.check_partition(fields[0]), *map(check_int, fields[1:], names, strict=False)] for fields in ranges
    ]
    end_offsets: dict[int, int] = {}
    for fields in checked_ranges:
        partition = fields[0]
        start = fields[1]
        end = fields[1 + names.index("end")]
        if start < end_offsets.get(partition, 0):
            raise InvalidArgument(
                f"ranges must be ordered and must not overlap: [{start}, {end}) of partition {partition} follows a range "
                f"ending at {end_offsets[partition]}; request it separately"
            )
        end_offsets[partition] = max(start, end)
    return checked_ranges


def _plan_ranges(topic: Topic, ranges: Any) -> list[Slice]:
    """Plan each range. A range with lost records stays unsplit, so that its reader reports the loss."""
    nonempty_ranges = [
        fields for fields in _check_ranges(topic, ranges, "start", "end", "lineage") if fields[1] < fields[2]
    ]
    plans = topic.reader.plan_all([(p, start, lineage, end, lineage) for p, start, end, lineage in nonempty_ranges])
    all_slices: list[Slice] = []
    for (partition, start, end, lineage), slices in zip(nonempty_ranges, plans, strict=True):
        all_slices += slices or [Slice(topic.id, topic.name, partition, start, end, lineage, 0)]
    return all_slices


@action
def check_lineage(call: FlightCall, topic_id: Any, partition: Any, offset: Any, lineage: Any) -> int | None:
    """Return the start of the lineage that replaced an offset, or null if the offset is still valid."""
    topic = call.topic("topic.describe", topic_id)
    partition = topic.check_partition(partition)
    return topic.reader.check_lineage(partition, check_int(offset, "offset"), check_int(lineage, "lineage"))


@action
def offset_for_timestamp(call: FlightCall, topic_id: Any, ts_us: Any, partition: Any = None) -> list[Any]:
    """Return the first offset at or after `ts_us` in one partition, or in each."""
    topic = call.topic("topic.describe", topic_id)
    if partition is None:
        return list(topic.offset_for_timestamp(ts_us).items())
    partition = topic.check_partition(partition)
    return [[partition, topic.reader.seek_time(partition, check_int(ts_us, "a timestamp in microseconds", -MAX_INT))]]


@action
def past_state(call: FlightCall, topic_id: Any, ts_us: Any, pinned: bool = False) -> dict[str, Any]:
    """Return the `ends` of the partitions just before `ts_us`, with the times `removed_at` and `thinned_until`."""
    topic = call.topic("topic.describe", topic_id, pinned=pinned)
    return topic.past_state(check_int(ts_us, "ts_us", -MAX_INT))._asdict()


@action
def await_records(call: FlightCall, ends: Any, timeout: Any = 0) -> bool:
    """Wait until the end of any `topic_id, partition, end` changes."""
    if len(check_list(ends, "ends")) > MAX_AWAITED_PARTITIONS:
        raise InvalidArgument(f"a request can wait for at most {MAX_AWAITED_PARTITIONS} partitions")
    end_positions = [_parse_end(call, end) for end in ends]
    with waiting_slot(call, timeout) as seconds:
        return call.store.await_records(end_positions, seconds)


def _parse_end(call: FlightCall, fields: object) -> tuple[str, int, int]:
    if not isinstance(fields, list) or len(fields) != 3:
        raise InvalidArgument(f"each end must be topic_id, partition, end, not {short_repr(fields)}")
    topic = call.topic("read", fields[0])
    return topic.id, topic.check_partition(fields[1]), check_int(fields[2], "end")
