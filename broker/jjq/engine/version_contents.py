"""Compares the rows of two versions of a table, one batch at a time."""

from __future__ import annotations

import hashlib

import pyarrow as pa

from jjq.api.topic import Topic

_BATCH_ROWS = 4096


def have_same_rows(topic: Topic, earlier_version: int, later_version: int) -> bool:
    """Return whether two table versions have the same rows, in any order, in the columns that both have.

    Raises DataLoss if either version is no longer readable.
    """
    is_keyed = bool(topic.key)
    with (
        topic.read(version=earlier_version, latest_by_key=is_keyed, metadata=()) as earlier_rows,
        topic.read(version=later_version, latest_by_key=is_keyed, metadata=()) as later_rows,
    ):
        schema = pa.schema([field for field in later_rows.schema if field.name in earlier_rows.schema.names])
        try:
            return _sum_of_digests(earlier_rows, schema) == _sum_of_digests(later_rows, schema)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError):  # a replacement has changed a type
            return False


def _sum_of_digests(rows: pa.RecordBatchReader, schema: pa.Schema) -> int:
    plain_schema = pa.schema([_without_times(field) for field in schema])
    total = 0
    for batch in rows:
        plain_batch = batch.select(schema.names).cast(schema).cast(plain_schema)
        for start in range(0, len(plain_batch), _BATCH_ROWS):
            for row in plain_batch.slice(start, _BATCH_ROWS).to_pylist():
                digest = hashlib.blake2b(repr(row).encode(), digest_size=16).digest()
                total += int.from_bytes(digest, "big")
    return total


def _without_times(field: pa.Field) -> pa.Field:
    """Replace temporal types with integers, because Python's types cannot hold all their values."""
    data_type = field.type
    if pa.types.is_temporal(data_type) and not pa.types.is_interval(data_type):
        return field.with_type(pa.int32() if data_type.bit_width == 32 else pa.int64())
    if pa.types.is_struct(data_type):
        return field.with_type(pa.struct([_without_times(child) for child in data_type]))
    if pa.types.is_map(data_type):
        return field.with_type(pa.map_(_without_times(data_type.key_field), _without_times(data_type.item_field)))
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return field.with_type(pa.large_list(_without_times(data_type.value_field)))
    return field
