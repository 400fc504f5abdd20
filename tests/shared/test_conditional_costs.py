"""The round trips of a conditional commit do not depend on the number of partitions."""

import pyarrow as pa
import pytest

import jjq
from tests.support.costs import WIDTHS, Costs, counting


def rows(first):
    return pa.table({"id": range(first, first + 1000), "n": [1] * 1000})


@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", WIDTHS)
@pytest.mark.parametrize(
    ("other_writes", "sequence_by", "inline_bytes", "round_trips"),
    [(False, None, 1 << 20, 10), (True, None, 1 << 20, 12), (True, None, 0, 13), (False, "n", 1 << 20, 16)],
)
def test_a_conditional_commit_has_a_fixed_cost(
    shared, partitions, other_writes, sequence_by, inline_bytes, round_trips
):
    store = shared.open()
    topic = store.create_topic("t", schema=rows(0).schema, key="id", sequence_by=sequence_by, partitions=partitions)
    for _ in range(2):
        topic.push_table(rows(0))
    point = jjq.ReadPoint.of(topic)
    if other_writes:
        topic.push_table(rows(1000))
    with store.stage(inline_bytes=inline_bytes) as stage:
        stage.write(topic, rows(0))
        files = stage.finish()
    with counting() as costs:
        assert store.commit(files, read_at=[point]).rows == 1000
    assert costs == Costs(round_trips, store_wide_locks=0)
