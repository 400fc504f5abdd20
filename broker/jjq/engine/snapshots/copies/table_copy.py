"""A copy of some partitions of a table, exactly as of known offsets.

The first run has the table as it was when the copy was built. Later records form further runs, and a key's record is
in the last run that has the key:

    runs    on disk: 1 Ann, 2 Bob, 3 Cy    on disk: 2 Bea    in memory: 1 deleted, 4 Di
    table   2 Bea, 3 Cy, 4 Di

A record that loses by `sequence_by` never enters a run. A copy does not depend on the snapshots from which it was
built. It is immutable, so threads search it without a lock.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.engine.snapshots.copies.runs import HashedKeys, KeyRun, run_in_memory
from jjq.format.snapshots import digest_deleted_key
from jjq.model import PartitionOffsets, TopicRow

_RUN_RATIO = 4  # each run in memory is more than this many times as long as the next


class PartitionChanges(NamedTuple):
    """The winning records of a partition from the offset `start` to the end of `offsets`."""

    start: int
    offsets: PartitionOffsets
    records: Sequence[pa.RecordBatch]


@dataclass(frozen=True)
class TableCopy:
    """The runs have the columns `user_schema` and `metadata`, including `_key`, `_deleted` and any `sequence_by`."""

    definition: TopicRow
    user_schema: pa.Schema
    metadata: tuple[str, ...]
    initial_offsets: Mapping[int, PartitionOffsets]  # by partition
    offsets: Mapping[int, PartitionOffsets]
    disk_runs: tuple[KeyRun, ...]  # oldest first
    memory_runs: tuple[KeyRun, ...] = ()
    has_erased_keys: bool = False  # with `sequence_by`, a snapshot has only a digest of each deleted key
    key_share: float = 1  # the copy answers only for the keys with a hash in this lowest fraction of all hashes

    @functools.cached_property
    def names(self) -> frozenset[str]:
        return frozenset((*self.user_schema.names, *self.metadata))

    @functools.cached_property
    def files(self) -> list[str]:
        return [*run.files for run in self.disk_runs]

    @property
    def first_partition(self) -> int:
        return next(iter(self.offsets))

    @property
    def disk_bytes(self) -> int:
        return sum(run.size for run in self.disk_runs)

    @property
    def memory_bytes(self) -> int:
        return sum(run.size for run in self.memory_runs)

    @property
    def row_bytes(self) -> float:
        """The average size of a row in the run with the largest rows."""
        return max(run.size / max(1, run.row_count) for run in (*self.disk_runs, *self.memory_runs))

    def matches(self, definition: TopicRow) -> bool:
        """Whether the topic still has the name, columns and first records with which it was copied."""
        return is_same_table(self.definition, definition)

    def may_have_erased_rows(self, offsets: Mapping[int, PartitionOffsets]) -> bool:
        """Whether a log has lost records since the copy was built."""
        return any(
            offsets[partition].start != bounds.start or offsets[partition].lineage != bounds.lineage
            for partition, bounds in self.initial_offsets.items()
        )

    def find(self, keys: HashedKeys, names: Sequence[str]) -> list[pa.RecordBatch]:
        """Returns the winning records of the keys, including deletes. `names` must have `_key`."""
        newest_first = (*self.disk_runs, *self.memory_runs)[::-1]
        if len(keys) == 1:
            for run in newest_first:
                record = run.record_of(keys.keys[0], keys.hashes[0])
                if record is not None:
                    return [pa.concat_batches([record.select(names)])]  # a slice would keep the run alive
            return []
        batches = [*run.candidates(keys, names) for run in newest_first]
        if not batches:
            return []
        candidates = pa.Table.from_batches(batches)
        first_matches = pc.index_in(keys.keys, candidates["_key"]).drop_null()
        if len(first_matches) < len(candidates):
            candidates = candidates.filter(pc.is_in(pa.arange(0, len(candidates)), first_matches))
        return list(candidates.combine_chunks().to_batches())

    def find_with_erased(self, keys: HashedKeys, names: Sequence[str]) -> list[pa.RecordBatch]:
        """Returns the winning records of the keys, including deletes that are stored only under a digest of the key."""
        batches = self.find(keys, names)
        if not self.has_erased_keys:
            return batches
        found_keys = pa.chunked_array([batch["_key"] for batch in batches], pa.binary())
        missing_keys = keys.keys.filter(pc.invert(pc.is_in(keys.keys, found_keys)))
        digests = binary_array(list(map(digest_deleted_key, missing_keys.to_pylist())))
        for deletes in self.find(HashedKeys(digests), names):
            restored_keys = missing_keys.take(pc.index_in(deletes["_key"], digests))
            batches.append(deletes.set_column(names.index("_key"), "_key", restored_keys))
        return batches

    def with_changes(self, changes: Sequence[PartitionChanges]) -> TableCopy:
        """Returns a copy with the changes added as a run in memory, which is merged with recent small runs.

        Changes may overlap the copy's records. They are ignored if the copy is already past their end.
        """
        offsets = dict(self.offsets)
        batches: list[pa.RecordBatch] = []
        for change in changes:
            partition = change.offsets.partition
            if change.start <= offsets[partition].end <= change.offsets.end:
                offsets[partition] = change.offsets
                batches += filter(len, change.records)
        runs = list(self.memory_runs)
        if batches:
            while runs and runs[-1].row_count <= _RUN_RATIO * sum(map(len, batches)):
                batches[:0] = runs.pop().chunks
            runs.append(run_in_memory(last_of_each_key(batches)))
        return replace(self, offsets=offsets, memory_runs=tuple(runs))


def is_same_table(earlier: TopicRow, later: TopicRow) -> bool:
    return earlier is later or (
        earlier.name == later.name
        and earlier.partitions == later.partitions
        and earlier.schema_version == later.schema_version
        and earlier.schema == later.schema
        and earlier.state.emptied == later.state.emptied
    )


def last_of_each_key(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    records = pa.concat_batches(batches)
    return records.take(pc.last_positions(records["_key"].dictionary_encode().indices))
