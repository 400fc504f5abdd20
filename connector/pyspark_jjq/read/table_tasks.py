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
    return OBJECT_OPEN_BYTES if piece.cold_url else FILE_OPEN_BYTES


def split_bytes(options: SourceOptions) -> int:
    """Return the size from which tasks may share a snapshot."""
    return 0 if options.min_partitions or options.max_records_per_partition else TASK_BYTES_MIN


def group(options: SourceOptions, divided: Sequence[Divided]) -> list[Sequence[Slice]]:
    """Return the pieces of each task."""
    every = {_partition(each.pieces[0]): each for each in divided if each.pieces}
    whole = {key: each for key, each in every.items() if _stays_whole(options, each.part)}
    is_split = options.min_partitions or options.max_records_per_partition
    tails = {key: rows for key, each in every.items() if not is_split and (rows := _tail_rows(each)) > _LONG_TAIL_ROWS}
    divisible = [each.pieces for key, each in every.items() if key not in whole and key not in tails]
    sized = [*tasks(divisible, lambda each: open_bytes(each) if each.segment else 0, options.min_partitions or 1)]
    # Every task compares all keys of the tail, so tasks of a fixed size would take quadratic time in total.
    sized += [tuple(task) for key, rows in tails.items() for task in _limited(every[key].pieces, every, 2 * rows)]
    most = options.max_records_per_partition or math.inf
    return [*(each for large in sized for each in _limited(large, every, most)), *_by_partition(options, whole)]


def _tail_rows(divided: Divided) -> int:
    """The records after the snapshot, if the part scans one."""
    part = divided.part
    return part.rows.end - divided.log_start if part.current and part.log is None and part.rows.keys is None else 0


def _stays_whole(options: SourceOptions, part: Part) -> bool:
    """Without a snapshot, each task would read all later keys. A base can move past deletes only if it is not split.

    Each task of a change feed would read all earlier keys.
    """
    if part.current:
        return part.log is not None
    is_split = options.min_partitions or options.max_records_per_partition
    return (part.changes or part.base_end is not None) and bool(part.log) and not is_split


def _limited(task: Sequence[Slice], divided: ByPartition, most: float) -> list[list[Slice]]:
    """Split a task into tasks of at most `most` rows."""
    groups = list[list[Slice]]()
    room = 0.0
    for piece in task:
        if (rows := divided[_partition(piece)].rows_in(piece)) > most:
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

    def indivisible(each: Divided) -> Slice:
        read = each.only(each.pieces).log if each.part.current else each.pieces
        size = sum(piece.bytes + open_bytes(piece) for piece in read or ())
        return replace(each.pieces[0], start=0, end=1, bytes=size)

    packed = tasks([[indivisible(each)] for each in divided.values()], lambda _: 0)
    limit = rows = sum(piece.end - piece.start for each in divided.values() for piece in each.pieces)
    if options.min_partitions is not None and len(packed) < options.min_partitions:
        limit = max(1, rows // options.min_partitions)
    for task in packed:
        pieces = [piece for each in task for piece in divided[_partition(each)].pieces]
        yield from cut_rows(pieces, min(limit, options.max_records_per_partition or limit))


def _partition(piece: Slice) -> tuple[str, int]:
    return piece.topic_id, piece.partition
