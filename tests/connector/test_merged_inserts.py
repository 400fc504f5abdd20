"""A MERGE that only inserts into a table without a key conflicts with other merges, but not with appends."""

import pyarrow as pa
import pytest

import jjq
from tests.support.adapter_requests import Adapter
from tests.support.writers import sink, start_save


def start_merge(store, *numbers):
    adapter = Adapter(store)
    point = adapter.ask("begin", table=adapter.table("t"), moment={}, merges=True)["read_at"]
    rows = pa.record_batch({"id": pa.array(numbers, pa.int64())})
    return start_save(sink(store, topic="t"), rows, read_at=jjq.ReadPoint.from_json(point), is_merge=True)


@pytest.mark.parametrize("properties", [{}, {"delta.appendOnly": "true"}], ids=["plain", "append_only"])
def test_only_the_first_of_overlapping_merges_inserts(store, properties):
    topic = store.create_topic("t", schema={"id": int}, properties=properties)
    first, second, empty = start_merge(store, 1), start_merge(store, 1), start_merge(store)
    topic.push({"id": 0})
    first()
    with pytest.raises(jjq.CommitConflict):
        second()
    empty()
    start_merge(store, 2)()
    assert topic.read().read_all()["id"].to_pylist() == [0, 1, 2]
    assert [version.operation for version in topic.versions()] == ["load", "load", "push", "create"]
