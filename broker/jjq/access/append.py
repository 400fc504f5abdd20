"""Converts pushed values and tables to append requests or staged files, and passes them to the `TopicLog`."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import NoneType
from typing import Any, cast

import pyarrow as pa

from jjq.access import outcomes, successors
from jjq.access.partitioning import column_name, partition_of_each, prepare, split
from jjq.access.stage import CommitRequest, check_commit
from jjq.access.topic_log import TopicLog
from jjq.access.topic_state import Headers, Timestamp, TopicState, partition_of
from jjq.base.checks import flag, short_repr
from jjq.columns.buffers import Key, key_to_bytes
from jjq.columns.deferral import Delay, defer_all, delay_us
from jjq.columns.evolution import merge_schemas
from jjq.columns.frames import check_arrays, decoded_size, is_frame, is_pandas, longest, to_table
from jjq.columns.headers import check_headers, headers_array, headers_size, null_headers
from jjq.columns.json_bulk import parse_objects
from jjq.columns.json_rows import JsonRow, rows_from_json
from jjq.columns.row_format import Row, RowFormat
from jjq.columns.rows import rows_to_columns
from jjq.columns.schema import PLAIN, SYSTEM_FIELDS
from jjq.errors import InvalidArgument, JjqError, SchemaMismatch
from jjq.format.requests import OVERHEAD_BYTES, TEMPLATE_ROWS, Append, MorePartitions, as_batch, keys_of
from jjq.format.row_codec import FEW_ROWS
from jjq.format.sealed import BATCH_BYTES
from jjq.model import Commit, PositionRange, Positions, StagedFile

_logger = logging.getLogger("jjq.pushing")
_MAX_MESSAGE_BYTES = (1 << 31) - (1 << 20)  # per message, since Arrow offsets have 32 bits
_SAMPLE_ROWS = 8  # used to estimate the size of a push
_LARGE_BYTES = 4 << 10


def append_all(
    topic: TopicState, log: TopicLog, requests: Mapping[int, Append], partition_count: int
) -> list[PositionRange] | None:
    """Appends to each partition. Returns None, having written nothing, if `partition_count` is out of date."""
    pairs = sorted(requests.items())
    try:
        successors.append_all(topic, log, pairs, partition_count)
    except MorePartitions:
        topic.refresh_for_write()
        return None
    except JjqError as error:
        if error.outcome == "unknown" and (unknown := [partition for partition, each in pairs if each.error]):
            error.details |= {"unknown_partition": unknown[0], "unknown_partitions": unknown}
        raise outcomes.partial(error, _ranges(pairs))  # noqa: B904 - it sets the cause
    return _ranges(pairs)


def _ranges(pairs: Iterable[tuple[int, Append]]) -> list[PositionRange]:
    return [PositionRange(partition, each.offset, each.offset + each.rows, each.timestamp) for partition, each in pairs]


def try_append(topic: TopicState, log: TopicLog, partition: int, partition_count: int, request: Append) -> bool:
    """Returns False, without appending, if the partition count has changed."""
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
    return _ranges([(partition, request)])[0]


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
    """See `Topic.push_many`."""
    flag(atomic, "atomic")
    if is_frame(values):
        raise InvalidArgument(
            f"push_many takes a list of values, not {type(values).__name__}; push_table takes tables and frames"
        )
    if isinstance(values, (str, bytes, bytearray, memoryview, Mapping)):
        raise InvalidArgument(f"push_many takes a list of values, not {type(values).__name__}; use push for one value")
    try:
        values = list(values)
    except TypeError as error:
        raise InvalidArgument(
            f"push_many takes a list of values, not {type(values).__name__}; use push for one value"
        ) from error
    for name, given in (("keys", keys), ("headers", headers), ("timestamps", timestamps)):
        if given is not None and (isinstance(given, (str, bytes, Mapping)) or not hasattr(given, "__len__")):
            raise InvalidArgument(f"{name} must be a list with one entry for each value, not {type(given).__name__}")
        if given is not None and len(given) != len(values):
            raise InvalidArgument(f"{len(values)} values and {len(given)} {name}: give one for each, or none")
    if not values:
        return Positions([])
    key_list = None if keys is None else [None if key is None else key_to_bytes(key) for key in keys]
    pairs = None if headers is None else [check_headers(each) for each in headers]
    stamps = None if timestamps is None else list(timestamps)
    if delay is not None:
        pairs = defer_all(pairs, len(values), log.now_us() + delay_us(delay))
    if atomic:
        topic.refresh_for_write(if_stale=True)
    topic.refresh_before_rounding()
    while True:
        default, partition_count = topic.choose(partition, None)
        routing = None
        if topic.key:
            requests, routing = _by_declared_key(topic, request(topic, values, key_list, pairs, stamps), partition)
        elif partition is not None or key_list is None or partition_count == 1:
            requests = {default: request(topic, values, key_list, pairs, stamps)}
        else:
            routing = [default if key is None else partition_of(key, partition_count) for key in key_list]
            indexes: dict[int, list[int]] = {}
            for i, chosen in enumerate(routing):
                indexes.setdefault(chosen, []).append(i)
            requests = {
                chosen: request(
                    topic,
                    [values[i] for i in rows],
                    [key_list[i] for i in rows],
                    None if pairs is None else [pairs[i] for i in rows],
                    None if stamps is None else [stamps[i] for i in rows],
                )
                for chosen, rows in indexes.items()
            }
        if atomic and len(requests) > 1:
            return _commit_requests(topic, log, requests, routing)
        try:
            ranges = append_all(topic, log, requests, partition_count)
        except JjqError as error:
            if error.outcome is not None:
                outcomes.list_unwritten(error, routing or [default] * len(values))
            raise
        if ranges is not None:
            return Positions(ranges, routing)


def _by_declared_key(topic: TopicState, whole: Append, partition: int | None) -> tuple[dict[int, Append], list[int]]:
    """Divides a request for a keyed topic among the partitions. Also returns the partition of each row."""
    keys = keys_of(whole)
    for key in dict.fromkeys(keys) if partition is not None else ():
        topic.choose(partition, key)
    routing = [partition_of(key or b"", topic.partitions) for key in keys]
    indexes: dict[int, list[int]] = {}
    for i, chosen in enumerate(routing):
        indexes.setdefault(chosen, []).append(i)
    if len(indexes) == 1:
        return {routing[0]: whole}, routing
    return {chosen: whole.select(rows) for chosen, rows in indexes.items()}, routing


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
    """See `Topic.push_table`."""
    table = prepared(topic, data, key, timestamp, merge_schema)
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
    keyless: int | None = None,
) -> Positions:
    """Pushes the result of `prepare`. Rows without a key go to `keyless` modulo the partition count, if it is given."""

    def route() -> tuple[int, int]:
        chosen, count = topic.choose(partition, None)
        return keyless % count if count and keyless is not None else chosen, count

    is_large = table.nbytes > min(log.append_bytes, topic.config.max_batch_bytes)
    if merge_schema or writer_id is not None or batch_id is not None or is_large:
        topic.refresh_for_write(if_stale=True)
        default, partition_count = route()
        with log.stage(default) as stage:
            user = table.select(list(range(len(SYSTEM_FIELDS), table.num_columns)))
            given = table.column(0) if topic.config.timestamps == "producer" else None
            stage.write(
                topic,
                user,
                partition=partition,
                keys=None if topic.key else table.column(1),
                headers=table.column(2),
                timestamps=given,
                merge_schema=merge_schema,
            )
            staged = stage.finish()
            result = log.commit(check_commit(staged, writer_id, batch_id))
        if merge_schema:
            with contextlib.suppress(JjqError):  # the commit has succeeded
                topic.refresh_for_write()
        if result.duplicate:
            _logger.warning(
                "batch %s of writer %s was pushed to topic %s before, so nothing was pushed; other rows need another batch_id",
                batch_id,
                writer_id,
                topic.name,
            )
        return _in_input_order(_committed_positions(topic, log, result, staged, None), table, partition_count, default)
    while True:
        default, partition_count = route()
        by_partition: dict[int, list[pa.RecordBatch]] = {}
        for chosen, batch in split(topic, table, partition, default):
            by_partition.setdefault(chosen, []).append(batch)
        requests: dict[int, Append] = {}
        for chosen, batches in by_partition.items():
            batch = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
            given = None if topic.config.timestamps == "broker" else batch.column(0).cast(pa.int64()).to_pylist()
            body = batch.select(list(range(1, batch.num_columns)))
            requests[chosen] = Append(topic.schema_version, batch=body, stamps=given, size=batch.nbytes)
        try:
            ranges = append_all(topic, log, requests, partition_count)
        except JjqError as error:
            if error.outcome is not None and len(requests) == 1:
                outcomes.list_unwritten(error, [*requests] * len(table))
            elif error.outcome is not None:
                keys = table.column("_key").combine_chunks()
                outcomes.list_unwritten(error, partition_of_each(keys, partition_count, default).to_pylist())
            raise
        if ranges is not None:
            return _in_input_order(Positions(ranges), table, partition_count, default)


def _in_input_order(positions: Positions, table: pa.Table, partition_count: int, default: int) -> Positions:
    if len(positions.ranges) < 2 or not partition_count:
        return positions
    routing = _Routing(table.column("_key"), partition_count, default, positions.ranges)
    return Positions(positions.ranges, routing, positions.duplicate)


@dataclass
class _Routing:
    """The partition of each row of a pushed table. It is computed on use, because few callers ask for it."""

    keys: pa.ChunkedArray
    partition_count: int
    default: int
    ranges: Sequence[PositionRange]

    def __iter__(self) -> Iterator[int]:
        routing = partition_of_each(self.keys.combine_chunks(), self.partition_count, self.default).to_pylist()
        grouped = [each.partition for each in self.ranges for _ in range(each.start, each.end)]
        # They differ for a duplicate batch whose original had other rows, or fewer partitions.
        return iter(routing if sorted(routing) == grouped else grouped)


def prepared(
    topic: TopicState, data: Any, key: str | None, timestamp: str | None, merge_schema: bool = False
) -> pa.Table:
    """Checks the data and converts it to the topic's physical columns."""
    stamps = None
    if merge_schema:
        topic.refresh_for_write()
    elif is_pandas(data):
        topic.refresh_before_rounding()
    data = to_table(data, topic.schema)  # once, as a reader cannot be read again
    check_arrays(data.schema.names, data.columns)
    topic.check_size(decoded_size(data), topic.config.max_batch_bytes, "the batch")
    if timestamp is not None:
        timestamp = column_name(data, timestamp)
        if timestamp not in data.schema.names:
            raise InvalidArgument(f"timestamp {short_repr(timestamp)} is not a column of the data")
        stamps = data.column(timestamp)
    merged = merge_schemas(topic.schema, data.schema) if merge_schema else None
    table: pa.Table = topic.retry_schema(lambda: prepare(topic, data, schema=merged, key=key, timestamps=stamps))
    topic.check_size(table.nbytes, topic.config.max_batch_bytes, "the batch")
    return table


def _commit_requests(
    topic: TopicState, log: TopicLog, requests: Mapping[int, Append], routing: Sequence[int] | None
) -> Positions:
    with log.stage(0) as stage:
        for chosen, request in sorted(requests.items()):
            batch = as_batch(request)
            # Use this batch's own columns; the schema may have grown while the requests were built.
            user = pa.Table.from_batches([batch.select(batch.schema.names[2:])])
            stamps = None if request.stamps is None else pa.array(request.stamps, pa.int64())
            stage.write(topic, user, partition=chosen, keys=batch.column(0), headers=batch.column(1), timestamps=stamps)
        staged = stage.finish()
        result = log.commit(CommitRequest(staged))
    return _committed_positions(topic, log, result, staged, routing)


def _committed_positions(
    topic: TopicState, log: TopicLog, result: Commit, staged: Sequence[StagedFile], routing: Sequence[int] | None
) -> Positions:
    """The positions of a commit's records; for a duplicate, the original ones."""
    log = cast(TopicLog, topic._source)  # the handle may have moved
    stamps: dict[int, int | None] = {}  # known if all rows of the partition's first file share one
    if not result.duplicate:
        for file in staged:
            stamps.setdefault(file.partition, file.min_ts if file.min_ts == file.max_ts else None)
    ranges = []
    for chosen, (start, end) in sorted(result.positions.get(topic.name, {}).items()):
        ranges.append(PositionRange(chosen, start, end, stamps.get(chosen) or _stamp_at(log, chosen, start)))
    return Positions(ranges, routing, result.duplicate)


def _stamp_at(log: TopicLog, partition: int, offset: int) -> int | None:
    """A record's timestamp, or None if it can no longer be read."""
    try:
        slices = log.reader.plan(partition, offset, offset + 1)
        if (segment := slices[0].segment) and segment.key and segment.min_ts == segment.max_ts:
            return segment.min_ts  # saves a request to object storage
        (batch,) = log.reader.read(slices, pa.schema([]), ("_timestamp",), BATCH_BYTES)
    except (JjqError, OSError):  # the commit has succeeded, so the push must not fail
        return None
    return int(batch.column(0).cast(pa.int64())[0].as_py())


def _check_early(topic: TopicState, values: Sequence[Any]) -> None:
    """Rejects an oversized batch before copying it.

    The exact check runs only if a sample looks large, since measuring small rows costs as much as copying them.
    """
    least = _least_bytes if topic.schema is None else _least_bytes_of_rows
    some = values[:: len(values) // _SAMPLE_ROWS + 1]
    if least(some) > _LARGE_BYTES * len(some):
        topic.check_size(least(values), _most_bytes(topic), "the batch")


def _least_bytes(values: Iterable[Any]) -> int:
    return sum([len(each) for each in values if type(each) is bytes or type(each) is str])


def _least_bytes_of_rows(rows: Iterable[Any]) -> int:
    return sum([_least_bytes(row.values()) for row in rows if type(row) is dict])


def _most_bytes(topic: TopicState) -> int:
    return min(topic.config.max_batch_bytes, _MAX_MESSAGE_BYTES)


def _plain_columns(
    values: Sequence[Any], keys: Sequence[bytes | None] | None, limit: int
) -> tuple[pa.Array, pa.Array | None, int] | None:
    """Builds the value and key arrays in one pass, and returns them with their size.

    Returns None if a record may be invalid or too large; the slow path then identifies it.
    """
    try:
        column = pa.array(values, pa.binary())
        names = None if keys is None else pa.array(keys, pa.binary())
    except (pa.ArrowException, ValueError):
        return None
    built = [column] if names is None else [column, names]
    if any(isinstance(each, pa.ChunkedArray) for each in built):  # too large for one message
        return None
    size = sum([each.buffers()[2].size for each in built])
    if size > limit and sum(map(longest, built)) > limit:
        return None
    return column, names, size


def single_request(
    topic: TopicState, value: Any, key: bytes | None, headers: list[Any] | None, timestamp: Timestamp
) -> Append:
    """`request` for one record, with less fixed cost. `headers` has at most one entry."""
    row_format = None
    checked = value
    size = None
    if topic._row_format is not None:
        row_format, checked, size = topic._check_row(value)
        if row_format.key is not None:
            key = row_format.key.of_row(checked, key)
    elif type(value) is bytes:
        size = len(value)
    if size is not None:
        size += len(key or b"") + (headers_size(headers[0]) if headers else 0)
    timestamps = None if timestamp is None else [timestamp]
    if size is None or size > topic._record_bytes:  # a row's size is only an upper bound
        topic.refresh_before_rounding()
        return request(topic, [value], [key], headers, timestamps)
    version = topic.schema_version if row_format is None else row_format.version
    stamps = topic.stamps(timestamps, 1)
    return Append(version, [key], [checked], headers, None, stamps, size + OVERHEAD_BYTES, row_format=row_format)


def key_in(request: Append) -> bytes | None:
    """The key of a request's first record."""
    return keys_of(request)[0]


def request(
    topic: TopicState,
    values: Sequence[Any],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    timestamps: Sequence[Timestamp] | None,
) -> Append:
    stamps = topic.stamps(timestamps, len(values))
    limit = topic.config.max_record_bytes
    if len(values) > (TEMPLATE_ROWS if topic.schema is None else 1):
        _check_early(topic, values)
    if topic.schema is None:
        plain = _plain_columns(values, keys, limit) if headers is None and len(values) > TEMPLATE_ROWS else None
        if plain is not None:
            column, names, size = plain
            topic.check_size(size, _most_bytes(topic), "the batch")
            return Append(topic.schema_version, names, column, stamps=stamps, size=size + OVERHEAD_BYTES)
        keys = keys if keys is not None else [None] * len(values)
        # Use passes over the entire list, since a Python loop would cost as much as the write.
        kinds = set(map(type, values))
        if not kinds <= {bytes, NoneType}:
            values = [value if value is None else topic.plain(value) for value in values]
            kinds.add(NoneType)  # null scalars have become None
        size = sum(map(len, filter(None, values) if NoneType in kinds else values))
        if any(keys):
            size += sum(map(len, filter(None, keys)))
        if size > limit:  # otherwise no record can exceed it
            for i, (value, key) in enumerate(zip(values, keys, strict=True)):
                what = "the record" if len(values) == 1 else f"record {i}"
                topic.check_size(len(value or b"") + len(key or b""), limit, what, record=i)
        if headers is not None:
            long = [headers_size(each or ()) for each in headers]
            topic.check_size(max(long), limit, "the headers of a record")
            size += sum(long)
        topic.check_size(size, _most_bytes(topic), "the batch")
        return Append(topic.schema_version, keys, values, headers, stamps=stamps, size=size + OVERHEAD_BYTES)
    return _rows_request(topic, values, keys, headers, stamps)


def _rows_request(
    topic: TopicState,
    values: Sequence[Any],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    stamps: list[int] | None,
) -> Append:
    """`request` for a topic with a schema."""
    if 0 < len(values) <= FEW_ROWS and (row_format := topic._row_format) is not None:
        with contextlib.suppress(SchemaMismatch):  # the conversion below names the record, or finds a newer schema
            if rows := _as_rows(values, row_format):
                found = checked_request(row_format, list(map(row_format.check, rows)), keys, headers, stamps)
                if found.size <= topic._record_bytes:
                    return found

    def build() -> tuple[list[Any], RowFormat]:
        row_format = topic._row_format
        assert row_format is not None
        return rows_to_columns(values, row_format.schema), row_format

    columns, row_format = topic.retry_schema(build)
    names = None if keys is None else pa.array(keys, pa.binary())
    return _columns_request(
        topic, row_format, columns, names, None if headers is None else headers_array(headers), stamps
    )


def _as_rows(values: Sequence[Any], row_format: RowFormat) -> Sequence[Any] | None:
    """The input of `RowFormat.check`, or None if the values are better converted to columns."""
    if type(values[0]) is JsonRow:
        return rows_from_json(values, row_format.types) if sum(map(len, values)) <= row_format.max_small_bytes else None
    is_small = len(values) == 1 or len(values) * row_format.check(values[0])[1] <= row_format.max_small_bytes
    return values if is_small else None


def checked_request(
    row_format: RowFormat,
    checked: Sequence[tuple[Row, int]],
    keys: Sequence[bytes | None] | None,
    headers: list[Any] | None,
    stamps: list[int] | None,
) -> Append:
    """The request for results of `RowFormat.check`. The caller compares its size, an upper bound, with the limits."""
    rows, sizes = zip(*checked, strict=True)
    if row_format.key is not None:
        keys = list(map(row_format.key.of_row, rows, keys or [None] * len(rows)))
    size = sum(sizes) + sum(map(len, filter(None, keys or ()))) + sum(map(headers_size, filter(None, headers or ())))
    return Append(row_format.version, keys, rows, headers, None, stamps, size + OVERHEAD_BYTES, row_format=row_format)


def _columns_request(
    topic: TopicState,
    row_format: RowFormat,
    columns: list[Any],
    keys: pa.Array | None,
    headers: pa.Array | None,
    stamps: list[int] | None,
) -> Append:
    rows = len(columns[0])
    limit = topic.config.max_record_bytes
    size = sum([each.get_total_buffer_size() for each in columns])  # a fast upper bound of `nbytes`
    if size > (most := _most_bytes(topic)):
        topic.check_size(sum([each.nbytes for each in columns]), most, "the batch")
    if row_format.key is not None:
        keys, columns = row_format.key.apply(columns, keys)
    batch = pa.RecordBatch.from_arrays(
        [
            pa.nulls(rows, pa.binary()) if keys is None else keys,
            null_headers(rows) if headers is None else headers,
            *columns,
        ],
        schema=row_format.pushed,
    )
    size = batch.get_total_buffer_size()
    if size > limit:  # otherwise no record can exceed it
        topic.check_records([each for each in batch.columns if each.null_count < rows], limit)
    return Append(row_format.version, batch=batch, stamps=stamps, size=size + OVERHEAD_BYTES)


def array_request(topic: TopicState, values: pa.Array, keys: pa.Array, headers: pa.Array) -> Append | None:
    """`request` for binary arrays and a column of headers. With a schema, the values are JSON objects.

    The caller sets any producer timestamps. Returns None if a record may be invalid or too large; `request` then decides.
    """
    if (row_format := topic._row_format) is not None:
        columns = parse_objects(values, row_format.schema)
        return None if columns is None else _columns_request(topic, row_format, columns, keys, headers, None)
    batch = pa.RecordBatch.from_arrays([keys, headers, values], schema=PLAIN)
    size = batch.get_total_buffer_size()
    limit = topic.config.max_record_bytes
    if size > _most_bytes(topic):
        return None
    if size > limit and (longest(keys) + longest(values) > limit or headers.get_total_buffer_size() > limit):
        return None
    return Append(topic.schema_version, batch=batch, size=size + OVERHEAD_BYTES)
