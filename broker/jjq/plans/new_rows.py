"""Converts and checks the rows that an overwrite is given."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, short_repr
from jjq.base.clock import format_iso
from jjq.columns import compute as pc
from jjq.columns.coercion import as_mapping
from jjq.columns.declared_key import DELETED
from jjq.columns.frames import is_pandas, is_polars, to_table
from jjq.columns.headers import check_headers, headers_array
from jjq.columns.rows import convert_rows
from jjq.columns.schema import METADATA_TYPES, match_names
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.plans.copies import split_by_partition

_CLOCK_SKEW_US = 60_000_000  # between the caller and the store


def tables_of(topic: Topic, rows: Any) -> Iterator[pa.Table]:
    """Yield `rows` as Arrow tables. They may be a list of rows, or any value that `push_table` accepts.

    A RecordBatchReader is converted one batch at a time.
    """
    if isinstance(rows, list) and not (rows and isinstance(rows[0], pa.RecordBatch)):
        if topic.schema is None:
            yield pa.table(
                {"value": pa.array([None if row is None else topic.plain(row) for row in rows], pa.binary())}
            )
        elif rows:
            yield _table_from_list(rows, topic.schema)
    elif isinstance(rows, pa.RecordBatchReader):
        yield from (to_table(batch, topic.schema) for batch in rows)
    else:
        yield to_table(rows, topic.schema)


def is_in_memory(rows: Any) -> bool:
    """Whether the rows are complete, so that converting them cannot read a topic."""
    return isinstance(rows, list | tuple | pa.Table | pa.RecordBatch) or is_polars(rows) or is_pandas(rows)


def _table_from_list(rows: list[Any], schema: pa.Schema) -> pa.Table:
    """Converts rows to a table with the columns and metadata columns that any of them names."""
    given_names = {*(as_mapping(row) or ()) for row in rows}
    metadata = [pa.field(name, kind) for name, kind in METADATA_TYPES.items() if name in given_names]
    if "_headers" in given_names:
        rows = list(map(_with_stored_headers, rows))
    full_schema = pa.schema([*schema, *metadata])
    # The rows may have been read from the topic, so their JSON fields may hold any text.
    table = pa.Table.from_arrays(convert_rows(rows, full_schema), schema=full_schema)
    matched_names = match_names(list(given_names), table.schema.names)
    return table.select([name for name in table.schema.names if name in matched_names])


def _with_stored_headers(row: Any) -> Any:
    """Converts a row's headers to their stored form. They may be given as a mapping, as in `push`."""
    if isinstance(row, Mapping) and isinstance(headers := row.get("_headers"), Mapping):
        return {**row, "_headers": headers_array([check_headers(headers)])[0].as_py()}
    return row


def with_all_columns(topic: Topic, tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Yield the tables that have rows. Raises SchemaMismatch if a table lacks one of the topic's columns.

    A column can be missing because it was added after the rows were read.
    """
    required_names = [name for name in topic.select(None).names if not (topic.key and name == DELETED)]
    for table in filter(len, tables):
        given_names = match_names(table.schema.names, required_names)
        if missing_names := [name for name in required_names if name not in given_names]:
            raise SchemaMismatch(
                f"the rows lack {', '.join(map(short_repr, missing_names))}, so overwriting topic {topic.name!r} would erase "
                "those values; give every column, with nulls if that is intended"
            )
        yield table


class TimeCheck:
    """Checks the `_timestamp` values that new records supply to a topic with broker timestamps."""

    def __init__(self, topic: Topic) -> None:
        self._topic = topic
        self._last_times: dict[int | None, int] = {}
        self.is_ordered = True  # the records so far are in the order of time

    def checked(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the batches that have records. Raises InvalidArgument for a future timestamp."""
        for batch in filter(len, batches):
            for partition, rows in split_by_partition(batch):
                self._check(partition, rows["_timestamp"].cast(pa.int64()))
            yield batch

    def _check(self, partition: int | None, times: pa.Array) -> None:
        max_time = pc.max(times).as_py()
        if max_time > self._topic._source.now_us() + _CLOCK_SKEW_US:
            raise InvalidArgument(
                f"the _timestamp {format_iso(max_time)} is in the future, and later records of topic "
                f"{self._topic.name!r} could have no earlier one; leave the column out"
            )
        follows_earlier_rows = times[0].as_py() >= self._last_times.get(partition, -MAX_INT)
        self.is_ordered &= follows_earlier_rows and pc.cumulative_max(times).equals(times)
        self._last_times[partition] = max_time
