"""Groups table scans into tasks. All records of a key are in one partition, so tasks need no shuffle."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq import Slice
from jjq.scans.dividing import Divided
from jjq.scans.scan import Part
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.planning import FILE_OPEN_BYTES, OBJECT_OPEN_BYTES, TASK_BYTES_MIN, cut_rows, plan_tasks

type ScansByPartition = Mapping[tuple[str, int], Divided]  # by topic ID and partition
_LONG_TAIL_ROWS = 1_000_000  # the keys of a shorter tail are usually compared in memory


def open_bytes(chunk: Slice) -> int:
    """Return the cost of opening a slice's file, as the bytes that could be read instead."""
    return OBJECT_OPEN_BYTES if chunk.cold_url else FILE_OPEN_BYTES


def sets_task_size(options: SourceOptions) -> bool:
    """Return whether an option chooses the number or the size of tasks."""
    return bool(options.min_partitions or options.max_records_per_partition)


def split_bytes(options: SourceOptions) -> int:
    """Return the size from which tasks may share a snapshot."""
    return 0 if sets_task_size(options) else TASK_BYTES_MIN


def group(options: SourceOptions, table_scans: Sequence[Divided]) -> list[Sequence[Slice]]:
    """Group scans into tasks, and return the slices of each task."""
    tables = {_partition_key(table.pieces[0]): table for table in table_scans if table.pieces}
    unsplit_tables = {key: table for key, table in tables.items() if _stays_whole(options, table.part)}
    long_tails: dict[tuple[str, int], int] = {}
    if not sets_task_size(options):
        for key, table in tables.items():
            rows = _tail_rows(table)
            if rows > _LONG_TAIL_ROWS:
                long_tails[key] = rows
    slice_groups = [
        table.pieces for key, table in tables.items() if key not in unsplit_tables and key not in long_tails
    ]
    sized_tasks = plan_tasks(slice_groups, _open_bytes_of_segment, min_tasks=options.min_partitions or 1)
    # A tail is the records after a snapshot. Every task compares all keys of the tail, so tasks of a fixed size would
    # take quadratic time in total. Their size therefore grows with the tail.
    for key, rows in long_tails.items():
        sized_tasks += [tuple(task) for task in _split_by_rows(tables[key].pieces, tables, max_rows=2 * rows)]
    max_rows = options.max_records_per_partition or math.inf
    limited_tasks = [*_split_by_rows(sized_task, tables, max_rows) for sized_task in sized_tasks]
    return [*limited_tasks, *_pack_partitions(options, unsplit_tables)]


def _open_bytes_of_segment(chunk: Slice) -> int:
    return open_bytes(chunk) if chunk.segment else 0


def _tail_rows(table: Divided) -> int:
    """Return the number of records after the snapshot, or 0 unless the scan reads one."""
    scan_task = table.part
    scans_snapshot = scan_task.current and scan_task.log is None and scan_task.rows.keys is None
    return scan_task.rows.end - table.log_start if scans_snapshot else 0


def _stays_whole(options: SourceOptions, scan_task: Part) -> bool:
    """Return whether one Spark task should read all of a scan task.

    Splitting repeats work: without a snapshot, each task would read all later keys, and each task of a change feed
    would read all earlier keys. Also, only an unsplit read can cope with a base snapshot that moves past deletes.
    """
    if scan_task.current:
        return scan_task.log is not None
    is_feed_or_base = scan_task.changes or scan_task.base_end is not None
    return is_feed_or_base and bool(scan_task.log) and not sets_task_size(options)


def _split_by_rows(task: Sequence[Slice], tables: ScansByPartition, max_rows: float) -> list[list[Slice]]:
    """Split a task into tasks of at most `max_rows` rows."""
    groups = list[list[Slice]]()
    free_rows = 0.0
    for chunk in task:
        rows = tables[_partition_key(chunk)].rows_in(chunk)
        if rows > max_rows:
            groups = [*groups, *map(list, cut_rows([chunk], int(max_rows)))]
            free_rows = 0
        elif groups and rows <= free_rows:
            groups[-1].append(chunk)
            free_rows -= rows
        else:
            groups.append([chunk])
            free_rows = max_rows - rows
    return groups


def _pack_partitions(options: SourceOptions, tables: ScansByPartition) -> Iterator[Sequence[Slice]]:
    """Pack whole partitions into tasks. Split them only for minPartitions or maxRecordsPerPartition."""

    def stand_in_for(table: Divided) -> Slice:
        """Return a stand-in for a partition. It has all of its bytes in one record, so it cannot be split."""
        read_slices = table.only(table.pieces).log if table.part.current else table.pieces
        size = sum(chunk.bytes + open_bytes(chunk) for chunk in read_slices or ())
        return replace(table.pieces[0], start=0, end=1, bytes=size)

    packed_tasks = plan_tasks([[stand_in_for(table)] for table in tables.values()], open_bytes=lambda _: 0)
    rows = sum(chunk.end - chunk.start for table in tables.values() for chunk in table.pieces)
    limit = rows
    if options.min_partitions is not None and len(packed_tasks) < options.min_partitions:
        limit = max(1, rows // options.min_partitions)
    for task in packed_tasks:
        slices = [*tables[_partition_key(stand_in)].pieces for stand_in in task]
        yield from cut_rows(slices, min(limit, options.max_records_per_partition or limit))


def _partition_key(chunk: Slice) -> tuple[str, int]:
    return chunk.topic_id, chunk.partition
