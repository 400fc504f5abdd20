"""A partition's base as the beginning of its log, for Kafka's consumers, pipes, subscribers and channels.

They get its rows at their offsets, with gaps, as from a compacted topic in Kafka. `engine/read.py` reads them. This
module also finds positions and counts lag in such a log.

Most gaps are records that later ones have replaced, which no consumer needs. A gap can also be a delete that the base
has erased, or a record that was lost. The last such gap is the base's *missing offset*. A subscriber or channel gets the
rows before it, then a loss of that one record, and then the rest. It is thus told once, and skips no row:

    log      0: a=1   1: b=1   2: c=1   3: delete a   4: b=2
    base                       2: c=1                 4: b=2     missing offset 3

From offset 1, a subscriber gets c=1, a loss at offset 3, and b=2. Had the base kept the delete, there would be no loss.
"""

import bisect
import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.background import map_concurrently
from jjq.base.checks import MAX_INT
from jjq.columns import compute as pc
from jjq.columns.buffers import numbers_of
from jjq.engine.snapshots.files import FullSnapshotFile, UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.topic_log import context_of, log_reader
from jjq.model import TablePart, TableSnapshot
from jjq.scans import latest
from jjq.storage.context import Context

_NO_COLUMNS = pa.schema([])
_MAX_CACHED_OFFSETS = 4096
_missing_offsets: dict[str, int] = {}  # by the ID of the base, with -1 for none


class BaseReplaced(Exception):
    """The base's file was removed before or during a read. Look for the base again."""


def base_snapshots_of(topic: Topic, partitions: Sequence[int] = ()) -> dict[int, TableSnapshot]:
    """Returns the topic's base snapshots by partition.

    If `partitions` is given, the other partitions may be left out. Refreshes the handle if one has a newer schema.
    """
    base_snapshots = context_of(topic).catalog.snapshots.base_snapshots(topic.id, partitions)
    if any(snapshot.schema_version > topic.schema_version for snapshot in base_snapshots):
        topic.refresh()
    return {snapshot.partition: snapshot for snapshot in base_snapshots}


def may_have_bases(topic: Topic) -> bool:
    """Whether to query for bases. A compacted topic counts, because it may have gained a history since the refresh."""
    return topic.row.has_snapshots or topic.config.cleanup_policy == "compact"


@contextlib.contextmanager
def _open_base(topic: Topic, base_snapshot: TableSnapshot) -> Iterator[FullSnapshotFile]:
    """Opens a base snapshot. Raises BaseReplaced or DamagedSegment if its file cannot be read."""
    context = context_of(topic)
    try:
        yield FullSnapshotFile(context, topic.name, base_snapshot)
    except UnusableSnapshot as error:
        SnapshotLocator(context, topic, skip=False).recover(
            error, [TablePart(base_snapshot.partition, base_snapshot.start, base_snapshot.end, None, ())]
        )
        raise BaseReplaced from error


def read_base_rows(
    topic: Topic,
    base_snapshot: TableSnapshot,
    offset: int,
    user_schema: pa.Schema,
    metadata: Sequence[str],
    end: int | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yields a base snapshot's rows from `offset` on, always with `_offset`. Raises BaseReplaced or DamagedSegment."""
    with _open_base(topic, base_snapshot) as file:
        offset_range = offset, base_snapshot.end if end is None else end
        metadata = tuple(dict.fromkeys((*metadata, "_offset")))
        yield from _consumable_rows(topic, file, [offset_range], user_schema, metadata)


def read_base_range(
    topic: Topic, partition: int, start: int, end: int, metadata: Sequence[str], *, with_values: bool = True
) -> Iterator[pa.RecordBatch]:
    """Yields the rows in a range of offsets that the partition's base has, even if it is replaced meanwhile.

    Without `with_values`, they have only the column that shows deletes, and the metadata.
    """
    while start < end and (base_snapshot := base_snapshots_of(topic, [partition]).get(partition)):
        with contextlib.suppress(BaseReplaced):
            user_schema = topic.select(topic._with_deleted(None)) if with_values else _NO_COLUMNS
            user_schema = latest.with_delete_marker(topic, user_schema)
            for rows in read_base_rows(topic, base_snapshot, start, user_schema, metadata, end):
                start = rows["_offset"][-1].as_py() + 1
                yield rows
            return


def has_current_rows(topic: Topic, partition: int) -> bool:
    """Whether a partition has a base with any row that is not a delete."""
    batches = read_base_range(topic, partition, 0, MAX_INT, (), with_values=False)
    return any(len(latest.without_deletes(topic, rows)) for rows in batches)


def _consumable_rows(
    topic: Topic,
    file: FullSnapshotFile,
    offset_ranges: Sequence[tuple[int, int]],
    user_schema: pa.Schema,
    metadata: Sequence[str],
) -> Iterator[pa.RecordBatch]:
    if not (topic.config.sequence_by and topic.key):
        yield from file.rows(offset_ranges, user_schema, metadata, is_consumer=True)
        return
    key_field = topic.select(topic.key).field(0)
    schema_with_key = user_schema if key_field.name in user_schema.names else user_schema.append(key_field)
    for rows in file.rows(offset_ranges, schema_with_key, metadata, is_consumer=True):
        if len(rows := without_hashed_deletes(topic, rows)):
            yield rows.select([*user_schema.names, *metadata])


def without_hashed_deletes(topic: Topic, rows: pa.RecordBatch) -> pa.RecordBatch:
    """With `sequence_by`, drops the deletes that have only a hash of their key, which no consumer can use."""
    if topic.config.sequence_by and topic.key and (keys := rows[topic.key[0]]).null_count:
        return rows.filter(keys.is_valid())
    return rows


def find_missing_offset(topic: Topic, base_snapshot: TableSnapshot, start: int) -> int | None:
    """Returns a base's missing offset, if that is at or after `start`. Raises BaseReplaced or DamagedSegment."""
    if (offset := _missing_offsets.get(base_snapshot.uuid)) is None:
        with _open_base(topic, base_snapshot) as file:
            complete_from = max(file.deletes_from, base_snapshot.intact_from)
            if complete_from <= start:
                return None
            offset = _find_last_gap(topic, file, complete_from)
        if len(_missing_offsets) >= _MAX_CACHED_OFFSETS:
            _missing_offsets.clear()
        _missing_offsets[base_snapshot.uuid] = offset
    return offset if offset >= start else None


def _find_last_gap(topic: Topic, file: FullSnapshotFile, end: int) -> int:
    """Returns the last offset before `end` at which a base has no row for consumers, or -1."""
    row_counts = {start: rows for start, rows, _ in file.outline(()) if start < end}
    boundaries = sorted({file.snapshot.start, *row_counts, end})
    for start, stop in reversed(list(itertools.pairwise(boundaries))):
        if stop < end and row_counts.get(start) == stop - start and not topic.config.sequence_by:
            continue
        batches = _consumable_rows(topic, file, [(start, stop)], _NO_COLUMNS, ("_offset",))
        offsets = [*numbers_of(rows["_offset"]) for rows in batches]
        if len(offsets) < stop - start:
            # Without gaps after it, a row's offset is `stop` less the number of rows from it on.
            indexes = range(len(offsets))
            first_dense = bisect.bisect_left(indexes, stop - len(offsets), key=lambda index: offsets[index] - index)
            return stop - (len(offsets) - first_dense) - 1
    return -1


def _query_bases[Result](
    topic: Topic, partitions: Sequence[int], query: Callable[[FullSnapshotFile], Result]
) -> dict[int, Result]:
    """Calls `query` on each partition's base snapshot, and returns the results by partition.

    Partitions without a base are omitted. Bases in object storage are queried concurrently. If a base is replaced
    meanwhile, all queries start again.
    """

    def query_base(base_snapshot: TableSnapshot) -> tuple[int, Result]:
        with _open_base(topic, base_snapshot) as file:
            return base_snapshot.partition, query(file)

    while partitions and may_have_bases(topic):
        base_snapshots = list(filter(None, map(base_snapshots_of(topic, partitions).get, partitions)))
        with contextlib.suppress(BaseReplaced):
            return dict(
                map_concurrently(query_base, base_snapshots)
                if any(snapshot.key for snapshot in base_snapshots)
                else map(query_base, base_snapshots)
            )
    return {}


def seek_in_bases(topic: Topic, times: Mapping[int, int]) -> dict[int, tuple[int, int]]:
    """Finds the first row at or after `times[partition]` in each partition's base snapshot.

    Returns that row's offset and timestamp by partition, and omits the partitions that have no such row.
    """

    def seek(file: FullSnapshotFile) -> tuple[int, int] | None:
        ts_us = times[file.snapshot.partition]
        ranges = [(start, end) for start, end, max_ts in file.batch_times() if max_ts >= ts_us]
        for rows in _consumable_rows(topic, file, ranges, _NO_COLUMNS, ("_timestamp", "_offset")):
            stamps = rows["_timestamp"].view(pa.int64())
            if (index := pc.index(pc.greater_equal(stamps, ts_us), True).as_py()) >= 0:
                return rows["_offset"][index].as_py(), stamps[index].as_py()
        return None

    return {partition: record for partition, record in _query_bases(topic, list(times), seek).items() if record}


def first_records(topic: Topic, partitions: Sequence[int], ts_us: int) -> dict[int, tuple[int, int]]:
    """The offset and timestamp of the first record at or after a time, in each partition that has one."""
    # The log is searched first, so that records which move to the base meanwhile are found there.
    return log_reader(topic).first_records(partitions, ts_us) | seek_in_bases(topic, dict.fromkeys(partitions, ts_us))


def highest_times(topic: Topic, partitions: Sequence[int]) -> dict[int, int]:
    """Returns the highest timestamp in each given partition, and omits the empty partitions."""
    segments = topic.segments(partitions[0] if len(partitions) == 1 else None)
    times = [(info.partition, info.max_timestamp) for info in segments if info.max_timestamp is not None]
    base_times = _query_bases(topic, partitions, FullSnapshotFile.batch_times)
    times += [(partition, batch[2]) for partition, batches in base_times.items() for batch in batches]
    wanted_partitions = set(partitions)
    return {partition: ts_us for partition, ts_us in sorted(times) if partition in wanted_partitions}


def count_unread_rows(context: Context, positions: Sequence[tuple[str, TableSnapshot, int]]) -> list[int]:
    """For each topic name, base snapshot and offset, counts the rows from that offset on.

    It reads at most one batch of each snapshot.
    """

    def count(position: tuple[str, TableSnapshot, int]) -> int:
        name, base_snapshot, offset = position
        if base_snapshot.start < offset < base_snapshot.end:
            with contextlib.suppress(UnusableSnapshot):  # the consumer's read reports any damage
                file = FullSnapshotFile(context, name, base_snapshot)
                later_counts = {start: rows for start, rows, _ in file.outline(()) if start >= offset}
                partial_batch = file.rows(
                    [(offset, min(later_counts, default=base_snapshot.end))], _NO_COLUMNS, ("_offset",)
                )
                return sum(map(len, partial_batch)) + sum(later_counts.values())
        return max(0, min(base_snapshot.rows, base_snapshot.end - offset))

    is_remote = any(snapshot.key and snapshot.start < offset for _, snapshot, offset in positions)
    return list(map_concurrently(count, positions) if is_remote else map(count, positions))
