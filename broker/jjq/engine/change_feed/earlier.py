"""Looks up the keys of some records in the table as it was just before them."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.engine.change_feed.indexes import indexes_of, search
from jjq.engine.snapshots import reading, tail_index
from jjq.engine.snapshots.caching import cache_on_disk
from jjq.engine.snapshots.copies import key_reads
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.snapshots.locator import Locator
from jjq.engine.snapshots.tail_index import TailIndex, scan
from jjq.filters.pruning import intersect, spans_of
from jjq.format.snapshots import erased
from jjq.model import Slice, TablePart, TableSnapshot
from jjq.scans import latest, merging

_SCAN_BYTES = 16 << 20  # of the rows that are compared with the keys at once
_SMALL_STEP_BYTES = 4 << 20  # a feed with larger steps is reading the past, which a table's copy lacks
_GAP_BYTES = 1 << 20  # wanted records that are further apart are read separately
_LOOKUP_ROWS = 300  # a snapshot's index finds a key in about the time of scanning this many rows
_CACHED_SEGMENTS = 64  # only a tail's newest segments are cached, since they have most of the earlier rows
_AHEAD_BYTES = 1 << 20  # a snapshot of up to this size is fetched from object storage before its turn


class EarlierRecords:
    """The lookups of one read. `user` and `metadata` are those of `working_columns`."""

    def __init__(self, locator: Locator, user: pa.Schema, metadata: Sequence[str]) -> None:
        self._locator = locator
        self._topic = locator.topic
        self._user = user
        self._metadata = metadata
        self._sequence_by = self._topic.config.sequence_by
        self._indexes = indexes_of(locator.context)
        column = merging.integer_key(self._topic)
        self.key: str = "_key" if column is None else column.name
        self._key_type = pa.large_binary() if column is None else pa.int64()
        self._key_columns = (
            pa.schema(filter(None, (latest.sequence_field(self._topic), column))),
            ("_key", "_offset") if column is None else ("_offset",),
        )
        self._last: dict[int, TailIndex] = {}  # of the partition being read, in case the process has no room for it

    def find(self, parts: Sequence[TablePart], records: Mapping[int, pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """The records with these keys in the parts' snapshots, and then the winners in their tails, including deletes.

        Raises DataLoss and Unusable.
        """
        context = self._locator.context
        keys = pa.concat_arrays([batch["_key"] for batch in records.values()])
        is_small_step = sum(batch.nbytes for batch in records.values()) <= _SMALL_STEP_BYTES
        if is_small_step:
            copied = key_reads.find_in_copies(
                context, self._topic, parts, keys, self._user, self._metadata, _SCAN_BYTES
            )
            if copied is not None:
                yield from copied
                return
        planned = reading.plan(self._locator, parts)
        tails = {plan.part.partition: tail for plan, tail in planned if tail}
        snapshots = [plan.snapshot for plan, _ in planned if plan.snapshot]
        if is_small_step and len(keys) * _LOOKUP_ROWS < sum(snapshot.rows for snapshot in snapshots):
            key_reads.count_miss(context, self._topic, len(keys), self._user, self._metadata)
        segments = [piece.segment for tail in tails.values() for piece in tail[-_CACHED_SEGMENTS:]]
        # Snapshots first, in case the cache fills.
        for segment in (*(snapshot.file for snapshot in snapshots), *segments):
            cache_on_disk(self._locator.context, segment)
        winners = dict(self._in_tails(tails, records))
        context.hot.decoded.charge(self._indexes, self._indexes.size)
        for file in reading.for_each(self._locator.context, self._open, snapshots):
            wanted = records[p := file.snapshot.partition].select(list({self.key, "_key"}))
            if p in winners and self._sequence_by is None:
                wanted = wanted.filter(pc.invert(pc.is_in(wanted[self.key].cast(self._key_type), winners[p][0])))
            yield from self._in_snapshot(file, wanted)
        offsets = {p: each[1].sort() for p, each in winners.items()}
        slices = [each for p, own in offsets.items() for each in _around(latest.numbers_of(own), tails[p])]
        for own, read in latest.by_partition(slices, self._locator.read, self._user, self._metadata):
            yield from latest.records_at(offsets[own[0].partition], own, read, self._user, self._metadata)

    def _open(self, snapshot: TableSnapshot) -> SnapshotFile:
        file = SnapshotFile(self._locator.context, self._topic.name, snapshot)
        if snapshot.length <= _AHEAD_BYTES:
            file.prefetch([(snapshot.start, snapshot.end)], _AHEAD_BYTES, self._user, self._metadata)
        return file

    def _in_snapshot(self, file: SnapshotFile, wanted: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        snapshot = file.snapshot
        keys = wanted[self.key].unique()

        @functools.cache
        def with_erased() -> pa.Array:
            return pa.concat_arrays([keys, pa.array(map(erased, keys.to_pylist()), keys.type)])

        if len(keys) * _LOOKUP_ROWS < snapshot.rows and (snapshot.key is None or snapshot.length > _AHEAD_BYTES):
            stored = wanted["_key"] if self._sequence_by is None else with_erased()
            batches = file.rows_with(set(stored.to_pylist()), self._user, self._metadata)
        else:
            batches = file.rows([(snapshot.start, snapshot.end)], self._user, self._metadata)
        for rows in merging.chunks(batches, _SCAN_BYTES):
            if self._sequence_by is not None and pc.any(rows[DELETED]).as_py():
                restored = pa.concat_arrays([keys, keys]).take(pc.index_in(rows["_key"], with_erased()))
                kept = rows.set_column(rows.schema.names.index("_key"), "_key", restored).filter(restored.is_valid())
            else:
                kept = rows.filter(pc.is_in(rows[self.key], keys))
            yield from kept.to_batches()

    def _in_tails(
        self, tails: Mapping[int, list[Slice]], records: Mapping[int, pa.RecordBatch]
    ) -> Iterator[tuple[int, latest.Changes]]:
        """The winning changes of the keys in each tail that has any. Only the records after its index are read."""
        known = {p: self._index(p, tail) for p, tail in tails.items()}
        unread = {p: intersect(tail, [(known[p][0].end, tail[-1].end)]) for p, tail in tails.items()}
        slices = [each for own in unread.values() for each in own]
        readers = latest.by_partition(slices, self._locator.read, *self._key_columns)
        for p, (first, room) in known.items():
            index = first
            keys = records[p][self.key].cast(self._key_type)
            found: list[latest.Changes] = []
            left = room
            batches = next(readers)[1](unread[p], *self._key_columns) if unread[p] else ()
            for rows in merging.chunks(batches, _SCAN_BYTES):
                *sequence, own, offsets = (pa.concat_arrays(each.chunks) for each in rows.columns)
                changes = (own.cast(self._key_type), offsets, *sequence)
                if index.size + sum(each.nbytes for each in changes) > left:
                    # an index has no gaps
                    found = _winners([*found, scan(changes, keys)])
                    left = 0
                else:
                    index = index.extended(latest.deduplicated([changes]), offsets[-1].as_py() + 1, ratio=2)
            self._indexes.keep((self._topic.id, p), index, first)
            self._last = {p: index}
            if found := _winners([*search(index.runs, keys), *found]):
                yield p, found[0]

    def _index(self, partition: int, tail: Sequence[Slice]) -> tuple[TailIndex, int]:
        """The index to start from, and the size to which it may grow. Sorting would not pay for a single lookup."""
        name = (self._topic.id, partition)
        starts = [start for start, _ in spans_of(tail)]
        basis = (starts, tail[-1].lineage, self._key_columns, self._locator.skip)
        if (index := self._last.get(partition)) is not None and index.basis == basis and index.end <= tail[-1].end:
            return index, tail_index.MAX_BYTES
        if (index := self._indexes.nearest(name, basis, tail[-1].end)) is not None:
            return index, self._indexes.room(name)
        return TailIndex(basis, tail[0].start), 0


def _winners(found: Sequence[latest.Changes]) -> list[latest.Changes]:
    found = [each for each in found if len(each[0])]
    return [latest.deduplicated(found)] if found else []


def _around(offsets: Sequence[int], slices: Sequence[Slice]) -> Iterator[Slice]:
    """The parts of slices that hold the sorted offsets."""
    for each in slices:
        gap = 1 + _GAP_BYTES * (each.end - each.start) // max(1, each.bytes)
        first = bisect.bisect_left(offsets, each.start)
        end = bisect.bisect_left(offsets, each.end)
        while (last := first) < end:
            while (near := bisect.bisect_right(offsets, offsets[last] + gap, last, end) - 1) > last:
                last = near
            yield each.part(offsets[first], offsets[last] + 1)
            first = last + 1
