"""A partition's base as the beginning of its log, for Kafka's consumers and for pipes.

They get its rows at their offsets, with gaps, as from a compacted topic in Kafka. `engine/read.py` reads them. This
module also finds positions and counts lag in such a log.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.background import map_concurrently
from jjq.columns import compute as pc
from jjq.engine.snapshots.files import FullSnapshotFile, UnusableSnapshot
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.topic_log import context_of, log_reader
from jjq.model import TablePart, TableSnapshot
from jjq.scans import latest
from jjq.storage.context import Context

_NO_COLUMNS = pa.schema([])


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
    topic: Topic, base_snapshot: TableSnapshot, offset: int, user_schema: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Yields a base snapshot's rows from `offset` on, always with `_offset`. Raises BaseReplaced or DamagedSegment."""
    with _open_base(topic, base_snapshot) as file:
        metadata = tuple(dict.fromkeys((*metadata, "_offset")))
        yield from _drop_hashed_deletes(
            topic, file.rows([(offset, base_snapshot.end)], user_schema, metadata, is_consumer=True)
        )


def _drop_hashed_deletes(topic: Topic, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """With `sequence_by`, drops a base's deletes. They have only a hash of their key, which no consumer can use."""
    return (latest.without_deletes(topic, batch) for batch in batches) if topic.config.sequence_by else batches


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
    user_schema = topic.select(topic._with_deleted([]))

    def seek(file: FullSnapshotFile) -> tuple[int, int] | None:
        ts_us = times[file.snapshot.partition]
        ranges = [(start, end) for start, end, max_ts in file.batch_times() if max_ts >= ts_us]
        for rows in _drop_hashed_deletes(topic, file.rows(ranges, user_schema, ("_timestamp", "_offset"))):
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
