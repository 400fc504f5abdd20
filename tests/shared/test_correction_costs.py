"""The round trips of a correction do not depend on the number of partitions."""

import pytest

import jjq
from tests.support.costs import WIDTHS, counting


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", ["id", None])
def test_a_delete_and_its_undoing_cost_the_same_at_any_width(shared, key):
    store, found = shared.open(), []
    for partitions in WIDTHS:
        topic = store.create_topic("t", schema={"id": int}, key=key, partitions=partitions)
        topic.push_many([{"id": n} for n in range(1000)], keys=list(range(1000)))
        point = jjq.ReadPoint.of(topic)
        with counting() as deleting:
            assert store.delete_rows("t", "id >= 500") == 500
        with counting() as restoring:
            topic = store.restore_topic("t", point)
        assert len(topic.table()) == 1000
        found.append((deleting.round_trips, restoring.round_trips))
        store.delete_topic("t")
    assert all(wide <= narrow + 10 for narrow, wide in zip(*found, strict=True)), found
