"""Converts tables to a topic's columns and routes their rows to partitions, for appends and stages alike."""

from typing import Any

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.casting import cast, conform
from jjq.columns.declared_key import KeyFormat, check_keeps_keys
from jjq.columns.frames import to_table
from jjq.columns.headers import header_column, null_headers
from jjq.columns.keys import column_keys, key_bytes
from jjq.columns.schema import RAW_SCHEMA, SYSTEM_FIELDS, TIMESTAMP, index_advice, is_uuid, match_names
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.format.key_hashes import hash_repeating_keys


def to_physical_table(
    topic: TopicState,
    data: Any,
    *,
    schema: pa.Schema | None = None,
    key: str | None = None,
    keys: Any = None,
    headers: Any = None,
    timestamps: Any = None,
    is_copy: bool = False,
) -> pa.Table:
    """Converts data to the topic's stored columns: the timestamp, key and headers, followed by the user's columns.

    `key` names a column of keys, while `keys`, `headers` and `timestamps` are arrays with an entry for each row.
    Missing timestamps become the current time. A topic without a schema takes the column `value` and, optionally,
    `key`, `headers` and `timestamp`. A write that changes the topic's schema passes the new `schema`. With `is_copy`,
    `timestamps` is accepted even if the topic normally assigns timestamps itself.
    """
    table = to_table(data)
    keeps_times = is_copy and timestamps is not None
    if topic.schema is None:
        unknown_names = [name for name in table.schema.names if name not in ("key", "value", "headers", "timestamp")]
        if unknown_names or "value" not in table.schema.names:
            raise SchemaMismatch(
                f"topic {topic.name!r} has no schema, so it takes the column `value` and optionally `key`, `headers` "
                f"and `timestamp`, not {', '.join(table.schema.names)}{index_advice(unknown_names, table.schema)}"
            )
        names = table.schema.names
        if keys is None and key is None and "key" in names:
            keys = table.column("key")
        if headers is None and "headers" in names:
            headers = table.column("headers")
        if timestamps is None and "timestamp" in names:
            timestamps = table.column("timestamp")
        user_rows = table.select(["value"])
    else:
        user_rows = conform(table, schema or topic.schema)
    if topic.key:
        if key is not None and (column_name(user_rows, key),) != topic.key:
            raise InvalidArgument(
                f"topic {topic.name!r} takes its key from {', '.join(topic.key)}, not {short_repr(key)}; leave the key out"
            )
        given_keys = None if keys is None else key_bytes(keys)
        keys, user_rows = with_declared_keys(topic, user_rows, given_keys)
    elif key is not None:
        key = column_name(table, key)
        if key not in table.schema.names:
            raise InvalidArgument(
                f"key {short_repr(key)} is not a column of the data, which has {', '.join(table.schema.names)}"
            )
        keys = table.column(key)
        if topic.schema is not None and not is_uuid(keys.type):  # a UUID is its text, even in a binary column
            stored_name = column_name(user_rows, key)
            keys = column_keys(user_rows.column(stored_name), user_rows.schema.field(stored_name))
    rows = len(table)
    if topic.schema is None:
        user_rows = conform(user_rows, RAW_SCHEMA)
    if timestamps is not None:
        if not keeps_times:
            topic.check_producer_timestamps()
        stamps = _timestamp_column(timestamps)
    else:
        now = pa.scalar(topic._source.now_us(), pa.int64())
        stamps = pa.repeat(now, rows).cast(TIMESTAMP)
    key_array = pa.nulls(rows, pa.binary()) if keys is None else key_bytes(keys)
    header_array = null_headers(rows) if headers is None else header_column(headers)
    columns = [key_array, header_array, *user_rows.columns]
    filled_columns = [column for column in columns if column.null_count < rows]
    topic.check_records(filled_columns, topic.config.max_record_bytes)
    return pa.Table.from_arrays([stamps, *columns], schema=pa.schema([*SYSTEM_FIELDS, *user_rows.schema]))


def _timestamp_column(timestamps: Any) -> Any:
    """Converts an array of times or microseconds to record timestamps. Raises InvalidArgument for a null."""
    if pa.types.is_integer(timestamps.type):
        stamps = cast(timestamps, pa.int64(), "timestamp").cast(TIMESTAMP)
    else:
        stamps = cast(timestamps, TIMESTAMP, "timestamp")
    if stamps.null_count:
        raise InvalidArgument("a timestamp is null; give every record one, or leave the column out")
    return stamps


def with_declared_keys(topic: TopicState, user_rows: pa.Table, given_keys: Any) -> tuple[Any, pa.Table]:
    """Derives the record keys from a keyed topic's key columns, and returns the keys and the rows to store.

    Any `given_keys` must agree with the derived keys. The rows may have any version of the topic's schema, including a
    proposed version.
    """
    assert topic.key
    if given_keys is not None and len(given_keys) != len(user_rows):
        raise InvalidArgument(f"{len(user_rows)} rows and {len(given_keys)} keys: give one for each, or none")
    if user_rows.schema != topic.schema:
        check_keeps_keys(topic.schema, user_rows.schema, topic.key)
    keys, columns = KeyFormat(user_rows.schema, topic.key, topic.config.sequence_by).apply(
        user_rows.columns, given_keys
    )
    return keys, pa.Table.from_arrays(columns, schema=user_rows.schema)


def check_route(topic: TopicState, keys: Any, partition: int) -> None:
    """Raises InvalidArgument unless a caller's choice of partition suits every key of a keyed topic."""
    if topic.key and topic.partitions > 1:
        for key in keys.unique().to_pylist():
            topic.choose(partition, key)


def column_name(table: pa.Table, name: Any) -> Any:
    """The table's spelling of a column name that the caller gave."""
    return match_names([name], table.schema.names)[0] if isinstance(name, str) else name


def route_rows(
    topic: TopicState, table: pa.Table, partition: int | None, default_partition: int
) -> list[tuple[int, pa.RecordBatch]]:
    """Splits a table into `(partition, batch)` pairs, preserving row order within each partition."""
    if not len(table):
        return []
    if partition is not None:
        topic.check_partition(partition)
        check_route(topic, table.column("_key"), partition)
        return [(partition, batch) for batch in table.to_batches()]
    keys = table.column("_key")
    if topic.partitions == 1 or keys.null_count == len(keys):
        return [(default_partition, batch) for batch in table.to_batches()]
    topic._check_may_hash()
    routed_batches: list[tuple[int, pa.RecordBatch]] = []
    for batch in table.to_batches():
        routing = partition_of_each(batch.column(1), topic.partitions, default_partition)
        order = pc.sort_indices(routing)  # a stable counting sort
        partitions, counts = routing.value_counts().flatten()
        start = 0
        for target_partition, count in sorted(zip(partitions.to_pylist(), counts.to_pylist(), strict=True)):
            # A copy, because a writer that buffers a slice would keep the rows of all partitions in memory.
            rows = batch if count == len(batch) else batch.take(order.slice(start, count))
            routed_batches.append((target_partition, rows))
            start += count
    return routed_batches


def partition_of_each(keys: pa.Array, partitions: int, default_partition: int) -> pa.Array:
    """Returns `partition_of` for each key. A null key goes to `default_partition`."""
    hashes = hash_repeating_keys(keys)
    count = pa.scalar(partitions, pa.uint32())
    # Compute `hashes % count` by integer division.
    quotients = pc.divide(hashes, count)
    remainders = pc.subtract(hashes, pc.multiply(quotients, count))
    routing = remainders.cast(pa.int32())
    if keys.null_count:
        return pc.if_else(keys.is_null(), pa.scalar(default_partition, pa.int32()), routing)
    return routing
