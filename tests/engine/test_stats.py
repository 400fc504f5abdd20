"""The counters of `Store.stats`, including totals that outlast deleted records."""

import contextlib
import errno
import os
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.api.damage import describe_existing
from jjq.base.clock import now_us
from jjq.engine.maintenance import scheduler
from jjq.engine.maintenance.run import Maintenance
from jjq.system.files import to_store_error
from tests.support.stores import assert_intact, roll, without_active_file


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


def topic(store: jjq.Store, name: str = "t") -> dict[str, Any]:
    (found,) = [each for each in store.stats()["topics"] if each["name"] == name]
    return found


def test_an_empty_store_has_nothing_to_count(store: jjq.Store) -> None:
    found = store.stats()
    assert {name: found[name] for name in ("topics", "subscribers", "channels", "subscriptions", "maintenance", "damaged")} == {
        "topics": [], "subscribers": [], "channels": [], "subscriptions": [], "maintenance": None, "damaged": [],
    }  # fmt: skip
    assert found["store"]["id"] == store.id
    assert found["store"]["disk_free_bytes"] > 0


def test_lifetime_totals_include_removed_records(store: jjq.Store) -> None:
    made = store.create_topic("t", partitions=2, retention=timedelta(days=1))
    for partition in range(2):
        made.push_many([b"x" * 100] * 50, partition=partition)
        roll(store, "t", partition)
    made.push_table(pa.table({"value": [b"y" * 100] * 30}), writer_id="w", batch_id=1)
    made.push(b"last", partition=1)
    before = topic(store)
    assert (before["records"], before["pushed_records"]) == (131, 131)
    assert before["bytes"] == before["pushed_bytes"] > 13_000
    store.maintain()
    compacted = topic(store)
    assert compacted["pushed_bytes"] >= before["pushed_bytes"]
    assert (compacted["segments"]["rolled"], compacted["segments"]["sealed"] > 0) == (0, True)
    with Maintenance(store.context, now=now_us() + 3 * 86_400_000_000) as work:
        work.run()
    after = topic(store)
    assert (after["records"], after["pushed_records"]) == (0, 131)
    assert after["bytes"] < before["bytes"]
    assert after["pushed_bytes"] >= before["pushed_bytes"]
    made.empty()
    assert topic(store)["pushed_bytes"] == after["pushed_bytes"]


def test_segments_are_counted_by_state(store: jjq.Store) -> None:
    made = store.create_topic("t")
    assert topic(store)["segments"] == {"active": 0, "rolled": 0, "sealed": 0, "lost": 0}
    made.push(b"a")
    roll(store, "t")
    assert topic(store)["segments"] == {"active": 1, "rolled": 1, "sealed": 0, "lost": 0}
    store.maintain()
    made.push(b"b")
    assert topic(store)["segments"] == {"active": 1, "rolled": 0, "sealed": 1, "lost": 0}


def test_rate_covers_the_last_minute_and_is_unknown_for_producer_timestamps(store: jjq.Store) -> None:
    store.create_topic("t").push_many([b"x"] * 120)
    store.create_topic("p", timestamps="producer").push(b"x", timestamp=1)
    assert topic(store)["records_per_s"] == 2.0
    assert topic(store, "p")["records_per_s"] is None


def test_subscriber_is_shown_with_its_lag(store: jjq.Store) -> None:
    made = store.create_topic("t", partitions=2)
    made.push_many([b"x" * 100] * 10, partition=0)
    made.push_many([b"x" * 100] * 4, partition=1)
    store.create_subscriber("t", "s", start={0: 3}).pop()
    (found,) = store.stats()["subscribers"]
    assert (found["name"], found["topic"], found["lost"]) == ("s", "t", 0)
    assert found["records"] == 7 + 4 - 1
    assert found["bytes"] > 1000
    assert found["seconds"] >= 0
    assert sum(found["positions"].values()) == 4


def test_a_channel_is_shown_with_its_counts_and_consumers(store: jjq.Store) -> None:
    store.create_topic("t").push_many([b"x"] * 10)
    work = store.channel("t", "work", create=True)
    first, second, *_ = work.receive(4)
    first.ack()
    second.requeue(delay=3600)
    (found,) = store.stats("t")["channels"]
    expected = {"name": "work", "topic": "t", "paused": False, "depth": 6, "in_flight": 2, "deferred": 1, "requeued": 1}
    assert found | expected | {"acked": 1, "timed_out": 0} == found
    assert [each["in_flight"] for each in found["consumers"]] == [2]


@pytest.mark.slow
def test_subscriptions_and_drops_of_ephemeral_topics_are_shown(store: jjq.Store) -> None:
    with store.pubsub() as subscription:
        subscription.subscribe("news")
        subscription.psubscribe("log.*", "n*")
        store.create_topic("news", ephemeral=True, max_records=10)
        for _ in range(45):
            store.publish("news", b"x")
        found = store.stats()
        assert found["subscriptions"] == [{"names": ["news"], "patterns": ["log.*", "n*"]}]
        assert found["topics"][0]["ephemeral"]
        assert found["topics"][0]["dropped"] >= 30
        assert store.stats("news")["subscriptions"] == found["subscriptions"]


def test_stats_of_one_topic_exclude_the_others(store: jjq.Store) -> None:
    for name in ("a", "b"):
        store.create_topic(name).push(b"x")
        store.create_subscriber(name, f"s-{name}")
        store.channel(name, "c", create=True)
    found = store.stats("b")
    assert [each["name"] for each in found["topics"]] == ["b"]
    assert [each["name"] for each in found["subscribers"]] == ["s-b"]
    assert [each["topic"] for each in found["channels"]] == ["b"]
    with pytest.raises(jjq.TopicNotFound):
        store.stats("c")


def test_stats_include_the_hot_store_and_the_last_maintenance_run(store: jjq.Store) -> None:
    store.create_topic("t").push_many([b"x"] * 10)
    subscriber = store.create_subscriber("t", "s")
    subscriber.pop()
    maintenance_scheduler = scheduler.MaintenanceScheduler(store.context)
    assert maintenance_scheduler.run_if_due(store.context)
    maintenance_scheduler.stop()
    found = store.stats()
    assert [each["for"] for each in found["hot"]["segments"]] == [["s"]]
    assert found["maintenance"]["pid"] > 0


def test_read_only_store_has_stats(store: jjq.Store) -> None:
    store.create_topic("t").push_many([b"x"] * 10)
    store.create_subscriber("t", "s")
    with jjq.open(store.path, read_only=True) as shut:
        found = shut.stats()
    assert (found["topics"][0]["records"], found["subscribers"][0]["records"]) == (10, 10)


def test_store_that_predates_byte_totals_starts_from_its_current_size(store: jjq.Store) -> None:
    store.create_topic("t").push(b"x" * 1000)
    roll(store, "t")
    known = topic(store)["pushed_bytes"]
    topic_id = store.topic("t").id
    with store.context.catalog.driver.write(durable=True) as tx:
        tx.run("drop_pushed", topic_id=topic_id)
    assert topic(store)["pushed_bytes"] == known


@pytest.mark.slow
def test_damaged_items_are_named_and_hide_nothing_else(store: jjq.Store) -> None:
    """Also covers a store opened after the file is gone, and disk errors instead of a missing file."""
    for name in ("bad", "good"):
        store.create_topic(name).push_many([b"x"] * 3)
        store.create_subscriber(name, f"{name}-reader")
        store.channel(name, "work", create=True)
    of = store.topic("bad").id

    def assert_damaged(found: dict[str, Any], error: str) -> None:
        assert [each["name"] for each in found["topics"]] == ["good"]
        assert [each["name"] for each in found["subscribers"]] == ["good-reader"]
        assert "good" in [each["topic"] for each in found["channels"]]
        named = [(each["topic"], each["what"], each["name"]) for each in found["damaged"]]
        assert named[:2] == [("bad", "topic", "bad"), ("bad", "subscriber", "bad-reader")]
        assert all(error in each["error"] for each in found["damaged"])
        # A channel whose counts need no file is still listed.
        assert named[2:] == [("bad", "channel", "work")] * (len(found["channels"]) == 1)

    with without_active_file(store.path, of):
        assert_damaged(store.stats(), "jjq repair")
        assert store.stats("bad")["damaged"] == store.stats()["damaged"]
        assert store.stats("good")["damaged"] == []
        with jjq.open(store.path, read_only=True) as other:
            assert_damaged(other.stats(), "jjq repair")
    with no_directory(store.path / "topics" / of / "0"):
        assert_damaged(store.stats(), "directory")
    assert store.stats()["damaged"] == []


@contextlib.contextmanager
def no_directory(path: Path) -> Iterator[None]:
    aside = path.rename(path.parents[2].parent / "aside")
    path.touch()
    yield
    path.unlink()
    aside.rename(path)


@pytest.mark.parametrize("code", [errno.EIO, errno.EMFILE])
def test_store_and_process_failures_are_raised(store: jjq.Store, code: int) -> None:
    made = store.create_topic("t")
    path = store.path / "catalog.db" if code == errno.EIO else made.directory(0) / "x.arrows"

    def describe(topic: jjq.Topic) -> None:
        raise to_store_error(OSError(code, os.strerror(code)), "read", path)

    with pytest.raises(jjq.StoreError):
        describe_existing([made], describe, [])


def test_topic_deleted_during_listing_is_omitted(store: jjq.Store) -> None:
    """Covers lookups by handle and, as Flight does, by name."""
    listed = [store.create_topic("gone"), store.create_topic("there")]
    store.delete_topic("gone")
    damaged: list[dict[str, Any]] = []
    assert [each["name"] for each in describe_existing(listed, lambda each: each.describe(), damaged)] == ["there"]
    assert [
        each["name"] for each in describe_existing(listed, lambda each: store.topic(each.name).describe(), damaged)
    ] == ["there"]
    assert damaged == []
