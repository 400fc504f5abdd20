"""Finds the new rows of an overwrite that removed nothing, but still replaced the topic.

The new rows follow the old end offsets. Releases up to 0.17.0 could instead renumber the records and sort the new rows
among them by `_timestamp`. A checkpoint may be from before such an overwrite, so the timestamps are then compared.
"""

import contextlib
import hashlib
from collections.abc import Iterator

import pyarrow as pa

from jjq import DataLoss, OffsetOutOfRange, Topic, TopicDeleted, Version


def first_added_offsets(table: Topic, old_version: Version, swap: Version) -> list[int]:
    """Return the offset at which an overwrite's new rows start in each partition.

    `swap` is the version that the overwrite created. The list is empty unless the new rows are known to follow all the
    records that were copied from `old_version`.
    """
    if table.row.keeps_offsets_of(old_version.topic_id):
        return [end for end, _ in old_version.places]  # needs neither version's topic, which may be gone
    with contextlib.suppress(TopicDeleted, DataLoss, OffsetOutOfRange):
        new_topic = table.pinned(swap.topic_id)
        continuation = new_topic.row.continuation
        if continuation and (continuation.kept or any(continuation.starts)):
            new_partition_offsets = [0] * (len(swap.places) - len(old_version.places))
            # The overwrite has kept the offsets, and put the new rows last.
            return [end for end, _ in old_version.places] + new_partition_offsets
        old_topic = table.pinned(old_version.topic_id)
        copied_ranges = [
            range(bounds.start, end) for bounds, (end, _) in zip(old_topic.offsets(), old_version.places, strict=False)
        ]
        counts = list(map(len, copied_ranges))
        end_offsets = [end for end, _ in swap.places]
        counts_match = len(counts) == len(end_offsets) and sum(counts) + swap.rows_added == sum(end_offsets)
        if counts_match and all(
            _copies_come_first(old_topic, new_topic, p, copied_ranges[p], end) for p, end in enumerate(end_offsets)
        ):
            return counts
    return []


def _copies_come_first(old_topic: Topic, new_topic: Topic, partition: int, old_offsets: range, end: int) -> bool:
    """Return whether the copies of the old records precede all new rows in a partition of the new topic."""
    if len(old_offsets) in (0, end):
        return True
    last_time = next(_read_times(old_topic, partition, old_offsets[-1:]))[0]
    later_times = _read_times(new_topic, partition, range(len(old_offsets), end))
    if all(times.index(last_time).as_py() < 0 for times in later_times):
        return True  # the last copy has not moved
    # A new row goes only before a copy with a later timestamp, so it would change the sequence of timestamps.
    old_digest = _digest_times(_read_times(old_topic, partition, old_offsets))
    new_digest = _digest_times(_read_times(new_topic, partition, range(len(old_offsets))))
    return old_digest == new_digest


def _read_times(topic: Topic, partition: int, offsets: range) -> Iterator[pa.Array]:
    batches = topic.read(
        {partition: offsets.start},
        {partition: offsets.stop},
        columns=[],
        metadata=["_timestamp"],
        partitions=[partition],
    )
    return (batch["_timestamp"] for batch in batches if len(batch))


def _digest_times(arrays: Iterator[pa.Array]) -> bytes:
    digest = hashlib.sha256()
    for times in arrays:
        _validity, values = times.buffers()
        digest.update(values.slice(8 * times.offset, 8 * len(times)))  # a timestamp has 8 bytes
    return digest.digest()
