"""Looks up the keys of some records in the table as it was just before them."""

import bisect
import functools
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.columns.declared_key import DELETED
from jjq.engine.change_feed.indexes import indexes_of, search
from jjq.engine.snapshots import reading, tail_index
from jjq.engine.snapshots.caching import cache_on_disk
from jjq.engine.snapshots.copies.search import CopySearch, could_be_copied
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.snapshots.lookup_cost import LookupCost
from jjq.engine.snapshots.tail_index import TailIndex, scan
from jjq.filters.pruning import intersect, offset_ranges_of
from jjq.format.snapshots import digest_deleted_key
from jjq.format.spill import group_into_tables
from jjq.model import Slice, TablePart, TableSnapshot
from jjq.scans import latest, merging

_SCAN_BYTES = 16 << 20  # of the rows that are compared with the keys at once
_SMALL_STEP_BYTES = 4 << 20  # a feed with larger steps is reading the past, which a table's copy lacks
_GAP_BYTES = 1 << 20  # wanted records that are further apart are read separately
_LOOKUP_ROWS = 300  # a snapshot's index finds a key in about the time of scanning this many rows
_CACHED_SEGMENTS = 64  # only a tail's newest segments are cached, since they have most of the earlier rows
_AHEAD_BYTES = 1 << 20  # a snapshot of up to this size is fetched from object storage before its turn


class EarlierRecords:
    """The lookups of one read. `user_schema` and `metadata` are those of `working_columns`."""

    def __init__(self, locator: SnapshotLocator, user_schema: pa.Schema, metadata: Sequence[str]) -> None:
        self._locator = locator
        self._topic = locator.topic
        self._user_schema = user_schema
        self._metadata = metadata
        self._sequence_by = self._topic.config.sequence_by
        self._indexes = indexes_of(locator.context)
        column = merging.integer_key(self._topic)
        self.key_column: str = "_key" if column is None else column.name
        self._key_type = pa.large_binary() if column is None else pa.int64()
        self._key_columns = (
            pa.schema(filter(None, (latest.sequence_field(self._topic), column))),
            ("_key", "_offset") if column is None else ("_offset",),
        )
        # This keeps the index of the partition being read, in case the process has no room for it.
        self._current_index: dict[int, TailIndex] = {}
        self.scanned_rows = 0  # by the lookups so far, which later lookups would scan again

    def find(self, parts: Sequence[TablePart], records: Mapping[int, pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yields the earlier records that have the same keys as `records`, which holds one batch for each partition.

        `parts` describes the table just before `records`. Matches in the snapshots come first, and then each key's
        winning record in the log after the snapshot (the tail). Deletes are included. Raises DataLoss and
        UnusableSnapshot.
        """
        context = self._locator.context
        is_small_step = sum(batch.nbytes for batch in records.values()) <= _SMALL_STEP_BYTES
        cost = LookupCost()
        if not is_small_step or not could_be_copied(self._topic, parts, self._user_schema):
            yield from self._find_in_store(reading.plan(self._locator, parts), records, cost)
            return
        keys = pa.concat_arrays([batch["_key"] for batch in records.values()]).unique()
        copy_search = CopySearch(context, self._topic, [*self._user_schema.names, *self._metadata])
        copied_batches, missed_keys, _ = copy_search.find_as_of(parts, keys, self._user_schema, _SCAN_BYTES)
        yield from copied_batches
        if not len(missed_keys):
            copy_search.count(len(keys), 0)
            return
        if len(missed_keys) < len(keys):
            records = {p: batch.filter(pc.is_in(batch["_key"], missed_keys)) for p, batch in records.items()}
            parts = [part for part in parts if len(records[part.partition])]
        plans = reading.plan(self._locator, parts)
        yield from self._find_in_store(plans, records, cost)
        snapshot_rows = sum(plan.snapshot.rows for plan, _ in plans if plan.snapshot)
        if len(missed_keys) * _LOOKUP_ROWS < snapshot_rows:  # otherwise, the cost of a scan is shared by many keys
            copy_search.count(len(keys), len(missed_keys))
            copy_search.keeper.build_if_earned(context, self._topic)
            copy_search.keeper.demand.count_misses(len(missed_keys), cost.rows)

    def _find_in_store(
        self, plans: reading.PlannedParts, records: Mapping[int, pa.RecordBatch], cost: LookupCost
    ) -> Iterator[pa.RecordBatch]:
        """Yields the matches in the plans' snapshots, and then those in their tails."""
        tails = {plan.part.partition: tail for plan, tail in plans if tail}
        snapshots = [plan.snapshot for plan, _ in plans if plan.snapshot]
        segments = [log_slice.segment for tail in tails.values() for log_slice in tail[-_CACHED_SEGMENTS:]]
        # Snapshots first, in case the cache fills.
        for segment in (*(snapshot.file for snapshot in snapshots), *segments):
            cache_on_disk(self._locator.context, segment)
        winners = dict(self._find_in_tails(tails, records))
        self._locator.context.hot.decoded.charge_lookups(self._indexes, self._indexes.size)
        for file in reading.map_snapshots(self._locator.context, self._open, snapshots):
            key_rows = records[p := file.snapshot.partition].select(list({self.key_column, "_key"}))
            if p in winners and self._sequence_by is None:
                key_rows = key_rows.filter(
                    pc.invert(pc.is_in(key_rows[self.key_column].cast(self._key_type), winners[p][0]))
                )
            yield from self._find_in_snapshot(file, key_rows, cost)
        offsets = {p: changes[1].sort() for p, changes in winners.items()}
        slices = [*_slices_around(numbers_of(numbers), tails[p]) for p, numbers in offsets.items()]
        cost.add_slices(slices)
        self.scanned_rows += cost.rows
        for partition_slices, read in latest.by_partition(
            slices, self._locator.read, self._user_schema, self._metadata
        ):
            yield from latest.records_at(
                offsets[partition_slices[0].partition], partition_slices, read, self._user_schema, self._metadata
            )

    def _open(self, snapshot: TableSnapshot) -> SnapshotFile:
        file = self._locator.open(snapshot)
        if snapshot.length <= _AHEAD_BYTES:
            file.prefetch([(snapshot.start, snapshot.end)], _AHEAD_BYTES, self._user_schema, self._metadata)
        return file

    def _find_in_snapshot(
        self, file: SnapshotFile, key_rows: pa.RecordBatch, cost: LookupCost
    ) -> Iterator[pa.RecordBatch]:
        """Yields the snapshot's rows whose keys are in `key_rows`, using either the snapshot's index or a scan.

        With `sequence_by`, a snapshot stores only a digest of a deleted key. Such rows get their plain key back.
        """
        snapshot = file.snapshot
        keys = key_rows[self.key_column].unique()

        keys_and_digests = functools.cache(lambda: with_digests(keys))
        should_use_index = len(keys) * _LOOKUP_ROWS < snapshot.rows and (
            snapshot.key is None or snapshot.length > _AHEAD_BYTES
        )
        if should_use_index:
            stored_keys = key_rows["_key"] if self._sequence_by is None else keys_and_digests()
            batches = file.rows_with(set(stored_keys.to_pylist()), self._user_schema, self._metadata, cost)
        else:
            cost.add(snapshot.rows)
            batches = file.rows([(snapshot.start, snapshot.end)], self._user_schema, self._metadata)
        for rows in group_into_tables(batches, _SCAN_BYTES):
            if self._sequence_by is not None and pc.any(rows[DELETED]).as_py():
                matches = with_plain_keys(rows, keys_and_digests())
            else:
                matches = rows.filter(pc.is_in(rows[self.key_column], keys))
            yield from matches.to_batches()

    def _find_in_tails(
        self, tails: Mapping[int, list[Slice]], records: Mapping[int, pa.RecordBatch]
    ) -> Iterator[tuple[int, latest.Changes]]:
        """Yields each partition whose tail has keys of `records`, with the winning change of each such key.

        Only the records that the tail's cached index lacks are read. They extend the index while it has room.
        """
        indexes = {p: self._starting_index(p, tail) for p, tail in tails.items()}
        unread_slices = {p: intersect(tail, [(indexes[p][0].end, tail[-1].end)]) for p, tail in tails.items()}
        slices = [*tail for tail in unread_slices.values()]
        readers = latest.by_partition(slices, self._locator.read, *self._key_columns)
        for p, (initial_index, max_bytes) in indexes.items():
            index = initial_index
            keys = records[p][self.key_column].cast(self._key_type)
            matches: list[latest.Changes] = []
            size_limit = max_bytes
            batches = next(readers)[1](unread_slices[p], *self._key_columns) if unread_slices[p] else ()
            for rows in group_into_tables(batches, _SCAN_BYTES):
                *sequence, tail_keys, offsets = (pa.concat_arrays(column.chunks) for column in rows.columns)
                changes = (tail_keys.cast(self._key_type), offsets, *sequence)
                if index.size + sum(column.nbytes for column in changes) > size_limit:
                    # An index must have no gaps, so it takes no later chunk either.
                    matches = _merge_winners([*matches, scan(changes, keys)])
                    size_limit = 0
                    self.scanned_rows += len(rows) if max_bytes else 0  # the next lookup starts an index
                else:
                    index = index.with_changes(latest.deduplicate_changes([changes]), offsets[-1].as_py() + 1, ratio=2)
            self._indexes.keep((self._topic.id, p), index, initial_index)
            self._current_index = {p: index}
            if matches := _merge_winners([*search(index.runs, keys), *matches]):
                yield p, matches[0]

    def _starting_index(self, partition: int, tail: Sequence[Slice]) -> tuple[TailIndex, int]:
        """Returns an index of the tail's first records, and the size in bytes to which that index may grow.

        If none is cached, the index is empty and may not grow, because sorting does not pay for a single lookup.
        """
        name = (self._topic.id, partition)
        start_offsets = [start for start, _ in offset_ranges_of(tail)]
        basis = (start_offsets, tail[-1].lineage, self._key_columns, self._locator.skip)
        if (
            (index := self._current_index.get(partition)) is not None
            and index.basis == basis
            and index.end <= tail[-1].end
        ):
            return index, tail_index.MAX_BYTES
        if (index := self._indexes.find_nearest(name, basis, tail[-1].end)) is not None:
            return index, self._indexes.max_index_bytes(name)
        return TailIndex(basis, tail[0].start), 0


def with_digests(keys: pa.Array) -> pa.Array:
    """Returns the keys, followed by the digests under which a snapshot stores their deletes."""
    return pa.concat_arrays([keys, pa.array(map(digest_deleted_key, keys.to_pylist()), keys.type)])


def with_plain_keys(rows: pa.Table, keys_and_digests: pa.Array) -> pa.Table:
    """Returns the rows that have one of the values from `with_digests`, with each digest replaced by its key."""
    keys = keys_and_digests[: len(keys_and_digests) // 2]
    plain_keys = pa.concat_arrays([keys, keys]).take(pc.index_in(rows["_key"], keys_and_digests))
    return rows.set_column(rows.schema.names.index("_key"), "_key", plain_keys).filter(plain_keys.is_valid())


def _merge_winners(matches: Sequence[latest.Changes]) -> list[latest.Changes]:
    matches = [changes for changes in matches if len(changes[0])]
    return [latest.deduplicate_changes(matches)] if matches else []


def _slices_around(offsets: Sequence[int], slices: Sequence[Slice]) -> Iterator[Slice]:
    """Yields sub-slices that cover the sorted `offsets`. Offsets within about `_GAP_BYTES` share a sub-slice."""
    for log_slice in slices:
        gap = 1 + _GAP_BYTES * (log_slice.end - log_slice.start) // max(1, log_slice.bytes)
        first_index = bisect.bisect_left(offsets, log_slice.start)
        end = bisect.bisect_left(offsets, log_slice.end)
        while (last_index := first_index) < end:
            while (reach := bisect.bisect_right(offsets, offsets[last_index] + gap, last_index, end) - 1) > last_index:
                last_index = reach
            yield log_slice.part(offsets[first_index], offsets[last_index] + 1)
            first_index = last_index + 1
