"""The round trips of a correction do not depend on the number of partitions."""

from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from tests.support.costs import WIDTHS, counting


@pytest.mark.sampled(1)
@pytest.mark.slow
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


@pytest.mark.exhaustive
def test_loading_a_new_day_leaves_the_files_and_costs_the_same_at_any_width(shared):
    store, found = shared.open(), []
    for partitions in WIDTHS:
        topic = store.create_topic(f"t{partitions}", schema={"id": int, "day": int}, partitions=partitions)
        for day in (1, 2):
            earlier = topic.segments()
            with counting() as loading:
                store.overwrite_topic(
                    topic.name, [{"id": n, "day": day} for n in range(1000)], f"day = {day}", key="id"
                )
        assert {segment.id for segment in earlier} < {segment.id for segment in topic.segments()}
        assert (topic.describe()["records"], loading.store_wide_locks) == (2000, 0)
        found.append(loading.round_trips)
    assert found[1] <= found[0] + 10, found


@pytest.mark.exhaustive
def test_frequent_swaps_and_their_versions_cost_the_same_at_any_count(shared):
    store, found = shared.open(), []
    for _ in range(16):
        with counting() as swapping:
            store.swap_topic(store.draft_topic("t")).versions()
        found.append(swapping.round_trips)
    assert min(found[-3:]) <= min(found[5:8]), found


def test_version_of_an_alteration_costs_no_round_trip(shared):
    store = shared.open()
    topic = store.create_topic("t", schema={"id": int})
    schema = topic.schema.append(pa.field("name", pa.string()))
    with counting() as altering:
        store.context.catalog.alter_topic(replace(topic.row, schema=schema, schema_version=2), "shared", 0)
    assert (store.topic("t").schema, topic.versions()[0].operation) == (schema, "alter")
    assert altering.round_trips == 6  # as in 0.7.0: two reads and two writes between BEGIN and COMMIT
