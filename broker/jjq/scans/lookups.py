"""Reads the current rows of given keys."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access import row_keys
from jjq.access.data_loss import skips_loss
from jjq.access.topic_log import KeyRead
from jjq.base.single_columns import unwrap_column
from jjq.columns import compute as pc
from jjq.columns.row_bytes import row_bytes
from jjq.errors import DataLoss, InvalidArgument, SchemaMismatch
from jjq.format.projection import output_schema
from jjq.model import TableRead
from jjq.scans import latest, planning
from jjq.scans.reading import open_scan
from jjq.scans.scan import Scan
from jjq.scans.source import TableSource


class CurrentRows(NamedTuple):
    """At most one row for each key, in any order. The batches have the columns of `user_schema`, then `metadata`."""

    user_schema: pa.Schema
    metadata: tuple[str, ...]
    batches: list[pa.RecordBatch]

    def table(self) -> pa.Table:
        return pa.Table.from_batches(self.batches, output_schema(self.user_schema, self.metadata))


class AlignedRows(NamedTuple):
    """One row for each given key, as its number in `distinct_rows`. The number is null for a key without a match."""

    distinct_rows: pa.Table
    row_numbers: pa.Array

    @property
    def rows(self) -> pa.Table:
        """The row of each key. It has only nulls where `is_found` is false."""
        return self.distinct_rows.take(self.row_numbers)

    @property
    def is_found(self) -> pa.BooleanArray:
        return self.row_numbers.is_valid()

    def split(self, target_bytes: int) -> Iterator[AlignedRows]:
        """Divides the keys, in order, so that the `rows` of each share take about `target_bytes` at most."""
        distinct_bytes = self.distinct_rows.nbytes
        max_repeats = pc.max(self.row_numbers.drop_null().value_counts().field("counts")).as_py() or 0
        if distinct_bytes * max_repeats <= target_bytes:
            yield self
            return
        rows = self.distinct_rows.combine_chunks()  # or each `take` would do it
        batches = rows.to_batches(max(1, len(rows) * target_bytes // distinct_bytes))
        row_sizes = pa.concat_arrays([pc.binary_length(row_bytes(batch)) for batch in batches])
        running_bytes = pc.cumulative_sum(row_sizes.take(self.row_numbers).fill_null(0))
        share_ends = pc.run_end_encode(pc.divide(running_bytes, target_bytes)).run_ends.to_pylist()
        for start, end in itertools.pairwise([0, *share_ends]):
            yield AlignedRows(rows, self.row_numbers[start:end])


def aligned_rows(topic: TableSource, keys: pa.Table, columns: Sequence[str]) -> AlignedRows:
    """Looks up each row of `keys`, which has a keyed topic's key columns in their own types.

    Keys may repeat, and a key with a null has no match.
    """
    record_keys = row_keys.encode_columns(topic, keys)
    distinct_keys = record_keys.unique().drop_null()
    rows = current_rows(topic, distinct_keys, columns, ("_key",), skip=False).table()
    row_numbers = pc.index_in(record_keys, rows["_key"])
    return AlignedRows(rows.select(columns), row_numbers)


def current_rows(
    topic: TableSource,
    keys: pa.Array,
    columns: Sequence[str] | Iterator[str] | None,
    metadata: tuple[str, ...],
    *,
    skip: bool,
) -> CurrentRows:
    """Returns the current rows of distinct record keys.

    It first tries a single round trip, and repeats that if the topic's definition has changed. It falls back to a
    lookup by partition or, if the topic or store does not support that, to a scan.
    """
    columns = unwrap_column(columns, "columns must be a list of names")
    if isinstance(columns, Iterator):  # each attempt reads the names again
        columns = list(columns)
    while True:
        definition = topic.row
        if topic.key and len(keys):
            rows = _read_without_refresh(topic, keys, columns, metadata, skip)
            if rows is not None:
                return rows
        topic.refresh()
        if topic.row == definition:
            break
    if topic.key:
        return _read_parts(topic, keys, columns, metadata, skip)
    return _scan_table(topic, keys, columns, metadata, skip)


def ordered_rows(
    topic: TableSource, keys: Any, columns: Sequence[str] | None, metadata: Sequence[str] | None, on_data_loss: str
) -> pa.Table:
    """Returns the current rows of keys in their order. `Topic.get_many` describes the arguments."""
    metadata_names = topic._metadata_of(metadata)
    with_key = tuple(dict.fromkeys((*metadata_names, "_key")))
    skip = skips_loss(on_data_loss)
    record_keys = row_keys.distinct_keys(topic, keys)
    lookup = current_rows(topic, record_keys, columns, with_key, skip=skip)
    rows = lookup.table()
    row_of_each_key = pc.index_in(record_keys, rows["_key"])
    rows = rows.take(row_of_each_key.drop_null())
    return rows.select([*lookup.user_schema.names, *metadata_names])


def _read_without_refresh(
    topic: TableSource, keys: pa.Array, columns: Sequence[str] | None, metadata: tuple[str, ...], skip: bool
) -> CurrentRows | None:
    """Looks up keys in one round trip. Returns None if the handle's definition of the topic may be out of date."""
    definition = topic.row
    try:
        user_schema = latest.table_columns(topic, columns)
    except InvalidArgument:  # the column may be new
        return None
    try:
        batches = topic._log.read_keys(topic, KeyRead(definition, keys, user_schema, metadata, skip))
    except DataLoss, SchemaMismatch:  # the topic may just have been emptied or widened
        return None
    return None if batches is None else CurrentRows(user_schema, metadata, batches)


def _read_parts(
    topic: TableSource, keys: pa.Array, columns: Sequence[str] | None, metadata: tuple[str, ...], skip: bool
) -> CurrentRows:
    while True:
        definition = topic.row
        user_schema = latest.table_columns(topic, columns)
        request = TableRead(planning.lookup_parts(topic, keys.to_pylist()), user_schema, metadata, skip)
        try:
            return CurrentRows(user_schema, metadata, list(topic.read_table(request)))
        except DataLoss, SchemaMismatch:
            topic.refresh()
            if topic.row == definition:  # otherwise the topic has just been emptied or widened
                raise


def _scan_table(
    topic: TableSource, keys: pa.Array, columns: Sequence[str] | None, metadata: tuple[str, ...], skip: bool
) -> CurrentRows:
    names = latest.table_columns(topic, columns).names
    metadata_with_key = list(dict.fromkeys((*metadata, "_key")))
    _, reader = open_scan(Scan(topic, columns=names, metadata=metadata_with_key, current=True, skip=skip))
    with reader:
        batches = [batch.filter(pc.is_in(batch["_key"], keys)).select([*names, *metadata]) for batch in reader]
    return CurrentRows(latest.table_columns(topic, names), metadata, batches)
