"""The order in which a pipe applies the records of several partitions.

A key can be in more than one, and a stream with a watermark drops the rows of a partition that has fallen behind.
"""

from __future__ import annotations

import bisect
import itertools
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.model import Place

_DISORDER_US = 1_000_000  # batching and retries can put correct timestamps this far out of order
_FEW_RECORDS = 64  # Python counts this many faster than Arrow does
_LOOKAHEAD = 8  # the last eighth of a partial read is held back; it shows whether earlier timestamps are wrong


class Batch(NamedTuple):
    """Records of a source, and the position in each partition after them."""

    records: pa.RecordBatch
    ends: Mapping[int, Place]

    def first(self, count: int) -> Batch:
        """Leaves the records after the first `count` to a later batch."""
        if count >= len(self.records):
            return self
        rest = self.records.slice(count)
        partitions = pc.unique(rest["_partition"])
        offsets = rest["_offset"].take(pc.index_in(partitions, rest["_partition"]))
        heads = zip(partitions.to_pylist(), offsets.to_pylist(), strict=True)
        return Batch(self.records.slice(0, count), {**self.ends, **{p: (at, self.ends[p][1]) for p, at in heads}})


def merged(batch: Batch, unfinished: Collection[int], earlier_ends: Mapping[int, int] | None) -> Batch:
    """Merges the partitions by timestamp, keeping the order of each, as far as no unread record can belong in between.

    Each partition's records are adjacent. The `unfinished` partitions have more. If the partitions' ends were not all
    read at one moment, `earlier_ends` has those of a previous pass: a record that arrived since may be newer than one
    that the second pass has missed.
    """
    records = batch.records
    if len(batch.ends) == 1 and not unfinished:
        [(partition, (end, _))] = batch.ends.items()
        if earlier_ends is None or end <= earlier_ends[partition]:
            return batch
    runs = pc.run_end_encode(records["_partition"])
    bounds = list(itertools.pairwise([0, *runs.run_ends.to_pylist()]))
    spans = dict(zip(runs.values.to_pylist(), bounds, strict=True))
    if any(each not in spans for each in unfinished):
        return batch.first(0)
    times = records["_timestamp"].cast(pa.int64())
    order = pc.sort_indices(pa.concat_arrays([_rising(times[start:end]) for start, end in bounds]))
    records, count = records.take(order) if len(spans) > 1 else records, len(records)
    if unfinished:
        last = [end - 1 - (end - start) // _LOOKAHEAD for start, end in map(spans.__getitem__, unfinished)]
        count = pc.index(pc.is_in(order, pa.array(last, order.type)), True).as_py() + 1
    if earlier_ends is not None:
        limits = pa.array([earlier_ends[each] for each in range(len(earlier_ends))], pa.int64())
        earlier = pc.indices_nonzero(pc.less(records["_offset"], limits.take(records["_partition"])))
        count = min(count, earlier[-1].as_py() + 1 if len(earlier) else 0)
    return Batch(records, batch.ends).first(count)


def _rising(times: pa.Array) -> pa.Array:
    """One partition's timestamps, adjusted so that they never fall.

    A record from a fast clock would delay all that follow it, so it takes the time of the next ordinary record. The
    ordinary records are the longest subsequence whose timestamps are already in order.
    """
    rising = pc.cumulative_max(times)
    if pc.max(pc.subtract(rising, times)).as_py() <= _DISORDER_US:
        return rising
    values = times.to_pylist()
    ordinary = _longest_rising(values)
    start = 0
    for index, following in itertools.pairwise([*ordinary, ordinary[-1]]):
        limit = values[following] + _DISORDER_US  # a single earlier record may itself be the wrong one
        for each in range(start, index):
            if values[each] > limit:
                values[each] = values[index]
        start = index + 1
    return pc.cumulative_max(pa.array(values, pa.int64()))


def _longest_rising(values: list[int]) -> list[int]:
    """The indices of a longest subsequence that never falls."""
    lowest_ends: list[int] = []  # of the subsequences of each length
    lengths = []
    for value in values:
        lengths.append(length := bisect.bisect_right(lowest_ends, value))
        lowest_ends[length : length + 1] = [value]
    found: list[int] = []
    for index in reversed(range(len(values))):
        if lengths[index] == len(lowest_ends) - 1 - len(found):
            found.append(index)
    return found[::-1]


def counts(records: pa.RecordBatch) -> Counter[int]:
    """By partition, in order of appearance."""
    if len(records) <= _FEW_RECORDS:
        return Counter(records["_partition"].to_pylist())
    return Counter({each["values"]: each["counts"] for each in pc.value_counts(records["_partition"]).to_pylist()})
