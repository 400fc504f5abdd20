"""Reads only the rows of a MERGE's target that may have the keys of its source, which MergeRule.java collects.

A lookup runs in the driver's child, so that an application has one copy of the table. Otherwise tasks scan the table and
filter it. Either may return further rows, because Spark's join tests the condition again.
"""

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from jjq import Topic
from jjq.access.row_keys import encode_columns as encode_key_columns
from jjq.filters.predicates import Predicate
from jjq.filters.value_sets import one_of_table
from jjq.format.snapshots import BATCH_ROWS as SNAPSHOT_BATCH_ROWS
from jjq.scans.dividing import plan_pieces
from jjq.scans.history import initial_start_offsets
from jjq.scans.scan import Scan
from jjq.scans.source import LogAccess
from jjq.storage.disk_cache import DISK
from pyspark_jjq.adapter.filters import ALWAYS, all_of
from pyspark_jjq.adapter.messages import ReadRequest
from pyspark_jjq.adapter.names import store_of
from pyspark_jjq.adapter.scan import TableReader
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.predicate_columns import comparable_column
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.reader import read_slices
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.stores import with_retries

MAX_LOOKUP_KEYS = 100_000
MAX_LOOKUP_BYTES = 32 << 20  # of the rows, which pass through the driver's JVM
_FILTERED_SHARE = 0.25  # a filter with keys for a larger share of the table saves less than it costs
_MIN_SCAN_CORES = 4  # with fewer, one MERGE's lookups could decode enough to earn a copy
_REPEAT_S = 3600.0  # an unused copy lasts this long
_COMPARED_TYPES = frozenset(
    {"boolean", "byte", "short", "integer", "long", "decimal", "string", "binary", "date", "timestamp", "timestamp_ntz"}
)

_last_merge_times: dict[str, float] = {}  # by topic ID


class _TableSize(NamedTuple):
    rows: int
    tail_rows: int  # those after the snapshots
    bytes: int


@dataclass(frozen=True)
class FilteredReader:
    """The reader of the tasks that filter a scan. The keys are in `rows`, so that they are not sent with each task."""

    options: SourceOptions
    rows: RowFormat

    def read(self, task: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_slices(self.options, self.rows, LossPolicy(self.options.fail_on_data_loss), task)


def describe_target(request: ReadRequest) -> dict[str, Any]:
    """Return the table's key, the columns that jjq compares as Spark does, and the most keys that are worth using."""
    table = CatalogTable.from_json(request["table"])
    topic = store_of(request).topic(table.topic)
    comparable_names = []
    for field in table.schema:
        if field.dataType.typeName() in _COMPARED_TYPES:
            with contextlib.suppress(ValueError):  # it is CHAR, or has a collation
                comparable_column([field.name], {field.name: field})
                comparable_names.append(field.name)
    record_count = sum(bounds.end for bounds in with_retries(topic.offsets)) - sum(initial_start_offsets(topic.row))
    return {
        "key": list(topic.key or ()) if table.latest else [],
        "comparable": comparable_names,
        "max_keys": max(MAX_LOOKUP_KEYS, int(_FILTERED_SHARE * record_count)),
    }


def matchable_keys(reader: TableReader, keys: pa.Table, null_safe_names: Sequence[str]) -> pa.Table:
    """Return the keys in the reader's types, without those that have a null where ON uses `=`."""
    for name in set(keys.column_names).difference(null_safe_names):
        keys = keys.filter(keys[name].is_valid())
    return pa.table({name: keys[name].cast(reader.rows.arrow_schema.field(name).type) for name in keys.column_names})


def look_up(reader: TableReader, topic: Topic, keys: pa.Table) -> list[pa.RecordBatch] | None:
    """Return the rows of the keys as of the statement's read point, or None if tasks should filter a scan instead."""
    if not len(keys):
        return []
    record_keys = _record_keys(reader, topic, keys)
    if record_keys is None or not _suits_lookup(topic, len(record_keys), reader.cores or 1):
        return None
    rows = reader.look_up(record_keys.to_pylist())
    if rows is None:
        return None
    batches = []
    total_bytes = 0
    for batch in rows:
        batches.append(batch)
        total_bytes += batch.nbytes
        if total_bytes > MAX_LOOKUP_BYTES:  # these rows are larger than the table's average
            return None
    return batches


def plan_filter(reader: TableReader, keys: pa.Table) -> tuple[FilteredReader, Sequence[InputPartition]]:
    """Plan a scan that skips the files and batches without the keys, and drops the other keys' rows."""
    where: Predicate = all_of([reader.rows.where or ALWAYS, one_of_table(keys)])
    reader.rows = replace(reader.rows, where=where)
    return FilteredReader(reader.options, reader.rows), reader.tasks_without_filter()


def _record_keys(reader: TableReader, topic: Topic, keys: pa.Table) -> pa.Array | None:
    """Return the distinct record keys, or None unless `keys` gives the table's whole key in exact values."""
    exact_names = reader.rows.prunable_names(topic).keys() & set(keys.column_names)
    if not topic.key or not reader.options.latest_by_key or not exact_names.issuperset(topic.key):
        return None
    try:
        keys.validate(full=True)  # Spark's strings need not be valid UTF-8
        stored_keys = pa.table({field.name: keys[field.name].cast(field.type) for field in topic.select(topic.key)})
        return encode_key_columns(topic, stored_keys).unique().drop_null()
    except ValueError, OverflowError, pa.ArrowException:
        return None


def _suits_lookup(topic: Topic, key_count: int, cores: int) -> bool:
    """Return whether this process would find the keys sooner than `cores` tasks that scan the table.

    Without a copy of the table, a lookup decodes a batch for each key, and the tail. Repeated lookups get a copy.
    """
    is_repeated = _record_merge(topic)
    size = with_retries(lambda: _measure_table(topic))
    found_bytes = min(key_count, size.rows) * size.bytes / max(1, size.rows)
    if key_count > MAX_LOOKUP_KEYS or found_bytes > MAX_LOOKUP_BYTES:
        return False
    if is_repeated and size.bytes <= DISK.capacity().bytes:
        return True
    decoded_rows = key_count * SNAPSHOT_BATCH_ROWS + size.tail_rows
    return decoded_rows * max(cores, _MIN_SCAN_CORES) <= size.rows


def _record_merge(topic: Topic) -> bool:
    """Record a MERGE into the topic, and return whether this process has had another one recently."""
    now = time.monotonic()
    for topic_id, merge_time in _last_merge_times.copy().items():
        if now - merge_time > _REPEAT_S:
            _last_merge_times.pop(topic_id, None)
    is_repeated = topic.id in _last_merge_times
    _last_merge_times[topic.id] = now
    return is_repeated


def _measure_table(topic: Topic) -> _TableSize:
    """Estimate a keyed table's size from its catalog. A changed key counts once for each record in the tail."""
    topic = topic.pinned()
    rows = tail_rows = table_bytes = 0
    for scan in plan_pieces(Scan(topic, current=True), LogAccess(topic, False), None, math.inf):
        for block in scan.pieces:
            rows += scan.rows_in(block)
            table_bytes += block.bytes
            if block.start >= scan.log_start:
                tail_rows += scan.rows_in(block)
    return _TableSize(rows, tail_rows, table_bytes)
