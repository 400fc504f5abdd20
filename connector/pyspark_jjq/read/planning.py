"""Pure functions that divide a micro-batch limit among partitions and split record ranges into tasks."""

from __future__ import annotations

import bisect
import heapq
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, Self, TypeVar

# Spark's overhead per task (45 ms in Python and 20 ms in the JVM) equals reading about 20 MB, so tasks are large. A
# source does not know the executors' cores. A read is cut into a few tasks before those grow beyond the minimum.
TASK_BYTES_MIN = 32 << 20
TASK_BYTES_MAX = 128 << 20
FEW_TASKS = 4
_UNEVEN = 1.1  # a partition of up to this many shares stays one task, since one more task may cost a whole wave
# Partitions with a smaller backlog are packed together, so 40 partitions of ten rows need only one task.
PACKED_BYTES = 4 << 20
# The cost of opening a file and of requesting an object, as the bytes that could be read instead.
FILE_OPEN_BYTES = 64 << 10
OBJECT_OPEN_BYTES = 1 << 20

Key = TypeVar("Key", bound=Hashable)


def ceil_div(dividend: int, divisor: int) -> int:
    """Divide and round up, without the loss of precision that floats have."""
    return -(-dividend // divisor)


def rotated(keys: Sequence[Key], rotation: int) -> list[Key]:
    """Return the keys from index `rotation` on, wrapping around at the end."""
    if not keys:
        return []
    first = rotation % len(keys)
    return [*keys[first:], *keys[:first]]


def divide_rows(limit: int, backlog: Mapping[Key, int], rotation: int) -> dict[Key, int]:
    """Divide min(limit, total backlog) rows among partitions in proportion to their backlog.

    Every non-empty partition gets at least one row. If the limit is too small for that, the partitions rotate. Each is
    served within ceil(partitions / limit) batches, provided that `backlog` has a fixed order and `rotation` grows by the
    rows admitted, as the sum of the start offsets does.
    """
    total = sum(backlog.values())
    if total <= limit:
        return dict(backlog)
    shares = dict.fromkeys(backlog, 0)
    nonempty = [key for key, rows in backlog.items() if rows > 0]
    if limit <= len(nonempty):
        in_turn = [key for key in rotated(list(backlog), rotation) if backlog[key] > 0]
        for key in in_turn[:limit]:
            shares[key] = 1
        return shares
    # One each first, the rest by largest remainder, in integers: floats lose rows beyond 2**53.
    spare = limit - len(nonempty)
    rest = total - len(nonempty)
    remainders: dict[Key, int] = {}
    for key in nonempty:
        quotient, remainder = divmod(spare * (backlog[key] - 1), rest)
        shares[key] = 1 + quotient
        remainders[key] = remainder
    unused = limit - sum(shares.values())
    largest_first = sorted(nonempty, key=lambda key: -remainders[key])
    for key in largest_first[:unused]:
        shares[key] += 1
    return shares


def divide_bytes(limit: int, backlog: Mapping[Key, Sequence[tuple[int, int]]], rotation: int) -> dict[Key, int]:
    """Divide `limit` bytes among partitions in proportion to their (rows, bytes) runs, and return row counts.

    The partition selected by `rotation` always gets a row, however large. No partition starves if `rotation` grows by one per
    batch.
    """
    all_rows = {key: sum(rows for rows, _ in runs) for key, runs in backlog.items()}
    sizes = {key: _size_of(runs, all_rows[key]) for key, runs in backlog.items()}
    order = [key for key in rotated(list(backlog), rotation) if all_rows[key]]
    if not order or sum(sizes.values()) <= limit:
        return all_rows
    first = order[0]
    cost = _size_of(backlog[first], 1)
    byte_shares = divide_rows(max(limit - cost, 0), {**sizes, first: sizes[first] - cost}, rotation)
    byte_shares[first] += cost
    shares = {key: _rows_in(runs, byte_shares[key]) for key, runs in backlog.items()}
    shares[first] = max(shares[first], 1)
    # Rounding down to whole rows can leave most of the limit unused when rows are large.
    unused = limit - sum(_size_of(runs, shares[key]) for key, runs in backlog.items())
    for key in order:
        if shares[key] < all_rows[key]:
            cost = _size_of(backlog[key], shares[key] + 1) - _size_of(backlog[key], shares[key])
            if cost <= unused:
                shares[key] += 1
                unused -= cost
    return shares


def equal_fractions(
    limit: int, backlog: Mapping[Key, int], runs: Mapping[Key, Sequence[tuple[int, int]]]
) -> dict[Key, list[tuple[int, int]]]:
    """Cut the runs to the smallest equal fraction of each partition's backlog that exceeds `limit` bytes in total.

    A partition's runs may end early, once they alone exceed the limit.
    """
    most = max(1, *backlog.values())

    def shares(step: int) -> dict[Key, int]:
        return {key: ceil_div(rows * step, most) for key, rows in backlog.items()}

    def size(step: int) -> int:
        return sum(_size_of(runs[key], rows) for key, rows in shares(step).items())

    step = bisect.bisect_right(range(most), limit, key=size)
    return {key: _leading(runs[key], rows) for key, rows in shares(step).items()}


def _leading(runs: Sequence[tuple[int, int]], rows: int) -> list[tuple[int, int]]:
    """The runs of the first `rows` rows, assuming equal sizes within a run."""
    found = []
    for count, size in runs:
        taken = min(rows, count)
        if taken:
            found.append((taken, ceil_div(size * taken, count)))
        rows -= taken
    return found


def _size_of(runs: Sequence[tuple[int, int]], rows: int) -> int:
    """Return the bytes of the first `rows` rows."""
    return sum(size for _, size in _leading(runs, rows))


def _rows_in(runs: Sequence[tuple[int, int]], room: int) -> int:
    """Return how many leading rows fit in `room` bytes."""
    found = 0
    for rows, size in runs:
        if size > room:
            return found + rows * room // size
        found += rows
        room -= size
    return found


class Range(Protocol):
    """The part of `jjq.Slice` that the planner needs."""

    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    def split(self, at: int) -> tuple[Self, Self]: ...


AnyRange = TypeVar("AnyRange", bound=Range)


@dataclass(frozen=True)
class _Weighted(Generic[AnyRange]):
    """A range whose size includes the cost of opening it."""

    piece: AnyRange
    start: int
    end: int
    bytes: int

    def split(self, at: int) -> tuple[_Weighted[AnyRange], _Weighted[AnyRange]]:
        head, tail = self.piece.split(at)
        size = self.bytes * (at - self.start) // (self.end - self.start)
        return _Weighted(head, self.start, at, size), _Weighted(tail, at, self.end, self.bytes - size)


def tasks(
    ranges: Sequence[Sequence[AnyRange]],
    open_bytes: Callable[[AnyRange], int],
    at_least: int = 1,
    max_rows: int | None = None,
    driver_cores: int = FEW_TASKS,
    read_share: float = 1.0,
    min_bytes: int | None = None,
) -> list[tuple[AnyRange, ...]]:
    """Split and pack each partition's slices into tasks, keeping their order.

    `open_bytes` gives the fixed cost of a slice. There are `at_least` tasks if there are enough records, and none
    exceeds `max_rows`. A driver with few cores probably runs the tasks itself, so it gets fewer.
    `read_share` is the share of the stored bytes that the selected columns have. `min_bytes` replaces
    TASK_BYTES_MIN.
    """
    few = max(2, min(FEW_TASKS, driver_cores))
    least = min_bytes or TASK_BYTES_MIN
    weighted = [
        [_Weighted(piece, piece.start, piece.end, piece.bytes + open_bytes(piece)) for piece in pieces]
        for pieces in ranges
    ]
    weighted_tasks = _by_size(weighted, at_least=1, few=few, read_share=read_share, min_bytes=least)
    done = [tuple(weighted_piece.piece for weighted_piece in task) for task in weighted_tasks]
    if len(done) < at_least:
        finer = _by_size(ranges, at_least=at_least, few=few, read_share=read_share, min_bytes=least)
        done = _halve_largest(max(done, finer, key=len), at_least)
    if max_rows is not None:
        done = [part for task in done for part in cut_rows(task, max_rows)]
    return done


def _halve_largest(done: list[tuple[AnyRange, ...]], at_least: int) -> list[tuple[AnyRange, ...]]:
    """Split tasks until there are `at_least`. Sizes alone can give fewer, because a record cannot be split."""
    while len(done) < at_least:
        rows = [sum(piece.end - piece.start for piece in task) for task in done]
        sizes = {index: sum(piece.bytes for piece in task) for index, task in enumerate(done) if rows[index] > 1}
        largest = set(heapq.nlargest(at_least - len(done), sizes, key=sizes.__getitem__))
        if not largest:
            break
        halved: list[tuple[AnyRange, ...]] = []
        for index, task in enumerate(done):
            if index in largest:
                halved += cut_rows(task, ceil_div(rows[index], 2))
            else:
                halved.append(task)
        done = halved
    return done


def _by_size(
    ranges: Sequence[Sequence[AnyRange]], at_least: int, few: int, read_share: float, min_bytes: int
) -> list[tuple[AnyRange, ...]]:
    """Cut large partitions and pack small ones into even tasks, of which `few` are expected to run at once."""
    sized = [(pieces, sum(piece.bytes for piece in pieces)) for pieces in ranges if pieces]
    total = sum(size for _, size in sized)
    per_core = int(total * _UNEVEN / few)
    waves = max(1, math.ceil(per_core * read_share / TASK_BYTES_MAX))
    usual_bytes = max(min(TASK_BYTES_MAX, max(min_bytes, per_core)), per_core // waves)
    target_bytes = usual_bytes
    if at_least > 1:
        target_bytes = max(1, min(usual_bytes, ceil_div(total, at_least)))
    packing_limit = min(PACKED_BYTES, target_bytes)
    done = [task for pieces, size in sized if size >= packing_limit for task in cut(pieces, target_bytes)]
    small = [(pieces, size) for pieces, size in sized if size < packing_limit]
    small_bytes = sum(size for _, size in small) or 1
    count = ceil_div(small_bytes, packing_limit)
    # A partition joins the task in which its midpoint lies, which keeps the tasks even.
    packed: dict[int, list[AnyRange]] = {}
    before = 0
    for pieces, size in small:
        midpoint = before + size // 2
        task_index = min(count - 1, midpoint * count // small_bytes)
        packed.setdefault(task_index, []).extend(pieces)
        before += size
    return [*done, *map(tuple, packed.values())]


def cut(pieces: Sequence[AnyRange], task_bytes: int) -> list[tuple[AnyRange, ...]]:
    """Split one partition's slices into roughly equal parts of about `task_bytes`."""
    rest_bytes = sum(piece.bytes for piece in pieces)
    parts = max(1, ceil_div(rest_bytes, task_bytes))
    done: list[tuple[AnyRange, ...]] = []
    current: list[AnyRange] = []
    room = ceil_div(rest_bytes, parts)
    for piece in pieces:
        rest = piece
        while len(done) < parts - 1 and rest.bytes >= max(1, room) and rest.end - rest.start > 1:
            rows = rest.end - rest.start
            fitting_rows = room * rows // rest.bytes
            head_rows = max(1, min(rows - 1, fitting_rows))
            head, rest = rest.split(rest.start + head_rows)
            done.append((*current, head))
            rest_bytes -= sum(taken.bytes for taken in done[-1])
            current = []
            room = ceil_div(rest_bytes, parts - len(done))
        current.append(rest)
        room -= rest.bytes
        if room <= 0 and len(done) < parts - 1:
            done.append(tuple(current))
            rest_bytes -= sum(taken.bytes for taken in current)
            current = []
            room = ceil_div(rest_bytes, parts - len(done))
    if current:
        done.append(tuple(current))
    return done


def cut_rows(task: Sequence[AnyRange], most: int) -> list[tuple[AnyRange, ...]]:
    """Split a task into roughly equal parts of at most `most` records."""
    total = sum(piece.end - piece.start for piece in task)
    count = max(1, ceil_div(total, most))
    done: list[tuple[AnyRange, ...]] = []
    current: list[AnyRange] = []
    room = ceil_div(total, count)
    for piece in task:
        rest = piece
        while rest.end - rest.start > room:
            head, rest = rest.split(rest.start + room)
            done.append((*current, head))
            current = []
            room = ceil_div(total, count)
        current.append(rest)
        room -= rest.end - rest.start
        if room == 0:
            done.append(tuple(current))
            current = []
            room = ceil_div(total, count)
    if current:
        done.append(tuple(current))
    return done
