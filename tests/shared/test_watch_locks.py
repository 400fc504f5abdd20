"""Workers with stores of their own on one channel: their turns, the statements of a job, and takeovers."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from jjq.engine.channels.leaser import ChannelLeaser
from jjq.postgres import watch_locks
from jjq.postgres.connection import Connection
from jjq.postgres.notifications import Notifications
from tests.support.proxy import proxy
from tests.support.shared import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def topic(shared, monkeypatch):
    """No timer makes up for a missing notification."""
    for name in (
        "engine.channels.leaser.CHECK_S",
        "postgres.notifications.SAFETY_POLL_S",
        "postgres.watch_locks.STANDBY_S",
        "postgres.watch_locks.RENEW_S",
        "storage.tailing.tail_cache._VALID_S",
    ):
        monkeypatch.setattr(f"jjq.{name}", 3600.0)
    store = shared.open()
    topic = store.create_topic("t")
    topic.push(b"")
    store.channel("t", "c", create=True, start="latest")
    return topic


def is_queued(channel):
    owner = channel._owner
    if (
        owner is None
        or (lock := owner._watch_lock) is None
        or not owner._dispatch_state.ready_receives
        or owner._dispatch_state.runners
    ):
        return False
    is_placed = lock.renew_at < float("inf") and not lock._must_leave and lock.is_held == lock.is_first
    return is_placed and not owner._dispatch_state.needs_dispatch(is_watching=lock.is_held)


def waiting(store):
    channel = store.channel("t", "c")
    receive = channel.begin_receive(1, 1000, lambda: None)
    wait_until(lambda: is_queued(channel))
    return receive


def value_of(receive):
    wait_until(lambda: receive.is_done)
    (delivery,) = receive.consumer.end_receive(receive)
    return delivery.record.value


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("workers", "most"), [(1, 14), (3, 24), (12, 24)])
def test_statements_of_a_job_do_not_grow_with_the_pool(shared, topic, monkeypatch, workers, most):
    channels, done, stop = [shared.open().channel("t", "c") for _ in range(workers)], [], threading.Event()
    statements, woken, wait, dispatch = [], set(), Connection.wait, Notifications._dispatch

    def counted_wait(*arguments, **options):
        if not threading.current_thread().name.startswith(("jjq-heartbeat", "jjq-database")):
            statements.append(None)
        return wait(*arguments, **options)

    def counted_dispatch(notifications, channel, payload):
        woken.add(notifications)
        dispatch(notifications, channel, payload)

    def run_job():
        statements.clear()
        woken.clear()
        count = len(done)
        topic.push(b"job")
        wait_until(lambda: len(done) > count)
        wait_until(is_acknowledged)
        wait_until(is_idle)
        return len(statements), len(woken)

    def is_acknowledged():
        """A worker waits for its next job before it has acknowledged the last one."""
        return not shared.sql("SELECT 1 FROM channel_leases")

    def is_idle():
        return all(map(is_queued, channels)) and not any(each._owner._acks for each in channels)

    with ThreadPoolExecutor(workers) as pool:
        try:
            for number, channel in enumerate(channels):
                pool.submit(channel.run, lambda _, number=number: done.append(number), stop=stop)
                wait_until(lambda channel=channel: is_queued(channel))
            monkeypatch.setattr(Connection, "wait", counted_wait)
            monkeypatch.setattr(Notifications, "_dispatch", counted_dispatch)
            costs = [run_job() for _ in range(2 * workers + 3)]
        finally:
            stop.set()
    assert done == [number % workers for number in range(len(costs))]
    assert sorted(count for count, _ in costs)[len(costs) // 2] <= most
    assert max(processes for _, processes in costs) <= 3  # the first, and the two that move up


@pytest.mark.exhaustive
def test_a_worker_that_was_alone_and_is_busy_gives_way(shared, topic):
    first = waiting(shared.open())
    topic.push(b"a")
    assert value_of(first) == b"a"
    second = waiting(shared.open())
    topic.push(b"b")
    assert value_of(second) == b"b"


def test_a_backlog_reaches_every_worker(shared, topic):
    receives = [waiting(shared.open()) for _ in range(4)]
    receives.pop(0).consumer.close()
    topic.push_many([b"a", b"b", b"c"])
    assert sorted(map(value_of, receives)) == [b"a", b"b", b"c"]


def test_a_frozen_holder_is_passed_over_and_then_removed(shared, topic, monkeypatch):
    with proxy(shared.database.port) as network:
        frozen = waiting(shared.open(network.port))
        network.hang()
        monkeypatch.setattr(watch_locks, "STANDBY_S", 0.05)
        other = waiting(shared.open())
        topic.push(b"a")
        assert value_of(other) == b"a"
        monkeypatch.setattr(watch_locks, "RENEW_S", 0.05)
        other = waiting(shared.open())
        wait_until(lambda: other.consumer._owner._watch_lock.is_held)
        network.flow()
        frozen.consumer.close()


@pytest.mark.exhaustive
def test_a_worker_that_others_keep_outrunning_joins_the_queue(shared, topic, monkeypatch):
    rival, slow, request = shared.open().channel("t", "c"), shared.open(), ChannelLeaser._add_lease_requests

    def late_request(leaser, dispatch, offers):
        if leaser._context is slow.context:
            rival.ack_many(rival.receive(10))
            topic.push(b"next")
        request(leaser, dispatch, offers)

    with proxy(shared.database.port) as network:
        frozen = waiting(shared.open(network.port))
        network.hang()
        monkeypatch.setattr(ChannelLeaser, "_add_lease_requests", late_request)
        topic.push(b"first")
        receive = waiting(slow)
        monkeypatch.setattr(ChannelLeaser, "_add_lease_requests", request)
        frozen.consumer._interrupt()
        network.flow()
        assert value_of(receive) == b"next"
        frozen.consumer.close()


def test_workers_that_were_killed_do_not_delay_a_new_one(shared, topic):
    scope = f"watchers of channel {shared.open().channel('t', 'c').id}"
    shared.sql("INSERT INTO heartbeats SELECT %s, n, n, '1', 1e18 FROM generate_series(1, 20) n", scope)
    receive = waiting(shared.open())
    topic.push(b"a")
    assert value_of(receive) == b"a"


def test_workers_continue_after_losing_their_connections(shared, topic):
    with proxy(shared.database.port) as network:
        receives = [waiting(shared.open(network.port)) for _ in range(2)]
        network.cut()
        topic.push_many([b"a", b"b"])
        assert sorted(map(value_of, receives)) == [b"a", b"b"]
        for receive in receives:
            receive.consumer.close()


def test_other_readers_of_a_queued_process_are_notified(shared, topic):
    _first, store = waiting(shared.open()), shared.open()
    _second, news = waiting(store), shared.open().create_topic("news")
    with ThreadPoolExecutor(1) as pool:
        subscriber = store.create_subscriber("news")
        for value in b"a", b"b":
            popped = pool.submit(subscriber.pop, timeout=60)
            wait_until(lambda: store.context.tail_caches.get(news.id, 0))
            news.push(value)
            assert popped.result(30).value == value
