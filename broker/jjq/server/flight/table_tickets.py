"""Flight actions and tickets for tables, which the broker works out from snapshots and the records after them."""

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any

import pyarrow as pa

from jjq import wire
from jjq.access.stage import STAGED_KEYS
from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, check_bool, check_int, short_repr
from jjq.columns.schema import MAX_COLUMNS
from jjq.errors import InvalidArgument, TopicDeleted
from jjq.format.projection import output_schema
from jjq.model import NOW, TablePart, TableRead, check_name_is_current
from jjq.scans.change_feed import check_feed, feed_schema
from jjq.scans.feed_commits import MAX_PAGE
from jjq.scans.lookups import current_rows
from jjq.server.flight.actions import MAX_RANGES, FlightCall, action, check_list, check_strings
from jjq.server.flight.filters import unpack_where
from jjq.server.flight.staging import staged_files
from jjq.server.flight.streams import MAX_TARGET_BYTES, check_columns, stream_while_permitted
from jjq.server.operations.internals import internals, store_failovers

MAX_REPLY_BYTES = 32 << 20  # of `look_up`; a ticket streams larger results


@action
def look_up(
    call: FlightCall,
    topic_id: Any,
    name: Any,
    schema_version: Any,
    keys: Any,
    key_offsets: Any,
    columns: Any,
    metadata: Any,
    skip: Any = False,
) -> Any:
    """Return the current rows of record keys as an Arrow stream, or null if the client must refresh and use a ticket."""
    topic = call.topic("read", topic_id)
    record_keys = _record_keys(keys, key_offsets)
    metadata_names = topic.check_metadata(check_strings(metadata, "metadata"))
    try:
        rows = current_rows(
            topic, record_keys, check_strings(columns, "columns"), metadata_names, skip=check_bool(skip, "skip")
        )
    except TopicDeleted:  # the cached handle may only have an outdated name
        return None
    is_current = topic.name == name and topic.schema_version == schema_version
    if not is_current or sum(map(pa.ipc.get_record_batch_size, rows.batches)) > MAX_REPLY_BYTES:
        return None
    check_name_is_current(topic.id, topic.name)
    schema = output_schema(rows.user_schema, rows.metadata)
    return b"".join([schema.serialize(), *(batch.serialize() for batch in rows.batches)])


def _record_keys(keys: Any, key_offsets: Any) -> pa.Array:
    try:
        buffers = [None, pa.py_buffer(key_offsets), pa.py_buffer(keys)]
        record_keys = pa.Array.from_buffers(pa.binary(), len(key_offsets) // 4 - 1, buffers)
        record_keys.validate(full=True)
    except (TypeError, pa.ArrowException) as error:
        raise InvalidArgument(f"keys and key_offsets must be the buffers of an Arrow binary array: {error}") from error
    return record_keys.unique() if len(record_keys) > 1 else record_keys


@action
def table_snapshots(call: FlightCall, topic_id: Any) -> list[Any]:
    """List the current snapshots of a topic's table."""
    snapshots = call.topic("read", topic_id).sized_snapshots()
    return [asdict(snapshot) | {"key": None, "counted_bytes": size} for snapshot, size in snapshots]


@action
def snapshot_outlines(call: FlightCall, topic_id: Any, snapshots: Any, columns: Any) -> list[Any]:
    """Return `id, batches` for snapshots. A batch is its first offset, its rows and the statistics of each column."""
    topic = call.topic("read", topic_id)
    names = check_strings(columns, "columns")
    if len(names) > MAX_COLUMNS or len(set(names)) < len(names):
        raise InvalidArgument(f"columns must be at most {MAX_COLUMNS:,} distinct names")
    return list(topic.snapshot_outlines(check_strings(snapshots, "snapshots"), names).items())


@action
def feed_versions(
    call: FlightCall, topic_id: Any, after: Any, count: Any, record: Any = False, times: Any = False
) -> Any:
    """Return the last version up to a number or to `partition, offset` pairs, `count` later ones, and commit times."""
    topic = call.topic("read", topic_id, pinned=True)
    if isinstance(after, list):
        if any(len(check_list(pair, "a position")) != 2 for pair in after):
            raise InvalidArgument("after must be a version, or pairs of a partition and an offset")
        after = {topic.check_partition(partition): check_int(offset, "an offset") for partition, offset in after}
    else:
        after = check_int(after, "after", -1)
    count = min(check_int(count, "count"), MAX_PAGE)
    return topic.feed_versions(after, count, check_bool(record, "record"), check_bool(times, "times"))


@action
def visible_ends(call: FlightCall, topic_id: Any, ts_us: Any) -> Any:
    """Return the ends of the records that became visible before `ts_us`, and whether they are exact."""
    return call.topic("read", topic_id, pinned=True).visible_ends(check_int(ts_us, "ts_us", -MAX_INT))


@action
def failovers(call: FlightCall, topic_id: Any) -> Any:
    """Return the periods in which a failover or restore of the database may have lost writes to a topic."""
    call.topic("read", topic_id, pinned=True)
    return store_failovers(call.store)


def read(call: FlightCall, ticket: Mapping[str, Any]) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Stream the rows of a `table` ticket, after an empty batch that confirms the plan."""
    topic = call.refreshed_topic("read", ticket["table"])  # rows are compared in the newest types
    user_schema = wire.unpack_schema(ticket.get("user"))
    if user_schema is None:
        raise InvalidArgument("a table ticket needs the columns as `user`")
    check_columns(topic, user_schema)
    tasks = [_parse_scan_task(topic, fields) for fields in check_list(ticket.get("parts"), "parts")]
    topic.check_partitions([task.partition for task in tasks])
    if any(task.end == NOW for task in tasks):  # only a planned read may finish on a replaced topic
        check_name_is_current(topic.id, topic.name)
    metadata = topic.check_metadata(check_strings(ticket.get("metadata"), "metadata"))
    skip = check_bool(ticket.get("skip", False), "skip")
    unfiltered = check_bool(ticket.get("unfiltered", False), "unfiltered")
    deletes = check_bool(ticket.get("deletes", False), "deletes")
    records = check_bool(ticket.get("records", False), "records")
    changes = check_bool(ticket.get("changes", False), "changes")
    target_bytes = min(check_int(ticket.get("target_bytes", MAX_TARGET_BYTES), "target_bytes", 1), MAX_TARGET_BYTES)
    is_range = all(task.keys is None and [end for _, end in task.spans] in ([], [task.end]) for task in tasks)
    where = ticket.get("where")
    is_filtered = where is not None or records
    may_have_gaps = bool(topic.row.succession.backdated) and all(task.keys is None for task in tasks)
    if is_filtered and not (isinstance(where, str) and (is_range or may_have_gaps)):
        raise InvalidArgument("a filtered ticket needs `where` as text, and parts with one span up to their end")
    if changes:
        check_feed(topic)
        if not (topic.key and is_range and where is None and all(task.before is None for task in tasks)):
            raise InvalidArgument("`changes` needs a keyed topic, no filter, and parts with one span up to their end")
    if where is not None:
        where = unpack_where(where, ticket.get("lists"))
    rows = topic.read_table(
        TableRead(tasks, user_schema, metadata, skip, unfiltered, target_bytes, deletes, where, records, changes)
    )
    schema = feed_schema(user_schema, metadata) if changes else output_schema(user_schema, metadata)
    confirmation = pa.RecordBatch.from_pylist([], schema)
    return schema, itertools.chain([confirmation], stream_while_permitted(call, topic, rows))


def read_staged_keys(call: FlightCall, staged: Any) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Stream the keys of a `staged_keys` ticket, whose files must belong to one topic."""
    files = staged_files(call, staged)
    if len({file.topic_id for file in files}) != 1:
        raise InvalidArgument("staged_keys must list the staged files of one topic")
    topic = call.topic("read", files[0].topic_id)
    return STAGED_KEYS, stream_while_permitted(call, topic, internals(call.store).read_staged_keys(files))


def _parse_scan_task(topic: Topic, fields: Any) -> TablePart:
    """Validate and decode one scan task of a table ticket."""
    if not isinstance(fields, list) or len(fields) != len(TablePart._fields):
        raise InvalidArgument(f"a part must be {', '.join(TablePart._fields)}, not {short_repr(fields)}")
    partition, start, end, lineage, offset_ranges, before, keys = fields
    edges = [
        check_int(edge, "an offset")
        for pair in check_list(offset_ranges, "spans")
        for edge in check_list(pair, "a span")
    ]
    if len(offset_ranges) > MAX_RANGES or any(len(pair) != 2 for pair in offset_ranges) or edges != sorted(edges):
        raise InvalidArgument(f"spans must be at most {MAX_RANGES:,} ordered pairs of offsets")
    if keys is not None and not all(isinstance(key, bytes) for key in check_list(keys, "keys")):
        raise InvalidArgument(f"keys must be a list of byte strings, not {short_repr(keys)}")
    return TablePart(
        topic.check_partition(partition),
        check_int(start, "start"),
        check_int(end, "end", NOW),
        None if lineage is None else check_int(lineage, "lineage"),
        tuple(map(tuple, offset_ranges)),
        None if before is None else check_int(before, "before", -MAX_INT),
        None if keys is None else tuple(keys),
    )
