"""Combines a partition's snapshot with its tail, the records after it, for reads and for the next snapshot.

The winning change of each key in the tail is held in memory. The snapshot streams past those, and then the tail's
winners follow, so rows come in offset order. Without a snapshot, the tail is the whole log.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import pyarrow as pa

from jjq.api.tables import latest
from jjq.api.topic_state import TopicState
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.filters.pruning import intersect
from jjq.format.snapshots import erased
from jjq.model import Slice, TableSnapshot

_CHUNK_BYTES = 8 << 20
_CHUNK_TAILS = 8  # Arrow hashes the tail's keys again for each chunk, so chunks are this many times larger


class SnapshotRows(Protocol):
    snapshot: TableSnapshot

    def rows(
        self, spans: Sequence[tuple[int, int]], user: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]: ...


class _Tail:
    """The winning change of each key in a tail, and which of those lose to the snapshot."""

    def __init__(self, topic: TopicState, changes: latest.Changes) -> None:
        self._sequence_by, self._changes = topic.config.sequence_by, changes
        self._key = "_key" if (column := integer_key(topic)) is None else column.name
        self._beaten: list[pa.Array] = []

    def __len__(self) -> int:
        return len(self._changes[0])

    @functools.cached_property
    def _with_erased(self) -> latest.Changes:
        keys, *others = self._changes
        digests = pa.array(map(erased, keys.to_pylist()), keys.type)
        return pa.concat_arrays([keys, digests]), *(pa.concat_arrays([each, each]) for each in others)

    def unreplaced(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """The snapshot's rows that the tail does not replace."""
        if not len(self):
            yield from batches
            return
        for rows in chunks(batches, max(_CHUNK_BYTES, _CHUNK_TAILS * self._changes[0].nbytes)):
            has_deletes = self._sequence_by is not None and pc.any(rows[DELETED]).as_py()
            keys, offsets, *sequence = self._with_erased if has_deletes else self._changes
            rivals = pc.index_in(rows[self._key].cast(keys.type), keys)
            kept = rivals.is_null()
            if sequence:
                wins = pc.greater(rows[self._sequence_by], sequence[0].take(rivals))
                self._beaten += offsets.take(rivals.filter(wins)).chunks
                kept = wins.fill_null(True)
            yield from rows.filter(kept).to_batches()

    def winners(self) -> pa.Array:
        """The offsets of the changes that no row given to `unreplaced` has beaten."""
        offsets = self._changes[1].cast(pa.int64())
        if self._beaten:
            return offsets.filter(pc.invert(pc.is_in(offsets, pa.concat_arrays(self._beaten))))
        return offsets


def integer_key(topic: TopicState) -> pa.Field | None:
    """With `sequence_by`, a snapshot's deletes have no key columns."""
    return None if topic.config.sequence_by else latest.integer_key(topic)


def chunks(batches: Iterable[pa.RecordBatch], most_bytes: int) -> Iterator[pa.Table]:
    held, room = [], most_bytes
    for batch in batches:
        held.append(batch)
        if (room := room - batch.get_total_buffer_size()) <= 0:
            yield pa.Table.from_batches(held)
            held, room = [], most_bytes
    if held:
        yield pa.Table.from_batches(held)


def merged(
    topic: TopicState,
    file: SnapshotRows | None,
    tail: Sequence[Slice],
    read: latest.Read,
    spans: Sequence[tuple[int, int]],
    user: pa.Schema,
    metadata: Sequence[str],
    *,
    for_snapshot: bool = False,
    on_keyless: Callable[[pa.Array], None] | None = None,
) -> Iterator[pa.RecordBatch]:
    """The winning records with an offset in `spans`, including deletes and records without a key.

    `user` and `metadata` must be those of `working_columns`; without a file, `_offset` is enough. `on_keyless` gets the
    offsets of the records without a key, which are then left out.
    """
    if not spans:
        return
    keyless: list[pa.Array] = []
    changes = _Tail(topic, latest.winners(topic, tail, read, keyless, integer_key(topic)))
    if keyless and on_keyless is not None:
        on_keyless(pa.concat_arrays(keyless))
        keyless = []
    wanted = intersect(tail, spans)
    if file is not None:
        yield from changes.unreplaced(file.rows(spans, user, metadata))
        whole = [(file.snapshot.start, file.snapshot.end)]
        if topic.config.sequence_by and wanted and not (spans[0][0] <= whole[0][0] and whole[0][1] <= spans[0][1]):
            # A row outside the spans can beat a change inside them.
            for _ in changes.unreplaced(file.rows(whole, *working_columns(topic, pa.schema([]), ()))):
                pass
    if len(offsets := pa.concat_arrays([changes.winners(), *keyless])):
        rows = latest.records_at(offsets.sort(), wanted, read, user, metadata)
        yield from (_erase_deletes(topic, each) for each in rows) if for_snapshot else rows


def working_columns(topic: TopicState, user: pa.Schema, metadata: Sequence[str]) -> tuple[pa.Schema, tuple[str, ...]]:
    """Adds the columns that decide which record of a key wins, and whether it is a delete."""
    user = latest.with_marker(topic, user)
    if (field := latest.sequence_field(topic) or integer_key(topic)) is not None and field.name not in user.names:
        user = user.append(field)
    return user, tuple(dict.fromkeys((*metadata, "_key", "_offset")))


def _erase_deletes(topic: TopicState, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Drops deletes or, where a late change must still lose to them, all but their order and a hash of their key."""
    if topic.config.sequence_by is None:
        return latest.without_deletes(topic, rows)
    if not (deleted := rows.column(DELETED)).true_count:
        return rows
    live = pc.if_else(deleted, pa.scalar(None, pa.int64()), pc.arange(0, len(rows)))
    kept = ("_timestamp", "_offset", DELETED, topic.config.sequence_by)
    columns = {
        name: each if name in kept else each.take(live)
        for name, each in zip(rows.schema.names, rows.columns, strict=True)
    }
    digests = pa.array(map(erased, rows.column("_key").filter(deleted).to_pylist()), pa.binary())
    columns["_key"] = pc.replace_with_mask(columns["_key"], deleted, digests)
    return pa.RecordBatch.from_arrays(list(columns.values()), schema=rows.schema)
