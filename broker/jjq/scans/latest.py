"""Finds the last record of each key in a range of the log. These are the steps of the merge that need no snapshot.

With `sequence_by`, the last record is the one with the highest value in that column.

A partition is read twice: first its keys, to find the offset of each key's last record, and then the wanted columns
around those offsets. Small partitions are instead fetched together and once, because a request for each would cost
more than their rows.
"""

import bisect
import functools
import itertools
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.access.partitioning import partition_of_each
from jjq.access.topic_state import TopicState
from jjq.base.checks import counted, short_repr
from jjq.base.suggestions import add_key_hint
from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.columns.schema import RAW_SCHEMA
from jjq.errors import Hint, InvalidArgument, KeyMoved
from jjq.format.spill import group_by_hash, split_into_groups
from jjq.model import Slice, TablePart
from jjq.reports import COPY_LOSES
from jjq.start import At, parse_for

# The arguments are the slices, the columns and the metadata.
type ReadSlices = Callable[[Sequence[Slice], pa.Schema, Sequence[str]], Iterator[pa.RecordBatch]]
type Changes = tuple[pa.Array, ...]  # keys, offsets and, with `sequence_by`, that column

# The limit on distinct keys and their offsets. Removing duplicates takes up to twelve times as much memory.
MAX_WINNER_BYTES = 30 << 20
_MIN_PENDING_BYTES = 32 << 20  # keys and offsets are collected up to this size before duplicates are removed
_GROWTH_FACTOR = 4  # or up to this multiple of the distinct ones, which bounds the repeated work
# Arrow's hash table takes up to 250 bytes for each key, because it quadruples when it grows. These keep it small.
MAX_HASHED_INTEGERS = 500_000  # more are divided into groups
_MAX_PENDING_TEXT_KEYS = 2_000_000  # with the distinct ones, fewer than 2**22 are then hashed at once
_TOGETHER_BYTES = 4 << 20  # the most that is fetched at once for several partitions
_NO_COLUMNS = pa.schema([])
_log = logging.getLogger("jjq.topic")


def table_columns(topic: TopicState, columns: Sequence[str] | None = None) -> pa.Schema:
    """The columns of a latest-by-key read. They include `_deleted`, which is then false, only on request."""
    schema = topic.select(columns)
    return without_deleted(schema) if topic.key and columns is None else schema


def end_times(topic: TopicState, end: Any) -> dict[int, int]:
    """Returns the times in `end` by partition, or nothing unless the topic has producer timestamps.

    Producer timestamps are unordered, so a time does not map to one offset. The caller must read these partitions to
    their ends and filter the records with `read_before`.
    """
    if topic.config.timestamps != "producer":
        return {}
    end_positions = parse_for(end, topic.partitions, "end", topic._source.now_us())
    return {partition: position.us for partition, position in end_positions.items() if isinstance(position, At)}


def times_of(parts: Iterable[TablePart]) -> dict[int, int]:
    return {part.partition: part.before for part in parts if part.before is not None}


def read_before(times: Mapping[int, int], read: ReadSlices) -> ReadSlices:
    """Wraps `read` so that it leaves out the records at or after their partition's time."""
    if not times:
        return read
    partitions = pa.array(times.keys(), pa.int32())
    limits = pa.array(times.values(), pa.int64())

    def read_earlier(
        slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
    ) -> Iterator[pa.RecordBatch]:
        for batch in read(slices, user_schema, tuple(dict.fromkeys((*metadata, "_partition", "_timestamp")))):
            row_limits = limits.take(pc.index_in(batch.column("_partition"), partitions))
            is_earlier = pc.less(batch.column("_timestamp").cast(pa.int64()), row_limits).fill_null(True)
            if is_earlier.true_count:
                yield batch.select([*user_schema.names, *metadata]).filter(is_earlier)

    return read_earlier


def warn_of_ordinary_marker(topic: TopicState) -> None:
    """Warns if a topic looks like a copy of a keyed one but has no key, so that its deletes are returned as rows."""
    if not topic.key and any(field.name == DELETED and field.type == pa.bool_() for field in topic.schema or ()):
        _log.warning(
            "topic %r has no declared key, so %s is an ordinary column and the result includes rows in which it is "
            "true; filter them out, or copy the records in time order to a topic with a declared key, but %s",
            topic.name,
            DELETED,
            COPY_LOSES,
        )


def check_placement(topic: TopicState, slices: Sequence[Slice], read: ReadSlices) -> None:
    """Raises KeyMoved if a key has records in two partitions, because its latest record is then unknown.

    This cannot happen with a declared key. `slices` has the planned range of every partition. The first pass collects
    the stray keys, which are outside the partition that they hash to. The second looks for them in other partitions.
    """
    if topic.key or len({log_slice.partition for log_slice in slices}) < 2:
        return

    def distinct_keys() -> Iterator[tuple[int, pa.Array]]:
        for partition_slices, read_partition in by_partition(slices, read, _NO_COLUMNS, ("_key",)):
            changes = changes_in(topic, partition_slices, read_partition, [])
            while len(keys := find_winners(changes, MAX_WINNER_BYTES)[0]):
                yield partition_slices[0].partition, keys

    key_chunks = []
    partition_chunks = []
    for partition, keys in distinct_keys():
        key_chunks.append(keys.filter(pc.not_equal(partition_of_each(keys, topic.partitions, 0), partition)))
        partition_chunks.append(pa.repeat(partition, len(key_chunks[-1])))
    if not any(map(len, key_chunks)):
        return
    stray_keys = pa.concat_arrays(key_chunks)
    stray_partitions = pa.concat_arrays(partition_chunks)
    for partition, keys in distinct_keys():
        is_duplicate = pc.and_(pc.is_in(stray_keys, keys), pc.not_equal(stray_partitions, partition))
        if (i := pc.index(is_duplicate, True).as_py()) >= 0:
            partitions = sorted([stray_partitions[i].as_py(), partition])
            raise KeyMoved(
                f"topic {topic.name!r} has the key {short_repr(stray_keys[i].as_py())} in partitions {partitions[0]} and "
                f"{partitions[1]}, so its latest record is uncertain. Partitions were added, or writers chose them; read a "
                "range from before that, or copy the records in time order to a topic with a declared key, "
                f"but {COPY_LOSES}",
                topic=topic.name,
                partitions=partitions,
            )


def report_keyless(topic: TopicState, partition: int, offsets: pa.Array, *, skip: bool) -> None:
    """Raises InvalidArgument for records without a key or, with `skip`, logs them."""
    if not skip:
        hint = Hint(
            "to get all records, use read().read_all() or to_pandas(); to leave such records out, pass on_data_loss='skip'",
            cli=f"to get all records, run `jjq export {topic.name}`; to leave such records out, add --on-data-loss skip",
            http="to get all records, use the route /records; to leave such records out, add on_data_loss=skip",
            spark="to get all records, remove latestByKey; to leave such records out, set failOnDataLoss to false",
        )
        if topic.schema is not None:
            hint = Hint(*(f"{first}; {second}" for first, second in zip(add_key_hint(topic.name), hint, strict=True)))
        raise InvalidArgument(
            f"the record at offset {offsets[0]} of partition {partition} of topic {topic.name!r} has no key, so the "
            "topic cannot be read by key",
            hint=hint,
        )
    count = counted(len(offsets), "record")
    _log.warning("skipped %s without a key in partition %d of topic %r", count, partition, topic.name)


def by_partition(
    slices: Sequence[Slice], read: ReadSlices, columns: pa.Schema, metadata: Sequence[str]
) -> Iterator[tuple[list[Slice], ReadSlices]]:
    """Yields each partition's slices, with a function that reads their `columns`, `metadata` and `_offset`.

    Small partitions are fetched together to save requests, and their functions read from memory.
    """
    groups: list[list[list[Slice]]] = []
    free_bytes = 0
    for _, slice_run in itertools.groupby(slices, lambda log_slice: log_slice.partition):
        partition_slices = list(slice_run)
        size = sum(log_slice.bytes for log_slice in partition_slices)
        if not groups or size > free_bytes:
            groups.append([])
            free_bytes = _TOGETHER_BYTES
        groups[-1].append(partition_slices)
        free_bytes -= size
    metadata = tuple(dict.fromkeys((*metadata, "_partition", "_offset")))
    for group in groups:
        if len(group) == 1:
            yield group[0], read
            continue
        buffered_batches: dict[int, list[pa.RecordBatch]] = {}
        for batch in read([*member for member in group], columns, metadata):
            for partition, rows in partition_runs(batch):
                buffered_batches.setdefault(partition, []).append(rows)
        for partition_slices in group:
            yield (
                partition_slices,
                functools.partial(_read_buffered, buffered_batches.get(partition_slices[0].partition, [])),
            )


def partition_runs(batch: pa.RecordBatch) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Splits a batch in which each partition's rows are adjacent."""
    start_row = 0
    for run in batch.column("_partition").value_counts().to_pylist():  # in order of first appearance
        yield run["values"], batch.slice(start_row, run["counts"])
        start_row += run["counts"]


def _read_buffered(
    batches: Sequence[pa.RecordBatch], slices: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Reads slices from one partition's batches in memory."""
    for batch in batches:
        numbers = numbers_of(batch.column("_offset"))
        projected_batch = batch.select([*user_schema.names, *metadata])
        for log_slice in slices:
            start_row = bisect.bisect_left(numbers, log_slice.start)
            end_row = bisect.bisect_left(numbers, log_slice.end)
            if start_row < end_row:
                yield projected_batch.slice(start_row, end_row - start_row)


def with_delete_marker(topic: TopicState, user_schema: pa.Schema) -> pa.Schema:
    """Adds the column that shows whether a record is a delete, if the topic can have deletes."""
    marker = pa.field(DELETED, pa.bool_()) if topic.key else RAW_SCHEMA.field(0) if topic.schema is None else None
    return user_schema if marker is None or marker.name in user_schema.names else user_schema.append(marker)


def integer_key(topic: TopicState) -> pa.Field | None:
    """The declared key if it is one integer column, which is faster to compare than its text."""
    field = topic.select(topic.key).field(0) if topic.key and len(topic.key) == 1 else None
    return field if field is not None and pa.types.is_integer(field.type) else None


def sequence_field(topic: TopicState) -> pa.Field | None:
    return None if topic.config.sequence_by is None else topic.select([topic.config.sequence_by]).field(0)


def changes_in(
    topic: TopicState,
    slices: Sequence[Slice],
    read: ReadSlices,
    keyless_offsets: list[pa.Array],
    column: pa.Field | None = None,
) -> Iterator[Changes]:
    """Yields the keys, offsets and any sequence values of the slices' records, a batch at a time.

    The keys come from the integer `column` if it is given, and otherwise from `_key`. Records without a key are left
    out, and their offsets are appended to `keyless_offsets`.
    """
    user_schema = pa.schema(filter(None, (sequence_field(topic), column)))
    for batch in read(slices, user_schema, ("_key", "_offset") if column is None else ("_offset",)) if slices else ():
        *sequence, keys, offsets = batch.columns
        if keys.null_count:
            keyless_offsets.append(offsets.filter(keys.is_null()))
            keys, offsets = batch.drop_null().columns
        if len(keys):
            yield keys.cast(pa.large_binary() if column is None else pa.int64()), offsets, *sequence


def size_of(changes: Changes) -> int:
    return sum(column.nbytes for column in changes)


def find_winners(changes: Iterator[Changes], max_bytes: float = math.inf) -> Changes:
    """Returns the winning change of each key, in no particular order.

    It may stop early once the result exceeds `max_bytes`. The unread changes then remain in the iterator.
    """
    pending_changes: list[Changes] = []
    pending_text_keys = 0
    free_bytes: float = _MIN_PENDING_BYTES
    for batch in changes:
        pending_changes.append(batch)
        free_bytes -= size_of(batch)
        if not pa.types.is_integer(batch[0].type):
            pending_text_keys += len(batch[0])
        if free_bytes <= 0 or (pending_text_keys >= _MAX_PENDING_TEXT_KEYS and max_bytes < math.inf):
            pending_text_keys = 0
            pending_changes = [_concatenate(pending_changes)]  # frees the batches before their keys are compared
            pending_changes = [deduplicate_changes(pending_changes)]
            if (size := size_of(pending_changes[0])) > max_bytes:
                return pending_changes[0]
            headroom_bytes = max(max_bytes - size, 2 * _MIN_PENDING_BYTES)
            growth_bytes = min(_GROWTH_FACTOR * size, headroom_bytes)
            free_bytes = max(_MIN_PENDING_BYTES, growth_bytes)
    return (
        deduplicate_changes(pending_changes)
        if pending_changes
        else (pa.nulls(0, pa.large_binary()), pa.nulls(0, pa.int64()))
    )


def deduplicate_changes(changes: Sequence[Changes]) -> Changes:
    """Returns one change for each key: the change with the highest sequence value, or else the last change."""
    keys, _, *sequence = columns = _concatenate(changes)
    if (slots := pc.dense_slots(keys)) is not None:
        winning_rows = _winning_rows(slots, *sequence)
    elif keys.type == pa.int64() and len(keys) > MAX_HASHED_INTEGERS:
        winning_rows = _winning_rows_by_group(keys, *sequence)
    else:
        winning_rows = _winning_rows(keys.dictionary_encode().indices, *sequence)
    return tuple(column.take(winning_rows) for column in columns)


def _concatenate(changes: Sequence[Changes]) -> Changes:
    return changes[0] if len(changes) == 1 else tuple(map(pa.concat_arrays, zip(*changes, strict=True)))


def _winning_rows(slots: pa.Array, sequence: pa.Array | None = None) -> pa.Array:
    """Returns the position of each key's winning change. `slots` has the keys, encoded as small integers."""
    if sequence is None:
        return pc.last_positions(slots)
    order = pc.array_sort_indices(sequence)  # stable, so the later record wins a tie
    return order.take(pc.last_positions(slots.take(order)))


def _winning_rows_by_group(keys: pa.Array, *sequence: pa.Array) -> pa.Array:
    """Like `_winning_rows`, for scattered integer keys, with a small hash table for each group of them."""
    winners = []
    for _, group in split_by_key(keys, *sequence):
        positions, group_keys, *group_sequence = group.columns
        winners.append(positions.take(_winning_rows(group_keys.dictionary_encode().indices, *group_sequence)))
    return pa.concat_arrays(winners)


def split_by_key(keys: pa.Array, *sequence: pa.Array) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yields each hash group of int64 `keys`, with the columns `position`, `key` and any `sequence`."""
    groups = group_by_hash(keys).cast(pa.uint8())
    columns = [pa.arange(0, len(keys)), keys, *sequence]
    return split_into_groups(pa.record_batch(columns, ["position", "key", "sequence"][: len(columns)]), groups)


def records_at(
    offsets: pa.Array, slices: Sequence[Slice], read: ReadSlices, user_schema: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """The records of the slices that are at the sorted `offsets`. `metadata` must have `_offset`."""
    numbers = numbers_of(offsets)
    index_ranges = ((log_slice, *_index_range(numbers, log_slice.start, log_slice.end)) for log_slice in slices)
    if needed_slices := [
        log_slice.part(numbers[first], numbers[last - 1] + 1) for log_slice, first, last in index_ranges if first < last
    ]:
        yield from rows_at(offsets, read(needed_slices, user_schema, metadata))


def _index_range(numbers: Sequence[int], start: int, end: int) -> tuple[int, int]:
    return bisect.bisect_left(numbers, start), bisect.bisect_left(numbers, end)


def rows_at(offsets: pa.Array, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The rows that are at the sorted `offsets`, from batches in offset order."""
    numbers = numbers_of(offsets)
    for batch in batches:
        batch_offsets = batch.column("_offset")
        start = batch_offsets[0].as_py()
        end = batch_offsets[-1].as_py() + 1
        start_index, end_index = _index_range(numbers, start, end)
        all_rows_are_wanted = end_index - start_index == end - start == len(batch_offsets)
        if all_rows_are_wanted:
            yield batch
        elif start_index < end_index:
            wanted_offsets = offsets[start_index:end_index]
            batch_has_no_gaps = end - start == len(batch_offsets)
            yield (
                batch.take(pc.subtract(wanted_offsets, batch_offsets[0]))
                if batch_has_no_gaps
                else batch.filter(pc.is_in(batch_offsets, wanted_offsets))
            )


def rows_at_each(chunks: Iterable[pa.Array], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Like `rows_at`, for sorted offsets that come in non-empty chunks."""
    unread_chunks = iter(chunks)
    offsets = next(unread_chunks, None)
    for batch in batches if offsets is not None else ():
        while offsets is not None:
            yield from rows_at(offsets, [batch])
            if offsets[-1].as_py() > batch["_offset"][-1].as_py():
                break
            offsets = next(unread_chunks, None)
        if offsets is None:
            return


def without_deletes(topic: TopicState, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Drops the deletes from `rows`, which must have the columns of `with_delete_marker`."""
    if topic.key:
        if (is_deleted := rows.column(DELETED)).true_count:
            return rows.filter(pc.invert(is_deleted))
    elif topic.schema is None and (values := rows.column(RAW_SCHEMA.names[0])).null_count:
        return rows.filter(values.is_valid())
    return rows
