"""Cursors past the end of the log, after restoring segment files that are older than the catalog."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import jjq

NEW = [b"new %d" % number for number in range(6)]
WRITES = {
    "push": lambda topic: [topic.push(value) for value in NEW],
    "push_many": lambda topic: topic.push_many(NEW),
    "atomic": lambda topic: topic.push_many(NEW, atomic=True),
}


def restore(directory: Path, consume: Callable[[jjq.Store], object]) -> None:
    """Creates a store whose files have 5 records and whose catalog is from after `consume` saw 8."""
    live = directory.with_name("live")
    with jjq.open(live, maintenance=False) as store:
        store.create_topic("t").push_many([b"old"] * 5)
        shutil.copytree(live / "topics", directory / "topics")
        store.topic("t").push_many([b"lost"] * 3)
        consume(store)
    shutil.copytree(live, directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("topics"))


def values(records: list[jjq.Record]) -> list[bytes]:
    return [record.value for record in records]


@pytest.mark.parametrize("write", WRITES)
def test_subscriber_reports_the_loss_after_writes_pass_its_cursor(directory, reopen, write):
    restore(directory, lambda store: store.create_subscriber("t", "s", start="latest"))
    WRITES[write](reopen().topic("t"))
    subscriber = reopen().subscriber("s")
    for read in subscriber.peek, subscriber.pop, subscriber.poll:
        with pytest.raises(jjq.DataLoss) as caught:
            read()
        assert (caught.value.asked, caught.value.earliest, caught.value.lost) == (8, 5, 3)
    subscriber.seek({0: 5})
    assert values(subscriber.poll()) == NEW


@pytest.mark.parametrize("poll_first", [False, True])
def test_skipping_subscriber_gets_every_new_record_once(directory, reopen, poll_first):
    restore(directory, lambda store: store.create_subscriber("t", "s", start="latest", on_data_loss="skip"))
    store = reopen()
    with store.subscriber("s") as subscriber:
        if poll_first:
            assert subscriber.poll() == []
        store.topic("t").push_many(NEW)
        assert values(subscriber.poll()) == NEW
        assert subscriber.skipped == 3
        subscriber.commit()
    assert store.subscriber("s").poll() == []


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.slow
def test_channel_delivers_every_new_record(directory, reopen, write):
    def consume(store):
        with store.channel("t", "c", create=True) as channel:
            channel.ack_many(channel.receive(8)[:6])

    restore(directory, consume)
    store = reopen()
    WRITES[write](store.topic("t"))
    channel = store.channel("t", "c")
    assert [(each.record.value, each.attempts) for each in channel.receive(100)] == [(value, 1) for value in NEW]
    assert channel.counts().lost == 2


def test_one_restore_begins_one_lineage(directory, reopen):
    restore(directory, lambda store: store.create_subscriber("t", "s", start="latest"))
    for _ in range(2):
        topic = reopen(maintenance=False).topic("t")
        topic.push(b"new")
        assert topic.offsets()[0].lineage == 1


def test_subscriber_within_the_log_is_unaffected(directory, reopen):
    restore(directory, lambda store: store.create_subscriber("t", "ahead", start="latest"))
    store = reopen()
    with store.create_subscriber("t", "s") as subscriber:
        assert values(subscriber.poll()) == [b"old"] * 5
        store.topic("t").push_many(NEW)
        assert store.subscriber("ahead").lag()[0].records == 6  # opens the new active file for all readers
        assert values(subscriber.poll()) == NEW
        subscriber.commit()
        assert subscriber.poll() == []
    assert store.subscriber("s").poll() == []
