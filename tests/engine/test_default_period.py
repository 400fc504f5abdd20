"""Without a `history`, a table keeps all its replaced topics for a day, within limits on their number and size."""

import os

import pyarrow as pa
import pytest

import jjq
from jjq.config import DAY_US
from jjq.engine.swaps import replaced_limits
from tests.support.kept_topics import ROWS, correct, create, kept_ids, maintain
from tests.support.locations import location as location
from tests.support.locations import store as store
from tests.support.small_disks import memory_disk as memory_disk

HOUR_US = DAY_US // 24


def blobs(count):
    return pa.table({"id": range(count), "blob": [os.urandom(1000) for _ in range(count)]})


def overwrite(store, times, rows=100):
    """Returns the IDs of the replaced topics, oldest first. Each has a kilobyte for each row."""
    topic_ids = []
    for _ in range(times):
        topic_ids.append(store.topic("t").id)
        store.overwrite_topic("t", blobs(rows))
    return topic_ids


@pytest.fixture
def last_two_are_longest(monkeypatch):
    monkeypatch.setattr(replaced_limits, "_time_as_current_us", lambda row: row.tenure.swapped_at)


@pytest.mark.sampled(3, fast=1, each="retention")
@pytest.mark.parametrize(("retention", "period_us"), [(None, DAY_US), ("7 days", DAY_US), ("2 hours", 2 * HOUR_US)])
def test_feed_crosses_a_backfill_until_the_period_ends(store, retention, period_us):
    start = jjq.ReadPoint.of(create(store, history=None, retention=retention))
    ids = correct(store, 5)
    replaced_at = store.context.topic_row(ids[0]).tenure.swapped_at
    maintain(store, now=replaced_at + period_us - 1, grace_us=0)
    topic = store.topic("t")
    assert topic.describe()["replaced_older"]["kept_until"] == replaced_at + period_us
    assert [topic.pinned(topic_id).count() for topic_id in kept_ids(store)] == list(range(ROWS, ROWS - 5, -1))
    if retention != "2 hours":  # by then, that retention has emptied the current topic
        assert topic.change_feed(start).read_all()["id"].to_pylist() == list(range(ROWS - 1, ROWS - 6, -1))
    assert (topic.config.any_history_us, store.context.catalog.dormant.ids()) == (None, set(ids[:-1]))

    maintain(store, now=store.context.now_us() + period_us, grace_us=0)
    assert [row.name for row in store.context.catalog.topics()] == ["t"]


@pytest.mark.sampled(1)
def test_replacement_does_not_store_the_default_as_a_history(store):
    create(store, history=None, retention="1 hour")
    correct(store, 1)
    topic = store.swap_topic(store.draft_topic("t", schema={"id": int}, key="id"))
    assert (topic.config.history_us, topic.config.replaced_history_us) == (None, None)


@pytest.mark.sampled(1)
def test_keyed_history_goes_on_in_replaced_topics(store):
    create(store, key="id", history="1 hour").delete(1)
    topic_ids = []
    for _ in range(2):
        topic_ids.append(store.topic("t").id)
        store.swap_topic(store.draft_topic("t", mode="overwrite"))
    maintain(store)
    maintain(store, now=store.context.now_us() + 2 * HOUR_US)
    assert kept_ids(store) == topic_ids
    assert 1 not in store.topic("t").pinned(topic_ids[0]).read().read_all()["id"].to_pylist()


@pytest.mark.sampled(1)
def test_oldest_topics_beyond_the_count_go_except_the_longest_current(store, monkeypatch):
    create(store, history=None)
    ids = correct(store, 8)
    durations = {ids[0]: 2, ids[2]: 1}
    monkeypatch.setattr(replaced_limits, "_time_as_current_us", lambda row: durations.get(row.id, 0))
    monkeypatch.setattr(replaced_limits, "MAX_TOPICS", 5)
    maintain(store, grace_us=0)
    assert kept_ids(store) == [ids[0], ids[2], *ids[5:]]
    monkeypatch.setattr(replaced_limits, "MAX_TOPICS", 1)
    maintain(store, grace_us=0)
    assert kept_ids(store) == [ids[0], ids[2], ids[7]]


@pytest.mark.sampled(1)
def test_history_lifts_the_limits(store, monkeypatch):
    monkeypatch.setattr(replaced_limits, "MAX_TOPICS", 1)
    create(store)
    ids = correct(store, 5)
    maintain(store, grace_us=0)
    assert kept_ids(store) == ids


@pytest.mark.sampled(2, fast=1, each="has_maintenance")
@pytest.mark.usefixtures("last_two_are_longest")
@pytest.mark.parametrize("has_maintenance", [True, False])
def test_overwrites_keep_three_times_the_table_and_the_free_bytes(store, monkeypatch, has_maintenance):
    store.create_topic("t", schema=blobs(1).schema, sync="none").push_table(blobs(100))
    if has_maintenance:
        ids = overwrite(store, 8)
    monkeypatch.setattr(replaced_limits, "FREE_BYTES", 240_000)
    if has_maintenance:
        maintain(store)
    else:
        ids = overwrite(store, 8)
    assert kept_ids(store) == ids[-5:]


def test_files_that_the_current_topic_shares_do_not_count(store, monkeypatch):
    monkeypatch.setattr(replaced_limits, "FREE_BYTES", 0)
    topic = store.create_topic("t", schema=blobs(1).schema, sync="none")
    with store.stage() as stage:  # one sealed segment, which no correction changes
        stage.write(topic, blobs(2000))
        store.commit(stage.finish())
    topic.push_many([{"id": number, "blob": b""} for number in range(2000, 2010)])
    ids = correct(store, 6)
    maintain(store)
    assert kept_ids(store) == ids


@pytest.mark.sampled(1)
def test_large_objects_count_as_own_bytes(store, monkeypatch):
    monkeypatch.setattr(replaced_limits, "FREE_BYTES", 0)
    store.create_topic("t", sync="none")
    for _ in range(6):
        store.topic("t").push_file(os.urandom(100_000))
        store.swap_topic(store.draft_topic("t"))
    maintain(store)
    assert len(kept_ids(store)) == 3


@pytest.mark.sampled(1)
def test_swaps_and_idle_maintenance_do_not_measure_every_topic(store, monkeypatch):
    create(store, history=None)
    correct(store, 4)
    measured_counts = []
    measure = replaced_limits._measure_own_bytes
    monkeypatch.setattr(
        replaced_limits,
        "_measure_own_bytes",
        lambda context, topic_ids: measured_counts.append(len(topic_ids)) or measure(context, topic_ids),
    )
    correct(store, 2)
    for _ in range(2):
        maintain(store, thorough=False)
    assert measured_counts == [2, 2, 7]


@pytest.mark.slow
def test_full_disk_takes_the_oldest_topics_before_it_refuses_a_write(memory_disk):
    with jjq.open(memory_disk / "store", maintenance=False) as store:
        store.create_topic("t", schema=blobs(1).schema, sync="none").push_table(blobs(1000))
        ids = overwrite(store, 20, rows=1000)
        assert (store.topic("t").count(), kept_ids(store)[-1]) == (1000, ids[-1])
        assert 3 < len(kept_ids(store)) < 20
