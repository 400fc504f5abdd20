"""The order in which a keyed pipe applies the records of several partitions, since one key can be in more than one."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.model import Place


class Batch(NamedTuple):
    """Records of a source, and the position in each partition after them."""

    records: pa.RecordBatch
    ends: Mapping[int, Place]

    def first(self, count: int) -> Batch:
        """Leaves the records after the first `count` to a later batch."""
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
    runs = pc.run_end_encode(records["_partition"])
    bounds = list(itertools.pairwise([0, *runs.run_ends.to_pylist()]))
    spans = dict(zip(runs.values.to_pylist(), bounds, strict=True))
    if any(each not in spans for each in unfinished):
        return batch.first(0)
    times = records["_timestamp"].cast(pa.int64())
    order = pc.sort_indices(pa.concat_arrays([pc.cumulative_max(times[start:end]) for start, end in bounds]))
    records, count = records.take(order) if len(spans) > 1 else records, len(records)
    if unfinished:
        last_read = pa.array([spans[each][1] - 1 for each in unfinished], order.type)
        count = pc.index(pc.is_in(order, last_read), True).as_py() + 1
    if earlier_ends is not None:
        limits = pa.array([earlier_ends[each] for each in range(len(earlier_ends))], pa.int64())
        earlier = pc.indices_nonzero(pc.less(records["_offset"], limits.take(records["_partition"])))
        count = min(count, earlier[-1].as_py() + 1 if len(earlier) else 0)
    return Batch(records, batch.ends).first(count)


def counts(records: pa.RecordBatch) -> Counter[int]:
    """By partition, in order of appearance."""
    return Counter({each["values"]: each["counts"] for each in pc.value_counts(records["_partition"]).to_pylist()})
