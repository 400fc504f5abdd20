"""Routing a table by key agrees with routing its rows one at a time."""

import random
from types import SimpleNamespace

import pyarrow as pa
import pytest

from jjq.access.partitioning import route_rows
from jjq.access.topic_state import partition_of


def routed(keys, partitions, default=0):
    table = pa.table({"_timestamp": pa.nulls(len(keys)), "_key": pa.array(keys, pa.binary()), "n": range(len(keys))})
    topic = SimpleNamespace(partitions=partitions, _check_may_hash=lambda: None)
    return route_rows(topic, table.slice(1), None, default)


@pytest.mark.parametrize("partitions", [2, 24, 1000, 10_000])
def test_rows_keep_their_order_within_each_partition(partitions):
    chance = random.Random(partitions)
    keys = [None if chance.random() < 0.1 else chance.randbytes(chance.choice((0, 1, 2, 40))) for _ in range(2000)]
    expected = {}
    for number, key in list(enumerate(keys))[1:]:
        expected.setdefault(1 if key is None else partition_of(key, partitions), []).append(number)
    found = [(partition, batch["n"].to_pylist()) for partition, batch in routed(keys, partitions, default=1)]
    assert found == sorted(expected.items())


def test_a_rare_key_does_not_keep_the_other_rows_in_memory():
    batches = dict(routed([b"a"] * 50_000 + [b"b"], 24))
    assert batches[partition_of(b"b", 24)].get_total_buffer_size() < 1000
