"""Gives a commit the keys that its write has staged, for a few partitions at a time.

A small write lists its keys in its summary, and is compared all at once. The keys of a large one are read from its files.
"""

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.access.partitioning import partition_of_each
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.format.key_sets import KEY, KeySet
from jjq.plans.summaries import RowSummary
from jjq.plans.target import WriteStore

ROUND_ROWS = 250_000  # partitions are compared together until they have this many keys


class WrittenKeys(NamedTuple):
    partitions: Sequence[int] | None  # None for all
    keys: KeySet  # those of an overwrite's rows, or of a merge's inserts
    deleted_keys: KeySet  # of a merge


def divide_into_rounds(topic: Topic, row_counts: Mapping[int, int]) -> Iterator[list[int] | None]:
    """Divide all partitions into groups with few rows, or one large partition. None stands for all partitions."""
    if sum(row_counts.values()) <= ROUND_ROWS:
        yield None
        return
    partitions: list[int] = []
    row_count = 0
    for partition in range(topic.partitions):
        row_count += row_counts.get(partition, 0)
        if partitions and row_count > ROUND_ROWS:
            yield partitions
            partitions = []
            row_count = row_counts.get(partition, 0)
        partitions.append(partition)
    yield partitions


def read_written_keys(store: WriteStore, topic: Topic, summary: RowSummary, *, is_merge: bool) -> Iterator[WrittenKeys]:
    """Yield the keys of a keyed topic's write. The results cover each partition once."""
    row_counts = Counter[int]()
    for file in summary.unlisted_files:
        row_counts[file.partition] += file.rows
    listed_batches = [pa.record_batch([keys], [KEY]) for keys in summary.keys]
    listed_batches += map(pa.RecordBatch.from_struct_array, summary.changes)
    rounds = list(divide_into_rounds(topic, row_counts))
    routes = [partition_of_each(rows[KEY], topic.partitions, 0) for rows in listed_batches if len(rounds) > 1]
    for partitions in rounds:
        batches = listed_batches
        files = summary.unlisted_files
        if partitions is not None and len(rounds) > 1:
            numbers = pa.array(partitions, pa.int32())
            batches = [rows.filter(pc.is_in(route, numbers)) for rows, route in zip(batches, routes, strict=True)]
            files = [file for file in files if partitions[0] <= file.partition <= partitions[-1]]
        written_keys = WrittenKeys(partitions, KeySet(), KeySet())
        for rows in itertools.chain(batches, store.backend.read_staged_keys(files)):
            if is_merge:
                written_keys.keys.add_keys(rows[KEY].filter(pc.invert(rows[DELETED])))
                written_keys.deleted_keys.add_keys(rows[KEY].filter(rows[DELETED]))
            else:
                written_keys.keys.add_keys(rows[KEY])
        yield written_keys
