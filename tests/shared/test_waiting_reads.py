"""Statements of reads that span many topics, and of many reads that wait."""

import threading
import time

import pytest

from jjq.engine.read import PartitionRequest, WaitingRead, read
from jjq.postgres import notifications
from jjq.storage.tailing.tail_cache import Wait
from tests.support.costs import counting

pytestmark = pytest.mark.slow


def values(part):
    batch = part.read()
    return [] if batch is None else batch["value"].to_pylist()


def following(store, wanted):
    """Returns the listener that keeps the positions' partitions followed."""
    listener = store.context.listen(lambda: [each.topic for each in wanted])
    listener.arm()
    assert all(part.is_live for part in read(wanted, wait=Wait(time.monotonic())))
    return listener


def test_a_read_of_many_topics_takes_two_statements(shared):
    store = shared.open()
    for number in range(50):
        store.create_topic(f"t{number}", partitions=2).push(b"%d" % number, partition=1)
    topics = shared.open().engine.topics_named({f"t{number}" for number in range(50)})
    with counting() as costs:
        parts = read([PartitionRequest(topic, partition, 0, 0) for topic in topics for partition in (0, 1)], 1 << 20)
        found = list(map(values, parts))
    assert found == [each for topic in topics for each in ([], [topic.name[1:].encode()])]
    assert costs.round_trips == 2


def test_idle_reads_share_one_statement(shared, monkeypatch):
    store = shared.open()
    wanted = [PartitionRequest(store.create_topic(f"t{number}"), 0, 0, 0) for number in range(20)]
    monkeypatch.setattr(notifications.Notifications, "add", lambda *_: None)  # LISTEN would wake them all once
    monkeypatch.setattr(store.context.coordinator.notifications, "poll_s", 3600)
    _listener = following(store, wanted)
    readings = [WaitingRead(store.context, 3600) for _ in wanted]
    with counting() as costs:
        for reading, each in zip(readings, wanted, strict=True):
            assert not reading.poll([each], 1 << 20, reading.next_attempt())[0].has_news()
        assert costs.round_trips == 0
        for reading, each in zip(readings, wanted, strict=True):
            reading.stop()
            assert not reading.read_partitions([each], 1 << 20)[0].has_news()
    assert costs.round_trips == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", ["push", "delete"])
def test_the_last_poll_sees_an_earlier_change_whose_notification_was_lost(shared, monkeypatch, change):
    store, other = shared.open(), shared.open()
    wanted = [PartitionRequest(store.create_topic("t"), 0, 0, 0)]
    monkeypatch.setattr(notifications.Notifications, "_flush", lambda _: None)
    _listener = following(store, wanted)
    other.topic("t").push(b"a") if change == "push" else other.delete_topic("t")
    with WaitingRead(store.context, 0.001) as reading:
        (part,) = reading.read_partitions(wanted, 1 << 20)
    assert part.has_news()
    if change == "push":
        assert values(part) == [b"a"]


def test_a_push_from_another_process_ends_the_wait(shared):
    store, other = shared.open(), shared.open()
    wanted = [PartitionRequest(store.create_topic(name), 0, 0, 0) for name in "ab"]
    _listener = following(store, wanted)
    pushing = threading.Timer(0.05, other.topic("b").push, [b"x"])
    pushing.start()
    with WaitingRead(store.context, 200) as reading:
        assert list(map(values, reading.read_partitions(wanted, 1 << 20))) == [[], [b"x"]]
    pushing.join()
