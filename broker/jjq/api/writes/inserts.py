"""Finds an insert that would replace a row. A keyed topic has one row for each key, so one of the two would be lost."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa

from jjq.api.read_point import ReadPoint
from jjq.api.tables.planning import lookup_parts
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.model import TableRead

_LOOKUP_KEYS = 10_000  # more keys are found by a scan
_SCAN_ROWS = 1 << 22  # compared at once, because each comparison hashes all inserted keys
_CHANGE = pa.struct({"key": pa.large_binary(), "deleted": pa.bool_()})


def inserts_and_deletes(keys: pa.ChunkedArray, deleted: pa.ChunkedArray, inserted: pa.Array | None) -> pa.Array:
    """What `find_collision` needs to know about some rows. Without `inserted`, none of them is an update."""
    columns = [keys.cast(pa.large_binary()).combine_chunks(), deleted.combine_chunks()]
    changes = pa.StructArray.from_arrays(columns, fields=list(_CHANGE))
    return changes if inserted is None else changes.filter(pc.or_(inserted, columns[1]))


def find_collision(topic: Topic, point: ReadPoint, changes: Sequence[pa.Array]) -> str | None:
    """Return an inserted key that had a row at `point`, and that the write does not delete.

    Only current rows are compared. If one has changed since `point`, the commit fails for that reason.
    """
    keys, deleted = pa.chunked_array(changes, _CHANGE).flatten()
    inserted = keys.filter(pc.invert(deleted))
    inserted = inserted.filter(pc.invert(pc.is_in(inserted, keys.filter(deleted))))
    if not len(inserted):
        return None
    ends = pa.array(point.ends.values(), pa.int64())
    for rows in _in_chunks(_current_rows(topic, inserted)):
        old = rows["_key"].filter(pc.less(rows["_offset"], ends.take(rows["_partition"]))).cast(pa.large_binary())
        if (i := pc.index(pc.is_in(old, inserted), True).as_py()) >= 0:
            return str(old[i].as_py().decode(errors="backslashreplace"))
    return None


def _current_rows(topic: Topic, keys: pa.ChunkedArray) -> Any:
    metadata = ("_partition", "_offset", "_key")
    if len(keys) > _LOOKUP_KEYS:
        return topic.read(columns=[], metadata=metadata, on_data_loss="skip", latest_by_key=True)
    return topic.read_table(TableRead(lookup_parts(topic, keys.unique().to_pylist()), pa.schema([]), metadata, True))


def _in_chunks(batches: Iterable[pa.RecordBatch]) -> Iterable[pa.Table]:
    held, count = [], 0
    for batch in batches:
        held.append(batch)
        if (count := count + len(batch)) >= _SCAN_ROWS:
            yield pa.Table.from_batches(held)
            held, count = [], 0
    if held:
        yield pa.Table.from_batches(held)
