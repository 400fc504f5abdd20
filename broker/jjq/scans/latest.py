"""Finds the last record of each key in a range of the log. These are the steps of the merge that need no snapshot.

With `sequence_by`, the last record is the one with the highest value in that column.

A partition is read twice: first its keys, to find the offset of each key's last record, and then the wanted columns
around those offsets. Small partitions are instead fetched together and once, because a request for each would cost
more than their rows.
"""

from __future__ import annotations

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
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.columns.schema import RAW
from jjq.errors import Hint, InvalidArgument, KeyMoved
from jjq.model import Slice, TablePart
from jjq.reports import COPY_LOSES
from jjq.start import At, parse_for

Read = Callable[[Sequence[Slice], pa.Schema, Sequence[str]], Iterator[pa.RecordBatch]]  # slices, columns, metadata
Changes = tuple[pa.Array, ...]  # keys, offsets and, with `sequence_by`, that column

HELD_BYTES = 30 << 20  # of distinct keys and their offsets; removing duplicates takes about five times as much
_MIN_PENDING_BYTES = 32 << 20  # keys and offsets are collected up to this size before duplicates are removed
_GROWTH = 4  # or up to this multiple of the distinct ones, which bounds the repeated work
_TOGETHER_BYTES = 4 << 20  # the most that is fetched at once for several partitions
_NO_COLUMNS = pa.schema([])
_log = logging.getLogger("jjq.topic")


def table_columns(topic: TopicState, columns: Sequence[str] | None = None) -> pa.Schema:
    """The columns of a latest-by-key read. They include `_deleted`, which is then false, only on request."""
    chosen = topic.select(columns)
    return without_deleted(chosen) if topic.key and columns is None else chosen


def end_times(topic: TopicState, end: Any) -> dict[int, int]:
    """The times in `end` by partition, if the topic has producer timestamps.

    These are in any order, so records from before a time can follow the first record after it. Such a partition is read
    to its end, through `read_before`.
    """
    if topic.config.timestamps != "producer":
        return {}
    ends = parse_for(end, topic.partitions, "end", topic._source.now_us())
    return {partition: each.us for partition, each in ends.items() if isinstance(each, At)}


def times_of(parts: Iterable[TablePart]) -> dict[int, int]:
    return {each.partition: each.before for each in parts if each.before is not None}


def read_before(times: Mapping[int, int], read: Read) -> Read:
    """A `Read` that leaves out the records at or after their partition's time."""
    if not times:
        return read
    partitions = pa.array(times.keys(), pa.int32())
    limits = pa.array(times.values(), pa.int64())

    def earlier(slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str]) -> Iterator[pa.RecordBatch]:
        for batch in read(slices, user, tuple(dict.fromkeys((*metadata, "_partition", "_timestamp")))):
            own = limits.take(pc.index_in(batch.column("_partition"), partitions))
            kept = pc.less(batch.column("_timestamp").cast(pa.int64()), own).fill_null(True)
            if kept.true_count:
                yield batch.select([*user.names, *metadata]).filter(kept)

    return earlier


def warn_of_ordinary_marker(topic: TopicState) -> None:
    """Warns if a topic looks like a copy of a keyed one but has no key, so that its deletes are returned as rows."""
    if not topic.key and any(each.name == DELETED and each.type == pa.bool_() for each in topic.schema or ()):
        _log.warning(
            "topic %r has no declared key, so %s is an ordinary column and the result includes rows in which it is "
            "true; filter them out, or copy the records in time order to a topic with a declared key, but %s",
            topic.name,
            DELETED,
            COPY_LOSES,
        )


def check_placement(topic: TopicState, slices: Sequence[Slice], read: Read) -> None:
    """Raises KeyMoved if a key has records in two partitions, whose order is unknown. A declared key never has.

    `slices` has the planned range of every partition. Of two such partitions, at least one is not where the key hashes
    to, so only those keys are searched for.
    """
    if topic.key or len({each.partition for each in slices}) < 2:
        return

    def distinct_keys() -> Iterator[tuple[int, pa.Array]]:
        for own, read_own in by_partition(slices, read, _NO_COLUMNS, ("_key",)):
            changes = changes_in(topic, own, read_own, [])
            while len(keys := winners(changes, HELD_BYTES)[0]):
                yield own[0].partition, keys

    strays = []
    origins = []
    for partition, keys in distinct_keys():
        strays.append(keys.filter(pc.not_equal(partition_of_each(keys, topic.partitions, 0), partition)))
        origins.append(pa.repeat(partition, len(strays[-1])))
    if not any(map(len, strays)):
        return
    wanted = pa.concat_arrays(strays)
    origin = pa.concat_arrays(origins)
    for partition, keys in distinct_keys():
        twice = pc.and_(pc.is_in(wanted, keys), pc.not_equal(origin, partition))
        if (i := pc.index(twice, True).as_py()) >= 0:
            found = sorted([origin[i].as_py(), partition])
            raise KeyMoved(
                f"topic {topic.name!r} has the key {short_repr(wanted[i].as_py())} in partitions {found[0]} and "
                f"{found[1]}, so its latest record is uncertain. Partitions were added, or writers chose them; read a "
                "range from before that, or copy the records in time order to a topic with a declared key, "
                f"but {COPY_LOSES}",
                topic=topic.name,
                partitions=found,
            )


def report_keyless(topic: TopicState, partition: int, offsets: pa.Array, *, skip: bool) -> None:
    """Raises InvalidArgument for records without a key or, with `skip`, logs them."""
    if not skip:
        raise InvalidArgument(
            f"the record at offset {offsets[0]} of partition {partition} of topic {topic.name!r} has no key, so the "
            "topic cannot be read by key",
            hint=Hint(
                "to get all records, use read().read_all() or to_pandas(); to leave such records out, pass on_data_loss='skip'",
                cli=f"to get all records, run `jjq export {topic.name}`; to leave such records out, add --on-data-loss skip",
                http="to get all records, use the route /records; to leave such records out, add on_data_loss=skip",
                spark="to get all records, remove latestByKey; to leave such records out, set failOnDataLoss to false",
            ),
        )
    count = counted(len(offsets), "record")
    _log.warning("skipped %s without a key in partition %d of topic %r", count, partition, topic.name)


def by_partition(
    slices: Sequence[Slice], read: Read, columns: pa.Schema, metadata: Sequence[str]
) -> Iterator[tuple[list[Slice], Read]]:
    """Yields each partition's slices, with a `Read` for them that offers `columns`, `metadata` and `_offset`."""
    groups: list[list[list[Slice]]] = []
    room = 0
    for _, found in itertools.groupby(slices, lambda each: each.partition):
        own = list(found)
        size = sum(each.bytes for each in own)
        if not groups or size > room:
            groups.append([])
            room = _TOGETHER_BYTES
        groups[-1].append(own)
        room -= size
    metadata = tuple(dict.fromkeys((*metadata, "_partition", "_offset")))
    for group in groups:
        if len(group) == 1:
            yield group[0], read
            continue
        held: dict[int, list[pa.RecordBatch]] = {}
        for batch in read([each for own in group for each in own], columns, metadata):
            for partition, rows in partition_runs(batch):
                held.setdefault(partition, []).append(rows)
        for own in group:
            yield own, functools.partial(_read_held, held.get(own[0].partition, []))


def partition_runs(batch: pa.RecordBatch) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Splits a batch in which each partition's rows are adjacent."""
    at = 0
    for run in batch.column("_partition").value_counts().to_pylist():  # in order of first appearance
        yield run["values"], batch.slice(at, run["counts"])
        at += run["counts"]


def _read_held(
    batches: Sequence[pa.RecordBatch], slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """A `Read` of one partition's batches in memory."""
    for batch in batches:
        numbers = numbers_of(batch.column("_offset"))
        chosen = batch.select([*user.names, *metadata])
        for each in slices:
            first = bisect.bisect_left(numbers, each.start)
            last = bisect.bisect_left(numbers, each.end)
            if first < last:
                yield chosen.slice(first, last - first)


def numbers_of(offsets: pa.Array) -> Sequence[int]:
    """A view of an int64 array that `bisect` can search."""
    return (
        memoryview(offsets.buffers()[1]).cast("B")[8 * offsets.offset : 8 * (offsets.offset + len(offsets))].cast("q")
    )


def with_marker(topic: TopicState, user: pa.Schema) -> pa.Schema:
    """Adds the column that shows whether a record is a delete, if the topic can have deletes."""
    marker = pa.field(DELETED, pa.bool_()) if topic.key else RAW.field(0) if topic.schema is None else None
    return user if marker is None or marker.name in user.names else user.append(marker)


def integer_key(topic: TopicState) -> pa.Field | None:
    """The declared key if it is one integer column, which is faster to compare than its text."""
    field = topic.select(topic.key).field(0) if topic.key and len(topic.key) == 1 else None
    return field if field is not None and pa.types.is_integer(field.type) else None


def sequence_field(topic: TopicState) -> pa.Field | None:
    return None if topic.config.sequence_by is None else topic.select([topic.config.sequence_by]).field(0)


def changes_in(
    topic: TopicState, slices: Sequence[Slice], read: Read, keyless: list[pa.Array], column: pa.Field | None = None
) -> Iterator[Changes]:
    """The changes of the slices in order. The keys are record keys, or an `integer_key` column.

    The offsets of records without a key are added to `keyless`.
    """
    user = pa.schema(filter(None, (sequence_field(topic), column)))
    for batch in read(slices, user, ("_key", "_offset") if column is None else ("_offset",)) if slices else ():
        *sequence, keys, offsets = batch.columns
        if keys.null_count:
            keyless.append(offsets.filter(keys.is_null()))
            keys, offsets = batch.drop_null().columns
        if len(keys):
            yield keys.cast(pa.large_binary() if column is None else pa.int64()), offsets, *sequence


def size_of(changes: Changes) -> int:
    return sum(column.nbytes for column in changes)


def winners(changes: Iterator[Changes], most_bytes: float = math.inf) -> Changes:
    """The winning change of each key, in no particular order.

    A result that is larger than `most_bytes` may cover only the first changes. The others remain in the iterator.
    """
    held: list[Changes] = []
    room: float = _MIN_PENDING_BYTES
    for batch in changes:
        held.append(batch)
        if (room := room - size_of(batch)) <= 0:
            held = [deduplicated(held)]
            if (size := size_of(held[0])) > most_bytes:
                return held[0]
            room = max(_MIN_PENDING_BYTES, min(_GROWTH * size, max(most_bytes - size, 2 * _MIN_PENDING_BYTES)))
    return deduplicated(held) if held else (pa.nulls(0, pa.large_binary()), pa.nulls(0, pa.int64()))


def deduplicated(held: Sequence[Changes]) -> Changes:
    columns = [pa.concat_arrays(each) for each in zip(*held, strict=True)]
    keys, _, *sequence = columns
    slots = None
    if pa.types.is_integer(keys.type):
        low, high = pc.min_max(keys).values()
        if high.as_py() - low.as_py() < len(keys):  # dense keys need no hash table
            slots = pc.subtract(keys, low)
    if slots is None:
        slots = keys.dictionary_encode().indices
    if sequence:
        order = pc.array_sort_indices(sequence[0])  # stable, so the later record wins a tie
        last = order.take(pc.last_positions(slots.take(order)))
    else:
        last = pc.last_positions(slots)
    return tuple(each.take(last) for each in columns)


def records_at(
    offsets: pa.Array, slices: Sequence[Slice], read: Read, user: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """The records of the slices that are at the sorted `offsets`. `metadata` must have `_offset`."""
    numbers = numbers_of(offsets)
    spans = ((each, *_between(numbers, each.start, each.end)) for each in slices)
    if wanted := [each.part(numbers[first], numbers[last - 1] + 1) for each, first, last in spans if first < last]:
        yield from rows_at(offsets, read(wanted, user, metadata))


def _between(numbers: Sequence[int], start: int, end: int) -> tuple[int, int]:
    return bisect.bisect_left(numbers, start), bisect.bisect_left(numbers, end)


def rows_at(offsets: pa.Array, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The rows that are at the sorted `offsets`, from batches in offset order."""
    numbers = numbers_of(offsets)
    for batch in batches:
        own = batch.column("_offset")
        start = own[0].as_py()
        end = own[-1].as_py() + 1
        first, last = _between(numbers, start, end)
        if last - first == end - start == len(own):
            yield batch
        elif first < last:
            here = offsets[first:last]
            yield (
                batch.take(pc.subtract(here, own[0])) if end - start == len(own) else batch.filter(pc.is_in(own, here))
            )


def without_deletes(topic: TopicState, rows: pa.RecordBatch) -> pa.RecordBatch:
    """`rows` must have the columns of `with_marker`."""
    if topic.key:
        if (deleted := rows.column(DELETED)).true_count:
            return rows.filter(pc.invert(deleted))
    elif topic.schema is None and (values := rows.column(RAW.names[0])).null_count:
        return rows.filter(values.is_valid())
    return rows
