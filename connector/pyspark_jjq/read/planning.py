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
        order = list(backlog)
        first = rotation % len(order)
        rotated = [key for key in order[first:] + order[:first] if backlog[key] > 0]
        for key in rotated[:limit]:
            shares[key] = 1
        return shares
    # One each first, the rest by largest remainder, in integers: floats lose rows beyond 2**53.
    spare = limit - len(nonempty)
    rest = total - len(nonempty)
    remainders: list[tuple[int, int, Key]] = []
    for position, key in enumerate(nonempty):
        quotient, remainder = divmod(spare * (backlog[key] - 1), rest)
        shares[key] = 1 + quotient
        remainders.append((-remainder, position, key))
    unused = limit - sum(shares.values())
    for _, _, key in sorted(remainders, key=lambda each: each[:2])[:unused]:
        shares[key] += 1
    return shares


def divide_bytes(limit: int, backlog: Mapping[Key, Sequence[tuple[int, int]]], rotation: int) -> dict[Key, int]:
    """Divide `limit` bytes among partitions in proportion to their (rows, bytes) runs, and return row counts.

    The partition selected by `rotation` always gets a row, however large. No partition starves if `rotation` grows by one per
    batch.
    """
    every = {key: sum(rows for rows, _ in runs) for key, runs in backlog.items()}
    sizes = {key: _size_of(runs, every[key]) for key, runs in backlog.items()}
    order = list(backlog)
    order = (
        [key for key in order[rotation % len(order) :] + order[: rotation % len(order)] if every[key]] if order else []
    )
    if not order or sum(sizes.values()) <= limit:
        return every
    first = order[0]
    cost = _size_of(backlog[first], 1)
    rooms = divide_rows(max(limit - cost, 0), {**sizes, first: sizes[first] - cost}, rotation)
    rooms[first] += cost
    shares = {key: _rows_in(runs, rooms[key]) for key, runs in backlog.items()}
    shares[first] = max(shares[first], 1)
    # Rounding down to whole rows can leave most of the limit unused when rows are large.
    unused = limit - sum(_size_of(runs, shares[key]) for key, runs in backlog.items())
    for key in order:
        if shares[key] < every[key]:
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
        return {key: -(-rows * step // most) for key, rows in backlog.items()}

    def size(step: int) -> int:
        return sum(_size_of(runs[key], rows) for key, rows in shares(step).items())

    step = bisect.bisect_right(range(most), limit, key=size)
    return {key: _leading(runs[key], rows) for key, rows in shares(step).items()}


def _leading(runs: Sequence[tuple[int, int]], rows: int) -> list[tuple[int, int]]:
    """The runs of the first `rows` rows, assuming equal sizes within a run."""
    found = []
    for count, size in runs:
        if some := min(rows, count):
            found.append((some, -(-size * some // count)))
        rows -= some
    return found


def _size_of(runs: Sequence[tuple[int, int]], rows: int) -> int:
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
    weighted = [[_Weighted(r, r.start, r.end, r.bytes + open_bytes(r)) for r in each] for each in ranges]
    done = [tuple(each.piece for each in task) for task in _by_size(weighted, 1, few, read_share, least)]
    if len(done) < at_least:
        done = _halve_largest(max(done, _by_size(ranges, at_least, few, read_share, least), key=len), at_least)
    if max_rows is not None:
        done = [part for task in done for part in cut_rows(task, max_rows)]
    return done


def _halve_largest(done: list[tuple[AnyRange, ...]], at_least: int) -> list[tuple[AnyRange, ...]]:
    """Split tasks until there are `at_least`. Sizes alone can give fewer, because a record cannot be split."""
    while len(done) < at_least:
        rows = [sum(piece.end - piece.start for piece in task) for task in done]
        sizes = {index: sum(piece.bytes for piece in task) for index, task in enumerate(done) if rows[index] > 1}
        if not (largest := set(heapq.nlargest(at_least - len(done), sizes, key=sizes.__getitem__))):
            break
        done = [
            part
            for index, task in enumerate(done)
            for part in (cut_rows(task, -(-rows[index] // 2)) if index in largest else [task])
        ]
    return done


def _by_size(
    ranges: Sequence[Sequence[AnyRange]], at_least: int, few: int, read_share: float, min_bytes: int
) -> list[tuple[AnyRange, ...]]:
    sized = [(each, sum(piece.bytes for piece in each)) for each in ranges if each]
    total = sum(size for _, size in sized)
    per_core = int(total * _UNEVEN / few)
    waves = max(1, math.ceil(per_core * read_share / TASK_BYTES_MAX))
    usual = max(min(TASK_BYTES_MAX, max(min_bytes, per_core)), per_core // waves)
    target = max(1, min(usual, -(-total // at_least))) if at_least > 1 else usual
    limit = min(PACKED_BYTES, target)
    done = [task for each, size in sized if size >= limit for task in cut(each, target)]
    small = [(each, size) for each, size in sized if size < limit]
    small_bytes = sum(size for _, size in small) or 1
    count = -(-small_bytes // limit)
    # A partition joins the task in which its midpoint lies, which keeps the tasks even.
    packed: dict[int, list[AnyRange]] = {}
    before = 0
    for each, size in small:
        packed.setdefault(min(count - 1, (before + size // 2) * count // small_bytes), []).extend(each)
        before += size
    return [*done, *map(tuple, packed.values())]


def cut(pieces: Sequence[AnyRange], task_bytes: int) -> list[tuple[AnyRange, ...]]:
    """Split one partition's slices into roughly equal parts of about `task_bytes`."""
    rest_bytes = sum(each.bytes for each in pieces)
    parts = max(1, -(-rest_bytes // task_bytes))
    done: list[tuple[AnyRange, ...]] = []
    current: list[AnyRange] = []
    room = -(-rest_bytes // parts)
    for piece in pieces:
        rest = piece
        while len(done) < parts - 1 and rest.bytes >= max(1, room) and rest.end - rest.start > 1:
            at = rest.start + max(1, min(rest.end - rest.start - 1, room * (rest.end - rest.start) // rest.bytes))
            head, rest = rest.split(at)
            done.append((*current, head))
            rest_bytes -= sum(each.bytes for each in done[-1])
            current = []
            room = -(-rest_bytes // (parts - len(done)))
        current.append(rest)
        room -= rest.bytes
        if room <= 0 and len(done) < parts - 1:
            done.append(tuple(current))
            rest_bytes -= sum(each.bytes for each in current)
            current, room = [], -(-rest_bytes // (parts - len(done)))
    if current:
        done.append(tuple(current))
    return done


def cut_rows(task: Sequence[AnyRange], most: int) -> list[tuple[AnyRange, ...]]:
    """Split a task into roughly equal parts of at most `most` records."""
    total = sum(piece.end - piece.start for piece in task)
    count = max(1, -(-total // most))
    done: list[tuple[AnyRange, ...]] = []
    current: list[AnyRange] = []
    room = -(-total // count)
    for piece in task:
        rest = piece
        while rest.end - rest.start > room:
            head, rest = rest.split(rest.start + room)
            done.append((*current, head))
            current = []
            room = -(-total // count)
        current.append(rest)
        room -= rest.end - rest.start
        if room == 0:
            done.append(tuple(current))
            current = []
            room = -(-total // count)
    if current:
        done.append(tuple(current))
    return done
