"""Finds the new rows of an overwrite that removed nothing, but copied the topic to sort them in by `_timestamp`."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator

import pyarrow as pa

from jjq import DataLoss, OffsetOutOfRange, Topic, TopicDeleted, Version


def first_added_offsets(table: Topic, before: Version, swap: Version) -> list[int]:
    """Return where the new rows start in each partition, or nothing unless they are known to follow all copies."""
    if table.row.keeps_offsets_of(before.topic_id):
        return [end for end, _ in before.places]  # both topics may be gone
    with contextlib.suppress(TopicDeleted, DataLoss, OffsetOutOfRange):
        new = table.pinned(swap.topic_id)
        continued = new.row.swap.continuation
        if continued and (continued.kept or any(continued.starts)):
            added = [0] * (len(swap.places) - len(before.places))
            return [end for end, _ in before.places] + added  # it has kept the offsets, and put the new rows last
        old = table.pinned(before.topic_id)
        copied = [range(at.start, end) for at, (end, _) in zip(old.offsets(), before.places, strict=False)]
        counts = list(map(len, copied))
        ends = [end for end, _ in swap.places]
        is_whole = len(counts) == len(ends) and sum(counts) + swap.rows_added == sum(ends)
        if is_whole and all(_copies_come_first(old, new, p, copied[p], end) for p, end in enumerate(ends)):
            return counts
    return []


def _copies_come_first(old: Topic, new: Topic, partition: int, copied: range, end: int) -> bool:
    """Return whether the copies of the old records precede all new rows in a partition of the new topic."""
    if len(copied) in (0, end):
        return True
    last = next(_times(old, partition, copied[-1:]))[0]
    if all(times.index(last).as_py() < 0 for times in _times(new, partition, range(len(copied), end))):
        return True  # the last copy has not moved
    # A new row only goes before a copy with a later timestamp, so it would change this sequence.
    return _digest(_times(old, partition, copied)) == _digest(_times(new, partition, range(len(copied))))


def _times(topic: Topic, partition: int, offsets: range) -> Iterator[pa.Array]:
    batches = topic.read(
        {partition: offsets.start},
        {partition: offsets.stop},
        columns=[],
        metadata=["_timestamp"],
        partitions=[partition],
    )
    return (batch["_timestamp"] for batch in batches if len(batch))


def _digest(arrays: Iterator[pa.Array]) -> bytes:
    digest = hashlib.sha256()
    for times in arrays:
        _validity, values = times.buffers()
        digest.update(values.slice(8 * times.offset, 8 * len(times)))  # a timestamp has 8 bytes
    return digest.digest()
