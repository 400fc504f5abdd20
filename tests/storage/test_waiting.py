"""Both forms of the waiting loop keep the same rules, and the followers refuse a reader whose view is outdated."""

import asyncio
import time
from dataclasses import replace

import pytest

import jjq
from jjq.base.blocking import WouldBlock
from jjq.engine.read import PartitionRequest, WaitingRead
from jjq.storage.tailing.tail_cache import Wait
from jjq.storage.tailing.waiting import WaitLoop
from jjq.system import notification

FORMS = {
    "blocking": WaitLoop.until,
    "armed": lambda waiting, attempt: waiting.until(attempt, is_armed=True),
    "awaitable": lambda waiting, attempt: asyncio.run(waiting.until_in_thread(attempt)),
}
every_form = pytest.mark.parametrize("until", FORMS.values(), ids=FORMS)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 3600.0)  # no timer makes up for a lost wake-up
    with jjq.open(tmp_path, maintenance=False) as opened:
        yield opened


@pytest.fixture
def listener(store):
    topic = store.create_topic("t", schema={"a": int})
    topic.push({"a": 0})
    found = store.context.listen(lambda: [topic])
    found.arm()
    return found


@every_form
def test_a_wake_up_during_an_attempt_is_not_lost(listener, until):
    results = iter([None] * 5 + ["found"])
    assert until(WaitLoop(listener), lambda _: listener.wake() or next(results)) == "found"


@every_form
def test_exactly_one_last_attempt_follows_the_deadline(listener, until):
    attempts = []
    assert until(WaitLoop(listener, 0.01), lambda wait: attempts.append((wait, time.monotonic()))) is None
    *earlier, (last, at) = attempts
    assert last.is_last
    assert at >= last.started_at + 0.01
    assert {wait for wait, _ in earlier} <= {Wait(last.started_at)}


@every_form
def test_a_stopped_wait_returns_the_result_of_a_last_attempt(listener, until):
    waiting = WaitLoop(listener)
    assert until(waiting, lambda wait: [] if wait.is_last else waiting.stop()) == []


def test_a_read_listens_to_the_partitions_of_its_latest_poll(store):
    """Kafka's fetch changes them when it switches to a corrected topic."""
    old, new = store.create_topic("old"), store.create_topic("new")

    def attempt(wait):
        reading.poll([PartitionRequest(new, 0, 0)], 1, wait)
        return [follower.key for follower in store.context.tail_caches.all()]

    with WaitingRead(store.context, 3600) as reading:
        reading.poll([PartitionRequest(old, 0, 0)], 1, reading.next_attempt())
        assert asyncio.run(reading.until_in_thread(attempt)) == [(new.id, 0)]


def test_without_notifications_a_wait_keeps_its_interval():
    listener, pauses = notification.Listener(lambda: None), []

    async def sleep(_, seconds):
        pauses.append(seconds)

    listener.sleep_async = sleep
    asyncio.run(WaitLoop(listener, poll_s=0.05).until_in_thread(lambda _: len(pauses) == 3))
    assert pauses == [0.05] * 3


def test_followers_give_batches_only_to_a_reader_that_knows_the_topic(store, listener):
    topic, followers = store.topic("t"), store.context.tail_caches
    topic.push({"a": 1})
    row, lineage = topic.row, topic.offsets()[0].lineage

    def ranges(row=row, offset=1, lineage=lineage, **options):
        (unread,) = followers.find_unread([(row, 0, offset, lineage)], Wait(time.monotonic(), True), **options)
        return unread and [(batch.base_offset, batch.end) for batch in unread.batches]

    assert ranges() == ranges(lineage=None) == ranges(replace(row, partitions=2)) == [(1, 2)]
    assert ranges(offset=2) == []
    assert ranges(offset=3) is None
    assert ranges(lineage=lineage + 1) is None
    assert ranges(replace(row, name="other")) is None
    assert ranges(replace(row, schema_version=row.schema_version - 1)) is None
    assert ranges(replace(row, partitions=2), whole_topic=True) is None
    with pytest.raises(WouldBlock):
        ranges(may_block=False)
