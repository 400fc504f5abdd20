"""Pure functions that divide a micro-batch limit among partitions and split record ranges into tasks."""

import bisect
import heapq
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, Self

# Spark's overhead per task (45 ms in Python and 20 ms in the JVM) equals reading about 20 MB, so tasks are large. A
# source does not know the executors' cores. A read is cut into a few tasks before those grow beyond the minimum.
TASK_BYTES_MIN = 32 << 20
TASK_BYTES_MAX = 128 << 20
FEW_TASKS = 4
# A partition of up to this many shares stays one task, since one more task may cost a whole wave.
_IMBALANCE_FACTOR = 1.1
# Partitions with a smaller backlog are packed together, so 40 partitions of ten rows need only one task.
PACKED_BYTES = 4 << 20
# The cost of opening a file and of requesting an object, as the bytes that could be read instead.
FILE_OPEN_BYTES = 64 << 10
OBJECT_OPEN_BYTES = 1 << 20


def ceil_div(dividend: int, divisor: int) -> int:
    """Divide and round up, without the loss of precision that floats have."""
    return -(-dividend // divisor)


def rotate_keys[Key: Hashable](keys: Sequence[Key], rotation: int) -> list[Key]:
    """Return the keys from index `rotation` on, wrapping around at the end."""
    if not keys:
        return []
    first_index = rotation % len(keys)
    return [*keys[first_index:], *keys[:first_index]]


def divide_rows[Key: Hashable](limit: int, backlog: Mapping[Key, int], rotation: int) -> dict[Key, int]:
    """Divide min(limit, total backlog) rows among partitions in proportion to their backlog.

    Every non-empty partition gets at least one row. If the limit is too small for that, the partitions rotate. Each is
    served within ceil(partitions / limit) batches, provided that `backlog` has a fixed order and `rotation` grows by the
    rows admitted, as the sum of the start offsets does.
    """
    total_rows = sum(backlog.values())
    if total_rows <= limit:
        return dict(backlog)
    shares = dict.fromkeys(backlog, 0)
    nonempty_keys = [key for key, rows in backlog.items() if rows > 0]
    if limit <= len(nonempty_keys):
        rotated_keys = [key for key in rotate_keys(list(backlog), rotation) if backlog[key] > 0]
        for key in rotated_keys[:limit]:
            shares[key] = 1
        return shares
    # Give each partition one row, and divide the rest by the largest remainder method. Use integers, because floats
    # lose precision beyond 2**53.
    spare_rows = limit - len(nonempty_keys)
    remaining_backlog = total_rows - len(nonempty_keys)
    remainders: dict[Key, int] = {}
    for key in nonempty_keys:
        quotient, remainder = divmod(spare_rows * (backlog[key] - 1), remaining_backlog)
        shares[key] = 1 + quotient
        remainders[key] = remainder
    unused_rows = limit - sum(shares.values())
    largest_first = sorted(nonempty_keys, key=lambda key: -remainders[key])
    for key in largest_first[:unused_rows]:
        shares[key] += 1
    return shares


def divide_bytes[Key: Hashable](
    limit: int, backlog: Mapping[Key, Sequence[tuple[int, int]]], rotation: int
) -> dict[Key, int]:
    """Divide `limit` bytes among partitions in proportion to their (rows, bytes) runs, and return row counts.

    The partition selected by `rotation` always gets a row, however large. No partition starves if `rotation` grows by one per
    batch.
    """
    all_rows = {key: sum(rows for rows, _ in runs) for key, runs in backlog.items()}
    sizes = {key: _size_of(runs, all_rows[key]) for key, runs in backlog.items()}
    order = [key for key in rotate_keys(list(backlog), rotation) if all_rows[key]]
    if not order or sum(sizes.values()) <= limit:
        return all_rows
    first_key = order[0]
    cost = _size_of(backlog[first_key], 1)
    byte_shares = divide_rows(max(limit - cost, 0), {**sizes, first_key: sizes[first_key] - cost}, rotation)
    byte_shares[first_key] += cost
    shares = {key: _rows_in(runs, byte_shares[key]) for key, runs in backlog.items()}
    shares[first_key] = max(shares[first_key], 1)
    # Rounding down to whole rows can leave most of the limit unused when rows are large.
    unused_bytes = limit - sum(_size_of(runs, shares[key]) for key, runs in backlog.items())
    for key in order:
        if shares[key] < all_rows[key]:
            cost = _size_of(backlog[key], shares[key] + 1) - _size_of(backlog[key], shares[key])
            if cost <= unused_bytes:
                shares[key] += 1
                unused_bytes -= cost
    return shares


def equal_fractions[Key: Hashable](
    limit: int, backlog: Mapping[Key, int], runs: Mapping[Key, Sequence[tuple[int, int]]]
) -> dict[Key, list[tuple[int, int]]]:
    """Return the leading runs of each partition, which together just exceed `limit` bytes if the backlog does.

    A run is a (rows, bytes) pair. Every partition contributes the same fraction of its `backlog` of rows. The given
    runs need not cover a partition's whole backlog, once they alone exceed the limit.
    """
    largest_backlog = max(1, *backlog.values())

    def shares(step: int) -> dict[Key, int]:
        return {key: ceil_div(rows * step, largest_backlog) for key, rows in backlog.items()}

    def size(step: int) -> int:
        return sum(_size_of(runs[key], rows) for key, rows in shares(step).items())

    # Search for the smallest fraction, step / largest_backlog, whose rows exceed the limit.
    step = bisect.bisect_right(range(largest_backlog), limit, key=size)
    return {key: _leading_runs(runs[key], rows) for key, rows in shares(step).items()}


def _leading_runs(runs: Sequence[tuple[int, int]], rows: int) -> list[tuple[int, int]]:
    """The runs of the first `rows` rows, assuming equal sizes within a run."""
    leading_runs = []
    for count, size in runs:
        taken_rows = min(rows, count)
        if taken_rows:
            leading_runs.append((taken_rows, ceil_div(size * taken_rows, count)))
        rows -= taken_rows
    return leading_runs


def _size_of(runs: Sequence[tuple[int, int]], rows: int) -> int:
    """Return the bytes of the first `rows` rows."""
    return sum(size for _, size in _leading_runs(runs, rows))


def _rows_in(runs: Sequence[tuple[int, int]], free_bytes: int) -> int:
    """Return how many leading rows fit in `free_bytes` bytes."""
    row_count = 0
    for rows, size in runs:
        if size > free_bytes:
            return row_count + rows * free_bytes // size
        row_count += rows
        free_bytes -= size
    return row_count


class SplittableRange(Protocol):
    """The part of `jjq.Slice` that the planner needs."""

    @property
    def start(self) -> int: ...
    @property
    def end(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    def split(self, at: int) -> tuple[Self, Self]: ...


@dataclass(frozen=True)
class _WeightedRange[AnyRange: SplittableRange]:
    """A range whose size includes the cost of opening it."""

    records: AnyRange
    start: int
    end: int
    bytes: int

    def split(self, at: int) -> tuple[_WeightedRange[AnyRange], _WeightedRange[AnyRange]]:
        head, tail = self.records.split(at)
        size = self.bytes * (at - self.start) // (self.end - self.start)
        return _WeightedRange(head, self.start, at, size), _WeightedRange(tail, at, self.end, self.bytes - size)


def plan_tasks[AnyRange: SplittableRange](
    ranges: Sequence[Sequence[AnyRange]],
    open_bytes: Callable[[AnyRange], int],
    min_tasks: int = 1,
    max_rows: int | None = None,
    driver_cores: int = FEW_TASKS,
    read_share: float = 1.0,
    min_bytes: int | None = None,
) -> list[tuple[AnyRange, ...]]:
    """Split and pack each partition's slices into tasks, keeping their order.

    `open_bytes` gives the fixed cost of a slice. There are `min_tasks` tasks if there are enough records, and none
    exceeds `max_rows`. A driver with few cores probably runs the tasks itself, so it gets fewer.
    `read_share` is the share of the stored bytes that the selected columns have. `min_bytes` replaces
    TASK_BYTES_MIN.
    """
    parallelism = max(2, min(FEW_TASKS, driver_cores))
    least_bytes = min_bytes or TASK_BYTES_MIN
    weighted_ranges = [
        [_WeightedRange(chunk, chunk.start, chunk.end, chunk.bytes + open_bytes(chunk)) for chunk in slices]
        for slices in ranges
    ]
    weighted_tasks = _divide_by_size(
        weighted_ranges, min_tasks=1, parallelism=parallelism, read_share=read_share, min_bytes=least_bytes
    )
    groups = [tuple(weighted_range.records for weighted_range in task) for task in weighted_tasks]
    if len(groups) < min_tasks:
        finer_tasks = _divide_by_size(
            ranges, min_tasks=min_tasks, parallelism=parallelism, read_share=read_share, min_bytes=least_bytes
        )
        groups = _halve_largest(max(groups, finer_tasks, key=len), min_tasks)
    if max_rows is not None:
        groups = [*cut_rows(task, max_rows) for task in groups]
    return groups


def _halve_largest[AnyRange: SplittableRange](
    groups: list[tuple[AnyRange, ...]], min_tasks: int
) -> list[tuple[AnyRange, ...]]:
    """Halve the largest tasks until there are `min_tasks`, or until no task has more than one record.

    A division by size alone can give too few tasks, because one large record cannot be split.
    """
    while len(groups) < min_tasks:
        rows = [sum(chunk.end - chunk.start for chunk in task) for task in groups]
        sizes = {index: sum(chunk.bytes for chunk in task) for index, task in enumerate(groups) if rows[index] > 1}
        largest_indexes = set(heapq.nlargest(min_tasks - len(groups), sizes, key=sizes.__getitem__))
        if not largest_indexes:
            break
        halved_tasks: list[tuple[AnyRange, ...]] = []
        for index, task in enumerate(groups):
            if index in largest_indexes:
                halved_tasks += cut_rows(task, ceil_div(rows[index], 2))
            else:
                halved_tasks.append(task)
        groups = halved_tasks
    return groups


def _divide_by_size[AnyRange: SplittableRange](
    ranges: Sequence[Sequence[AnyRange]], min_tasks: int, parallelism: int, read_share: float, min_bytes: int
) -> list[tuple[AnyRange, ...]]:
    """Cut large partitions and pack small ones into even tasks, of which `parallelism` are expected to run at once."""
    sized_groups = [(slices, sum(chunk.bytes for chunk in slices)) for slices in ranges if slices]
    total_bytes = sum(size for _, size in sized_groups)
    bytes_per_core = int(total_bytes * _IMBALANCE_FACTOR / parallelism)
    # A wave is one task on every core. Use enough waves that no task reads more than the maximum.
    waves = max(1, math.ceil(bytes_per_core * read_share / TASK_BYTES_MAX))
    clamped_bytes = min(TASK_BYTES_MAX, max(min_bytes, bytes_per_core))
    usual_bytes = max(clamped_bytes, bytes_per_core // waves)
    target_bytes = usual_bytes
    if min_tasks > 1:
        target_bytes = max(1, min(usual_bytes, ceil_div(total_bytes, min_tasks)))
    packing_limit = min(PACKED_BYTES, target_bytes)
    groups = [*cut_bytes(slices, target_bytes) for slices, size in sized_groups if size >= packing_limit]
    small_groups = [(slices, size) for slices, size in sized_groups if size < packing_limit]
    small_bytes = sum(size for _, size in small_groups) or 1
    count = ceil_div(small_bytes, packing_limit)
    # A partition joins the task in which its midpoint lies, which keeps the tasks even.
    packed_tasks: dict[int, list[AnyRange]] = {}
    bytes_before = 0
    for slices, size in small_groups:
        midpoint = bytes_before + size // 2
        task_index = min(count - 1, midpoint * count // small_bytes)
        packed_tasks.setdefault(task_index, []).extend(slices)
        bytes_before += size
    return [*groups, *map(tuple, packed_tasks.values())]


def cut_bytes[AnyRange: SplittableRange](slices: Sequence[AnyRange], task_bytes: int) -> list[tuple[AnyRange, ...]]:
    """Split one partition's slices into roughly equal tasks of about `task_bytes`."""
    rest_bytes = sum(chunk.bytes for chunk in slices)
    task_count = max(1, ceil_div(rest_bytes, task_bytes))
    groups: list[tuple[AnyRange, ...]] = []
    open_task: list[AnyRange] = []
    free_bytes = ceil_div(rest_bytes, task_count)
    for chunk in slices:
        remainder = chunk
        while (
            len(groups) < task_count - 1
            and remainder.bytes >= max(1, free_bytes)
            and remainder.end - remainder.start > 1
        ):
            rows = remainder.end - remainder.start
            fitting_rows = free_bytes * rows // remainder.bytes
            head_rows = max(1, min(rows - 1, fitting_rows))
            head, remainder = remainder.split(remainder.start + head_rows)
            groups.append((*open_task, head))
            rest_bytes -= sum(task_slice.bytes for task_slice in groups[-1])
            open_task = []
            free_bytes = ceil_div(rest_bytes, task_count - len(groups))
        open_task.append(remainder)
        free_bytes -= remainder.bytes
        if free_bytes <= 0 and len(groups) < task_count - 1:
            groups.append(tuple(open_task))
            rest_bytes -= sum(task_slice.bytes for task_slice in open_task)
            open_task = []
            free_bytes = ceil_div(rest_bytes, task_count - len(groups))
    if open_task:
        groups.append(tuple(open_task))
    return groups


def cut_rows[AnyRange: SplittableRange](task: Sequence[AnyRange], max_rows: int) -> list[tuple[AnyRange, ...]]:
    """Split a task into roughly equal tasks of at most `max_rows` records."""
    total_rows = sum(chunk.end - chunk.start for chunk in task)
    count = max(1, ceil_div(total_rows, max_rows))
    groups: list[tuple[AnyRange, ...]] = []
    open_task: list[AnyRange] = []
    free_rows = ceil_div(total_rows, count)
    for chunk in task:
        remainder = chunk
        while remainder.end - remainder.start > free_rows:
            head, remainder = remainder.split(remainder.start + free_rows)
            groups.append((*open_task, head))
            open_task = []
            free_rows = ceil_div(total_rows, count)
        open_task.append(remainder)
        free_rows -= remainder.end - remainder.start
        if free_rows == 0:
            groups.append(tuple(open_task))
            open_task = []
            free_rows = ceil_div(total_rows, count)
    if open_task:
        groups.append(tuple(open_task))
    return groups
