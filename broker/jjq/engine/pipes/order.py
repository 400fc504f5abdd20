"""The order in which a pipe applies the records of several partitions.

A key can be in more than one, and a stream with a watermark drops the rows of a partition that has fallen behind.
"""

import bisect
import itertools
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.model import LogPosition

_DISORDER_US = 1_000_000  # batching and retries can put correct timestamps this far out of order
_FEW_RECORDS = 64  # Python counts this many faster than Arrow does
_LOOKAHEAD = 8  # the last eighth of a partial read is held back; it shows whether earlier timestamps are wrong


class SourceBatch(NamedTuple):
    """Records of a source, and the position in each partition after them."""

    records: pa.RecordBatch
    end_positions: Mapping[int, LogPosition]

    def first(self, count: int) -> SourceBatch:
        """Returns a batch of the first `count` records, whose end positions leave the others to a later batch."""
        if count >= len(self.records):
            return self
        later_records = self.records.slice(count)
        partitions = pc.unique(later_records["_partition"])
        offsets = later_records["_offset"].take(pc.index_in(partitions, later_records["_partition"]))
        end_positions = dict(self.end_positions)
        for partition, next_offset in zip(partitions.to_pylist(), offsets.to_pylist(), strict=True):
            _, lineage = end_positions[partition]
            end_positions[partition] = LogPosition(next_offset, lineage)
        return SourceBatch(self.records.slice(0, count), end_positions)


def merge_by_time(
    batch: SourceBatch, unfinished_partitions: Collection[int], earlier_end_offsets: Mapping[int, int] | None
) -> SourceBatch:
    """Merges a batch's partitions by timestamp, keeping the order within each partition.

    The result ends where an unread record might belong. In `batch`, each partition's records are adjacent. The
    `unfinished_partitions` have further records that were not read.

    If the partitions' end offsets were not read at one moment, `earlier_end_offsets` has the end offsets of a previous
    pass. A record that arrived after that pass may be newer than a record which this pass has missed.
    """
    records = batch.records
    if len(batch.end_positions) == 1 and not unfinished_partitions:
        [(partition, (end, _))] = batch.end_positions.items()
        if earlier_end_offsets is None or end <= earlier_end_offsets[partition]:
            return batch
    runs = pc.run_end_encode(records["_partition"])
    bounds = list(itertools.pairwise([0, *runs.run_ends.to_pylist()]))
    # By partition, the range of indices that its records have in the batch.
    index_ranges = dict(zip(runs.values.to_pylist(), bounds, strict=True))
    if any(partition not in index_ranges for partition in unfinished_partitions):
        return batch.first(0)
    times = records["_timestamp"].cast(pa.int64())
    adjusted_times = pa.concat_arrays([_make_monotonic(times[start:end]) for start, end in bounds])
    order = pc.sort_indices(adjusted_times)
    count = len(records)
    if len(index_ranges) > 1:
        records = records.take(order)
    if unfinished_partitions:
        # End the batch where the first unfinished partition runs out, since its next record could follow at once.
        last_usable_indices = []
        for partition in unfinished_partitions:
            start, end = index_ranges[partition]
            lookahead_count = (end - start) // _LOOKAHEAD
            last_usable_indices.append(end - 1 - lookahead_count)
        is_last_usable = pc.is_in(order, pa.array(last_usable_indices, order.type))
        count = pc.index(is_last_usable, True).as_py() + 1
    if earlier_end_offsets is not None:
        # Go no further than the last record that already existed at the previous pass.
        limits = pa.array([earlier_end_offsets[partition] for partition in range(len(earlier_end_offsets))], pa.int64())
        existed = pc.less(records["_offset"], limits.take(records["_partition"]))
        earlier_indices = pc.indices_nonzero(existed)
        safe_count = earlier_indices[-1].as_py() + 1 if len(earlier_indices) else 0
        count = min(count, safe_count)
    return SourceBatch(records, batch.end_positions).first(count)


def _make_monotonic(times: pa.Array) -> pa.Array:
    """One partition's timestamps, adjusted so that they never fall.

    A record from a fast clock would delay all that follow it, so it takes the time of the next ordinary record. The
    ordinary records are the longest subsequence whose timestamps are already in order.
    """
    running_max = pc.cumulative_max(times)
    if pc.max(pc.subtract(running_max, times)).as_py() <= _DISORDER_US:
        return running_max
    values = times.to_pylist()
    ordinary_indices = _longest_rising(values)
    start = 0
    for index, next_index in itertools.pairwise([*ordinary_indices, ordinary_indices[-1]]):
        limit = values[next_index] + _DISORDER_US  # a single earlier record may itself be the wrong one
        for outlier in range(start, index):
            if values[outlier] > limit:
                values[outlier] = values[index]
        start = index + 1
    return pc.cumulative_max(pa.array(values, pa.int64()))


def _longest_rising(values: list[int]) -> list[int]:
    """The indices of a longest subsequence that never falls."""
    lowest_last_values: list[int] = []  # item n is the lowest value that ends a subsequence of n + 1 values
    lengths = []  # for each value, the length of the longest subsequence that it can extend
    for value in values:
        length = bisect.bisect_right(lowest_last_values, value)
        lengths.append(length)
        lowest_last_values[length : length + 1] = [value]  # replaces the item, or appends it
    # Walk backwards, taking one value for each length.
    indices: list[int] = []
    for index in reversed(range(len(values))):
        if lengths[index] == len(lowest_last_values) - 1 - len(indices):
            indices.append(index)
    return indices[::-1]


def count_by_partition(records: pa.RecordBatch) -> Counter[int]:
    """Counts the records of each partition, in order of appearance."""
    if len(records) <= _FEW_RECORDS:
        return Counter(records["_partition"].to_pylist())
    groups = pc.value_counts(records["_partition"]).to_pylist()
    return Counter({group["values"]: group["counts"] for group in groups})
