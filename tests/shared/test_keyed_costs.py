"""The round trips of a latest-by-key read of a small table do not depend on the number of partitions."""

import math
from unittest import mock

import pytest

from jjq.engine.snapshots.copies import demand
from jjq.storage import snapshot_writer
from tests.support import readers
from tests.support.costs import WIDTHS, counting
from tests.support.tables import small_snapshots


@pytest.fixture
def store(shared):
    yield shared.open()
    readers.close_stores()


def in_python(store):
    return store.topic("t").read(latest_by_key=True).read_all().to_pylist()


def in_spark(store):
    reader = readers.batch(store, latestByKey=True, liveRead=True, columns="id,name")
    return readers.rows(reader, reader.partitions())


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("read", "extra"), [(in_python, 0), (in_spark, 4)])  # Spark packs 100 partitions in two groups
@pytest.mark.parametrize("declared", [True, False], ids=["declared", "undeclared"])
def test_a_small_table_costs_the_same_at_any_width(store, read, extra, declared):
    found = []
    for partitions in WIDTHS:
        schema = {"id": int, "name": str}
        topic = store.create_topic("t", schema=schema, key="id" if declared else None, partitions=partitions)
        for name in ("old", "new"):
            topic.push_many([{"id": n, "name": name} for n in range(500)], keys=list(range(500)))
        read(store)  # opens connections
        with counting() as costs:
            rows = read(store)
        assert sorted(rows, key=lambda row: row["id"]) == [{"id": n, "name": "new"} for n in range(500)]
        found.append(costs.round_trips)
        store.delete_topic("t")
    assert found[1] <= found[0] + extra


@pytest.mark.exhaustive
@mock.patch.object(demand, "MIN_KEYS", math.inf)  # test_lookup_costs.py counts the lookups from a copy
def test_snapshots_and_lookups_cost_the_same_at_any_width(store):
    found = []
    for partitions in WIDTHS:
        topic = store.create_topic("t", schema={"id": int, "name": str}, key="id", partitions=partitions)
        topic.push_many([{"id": n, "name": "old"} for n in range(1000)])
        costs = []

        def measured(call, costs=costs):
            with counting() as counted:
                result = call()
            costs.append(counted.round_trips)
            return result

        with small_snapshots(), mock.patch.object(snapshot_writer, "BATCH_ROWS", 4096):
            assert measured(store.maintain).snapshots == partitions
        assert measured(store.maintain).snapshots == 0
        topic.push_many([{"id": n, "name": "new"} for n in range(500, 1000)])
        expected = ["old"] * 500 + ["new"] * 500
        assert measured(lambda t=topic: t.get_many(range(1000)))["name"].to_pylist() == expected
        assert measured(topic.table).sort_by("id")["name"].to_pylist() == expected
        assert len(measured(lambda: in_spark(store))) == 1000
        assert measured(lambda t=topic: t.get(1)) == {"id": 1, "name": "old"}
        found.append(costs)
        store.delete_topic("t")
    assert [wide - narrow <= 6 for narrow, wide in zip(*found, strict=True)] == [True] * 6, found
    assert found[1][-1] <= 2
