"""Finds the previous record of each changed key for many steps of a feed, with one scan of the partition.

1. The keys and offsets of the table, and of each step's winning records, are grouped by key on disk.
2. Each group gives the offset of the record that a key had before each step that changes it.
3. One more read takes the records at those offsets, and groups them by step on disk.
"""

import bisect
import itertools
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.engine.change_feed.images import running_winners
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.files import SnapshotFile
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.filters.pruning import intersect
from jjq.format import spill
from jjq.format.spill import GROUPS, SortedNumbers, Spill, group_by_hash
from jjq.model import Slice, TablePart
from jjq.scans import latest, merging


class Window:
    """Up to `GROUPS` steps of `step_rows` offsets each, from the start of `slices`. Call `prepare` first."""

    def __init__(self, locator: SnapshotLocator, slices: Sequence[Slice], step_rows: int) -> None:
        self.start = slices[0].start
        self.end = min(slices[-1].end, self.start + GROUPS * step_rows)
        self._locator = locator
        self._slices = intersect(slices, [(self.start, self.end)])
        self._step_rows = step_rows
        self._earlier_records = Spill(lambda rows: rows.columns[-1])  # the last column has the step

    def steps(self) -> Iterator[tuple[list[Slice], Iterator[pa.RecordBatch]]]:
        """Yields the slices of each step, with the earlier record of each of its keys."""
        for step, start in enumerate(range(self.start, self.end, self._step_rows)):
            batches = (rows.remove_column(rows.num_columns - 1) for rows in self._earlier_records.read_group(step))
            yield intersect(self._slices, [(start, start + self._step_rows)]), batches

    def prepare(self, table: TablePart, user_schema: pa.Schema, metadata: Sequence[str]) -> Iterator[None]:
        """Finds the earlier records, and yields now and then. `table` is the partition just before the window.

        Raises DataLoss, UnusableSnapshot and StoreError.
        """
        locator = self._locator
        ((plan, tail),) = reading.plan(locator, [table])
        file = None if plan.snapshot is None else locator.open(plan.snapshot)
        log = [*tail, *self._slices]
        changes = Spill(lambda rows: group_by_hash(rows[0]))
        for columns in self._read_changes(file, log):
            changes.add(pa.record_batch(list(columns), ["key", "offset", "sequence"][: len(columns)]))
            yield
        references = SortedNumbers(0, GROUPS * self.end, pa.int64())  # each is `GROUPS * earlier offset + step`
        for (batches,) in changes.read_groups():
            if batch_list := list(batches):
                references.add(self._find_references(pa.concat_batches(batch_list)))
            yield
        del changes
        for numbers in references:
            offsets = pc.divide(numbers, GROUPS)
            steps = pc.subtract(numbers, pc.multiply(offsets, GROUPS))
            distinct_offsets = pc.unique(offsets)
            batches = latest.records_at(distinct_offsets, log, locator.read, user_schema, metadata)
            if file is not None:
                snapshot_rows = file.rows([(offsets[0].as_py(), offsets[-1].as_py() + 1)], user_schema, metadata)
                batches = itertools.chain(latest.rows_at(distinct_offsets, snapshot_rows), batches)
            for rows in batches:
                self._add_earlier_records(rows, offsets, steps)
                yield
        self._earlier_records.flush()

    def _read_changes(self, file: SnapshotFile | None, log: Sequence[Slice]) -> Iterator[latest.Changes]:
        """Yields the keys, offsets and sequence values of the snapshot's rows, and then of the log's records."""
        topic = self._locator.topic
        column = merging.integer_key(topic)

        def winners(slices: Sequence[Slice]) -> Iterator[latest.Changes]:
            unread_changes = latest.changes_in(topic, slices, self._locator.read, [], column)
            while len((changes := latest.find_winners(unread_changes, spill.BUFFER_BYTES))[0]):
                yield changes

        edges = [0, *range(self.start, self.end, self._step_rows), self.end]
        log_changes = (*winners(intersect(log, [bounds])) for bounds in itertools.pairwise(edges))
        if file is None:
            return log_changes
        return merging.snapshot_then_tail(topic, file, [(file.snapshot.start, file.snapshot.end)], log_changes, None)

    def _find_references(self, changes: pa.RecordBatch) -> pa.Array:
        """Returns a reference to the record that each key had before each step. `changes` has all of its keys' changes."""
        keys, offsets, *sequence = changes.columns
        slots = keys.dictionary_encode().indices.cast(pa.int64())
        order = pc.array_sort_indices(slots).cast(pa.int64())  # stable, so each key's changes stay in order
        positions = pa.arange(0, len(order))
        if sequence:
            positions = pc.cumulative_max(pc.if_else(running_winners(slots, sequence[0], order), positions, 0))
        later_rows = order[1:]
        winning_rows = order.take(positions[:-1])
        earlier_offsets = offsets.take(winning_rows)
        distances = pc.subtract(offsets.take(later_rows), self.start)
        steps = pc.divide(distances, self._step_rows)
        step_starts = pc.add(pc.multiply(steps, self._step_rows), self.start)
        is_needed = pc.and_(
            pc.equal(slots.take(later_rows), slots.take(winning_rows)),
            pc.and_(pc.greater_equal(distances, 0), pc.less(earlier_offsets, step_starts)),
        )
        return pc.add(pc.multiply(earlier_offsets, GROUPS), steps).filter(is_needed).unique()

    def _add_earlier_records(self, rows: pa.RecordBatch, offsets: pa.Array, steps: pa.Array) -> None:
        """Spills each row once for each step that needs it. `offsets` is sorted, and parallel to `steps`."""
        numbers = numbers_of(offsets)
        first_index = bisect.bisect_left(numbers, rows["_offset"][0].as_py())
        end_index = bisect.bisect_right(numbers, rows["_offset"][-1].as_py())
        if end_index - first_index > len(rows):  # with `sequence_by`, a record can outlast several steps
            rows = rows.take(pc.index_in(offsets[first_index:end_index], rows["_offset"]))
        self._earlier_records.add(rows.append_column("step", steps[first_index:end_index]))
