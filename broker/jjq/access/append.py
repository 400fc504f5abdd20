"""Routes pushed values and tables to partitions, and passes them to the `TopicLog` as appends or staged files."""

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import pyarrow as pa

from jjq.access import outcomes, successors
from jjq.access.append_requests import array_request, build_request, checked_request, first_key_of, single_request
from jjq.access.large_partitions import warn_of_large_partitions
from jjq.access.partitioning import column_name, partition_of_each, route_rows, to_physical_table
from jjq.access.stage import CommitRequest, Stage, check_commit
from jjq.access.topic_log import TopicLog
from jjq.access.topic_state import Headers, Timestamp, TopicState, partition_of
from jjq.base.checks import check_bool, short_repr
from jjq.base.single_columns import is_frame, unwrap_column
from jjq.columns.buffers import Key, key_to_bytes
from jjq.columns.deferral import Delay, defer_all
from jjq.columns.evolution import merge_schemas
from jjq.columns.frames import check_arrays, decoded_size, is_pandas, is_polars, to_table
from jjq.columns.headers import check_headers
from jjq.columns.schema import SYSTEM_FIELDS
from jjq.errors import InvalidArgument, JjqError
from jjq.format.requests import Append, MorePartitions, as_batch, keys_of
from jjq.format.sealed import BATCH_BYTES
from jjq.model import Commit, PositionRange, Positions, StagedFile

__all__ = [
    "append_all",
    "append_one",
    "array_request",
    "build_request",
    "checked_request",
    "fill_timestamps",
    "first_key_of",
    "prepare_table",
    "push_many",
    "push_prepared",
    "push_table",
    "single_request",
    "try_append",
]

_logger = logging.getLogger("jjq.pushing")


def append_all(
    topic: TopicState, log: TopicLog, requests: Mapping[int, Append], partition_count: int
) -> list[PositionRange] | None:
    """Appends each partition's request, and returns the written ranges.

    Returns None, having written nothing, if `partition_count` is out of date.
    """
    sorted_requests = sorted(requests.items())
    try:
        successors.append_all(topic, log, sorted_requests, partition_count)
    except MorePartitions:
        topic.refresh_for_write()
        return None
    except JjqError as error:
        if error.outcome == "unknown":
            unknown_partitions = [partition for partition, append in sorted_requests if append.error]
            if unknown_partitions:
                error.details |= {"unknown_partition": unknown_partitions[0], "unknown_partitions": unknown_partitions}
        raise outcomes.as_partial_error(error, _position_ranges(sorted_requests))  # noqa: B904 - it sets the cause
    return _position_ranges(sorted_requests)


def _position_ranges(pairs: Iterable[tuple[int, Append]]) -> list[PositionRange]:
    """Returns the positions that each (partition, request) pair was given."""
    return [
        PositionRange(partition, append.offset, append.offset + append.rows, append.timestamp)
        for partition, append in pairs
    ]


def try_append(topic: TopicState, log: TopicLog, partition: int, partition_count: int, request: Append) -> bool:
    """Appends to one partition. Returns False, without appending, if the partition count has changed."""
    request.partition_count = partition_count
    try:
        successors.append(topic, log, partition, request)
    except MorePartitions:
        topic.refresh_for_write()
        return False
    except JjqError as error:
        if error.outcome == "unknown":
            error.details["unknown_partition"] = partition
        raise
    return True


def append_one(
    topic: TopicState, log: TopicLog, partition: int, partition_count: int, request: Append
) -> PositionRange:
    """Appends to one partition. Raises MorePartitions if the caller has to choose the partition again."""
    if not try_append(topic, log, partition, partition_count, request):
        raise MorePartitions
    return _position_ranges([(partition, request)])[0]


def push_many(
    topic: TopicState,
    log: TopicLog,
    values: Sequence[Any],
    *,
    keys: Sequence[Key] | None,
    headers: Sequence[Headers] | None,
    timestamps: Sequence[Timestamp] | None,
    partition: int | None,
    atomic: bool,
    delay: Delay,
) -> Positions:
    """Checks the values, routes them to partitions and appends them. `Topic.push_many` describes the arguments."""
    check_bool(atomic, "atomic")
    values = _value_list(values)
    keys = _entry_list("keys", keys, len(values))
    headers = _entry_list("headers", headers, len(values))
    stamps = _entry_list("timestamps", timestamps, len(values))
    if not values:
        return Positions([])
    key_list = None
    if keys is not None:
        key_list = [None if key is None else key_to_bytes(key) for key in keys]
    header_lists = None if headers is None else [check_headers(record_headers) for record_headers in headers]
    if delay is not None:
        topic._refresh_delay_limit()
        header_lists = defer_all(header_lists, len(values), topic.check_delay(delay, log.now_us()))
    hashes_keys = partition is None and key_list is not None and any(key is not None for key in key_list)
    if atomic:  # a commit does not check how its partitions were chosen
        topic.refresh_for_write(if_stale=not hashes_keys)
    topic.refresh_before_rounding()
    while True:  # routes the rows again if the topic has gained partitions
        if hashes_keys:
            topic._check_may_hash()
        default_partition, partition_count = topic.choose(partition, None)
        routing = None
        if topic.key:
            unsplit_request = build_request(topic, values, key_list, header_lists, stamps)
            requests, routing = _split_by_declared_key(topic, unsplit_request, partition)
        elif key_list is None or not hashes_keys or partition_count == 1:
            requests = {default_partition: build_request(topic, values, key_list, header_lists, stamps)}
        else:
            routing = [default_partition if key is None else partition_of(key, partition_count) for key in key_list]
            requests = {}
            for target_partition, rows in _rows_by_partition(routing).items():
                requests[target_partition] = build_request(
                    topic,
                    values=[values[i] for i in rows],
                    keys=[key_list[i] for i in rows],
                    headers=_entries_at(header_lists, rows),
                    timestamps=_entries_at(stamps, rows),
                )
        if atomic and len(requests) > 1:
            return _commit_requests(topic, log, requests, routing)
        try:
            ranges = append_all(topic, log, requests, partition_count)
        except JjqError as error:
            if error.outcome is not None:
                outcomes.list_unwritten(error, routing or [default_partition] * len(values))
            raise
        if ranges is not None:
            return Positions(ranges, routing)


def fill_timestamps(timestamps: Sequence[Timestamp] | None, values: object, now_us: int) -> Sequence[Timestamp] | None:
    """Returns the `timestamps` of `push_many`, with `now_us` for each value that has none."""
    if timestamps is None and isinstance(values, (list, tuple)):
        return [now_us] * len(values)
    if isinstance(timestamps, (list, tuple)):
        return [now_us if timestamp is None else timestamp for timestamp in timestamps]
    return timestamps


def _value_list(values: Sequence[Any]) -> list[Any]:
    """Returns the values of `push_many` as a list. Raises InvalidArgument for a table or a single value."""
    if is_frame(values):
        raise InvalidArgument(
            f"push_many takes a list of values, not {type(values).__name__}; push_table takes tables and frames"
        )
    if isinstance(values, (str, bytes, bytearray, memoryview, Mapping)):
        raise InvalidArgument(f"push_many takes a list of values, not {type(values).__name__}; use push for one value")
    try:
        return list(values)
    except TypeError as error:
        raise InvalidArgument(
            f"push_many takes a list of values, not {type(values).__name__}; use push for one value"
        ) from error


def _entry_list(name: str, argument: Any, value_count: int) -> list[Any] | None:
    """Returns an optional argument of `push_many` as a list. Raises InvalidArgument unless it has an entry per value."""
    if argument is None:
        return None
    expectation = f"{name} must be a list with one entry for each value"
    entries = unwrap_column(argument, expectation)
    if isinstance(entries, (str, bytes, Mapping)) or not hasattr(entries, "__len__"):
        raise InvalidArgument(f"{expectation}, not {type(argument).__name__}")
    if len(entries) != value_count:
        raise InvalidArgument(f"{value_count} values and {len(entries)} {name}: give one for each, or none")
    return list(entries)


def _rows_by_partition(routing: Sequence[int]) -> dict[int, list[int]]:
    """Groups the row numbers by partition, given the partition of each row."""
    indexes: dict[int, list[int]] = {}
    for i, partition in enumerate(routing):
        indexes.setdefault(partition, []).append(i)
    return indexes


def _entries_at(entries: Sequence[Any] | None, rows: Sequence[int]) -> list[Any] | None:
    """Picks some rows from an optional list that has an entry for each row."""
    return None if entries is None else [entries[i] for i in rows]


def _split_by_declared_key(
    topic: TopicState, append: Append, partition: int | None
) -> tuple[dict[int, Append], list[int]]:
    """Divides a request for a keyed topic among the partitions. Also returns the partition of each row."""
    keys = keys_of(append)
    if partition is not None:
        for key in dict.fromkeys(keys):
            topic.choose(partition, key)  # raises if the key belongs in another partition
    routing = [partition_of(key or b"", topic.partitions) for key in keys]
    indexes = _rows_by_partition(routing)
    if len(indexes) == 1:
        return {routing[0]: append}, routing
    return {target_partition: append.select(rows) for target_partition, rows in indexes.items()}, routing


def push_table(
    topic: TopicState,
    log: TopicLog,
    data: Any,
    *,
    key: str | None,
    partition: int | None,
    timestamp: str | None,
    writer_id: str | None,
    batch_id: int | None,
    merge_schema: bool,
) -> Positions:
    """Converts a table or frame to the topic's columns and pushes it. `Topic.push_table` describes the arguments."""
    table = prepare_table(topic, data, key, timestamp, merge_schema)
    return push_prepared(topic, log, table, partition, writer_id, batch_id, merge_schema=merge_schema)


def push_prepared(
    topic: TopicState,
    log: TopicLog,
    table: pa.Table,
    partition: int | None,
    writer_id: str | None = None,
    batch_id: int | None = None,
    *,
    merge_schema: bool,
    keyless_partition: int | None = None,
) -> Positions:
    """Pushes a table that `to_physical_table` has converted, and returns the positions of its rows.

    A push that is large, exactly-once or merges schemas is staged and committed. Any other is appended directly.

    If `keyless_partition` is given, rows without a key go to that partition, modulo the partition count.
    """

    def route() -> tuple[int, int]:
        """Returns the partition for rows without a key, and the partition count as in `TopicState.choose`."""
        target_partition, partition_count = topic.choose(partition, None)
        if partition is None and keyless_partition is not None:
            target_partition = keyless_partition % (partition_count or topic.partitions)
        return target_partition, partition_count

    is_large = table.nbytes > min(log.append_bytes, topic.config.max_batch_bytes)
    is_exactly_once = writer_id is not None or batch_id is not None
    if merge_schema or is_exactly_once or is_large:
        topic.refresh_for_write(if_stale=True)
        default_partition, partition_count = route()
        with log.stage(default_partition) as stage:
            _stage_prepared(stage, topic, table, partition, merge_schema)
            staged_files = stage.finish()
            commit = log.commit(check_commit(staged_files, writer_id, batch_id))
        if merge_schema:
            with contextlib.suppress(JjqError):  # the commit has succeeded
                topic.refresh_for_write()
        if commit.duplicate:
            _logger.warning(
                "batch %s of writer %s was pushed to topic %s before, so nothing was pushed; other rows need another batch_id",
                batch_id,
                writer_id,
                topic.name,
            )
        warn_of_large_partitions(staged_files, lambda _: topic)
        positions = _committed_positions(topic, log, commit, staged_files, routing=None)
        return _in_input_order(positions, table, partition_count, default_partition)
    while True:  # routes the rows again if the topic has gained partitions
        default_partition, partition_count = route()
        requests = _table_requests(topic, table, partition, default_partition)
        try:
            ranges = append_all(topic, log, requests, partition_count)
        except JjqError as error:
            if error.outcome is not None and len(requests) == 1:
                (only_partition,) = requests
                outcomes.list_unwritten(error, [only_partition] * len(table))
            elif error.outcome is not None:
                keys = table.column("_key").combine_chunks()
                outcomes.list_unwritten(error, partition_of_each(keys, partition_count, default_partition).to_pylist())
            raise
        if ranges is not None:
            return _in_input_order(Positions(ranges), table, partition_count, default_partition)


def _stage_prepared(
    stage: Stage, topic: TopicState, table: pa.Table, partition: int | None, merge_schema: bool
) -> None:
    """Stages the result of `to_physical_table`, without the keys and timestamps that the topic assigns itself."""
    rows = table.select(list(range(len(SYSTEM_FIELDS), table.num_columns)))
    timestamps = table.column(0) if topic.config.timestamps == "producer" else None
    keys = None if topic.key else table.column(1)
    headers = table.column(2)
    stage.write(
        topic, rows, partition=partition, keys=keys, headers=headers, timestamps=timestamps, merge_schema=merge_schema
    )


def _table_requests(
    topic: TopicState, table: pa.Table, partition: int | None, default_partition: int
) -> dict[int, Append]:
    """Builds a request for each partition from the result of `to_physical_table`."""
    batches_by_partition: dict[int, list[pa.RecordBatch]] = {}
    for target_partition, batch in route_rows(topic, table, partition, default_partition):
        batches_by_partition.setdefault(target_partition, []).append(batch)
    requests: dict[int, Append] = {}
    for target_partition, batches in batches_by_partition.items():
        batch = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
        stamps = None if topic.config.timestamps == "broker" else batch.column(0).cast(pa.int64()).to_pylist()
        without_stamps = batch.select(list(range(1, batch.num_columns)))
        requests[target_partition] = Append(
            topic.schema_version, batch=without_stamps, stamps=stamps, size=batch.nbytes
        )
    return requests


def _in_input_order(positions: Positions, table: pa.Table, partition_count: int, default_partition: int) -> Positions:
    """Returns positions that iterate in the order of the table's rows, rather than by partition."""
    if len(positions.ranges) < 2 or not partition_count:
        return positions
    routing = _Routing(table.column("_key"), partition_count, default_partition, positions.ranges)
    return Positions(positions.ranges, routing, positions.duplicate)


@dataclass
class _Routing:
    """The partition of each row of a pushed table. It is computed on use, because few callers ask for it."""

    keys: pa.ChunkedArray
    partition_count: int
    default: int
    ranges: Sequence[PositionRange]

    def __iter__(self) -> Iterator[int]:
        partitions = partition_of_each(self.keys.combine_chunks(), self.partition_count, self.default)
        routing: list[int] = partitions.to_pylist()
        grouped_routing = [
            offset_range.partition for offset_range in self.ranges for _ in range(offset_range.start, offset_range.end)
        ]
        if sorted(routing) != grouped_routing:  # a duplicate batch whose original had other rows, or fewer partitions
            return iter(grouped_routing)
        return iter(routing)


def prepare_table(
    topic: TopicState, data: Any, key: str | None, timestamp: str | None, merge_schema: bool = False
) -> pa.Table:
    """Checks the data and converts it to the topic's physical columns."""
    if merge_schema:
        topic.refresh_for_write()
    elif is_pandas(data):
        topic.refresh_before_rounding()
    # A frame's conversion depends on the schema, so it is repeated for a newer one. A reader cannot be read again.
    frame = data if is_pandas(data) or is_polars(data) else to_table(data)
    table: pa.Table = topic.retry_schema(lambda: _convert_frame(topic, frame, key, timestamp, merge_schema))
    topic.check_size(table.nbytes, topic.config.max_batch_bytes, "the batch")
    return table


def _convert_frame(
    topic: TopicState, frame: Any, key: str | None, timestamp: str | None, merge_schema: bool
) -> pa.Table:
    """Makes one attempt of `prepare_table`, with the schema that the handle has now."""
    stamps = None
    data = to_table(frame, topic.schema)
    check_arrays(data.schema.names, data.columns)
    topic.check_size(decoded_size(data), topic.config.max_batch_bytes, "the batch")
    if timestamp is not None:
        timestamp = column_name(data, timestamp)
        if timestamp not in data.schema.names:
            raise InvalidArgument(f"timestamp {short_repr(timestamp)} is not a column of the data")
        stamps = data.column(timestamp)
    merged_schema = merge_schemas(topic.schema, data.schema) if merge_schema else None
    return to_physical_table(topic, data, schema=merged_schema, key=key, timestamps=stamps)


def _commit_requests(
    topic: TopicState, log: TopicLog, requests: Mapping[int, Append], routing: Sequence[int] | None
) -> Positions:
    """Writes requests for several partitions atomically, by staging them and committing once."""
    with log.stage(0) as stage:
        for partition, append in sorted(requests.items()):
            batch = as_batch(append)
            # Use this batch's own columns; the schema may have grown while the requests were built.
            user_rows = pa.Table.from_batches([batch.select(batch.schema.names[2:])])
            stamps = None if append.stamps is None else pa.array(append.stamps, pa.int64())
            stage.write(
                topic, user_rows, partition=partition, keys=batch.column(0), headers=batch.column(1), timestamps=stamps
            )
        staged_files = stage.finish()
        commit = log.commit(CommitRequest(staged_files))
    return _committed_positions(topic, log, commit, staged_files, routing)


def _committed_positions(
    topic: TopicState, log: TopicLog, commit: Commit, staged: Sequence[StagedFile], routing: Sequence[int] | None
) -> Positions:
    """Returns the positions of a commit's records. A duplicate commit gets the positions of the original."""
    log = cast(TopicLog, topic._source)  # the handle may have switched to a corrected topic
    stamps: dict[int, int | None] = {}  # known if all rows of the partition's first file share one
    if not commit.duplicate:
        for file in staged:
            shared_stamp = file.min_ts if file.min_ts == file.max_ts else None
            stamps.setdefault(file.partition, shared_stamp)
    ranges = []
    for partition, (start, end) in sorted(commit.positions.get(topic.name, {}).items()):
        first_stamp = stamps.get(partition) or _stamp_at(log, partition, start)
        ranges.append(PositionRange(partition, start, end, first_stamp))
    return Positions(ranges, routing, commit.duplicate)


def _stamp_at(log: TopicLog, partition: int, offset: int) -> int | None:
    """A record's timestamp, or None if it can no longer be read."""
    try:
        slices = log.reader.plan(partition, offset, offset + 1)
        segment = slices[0].segment
        if segment and segment.key and segment.min_ts == segment.max_ts:
            return segment.min_ts  # saves a request to object storage
        (batch,) = log.reader.read(slices, pa.schema([]), ("_timestamp",), BATCH_BYTES)
    except JjqError, OSError:  # the commit has succeeded, so the push must not fail
        return None
    return int(batch.column(0).cast(pa.int64())[0].as_py())
