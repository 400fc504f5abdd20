"""The lag and problems of a query that reads a change feed."""

import json

import pyarrow as pa
import pytest

from tests.support.job_commits import backdated, commit_query, offsets_in


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", schema={"n": int}, partitions=2)
    topic.push_many([{"n": n} for n in range(4)], partition=0)
    topic.push_many([{"n": n} for n in range(10, 13)], partition=1)
    return topic


def reader_of(store):
    [reader] = store.stats()["readers"]
    return reader


def status(store):
    reader = reader_of(store)
    return reader["lag"], [problem["code"] for problem in reader["problems"]]


@pytest.mark.slow
def test_lag_has_the_appends_and_the_rows_of_each_correction(store, topic):
    commit_query(store, "job", [offsets_in(topic, 3, 3, feed=True)], ["out"])
    assert status(store) == (1, [])
    store.delete_rows("t", "n IN (0, 3, 11)")
    assert status(store) == (4, [])
    topic.push({"n": 20}, partition=1)
    assert status(store) == (5, [])
    store.overwrite_topic("t", pa.table({"n": [30, 31]}))
    assert status(store) == (12, [])

    current_topic = store.topic("t")
    end_offsets = [bounds.end for bounds in current_topic.offsets()]
    commit_query(store, "job", [offsets_in(current_topic, *end_offsets, feed=True)], ["out"], batch=1)
    assert status(store) == (0, [])


def test_lag_has_only_the_assigned_partitions(store, topic):
    commit_query(store, "job", [offsets_in(topic, 4, feed=True, assigned={"t": [0]})], ["out"])
    store.delete_rows("t", "n IN (0, 10, 11)")
    assert status(store) == (1, [])


@pytest.mark.slow
def test_topic_that_is_read_twice_has_the_lag_of_its_slower_feed(store, topic):
    earlier_offsets = offsets_in(topic, 4, 3, feed=True)
    store.delete_rows("t", "n = 0")
    commit_query(store, "job", [offsets_in(store.topic("t"), 4, 3, feed=True), earlier_offsets], ["out"])
    store.delete_rows("t", "n = 1")
    assert status(store) == (2, [])


def test_appends_that_were_trimmed_before_the_correction_are_lost(store, topic):
    commit_query(store, "job", [offsets_in(topic, 1, 3, feed=True)], ["out"])
    topic.trim({0: 3})
    store.delete_rows("t", "n = 10")
    assert status(store) == (2, ["lost"])
    assert reader_of(store)["lost"] == 2


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("obstacle", ["erased", "key", "dropped_column"])
def test_feed_that_cannot_cross_is_outdated(store, topic, obstacle):
    offsets = json.loads(offsets_in(topic, 4, 3, feed=True))
    offsets["topics"]["t"]["version"] = topic.versions(1)[0].version
    commit_query(store, "job", [json.dumps(offsets)], ["out"])
    store.delete_rows("t", "n = 0")
    assert status(store) == (1, [])
    if obstacle == "erased":
        store.erase_replaced("t")
    elif obstacle == "key":
        store.alter_topic("t", key="n")
    else:
        store.swap_topic(store.draft_topic("t", schema={"other": int}))
    [problem] = reader_of(store)["problems"]
    assert problem["code"] == "outdated"
    assert "`history`" in problem["message"]


def test_plain_stream_is_advised_the_feed_only_where_it_crosses_corrections(store, topic):
    commit_query(store, "job", [offsets_in(topic, 4, 3)], ["out"])
    store.delete_rows("t", "n = 0")
    for term in ("readChangeFeed", "update_preimage", "docs/guides/change-feed.md"):
        assert term in reader_of(store)["problems"][0]["message"]
    store.alter_topic("t", key="n")
    assert "readChangeFeed" not in reader_of(store)["problems"][0]["message"]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize(("unread_append", "minutes"), [(False, 20), (True, 30)])
def test_feed_waits_from_its_oldest_unread_append_or_correction(store, unread_append, minutes):
    with backdated(30):
        topic = store.create_topic("t", schema={"n": int})
        topic.push_many([{"n": 1}, {"n": 2}])
        commit_query(store, "job", [offsets_in(topic, 1 if unread_append else 2, feed=True)], ["out"])
    with backdated(20):
        store.delete_rows("t", "n = 1")
    assert reader_of(store)["waiting_seconds"] == pytest.approx(minutes * 60, abs=100)
    assert reader_of(store)["state"] == store.stats()["jobs"][0]["state"] == "behind"
