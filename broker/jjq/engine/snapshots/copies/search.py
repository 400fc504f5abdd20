"""Brings a table's copies up to the offsets of one lookup, and searches them.

A lookup takes the copies first, and then reads the topic's definition and end offsets in one round trip. A copy is
therefore never ahead of those. The lookup adds the records in between, so it sees the table at exactly those offsets.

Only one thread at a time adds a partition's records. The others wait for it, and then take the copies again.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.engine.snapshots.copies.keeper import keeper_of
from jjq.engine.snapshots.copies.runs import HashedKeys
from jjq.engine.snapshots.copies.table_copy import TableCopy, is_same_table
from jjq.format.projection import output_schema
from jjq.model import NOW, PartitionOffsets, TablePart, TopicRow
from jjq.scans import history
from jjq.storage.context import Context
from jjq.storage.contracts import TopicEndOffsets
from jjq.storage.disk_cache import DISK


class CopyMatches(NamedTuple):
    """The winning records that copies have, including deletes, and the keys that must be read from the store.

    `state` is the topic as the search saw it, or None if it did not ask.
    """

    batches: list[pa.RecordBatch]
    missed_keys: pa.Array
    state: TopicEndOffsets | None


class CopySearch:
    """One lookup of the columns `names`, which must have `_key`."""

    def __init__(self, context: Context, topic: Topic, names: Sequence[str]) -> None:
        self.keeper = keeper_of(context, topic.id)
        self._context = context
        self._topic = topic
        self._names = names

    def find_current(self, keys: HashedKeys) -> CopyMatches:
        """Searches the current table."""
        partitions = set(keys.partitions(self._topic.partitions))
        state, copies = self._updated_copies(partitions, {})
        batches = []
        for copy in copies:
            if copy.key_share == 1 and partitions <= copy.offsets.keys():
                return CopyMatches(copy.find(keys, self._names), keys.keys[:0], state)
            own_keys, keys = keys.split(copy.offsets, self._topic.partitions, copy.key_share)
            batches += copy.find(own_keys, self._names)
        return CopyMatches(batches, keys.keys, state)

    def find_as_of(
        self, parts: Sequence[TablePart], keys: pa.Array, user_schema: pa.Schema, max_bytes: float = math.inf
    ) -> CopyMatches:
        """Searches the table as of the parts' end offsets, for distinct keys.

        A copy that is ahead of a part answers for the keys that have not changed since. It answers for none if the
        records would probably exceed `max_bytes`. `names` must be those of `user_schema`, followed by metadata with
        `_offset` and `_partition`.
        """
        topic = self._topic
        if not self.keeper.copies.all() or not could_be_copied(topic, parts, user_schema):
            return CopyMatches([], keys, None)
        pinned_end_offsets = {part.partition: part.end for part in parts if part.end != NOW}
        state, copies = self._updated_copies({part.partition for part in parts}, pinned_end_offsets)
        parts = with_end_offsets(parts, state)
        schema = output_schema(user_schema, self._names[len(user_schema) :])
        other_keys = HashedKeys(keys)
        changed_keys = []
        batches = []
        for copy in copies:
            if len(keys) * copy.row_bytes > max_bytes:
                continue
            end_offsets = {part.partition: part.end for part in parts if _covers(copy, part)}
            own_keys, other_keys = other_keys.split(end_offsets, topic.partitions, copy.key_share)
            for records in copy.find_with_erased(own_keys, self._names):
                is_later = _is_later(records, end_offsets)
                changed_keys.append(records["_key"].filter(is_later))
                earlier_records = records.filter(pc.invert(is_later)) if is_later.true_count else records
                batches.append(pa.RecordBatch.from_arrays(earlier_records.columns, schema=schema))
        return CopyMatches(batches, pa.concat_arrays([other_keys.keys, *changed_keys]), state)

    def count(self, key_count: int, missed_count: int) -> None:
        """Counts the lookup in the store's statistics, and towards the choice of columns."""
        self._context.hot.count_lookup(key_count - missed_count, missed_count)
        self.keeper.demand.count_keys(key_count, self._names)

    def _updated_copies(
        self, partitions: set[int], pinned_end_offsets: Mapping[int, int]
    ) -> tuple[TopicEndOffsets, list[TableCopy]]:
        """Returns the topic's state, and the copies that have reached its end offsets or at least the pinned ones."""
        source = self._context.reader(self._topic.id, self._topic.name).source
        copies = self.keeper.copies.all()
        state = source.state(sorted(partitions))
        copies = list(self._usable_copies(copies, state.definition, partitions))
        if not any(_due_targets(copy, state, pinned_end_offsets) for copy in copies):
            return state, copies
        with self.keeper.copies.updating(partitions):
            copies = self.keeper.copies.all()
            # Another thread may have added a later commit to only some of these partitions.
            if any(_is_ahead(copy, state) for copy in copies):
                state = source.state(sorted(partitions))
            updated_copies = []
            for copy in self._usable_copies(copies, state.definition, partitions):
                targets = _due_targets(copy, state, pinned_end_offsets)
                updated_copy = self.keeper.catch_up(
                    self._context, self._topic, copy, targets, may_tail=not pinned_end_offsets
                )
                if updated_copy is not None:
                    updated_copies.append(updated_copy)
            return state, updated_copies

    def _usable_copies(
        self, copies: Sequence[TableCopy], definition: TopicRow, partitions: Collection[int]
    ) -> Iterator[TableCopy]:
        """Yields the copies that have the columns and some of the partitions. Drops outdated and evicted ones."""
        if not is_same_table(self._topic.row, definition):
            return
        for copy in copies:
            if not copy.matches(definition):
                self.keeper.copies.drop(copy)
            elif copy.names.issuperset(self._names) and not copy.offsets.keys().isdisjoint(partitions):
                if not all(map(DISK.touch, copy.files)):
                    self.keeper.copies.drop(copy)  # its files stay mapped for this lookup
                yield copy


def could_be_copied(topic: Topic, parts: Sequence[TablePart], user_schema: pa.Schema) -> bool:
    """Whether a read is of the present table up to some offsets, without narrowed structs or columns of older types."""
    types = {field.name: field.type for field in topic.select(None)}
    if any(types.get(field.name) != field.type for field in user_schema):
        return False
    return all(part.start == history.emptied_at(topic.row, part.partition) and part.before is None for part in parts)


def with_end_offsets(parts: Sequence[TablePart], state: TopicEndOffsets | None) -> Sequence[TablePart]:
    """Gives the parts that ask for the current table the end offsets that a search saw."""
    if state is None:
        return parts
    pinned_parts = []
    for part in parts:
        bounds = state.offsets[part.partition]
        pinned_parts.append(part._replace(end=bounds.end, lineage=bounds.lineage) if part.end == NOW else part)
    return pinned_parts


def _due_targets(
    copy: TableCopy, state: TopicEndOffsets, pinned_end_offsets: Mapping[int, int]
) -> list[PartitionOffsets]:
    """Returns the offsets that a copy has yet to reach."""
    targets = []
    for partition, bounds in state.offsets.items():
        copied_bounds = copy.offsets.get(partition, bounds)
        if copied_bounds == bounds:
            continue
        needed_end = max(copied_bounds.end, pinned_end_offsets.get(partition, bounds.end))
        target = replace(bounds, end=needed_end) if needed_end < bounds.end else bounds
        if target != copied_bounds:
            targets.append(target)
    return targets


def _is_ahead(copy: TableCopy, state: TopicEndOffsets) -> bool:
    for partition, bounds in state.offsets.items():
        copied_bounds = copy.offsets.get(partition, bounds)
        if copied_bounds.end > bounds.end or copied_bounds.start > bounds.start:
            return True
    return False


def _covers(copy: TableCopy, part: TablePart) -> bool:
    """Whether the part's end is still in the log, and between the copy's first and current offsets."""
    bounds = copy.offsets.get(part.partition)
    if bounds is None or part.lineage not in (None, bounds.lineage):
        return False
    return max(bounds.start, copy.initial_offsets[part.partition].end) <= part.end <= bounds.end


def _is_later(records: pa.RecordBatch, end_offsets: Mapping[int, int]) -> pa.BooleanArray:
    partitions = pa.array(end_offsets.keys(), pa.int32())
    end_of_each_record = pa.array(end_offsets.values(), pa.int64()).take(pc.index_in(records["_partition"], partitions))
    return pc.greater_equal(records["_offset"], end_of_each_record)
