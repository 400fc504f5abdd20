"""Subscribers that wait at the same positions share their partitions' followers, and still behave as if each read alone."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq import wire
from jjq.client import connection
from jjq.engine.consume import live
from jjq.postgres.notifications import DatabaseListener
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.system.notification import Listener
from tests.support.flight import WAIT_S, until

COUNT = 6


class Crowd:
    def __init__(self, store, client, sleeping, pool):
        self.store, self.sleeping, self.pool = store, sleeping, pool
        self.topic = store.create_topic("t", partitions=2, schema=pa.schema([("n", pa.int64())]), sync="none")
        for partition in range(2):
            self.topic.push({"n": -1}, partition=partition)
        if "://" in store.location:
            # All readers are woken once when LISTEN takes effect.
            self.listener = store.context.listen(list)
            armed = self.listener.arm()
            until(lambda: self.listener.was_woken(armed))
        self.subscribers = [client.create_subscriber("t", start="latest") for _ in range(COUNT)]

    def wait(self, call=lambda subscriber: subscriber.poll(timeout=None)):
        futures = [self.pool.submit(call, each) for each in self.subscribers]
        until(lambda: sum(map(self.store.context.tail_caches.has_reader, self.sleeping.copy())) == COUNT)
        return futures


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def crowd(request, tmp_path, monkeypatch):
    location = request.getfixturevalue("shared").url if request.param == "shared" else tmp_path
    kind, sleeping = DatabaseListener if request.param == "shared" else Listener, set()

    def counted(sleep):
        def call(listener, *arguments):
            is_outermost = listener not in sleeping and listener.is_notified
            sleeping.update([listener] * is_outermost)
            try:
                return sleep(listener, *arguments)
            finally:
                sleeping.difference_update([listener] * is_outermost)

        return call

    for name in "sleep", "wait":
        monkeypatch.setattr(kind, name, counted(getattr(kind, name)))
    monkeypatch.setattr(connection, "_WAIT_S", 30.0)
    settings = ServerSettings(store=tmp_path, flight_port=0)
    with jjq.open(location, maintenance=False) as store, ThreadPoolExecutor(COUNT) as pool:
        server = FlightServer(store, settings, Guard(settings))
        try:
            with jjq.connect(f"jjq://127.0.0.1:{server.start()}", retry_s=0) as client:
                yield Crowd(store, client, sleeping, pool)
            until(lambda: not store.context.tail_caches.all())
        finally:
            server.stop(30)


def values(futures):
    return [[record.value for record in each.result(WAIT_S)] for each in futures]


def test_a_record_is_read_and_encoded_once(crowd):
    for number in range(3):
        futures = crowd.wait()
        with (
            mock.patch.object(live, "bytes_of", wraps=live.bytes_of) as decode,
            mock.patch.object(wire, "pack_records", wraps=wire.pack_records) as encode,
        ):
            crowd.topic.push({"n": number}, partition=number % 2)
            assert values(futures) == [[{"n": number}]] * COUNT
        assert (decode.call_count, encode.call_count) == (1, 1)
    first, second = crowd.subscribers[:2]
    first.commit()
    assert (first.positions(), second.positions()) == ({0: 3, 1: 2}, {0: 1, 1: 1})


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_each_call_keeps_its_limits_and_gets_every_record_in_order(crowd):
    calls = [
        (lambda each: each.poll(500, None), 500),
        (lambda each: each.poll(500, 0.01), 500),
        (lambda each: each.poll(2, None), 2),
        (lambda each: each.poll(500, None, max_bytes=1), 1),
        (lambda each: [each.pop(None)], 1),
        (lambda each: [each.peek(None) and each.pop()], 1),
    ]

    def consume(subscriber):
        call, limit = calls[crowd.subscribers.index(subscriber)]
        records = []
        while len(records) < 30:
            taken = call(subscriber)
            assert len(taken) <= limit
            records += taken
        return sorted(records, key=lambda record: record.partition)

    futures = crowd.wait(consume)
    rows = [{"n": number} for number in range(30)]
    for start in (0, 15, 5, 20, 10, 25):
        crowd.topic.push_many(rows[start : start + 5], partition=start // 15)
    assert values(futures) == [rows] * COUNT


def test_close_delete_and_seek_affect_only_their_subscriber(crowd):
    closed, deleted, moved, *others = crowd.wait()
    crowd.subscribers[0].close()
    assert isinstance(closed.exception(WAIT_S), jjq.StoreClosed)
    crowd.store.delete_subscriber(crowd.subscribers[1].name)
    assert isinstance(deleted.exception(WAIT_S), jjq.SubscriberNotFound)
    crowd.subscribers[2].seek({0: 0})
    assert values([moved]) == [[{"n": -1}]]
    crowd.topic.push({"n": 1})
    assert values(others) == [[{"n": 1}]] * 3


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_topic_changes_reach_every_waiter(crowd):
    futures = crowd.wait()
    crowd.store.alter_topic("t", partitions=3).push({"n": 1}, partition=2)
    assert values(futures) == [[{"n": 1}]] * COUNT
    futures = crowd.wait()
    crowd.store.alter_topic("t", add_columns=pa.schema([("s", pa.string())])).push({"n": 2, "s": "x"})
    assert values(futures) == [[{"n": 2, "s": "x"}]] * COUNT
    futures = crowd.wait()
    crowd.store.delete_topic("t")
    assert all(isinstance(each.exception(WAIT_S), jjq.TopicDeleted) for each in futures)


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_a_timeout_ends_the_read_and_loses_nothing(crowd):
    subscriber = crowd.subscribers[0]
    assert subscriber.poll(timeout=1) == []
    until(lambda: not crowd.sleeping)
    crowd.topic.push({"n": 1})
    assert [each.value for each in subscriber.poll(timeout=0.001)] == [{"n": 1}]
