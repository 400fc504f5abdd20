"""Combines a partition's snapshot with its tail, the records after it, for reads and for the next snapshot.

The winning change of each key in the tail is held in memory. The snapshot streams past those, and then the tail's
winners follow, so rows come in offset order. Without a snapshot, the tail is the whole log.

If the tail has too many keys for that, they and the snapshot's keys are spilled to disk and compared a group at a time.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Protocol

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.filters.pruning import intersect
from jjq.format.snapshots import digest_deleted_key
from jjq.format.spill import SortedNumbers, Spill, group_by_hash, group_into_tables
from jjq.model import Slice, TableSnapshot
from jjq.scans import latest

_CHUNK_BYTES = 8 << 20
_CHUNK_TAILS = 8  # Arrow hashes the tail's keys again for each chunk, so chunks are this many times larger
_MAX_CHUNK_BYTES = 96 << 20


class SnapshotRows(Protocol):
    snapshot: TableSnapshot

    def rows(
        self, offset_ranges: Sequence[tuple[int, int]], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]: ...


class _TailWinners:
    """The winning change of each key in a tail, and which of those lose to the snapshot."""

    def __init__(self, topic: TopicState, changes: latest.Changes) -> None:
        self._topic = topic
        self._sequence_by = topic.config.sequence_by
        self._changes = changes
        self._key = "_key" if (column := integer_key(topic)) is None else column.name
        self._beaten_offsets: list[pa.Array] = []

    def __len__(self) -> int:
        return len(self._changes[0])

    @cached_property
    def _changes_with_digests(self) -> latest.Changes:
        keys, *other_columns = self._changes
        return pa.concat_arrays([keys, _digest_keys(keys)]), *(
            pa.concat_arrays([column, column]) for column in other_columns
        )

    @cached_property
    def _keys_by_group(self) -> dict[int, pa.Array]:
        return {group: rows["key"] for group, rows in latest.split_by_key(self._changes[0])}

    @cached_property
    def _dense_keys(self) -> pc.DenseSet | None:
        return pc.DenseSet.of(self._changes[0])

    def _is_unchanged(self, keys: pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
        """Returns whether each key is absent from the tail. Many scattered integers are compared a group at a time."""
        tail_keys = self._changes[0]
        keys = keys.cast(tail_keys.type)
        if keys.type != pa.int64() or len(tail_keys) <= latest.MAX_HASHED_INTEGERS:
            return pc.invert(pc.is_in(keys, tail_keys))
        if self._dense_keys is not None:
            return pc.invert(self._dense_keys.contains(keys))
        changed_positions = [
            rows["position"].filter(pc.is_in(rows["key"], self._keys_by_group[group]))
            for group, rows in latest.split_by_key(keys.combine_chunks())
            if group in self._keys_by_group
        ]
        positions = pa.chunked_array(changed_positions, pa.int64()).combine_chunks()
        return pc.inverse_permutation(positions, max_index=len(keys) - 1, output_type=pa.int32()).is_null()

    def drop_replaced(
        self,
        file: SnapshotRows,
        offset_ranges: Sequence[tuple[int, int]],
        user_schema: pa.Schema,
        metadata: Sequence[str],
    ) -> Iterator[pa.RecordBatch]:
        """Yields the snapshot's rows that the tail does not replace. It reads their keys only if the tail has any.

        With `sequence_by`, a snapshot row can beat a change in the tail. The offsets of the beaten changes are recorded
        for `winning_offsets`.
        """
        if not len(self):
            yield from file.rows(offset_ranges, user_schema, metadata)
            return
        names = [*user_schema.names, *metadata]
        compared_schema, compared_metadata = working_columns(self._topic, user_schema, metadata)
        if self._key != "_key":
            compared_metadata = tuple(metadata)
        batches = file.rows(offset_ranges, compared_schema, compared_metadata)
        tail_key_bytes = self._changes[0].nbytes
        chunk_bytes = max(_CHUNK_BYTES, min(_CHUNK_TAILS * tail_key_bytes, _MAX_CHUNK_BYTES))
        for rows in group_into_tables(batches, chunk_bytes):
            if self._sequence_by is None:
                yield from rows.select(names).filter(self._is_unchanged(rows[self._key])).to_batches()
                continue
            # A full snapshot stores a delete under the digest of its key, so the tail's keys must match in that form too.
            has_deletes = pc.any(rows[DELETED]).as_py()
            keys, offsets, sequence = self._changes_with_digests if has_deletes else self._changes
            rival_indexes = pc.index_in(rows[self._key].cast(keys.type), keys)
            wins = pc.greater(rows[self._sequence_by], sequence.take(rival_indexes))
            self._beaten_offsets += offsets.take(rival_indexes.filter(wins)).chunks
            yield from rows.select(names).filter(wins.fill_null(True)).to_batches()

    def winning_offsets(self) -> pa.Array:
        """The offsets of the changes that no row given to `drop_replaced` has beaten."""
        offsets = self._changes[1].cast(pa.int64())
        if self._beaten_offsets:
            return offsets.filter(pc.invert(pc.is_in(offsets, pa.concat_arrays(self._beaten_offsets))))
        return offsets


def integer_key(topic: TopicState) -> pa.Field | None:
    """Returns the declared key's field if the merge can compare keys as integers, or else None.

    It cannot with `sequence_by`, because the deletes in such a snapshot have no key columns.
    """
    return None if topic.config.sequence_by else latest.integer_key(topic)


def merge_snapshot_and_tail(
    topic: TopicState,
    file: SnapshotRows | None,
    tail: Sequence[Slice],
    read: latest.ReadSlices,
    offset_ranges: Sequence[tuple[int, int]],
    user_schema: pa.Schema,
    metadata: Sequence[str],
    *,
    for_snapshot: bool = False,
    on_keyless: Callable[[pa.Array], None] | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yields each key's winning record within `offset_ranges`, including deletes, and the records without a key.

    `file` is the snapshot, and `tail` is the log after it. `metadata` must have `_offset`. If `on_keyless` is given, it
    gets the offsets of the tail's keyless records, which are then left out. `for_snapshot` erases the deletes, for
    writing the next snapshot, and needs the columns that show them.
    """
    if not offset_ranges:
        return
    keyless_chunks: list[pa.Array] = []

    def keyless_to_include() -> list[pa.Array]:
        if keyless_chunks and on_keyless is not None:
            on_keyless(pa.concat_arrays(keyless_chunks))
            return []
        return keyless_chunks

    def read_from_tail(offsets: pa.Array) -> Iterator[pa.RecordBatch]:
        rows = latest.records_at(offsets, wanted_slices, read, user_schema, metadata)
        return (erase_deletes(topic, batch) for batch in rows) if for_snapshot else rows

    def erase_in_snapshot(rows: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """With `sequence_by`, a bitmap snapshot returns the deletes as they are in the log."""
        return (erase_deletes(topic, batch) for batch in rows) if for_snapshot and topic.config.sequence_by else rows

    wanted_slices = intersect(tail, offset_ranges)
    rival_ranges = offset_ranges
    key_field = integer_key(topic)
    # A row outside the offset ranges can beat a change inside them.
    if file is not None and topic.config.sequence_by and wanted_slices:
        is_covered = offset_ranges[0][0] <= file.snapshot.start and file.snapshot.end <= offset_ranges[0][1]
        rival_ranges = offset_ranges if is_covered else [(file.snapshot.start, file.snapshot.end)]
    max_bytes = latest.MAX_WINNER_BYTES * (1 if key_field is None else 2)  # Arrow compares integers in less memory
    unread_changes = latest.changes_in(topic, tail, read, keyless_chunks, key_field)
    if latest.size_of(tail_winners := latest.find_winners(unread_changes, max_bytes)) > max_bytes and tail:
        # The tail's keys exceed the memory limit, so find the winners on disk.
        survivors = SortedNumbers(tail[0].start if file is None else file.snapshot.start, tail[-1].end, pa.int64())
        unread_changes = itertools.chain(iter([tail_winners]), unread_changes)
        del tail_winners
        pa.default_memory_pool().release_unused()  # the allocator keeps the freed hash table, which raises the peak
        _spill_winners(
            unread_changes
            if file is None
            else snapshot_then_tail(topic, file, rival_ranges, unread_changes, survivors),
            survivors,
        )
        for offsets in keyless_to_include():
            survivors.add(offsets)
        for offsets in survivors:
            if file is not None:
                low = offsets[0].as_py()
                high = offsets[-1].as_py() + 1
                ranges = [
                    (max(start, low), min(end, high)) for start, end in offset_ranges if start < high and low < end
                ]
                yield from erase_in_snapshot(latest.rows_at(offsets, file.rows(ranges, user_schema, metadata)))
            yield from read_from_tail(offsets)
        return
    changes = _TailWinners(topic, tail_winners)
    keyless_offsets = keyless_to_include()
    if file is not None:
        yield from erase_in_snapshot(changes.drop_replaced(file, offset_ranges, user_schema, metadata))
        if rival_ranges != offset_ranges:
            # This pass only records which of the tail's changes lose to a snapshot row.
            for _ in changes.drop_replaced(file, rival_ranges, pa.schema([]), ("_offset",)):
                pass
    if len(offsets := pa.concat_arrays([changes.winning_offsets(), *keyless_offsets])):
        yield from read_from_tail(pc.sort_numbers(offsets))


def _spill_winners(changes: Iterable[latest.Changes], survivors: SortedNumbers) -> None:
    """Adds the offset of each key's winning change to `survivors`."""
    spill = Spill(lambda rows: group_by_hash(rows[0]))
    for columns in changes:
        spill.add(pa.record_batch(list(columns), ["key", "offset", "sequence"][: len(columns)]))
    for (batches,) in spill.read_groups():
        survivors.add(latest.find_winners(tuple(batch.columns) for batch in batches)[1])


def snapshot_then_tail(
    topic: TopicState,
    file: SnapshotRows,
    offset_ranges: Sequence[tuple[int, int]],
    tail: Iterator[latest.Changes],
    survivors: SortedNumbers | None,
) -> Iterator[latest.Changes]:
    """Yields a snapshot's rows in the form of changes, and then the tail's changes.

    Snapshot rows without a key cannot be replaced, so their offsets go directly to any `survivors`.
    """
    if (sequence_by := topic.config.sequence_by) is None:
        column = integer_key(topic)
        user_schema, metadata = ([], ("_key", "_offset")) if column is None else ([column], ("_offset",))
        for rows in file.rows(offset_ranges, pa.schema(user_schema), metadata):
            if survivors is not None:
                survivors.add(rows["_offset"].filter(rows[0].is_null()))
            keys, offsets = rows.drop_null().columns
            if len(keys):
                yield keys.cast(pa.large_binary() if column is None else pa.int64()), offsets
        yield from tail
        return
    # An erased delete has null key columns and only the digest of its key, so all keys are compared as digests.
    assert topic.key
    for rows in file.rows(offset_ranges, topic.select([topic.key[0], sequence_by]), ("_key", "_offset")):
        keys = rows["_key"].cast(pa.large_binary())
        yield pc.if_else(rows[topic.key[0]].is_null(), keys, _digest_keys(keys)), rows["_offset"], rows[sequence_by]
    for keys, *other_columns in tail:
        yield _digest_keys(keys), *other_columns


def _digest_keys(keys: pa.Array) -> pa.Array:
    return pa.array(map(digest_deleted_key, keys.to_pylist()), keys.type)


def working_columns(
    topic: TopicState, user_schema: pa.Schema, metadata: Sequence[str]
) -> tuple[pa.Schema, tuple[str, ...]]:
    """Adds the columns that decide which record of a key wins, and whether it is a delete."""
    user_schema = latest.with_delete_marker(topic, user_schema)
    if (
        field := latest.sequence_field(topic) or integer_key(topic)
    ) is not None and field.name not in user_schema.names:
        user_schema = user_schema.append(field)
    return user_schema, tuple(dict.fromkeys((*metadata, "_key", "_offset")))


def erase_deletes(topic: TopicState, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Drops the deletes from a batch for a snapshot.

    With `sequence_by`, a late change must still lose to a delete, so the deletes stay. They keep only their offset,
    timestamp, deletion flag, sequence value and a digest of the key.
    """
    if topic.config.sequence_by is None:
        return latest.without_deletes(topic, rows)
    assert topic.key
    needs_erasing = pc.and_(rows.column(DELETED), rows.column(topic.key[0]).is_valid())
    if not needs_erasing.true_count:
        return rows
    live_indexes = pc.if_else(needs_erasing, pa.scalar(None, pa.int64()), pa.arange(0, len(rows)))
    retained_names = ("_timestamp", "_offset", DELETED, topic.config.sequence_by)
    columns = {
        name: column if name in retained_names else column.take(live_indexes)
        for name, column in zip(rows.schema.names, rows.columns, strict=True)
    }
    digests = _digest_keys(rows.column("_key").filter(needs_erasing))
    columns["_key"] = pc.replace_with_mask(columns["_key"], needs_erasing, digests)
    return pa.RecordBatch.from_arrays(list(columns.values()), schema=rows.schema)
