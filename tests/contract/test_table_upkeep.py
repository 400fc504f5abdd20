"""The store's part of `Table.optimize`, and of a merge that changes nothing."""

import pyarrow as pa
import pytest

import jjq
from jjq.history.versions import WriteDetails
from jjq.plans.plan import Append
from jjq.plans.write_details import with_details


@pytest.mark.slow
def test_optimizing_merges_all_small_segments_of_only_that_topic(store):
    topics = [store.create_topic(name, schema={"n": int}, partitions=2) for name in ("t", "other")]
    for number in range(6):
        for topic in topics:
            with store.stage() as stage:
                stage.write(topic.name, pa.table({"n": [number]}), partition=number % 2)
                store.commit(stage.finish())
    assert store.backend.maintain(None, None, topics[0].id).errors == []
    assert [len(topic.segments()) for topic in topics] == [2, 6]
    assert topics[0].read().read_all()["n"].to_pylist() == [0, 2, 4, 1, 3, 5]


@pytest.mark.parametrize("key", [None, "n"])
def test_empty_merge_records_a_version_and_changes_nothing_else(store, key):
    topic = store.create_topic("t", schema={"n": int}, key=key)
    topic.push_many([{"n": 1}, {"n": 2}])
    store.delete_rows("t", "n = 1")
    topic = store.topic("t")
    point = jjq.ReadPoint.of(topic)
    topic.push({"n": 3})
    details = WriteDetails("merge", 0, 0, 0)
    Append().commit_empty_merge(with_details(store, details), point, None)
    version, previous_version = topic.versions(2)
    assert (version.operation, version.rows_added, version.rows_removed) == ("merge", 0, 0)
    assert (previous_version.operation, previous_version.places) == ("push", version.places)
    assert topic.version_details(version.version) == {version.version: details}
    assert topic.read(version=version.version, latest_by_key=bool(key)).read_all()["n"].to_pylist() == [2, 3]


def test_empty_merge_leaves_the_revert_of_the_last_correction(store):
    store.create_topic("t", schema={"n": int}).push_many([{"n": 1}, {"n": 2}])
    old_point = jjq.ReadPoint.of(store.topic("t"))
    store.delete_rows("t", "n = 1")
    for point in (old_point, jjq.ReadPoint.of(store.topic("t"))):
        Append().commit_empty_merge(store, point, None)
    assert store.revert_topic("t").count() == 2
