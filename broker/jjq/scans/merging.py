"""Combines a partition's snapshot with its tail, the records after it, for reads and for the next snapshot.

The winning change of each key in the tail is held in memory. The snapshot streams past those, and then the tail's
winners follow, so rows come in offset order. Without a snapshot, the tail is the whole log.

If the tail has too many keys for that, they and the snapshot's keys are spilled to disk and compared a group at a time.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.base.properties import cached_property
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.filters.pruning import intersect
from jjq.format.snapshots import erased
from jjq.format.spill import SortedNumbers, Spill, group_by_hash
from jjq.model import Slice, TableSnapshot
from jjq.scans import latest

_CHUNK_BYTES = 8 << 20
_CHUNK_TAILS = 8  # Arrow hashes the tail's keys again for each chunk, so chunks are this many times larger
_MAX_CHUNK_BYTES = 96 << 20


class SnapshotRows(Protocol):
    snapshot: TableSnapshot

    def rows(
        self, spans: Sequence[tuple[int, int]], user: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]: ...


class _Tail:
    """The winning change of each key in a tail, and which of those lose to the snapshot."""

    def __init__(self, topic: TopicState, changes: latest.Changes) -> None:
        self._sequence_by = topic.config.sequence_by
        self._changes = changes
        self._key = "_key" if (column := integer_key(topic)) is None else column.name
        self._beaten: list[pa.Array] = []

    def __len__(self) -> int:
        return len(self._changes[0])

    @cached_property
    def _with_erased(self) -> latest.Changes:
        keys, *others = self._changes
        return pa.concat_arrays([keys, _digests(keys)]), *(pa.concat_arrays([each, each]) for each in others)

    def unreplaced(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """The snapshot's rows that the tail does not replace."""
        if not len(self):
            yield from batches
            return
        for rows in chunks(batches, max(_CHUNK_BYTES, min(_CHUNK_TAILS * self._changes[0].nbytes, _MAX_CHUNK_BYTES))):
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
    held = []
    room = most_bytes
    for batch in batches:
        held.append(batch)
        if (room := room - batch.get_total_buffer_size()) <= 0:
            yield pa.Table.from_batches(held)
            held = []
            room = most_bytes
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

    def kept_keyless() -> list[pa.Array]:
        if keyless and on_keyless is not None:
            on_keyless(pa.concat_arrays(keyless))
            return []
        return keyless

    def from_tail(offsets: pa.Array) -> Iterator[pa.RecordBatch]:
        rows = latest.records_at(offsets, wanted, read, user, metadata)
        return (_erase_deletes(topic, each) for each in rows) if for_snapshot else rows

    wanted = intersect(tail, spans)
    rivals = spans
    column = integer_key(topic)
    if file is not None and topic.config.sequence_by and wanted:  # a row outside the spans can beat a change inside
        is_covered = spans[0][0] <= file.snapshot.start and file.snapshot.end <= spans[0][1]
        rivals = spans if is_covered else [(file.snapshot.start, file.snapshot.end)]
    most_bytes = latest.HELD_BYTES * (1 if column is None else 2)  # Arrow compares integers in less memory
    unread = latest.changes_in(topic, tail, read, keyless, column)
    if latest.size_of(held := latest.winners(unread, most_bytes)) > most_bytes and tail:
        surviving = SortedNumbers(tail[0].start if file is None else file.snapshot.start, tail[-1].end, pa.int64())
        unread = itertools.chain(iter([held]), unread)
        del held
        pa.default_memory_pool().release_unused()  # the allocator keeps the freed hash table, which raises the peak
        _spill_winners(unread if file is None else _after_snapshot(topic, file, rivals, unread, surviving), surviving)
        for offsets in kept_keyless():
            surviving.add(offsets)
        for offsets in surviving:
            if file is not None:
                low = offsets[0].as_py()
                high = offsets[-1].as_py() + 1
                inside = [(max(start, low), min(end, high)) for start, end in spans if start < high and low < end]
                yield from latest.rows_at(offsets, file.rows(inside, user, metadata))
            yield from from_tail(offsets)
        return
    changes = _Tail(topic, held)
    kept = kept_keyless()
    if file is not None:
        yield from changes.unreplaced(file.rows(spans, user, metadata))
        if rivals != spans:
            for _ in changes.unreplaced(file.rows(rivals, *working_columns(topic, pa.schema([]), ()))):
                pass
    if len(offsets := pa.concat_arrays([changes.winners(), *kept])):
        yield from from_tail(offsets.sort())


def _spill_winners(changes: Iterable[latest.Changes], surviving: SortedNumbers) -> None:
    """Adds the offset of each key's winning change to `surviving`."""
    by_key = Spill(lambda rows: group_by_hash(rows[0]))
    for columns in changes:
        by_key.add(pa.record_batch(list(columns), ["key", "offset", "sequence"][: len(columns)]))
    for (batches,) in by_key.parts():
        surviving.add(latest.winners(tuple(batch.columns) for batch in batches)[1])


def _after_snapshot(
    topic: TopicState,
    file: SnapshotRows,
    spans: Sequence[tuple[int, int]],
    tail: Iterator[latest.Changes],
    surviving: SortedNumbers,
) -> Iterator[latest.Changes]:
    """A snapshot's rows as changes, and then the tail's. Rows without a key are added to `surviving` instead."""
    if (sequence_by := topic.config.sequence_by) is None:
        column = integer_key(topic)
        user, metadata = ([], ("_key", "_offset")) if column is None else ([column], ("_offset",))
        for rows in file.rows(spans, pa.schema(user), metadata):
            surviving.add(rows["_offset"].filter(rows[0].is_null()))
            keys, offsets = rows.drop_null().columns
            if len(keys):
                yield keys.cast(pa.large_binary() if column is None else pa.int64()), offsets
        yield from tail
        return
    # An erased delete has null key columns and only the digest of its key, so all keys are compared as digests.
    assert topic.key
    for rows in file.rows(spans, topic.select([topic.key[0], sequence_by]), ("_key", "_offset")):
        keys = rows["_key"].cast(pa.large_binary())
        yield pc.if_else(rows[topic.key[0]].is_null(), keys, _digests(keys)), rows["_offset"], rows[sequence_by]
    for keys, *others in tail:
        yield _digests(keys), *others


def _digests(keys: pa.Array) -> pa.Array:
    return pa.array(map(erased, keys.to_pylist()), keys.type)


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
    digests = _digests(rows.column("_key").filter(deleted))
    columns["_key"] = pc.replace_with_mask(columns["_key"], deleted, digests)
    return pa.RecordBatch.from_arrays(list(columns.values()), schema=rows.schema)
