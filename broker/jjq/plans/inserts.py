"""Finds an insert that would replace a row. A keyed topic has one row for each key, so one of the two would be lost."""

from collections.abc import Iterable, Sequence

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.access.stage import STAGED_KEYS
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.filters.predicates import NEVER, Predicate, column_paths
from jjq.format.key_sets import KEY, KeySet
from jjq.model import TableRead
from jjq.scans.planning import lookup_parts

_LOOKUP_KEYS = 10_000  # more keys are found by a scan


def inserts_and_deletes(keys: pa.ChunkedArray, is_delete: pa.ChunkedArray, is_insert: pa.Array | None) -> pa.Array:
    """Return the key and deletion flag of each insert or delete. Without `is_insert`, no row is an update."""
    columns = [keys.combine_chunks(), is_delete.combine_chunks()]
    changes = pa.StructArray.from_arrays(columns, fields=list(STAGED_KEYS))
    return changes if is_insert is None else changes.filter(pc.or_(is_insert, columns[1]))


def find_collision(
    topic: Topic,
    point: ReadPoint,
    inserted_keys: KeySet,
    replaced_rows: Predicate = NEVER,
    partitions: Sequence[int] | None = None,
) -> str | None:
    """Return an inserted key that had a row at `point`, other than one of the `replaced_rows`.

    Only current rows are compared. That is enough, because the commit fails if the row of an inserted key has changed
    since `point`. The keys must belong to `partitions`.
    """
    if not inserted_keys.added_count:
        return None
    end_offsets = pa.array(point.ends.values(), pa.int64())

    def staying_keys(rows: pa.RecordBatch) -> pa.RecordBatch:
        existed_at_point = pc.less(rows["_offset"], end_offsets.take(rows["_partition"]))
        return rows.select([KEY]).filter(pc.and_not(existed_at_point, replaced_rows.mask(rows).fill_null(False)))

    columns = sorted({path[0] for path in column_paths(replaced_rows)})
    for rows in inserted_keys.select(map(staying_keys, _read_current_rows(topic, inserted_keys, columns, partitions))):
        return str(rows[KEY][0].as_py().decode(errors="backslashreplace"))
    return None


def _read_current_rows(
    topic: Topic, keys: KeySet, columns: list[str], partitions: Sequence[int] | None
) -> Iterable[pa.RecordBatch]:
    metadata = ("_partition", "_offset", KEY)
    if keys.added_count <= _LOOKUP_KEYS:
        parts = lookup_parts(topic, [*chunk.to_pylist() for chunk in keys])
        return topic.read_table(TableRead(parts, topic.select(columns), metadata, True))
    rows: Iterable[pa.RecordBatch] = topic.read(
        columns=columns, metadata=metadata, partitions=partitions, on_data_loss="skip", latest_by_key=True
    )
    return rows
