"""Finds an insert that would replace a row. A keyed topic has one row for each key, so one of the two would be lost."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.filters.predicates import NEVER, Predicate, column_paths
from jjq.model import TableRead
from jjq.scans.planning import lookup_parts

_LOOKUP_KEYS = 10_000  # more keys are found by a scan
_SCAN_ROWS = 1 << 22  # compared at once, because each comparison hashes all inserted keys
_CHANGE = pa.struct({"key": pa.large_binary(), "deleted": pa.bool_()})


def inserts_and_deletes(keys: pa.ChunkedArray, is_delete: pa.ChunkedArray, is_insert: pa.Array | None) -> pa.Array:
    """Return the key and deletion flag of each insert or delete. Without `is_insert`, no row is an update."""
    columns = [keys.cast(pa.large_binary()).combine_chunks(), is_delete.combine_chunks()]
    changes = pa.StructArray.from_arrays(columns, fields=list(_CHANGE))
    return changes if is_insert is None else changes.filter(pc.or_(is_insert, columns[1]))


def new_keys(changes: Sequence[pa.Array]) -> pa.ChunkedArray:
    """Return the keys that a write inserts without also deleting their rows."""
    keys, is_delete = pa.chunked_array(changes, _CHANGE).flatten()
    inserted_keys = keys.filter(pc.invert(is_delete))
    return inserted_keys.filter(pc.invert(pc.is_in(inserted_keys, keys.filter(is_delete))))


def count_inserts_and_deletes(changes: Sequence[pa.Array]) -> tuple[int, int]:
    """Return the numbers of inserted and of deleted rows. A key that a write inserts or deletes twice counts once."""
    keys, is_delete = pa.chunked_array(changes, _CHANGE).flatten()
    return len(keys.filter(pc.invert(is_delete)).unique()), len(keys.filter(is_delete).unique())


def find_collision(
    topic: Topic, point: ReadPoint, inserted_keys: pa.ChunkedArray, replaced_rows: Predicate = NEVER
) -> str | None:
    """Return an inserted key that had a row at `point`, other than one of the `replaced_rows`.

    Only current rows are compared. That is enough, because the commit fails if the row of an inserted key has changed
    since `point`.
    """
    if not len(inserted_keys):
        return None
    end_offsets = pa.array(point.ends.values(), pa.int64())
    batches = _read_current_rows(topic, inserted_keys, sorted({path[0] for path in column_paths(replaced_rows)}))
    for rows in _group_into_tables(
        batch.filter(pc.invert(replaced_rows.mask(batch).fill_null(False))) for batch in batches
    ):
        existed_at_point = pc.less(rows["_offset"], end_offsets.take(rows["_partition"]))
        old_keys = rows["_key"].filter(existed_at_point).cast(pa.large_binary())
        if (index := pc.index(pc.is_in(old_keys, inserted_keys), True).as_py()) >= 0:
            return str(old_keys[index].as_py().decode(errors="backslashreplace"))
    return None


def _read_current_rows(topic: Topic, keys: pa.ChunkedArray, columns: list[str]) -> Any:
    metadata = ("_partition", "_offset", "_key")
    if len(keys) > _LOOKUP_KEYS:
        return topic.read(columns=columns, metadata=metadata, on_data_loss="skip", latest_by_key=True)
    return topic.read_table(
        TableRead(lookup_parts(topic, keys.unique().to_pylist()), topic.select(columns), metadata, True)
    )


def _group_into_tables(batches: Iterable[pa.RecordBatch]) -> Iterable[pa.Table]:
    buffered_batches = []
    row_count = 0
    for batch in batches:
        buffered_batches.append(batch)
        if (row_count := row_count + len(batch)) >= _SCAN_ROWS:
            yield pa.Table.from_batches(buffered_batches)
            buffered_batches = []
            row_count = 0
    if buffered_batches:
        yield pa.Table.from_batches(buffered_batches)
