"""Groups the parts of scans into tasks. All records of a key are in one partition, so tasks need no shuffle."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from jjq import Slice
from jjq.integration import Divided, Part
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.planning import FILE_OPEN_BYTES, OBJECT_OPEN_BYTES, TASK_BYTES_MIN, cut_rows, tasks

ByPartition = Mapping[tuple[str, int], Divided]  # by topic ID and partition
_LONG_TAIL_ROWS = 1_000_000  # the keys of a shorter tail are usually compared in memory


def open_bytes(piece: Slice) -> int:
    """Return the cost of opening a slice's file, as the bytes that could be read instead."""
    return OBJECT_OPEN_BYTES if piece.cold_url else FILE_OPEN_BYTES


def sets_task_size(options: SourceOptions) -> bool:
    """Return whether an option chooses the number or the size of tasks."""
    return bool(options.min_partitions or options.max_records_per_partition)


def split_bytes(options: SourceOptions) -> int:
    """Return the size from which tasks may share a snapshot."""
    return 0 if sets_task_size(options) else TASK_BYTES_MIN


def group(options: SourceOptions, divided: Sequence[Divided]) -> list[Sequence[Slice]]:
    """Return the pieces of each task."""
    tables = {_partition(table.pieces[0]): table for table in divided if table.pieces}
    whole = {key: table for key, table in tables.items() if _stays_whole(options, table.part)}
    long_tails: dict[tuple[str, int], int] = {}
    if not sets_task_size(options):
        for key, table in tables.items():
            rows = _tail_rows(table)
            if rows > _LONG_TAIL_ROWS:
                long_tails[key] = rows
    divisible = [table.pieces for key, table in tables.items() if key not in whole and key not in long_tails]
    sized = tasks(divisible, _open_bytes_of_segment, at_least=options.min_partitions or 1)
    # Every task compares all keys of the tail, so tasks of a fixed size would take quadratic time in total.
    for key, rows in long_tails.items():
        sized += [tuple(task) for task in _limited(tables[key].pieces, tables, most=2 * rows)]
    most = options.max_records_per_partition or math.inf
    limited = [task for large in sized for task in _limited(large, tables, most)]
    return [*limited, *_by_partition(options, whole)]


def _open_bytes_of_segment(piece: Slice) -> int:
    return open_bytes(piece) if piece.segment else 0


def _tail_rows(divided: Divided) -> int:
    """The records after the snapshot, if the part scans one."""
    part = divided.part
    scans_snapshot = part.current and part.log is None and part.rows.keys is None
    return part.rows.end - divided.log_start if scans_snapshot else 0


def _stays_whole(options: SourceOptions, part: Part) -> bool:
    """Return whether one task should read all of a part.

    Without a snapshot, each task would read all later keys. A base can move past deletes only if it is not split.

    Each task of a change feed would read all earlier keys.
    """
    if part.current:
        return part.log is not None
    is_feed_or_base = part.changes or part.base_end is not None
    return is_feed_or_base and bool(part.log) and not sets_task_size(options)


def _limited(task: Sequence[Slice], divided: ByPartition, most: float) -> list[list[Slice]]:
    """Split a task into tasks of at most `most` rows."""
    groups = list[list[Slice]]()
    room = 0.0
    for piece in task:
        rows = divided[_partition(piece)].rows_in(piece)
        if rows > most:
            groups = [*groups, *map(list, cut_rows([piece], int(most)))]
            room = 0
        elif groups and rows <= room:
            groups[-1].append(piece)
            room -= rows
        else:
            groups.append([piece])
            room = most - rows
    return groups


def _by_partition(options: SourceOptions, divided: ByPartition) -> Iterator[Sequence[Slice]]:
    """Pack whole partitions, and split one only if an option asks for that."""

    def indivisible(table: Divided) -> Slice:
        """Return a stand-in for a partition. It has all of its bytes in one record, so it cannot be split."""
        read = table.only(table.pieces).log if table.part.current else table.pieces
        size = sum(piece.bytes + open_bytes(piece) for piece in read or ())
        return replace(table.pieces[0], start=0, end=1, bytes=size)

    packed = tasks([[indivisible(table)] for table in divided.values()], open_bytes=lambda _: 0)
    rows = sum(piece.end - piece.start for table in divided.values() for piece in table.pieces)
    limit = rows
    if options.min_partitions is not None and len(packed) < options.min_partitions:
        limit = max(1, rows // options.min_partitions)
    for task in packed:
        pieces = [piece for stand_in in task for piece in divided[_partition(stand_in)].pieces]
        yield from cut_rows(pieces, min(limit, options.max_records_per_partition or limit))


def _partition(piece: Slice) -> tuple[str, int]:
    return piece.topic_id, piece.partition
