"""Consumers that wait at the end of a channel: their costs, their shared transactions, and other processes' changes."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.catalog import channel_requests
from jjq.engine.channels.dispatcher import Dispatcher
from jjq.engine.channels.leaser import Receive
from tests.compat.harness import run_python
from tests.support.channels import Clock, not_before, values
from tests.support.costs import counting
from tests.support.shared import local_shared, wait_until
from tests.support.stores import assert_intact

BYTES = 1 << 20


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, tmp_path):
    if request.param == "directory":
        yield tmp_path / "store"
    else:
        with local_shared(request.getfixturevalue("shared_database"), tmp_path / "data") as shared:
            yield shared.url


@pytest.fixture
def store(location):
    with jjq.open(location, maintenance=False) as opened:
        yield opened
        assert_intact(opened)


@pytest.fixture
def no_timers(monkeypatch):
    for name in (
        "engine.channels.leaser.CHECK_S",
        "engine.channels.owner.STANDBY_S",
        "system.notification._SAFETY_POLL_S",
        "postgres.notifications.SAFETY_POLL_S",
        "storage.tailing.tail_cache._VALID_S",
    ):
        monkeypatch.setattr(f"jjq.{name}", 3600.0)


def is_shared(store):
    return store.context.cluster is not None


def started(store, value=b"", **settings):
    """A topic with an active segment, so that its followers get the next push without anyone awaiting a notification."""
    topic = store.create_topic("t", sync="none", **settings)
    topic.push(value, partition=0)
    return topic


def poll(channel, most=10, most_bytes=BYTES):
    """What a receive that has been waiting gets before it would sleep again."""
    receive = Receive(channel, most, most_bytes, lambda: None, channel._opened_at)
    channel._add_receive(receive).receive(receive, is_last=False)
    return channel.end_receive(receive)


def waiting(store, count, **settings):
    """Consumers of different channels of the topic `t`, which have found nothing."""
    channels = [store.channel("t", f"c{n}", create=True, start="latest", **settings) for n in range(count)]
    listener = channels[0]._ensure_owner().leaser.listener
    armed = listener.arm()
    if is_shared(store):  # the start of LISTEN wakes every listener
        wait_until(lambda: listener.was_woken(armed))
    assert not any(map(poll, channels * 2))
    return channels


@contextlib.contextmanager
def statements(store):
    """Yields a list that gets SQLite's statements, or an item for each round trip to PostgreSQL."""
    found = []
    if is_shared(store):
        with counting() as costs:
            yield found
        found += [""] * costs.round_trips
    else:
        store.context.catalog.driver._connection.set_trace_callback(found.append)
        yield found
        store.context.catalog.driver._connection.set_trace_callback(None)


@contextlib.contextmanager
def dispatcher_paused():
    resumed, dispatch = threading.Event(), Dispatcher._dispatch
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Dispatcher, "_dispatch", lambda dispatcher: resumed.wait() and dispatch(dispatcher))
        try:
            yield
        finally:
            resumed.set()


def queued(channels):
    with dispatcher_paused():
        return [channel.begin_receive(10, BYTES, lambda: None) for channel in channels]


def outcome(receive):
    wait_until(lambda: receive.is_done)
    return receive.error or receive.consumer.end_receive(receive)


def poll_together(channels):
    return list(map(outcome, queued(channels)))


def ack_together(channels, batches):
    with dispatcher_paused():
        futures = [channel.ack_soon(batch) for channel, batch in zip(channels, batches, strict=True)]
    return [future.exception(30) for future in futures]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", [1, 100])
def test_delivery_takes_the_same_statements_with_any_number_of_partitions(store, partitions, no_timers, monkeypatch):
    topic = started(store, partitions=partitions)
    [channel] = waiting(store, 1)
    topic.push(b"a", partition=0)
    with statements(store) as made, monkeypatch.context() as patch:
        patch.delattr("jjq.storage.reader.LogReader.read")
        found = poll(channel)
        channel.ack_many(found)
        assert poll(channel) == []
    assert values(found) == [b"a"]
    assert len(made) == (3 + 2) + (2 + 2)  # the lease and the acknowledgement, each with BEGIN and COMMIT


def test_waiting_consumers_share_one_periodic_query(store, no_timers):
    store.create_topic("t", partitions=3)
    channels = waiting(store, 10)
    for expected in (0, 1):
        with statements(store) as made:
            assert not any(map(poll, channels))
        assert len(made) == expected
        for channel in channels:
            channel._owner._dispatch_state = channel._owner._dispatch_state.check()
        shared = channels[0]._open_channels
        shared._survey = shared._survey._replace(began_at=float("-inf"))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("count", [2, 10])
def test_ready_channels_share_a_transaction_and_its_round_trips(store, count, no_timers):
    topic = started(store)
    channels = waiting(store, count)
    topic.push(b"a")
    with statements(store) as made:
        batches = poll_together(channels)
        assert ack_together(channels, batches) == [None] * count
    assert list(map(values, batches)) == [[b"a"]] * count
    assert len(made) == 11 if is_shared(store) else made.count("COMMIT") == 2
    assert [(each.counts().acked, each.counts().in_flight) for each in channels] == [(1, 0)] * count


@pytest.mark.slow
def test_a_failure_stays_with_its_request(store):
    topic = started(store)
    channels = waiting(store, 3)
    topic.push(b"a")
    batches = [channel.receive(10) for channel in channels]
    store.delete_channel("t", "c0")
    channels[1].empty()
    deleted, *others = ack_together(channels, batches)
    assert (type(deleted), others) == (jjq.ChannelNotFound, [None, None])
    assert [batch[0].expired for batch in batches[1:]] == [True, False]
    assert channels[2].counts().acked == 1
    topic.push(b"b")
    deleted, *others = poll_together(channels)
    assert (type(deleted), list(map(values, others))) == (jjq.ChannelNotFound, [[b"b"]] * 2)


def test_threads_share_a_transaction_and_repeat_it_alone_if_one_breaks_it(store, monkeypatch):
    store.create_topic("t").push(b"a")
    channels = [store.channel("t", f"c{n}", create=True) for n in range(4)]
    deliveries = [channel.receive()[0] for channel in channels]
    requests, apply, sizes, begun = channels[0]._open_channels.requests, channel_requests._apply, [], threading.Event()

    def faulty(tx, group):
        if not begun.is_set():
            begun.set()
            wait_until(lambda: requests._open and len(requests._open.requests) == 3)
        sizes.append(len(group))
        apply(tx, group)
        if any(request.channel.id == channels[2].id for request in group):
            raise jjq.StoreError("a damaged row")

    monkeypatch.setattr(channel_requests, "_PATIENCE_S", 60)
    monkeypatch.setattr(channel_requests, "_apply", faulty)
    with ThreadPoolExecutor(4) as pool:
        acks = [pool.submit(deliveries[0].ack)]
        begun.wait()
        acks += [pool.submit(delivery.ack) for delivery in deliveries[1:]]
    assert sizes == [1, 3, 1, 1, 1]
    assert [ack.exception() and type(ack.exception()) for ack in acks] == [None, None, jjq.StoreError, None]
    assert [channel.counts().acked for channel in channels] == [1, 1, 0, 1]


def test_consumers_of_one_channel_get_different_records_from_one_dispatch(store):
    topic = started(store)
    [first] = waiting(store, 1, max_in_flight=2)
    second = store.channel("t", "c0")
    assert poll(second) == []
    topic.push_many([b"a", b"b", b"c"])
    assert list(map(values, poll_together([first, second]))) == [[b"a", b"b"], [b"c"]]


@pytest.mark.slow
@pytest.mark.parametrize("location", ["shared"], indirect=True)
def test_a_locked_channel_holds_up_no_other(store):
    topic = started(store)
    (locked, free) = waiting(store, 2)
    topic.push(b"a")
    with store.context.catalog.driver.scoped(locked._state.scope).write(durable=False):
        blocked, served = queued([locked, free])
        found = outcome(served)
        assert values(found) == [b"a"]
        wait_until(lambda: free._open_channels.requests._running)
        free.ack_many(found)
        assert not blocked.is_done
    assert values(outcome(blocked)) == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("location", ["shared"], indirect=True)
def test_a_locked_channel_takes_one_connection(store, location):
    store.create_topic("t").push_many([b"a"] * 12)
    other, channels = store.create_topic("other"), [store.channel("t", "c", create=True) for _ in range(12)]
    deliveries = [channel.receive()[0] for channel in channels]
    with jjq.open(location, maintenance=False) as frozen, ThreadPoolExecutor(12) as pool:
        with frozen.context.catalog.driver.scoped(channels[0]._state.scope).write(durable=False) as tx:
            calls = [pool.submit(delivery.requeue) for delivery in deliveries]

            def waiting_connections():
                query = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
                return tx.send(query, {}).fetchone()[0]

            wait_until(lambda: all(call.running() for call in calls) and waiting_connections())
            for _ in range(10):
                other.push(b"b")
                assert waiting_connections() <= 1
        assert [call.result() for call in calls] == [None] * 12


def test_live_records_equal_replayed_ones_and_belong_to_their_consumer(store):
    schema = pa.schema({"price": pa.decimal128(9, 2), "at": pa.timestamp("us", "UTC"), "tags": pa.list_(pa.string())})
    topic = started(store, {"tags": []}, schema=schema)
    (first, second, replay) = waiting(store, 3)
    for number in range(3):
        row = {"price": Decimal(number) / 4, "at": datetime(2020, 1, 2, tzinfo=UTC), "tags": ["x"]}
        topic.push(row, key="k", headers={"h": b"v"})
        poll(first)[0].record.value["tags"].clear()
        [live], [replayed] = poll(second), replay.receive()
        assert (live.record, live.record.value) == (replayed.record, row)


def test_live_records_keep_their_delay_order_and_byte_limit(store, no_timers):
    topic, clock = started(store), Clock()
    [channel] = waiting(store, 1, ordered=True, clock=clock)
    topic.push(b"later", headers=not_before(clock, 5))
    topic.push_many([b"a1", b"a2", b"b1"], keys=["a", "a", "b"])
    held = poll(channel, 10, 4)
    assert [values(held), *(values(poll(channel)) for _ in range(2))] == [[b"a1"], [b"b1"], []]
    channel.ack_many(held)
    assert [values(poll(channel)) for _ in range(2)] == [[b"a2"], []]
    clock.advance(5)
    assert values(poll(channel)) == [b"later"]


def test_a_slow_consumer_catches_up_from_storage_and_returns(store):
    topic, received = started(store), []
    [channel] = waiting(store, 1)
    for numbers in (range(2), range(2, 3000), range(3000, 3003)):
        topic.push_many([b"%200d" % n for n in numbers])
        while found := poll(channel, 700):
            received += map(int, values(found))
            channel.ack_many(found)
    assert received == list(range(3003))
    assert channel._owner.leaser.reader.is_at_end()


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("timeout", [0.001, None])
@pytest.mark.parametrize("change", ["requeue", "unpause", "die"])
def test_a_change_without_a_notification_is_seen_before_a_wait_ends_empty(store, change, timeout, monkeypatch):
    monkeypatch.setattr("jjq.engine.channels.leaser.CHECK_S", 3600.0 if timeout else 0.05)
    store.create_topic("t").push(b"a")
    other = store.channel("t", "c0", create=True)
    held = other.pause() if change == "unpause" else other.receive()
    [channel] = waiting(store, 1)
    monkeypatch.setattr(store.context.coordinator, "notify_channel", lambda _: None)
    if change == "requeue":
        other.requeue_many(held)
    elif change == "unpause":
        other.unpause()
    else:
        other._leave()
    assert values(channel.receive(timeout=timeout)) == [b"a"]


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_a_waiting_consumer_sees_the_changes_of_another_process(store, location):
    def elsewhere(code):
        opening = "import jjq, sys\nwith jjq.open(sys.argv[1], maintenance=False) as s:"
        run_python("-c", f"{opening} t, c = s.topic('t'), s.channel('t', 'c0'); {code}", location)

    def received():
        found = []
        while more := channel.receive(10, 0.001):
            found += [(each.record.value, each.attempts) for each in more]
            channel.ack_many(more)
        return found

    topic = store.create_topic("t", schema=pa.schema({"n": pa.int64(), "name": pa.string()}))
    [channel] = waiting(store, 1, ack_timeout=600)
    topic.push({"n": 0})
    assert received() == [({"n": 0, "name": None}, 1)]
    topic.push_many([{"n": n, "name": "secret"} for n in (1, 2, 3)])
    elsewhere("a, b = c.receive(2); a.ack(); b.requeue(); s.redact('t', where='n = 3', columns=['name'])")
    assert received() == [({"n": 2, "name": "secret"}, 2), ({"n": 3, "name": None}, 1)]
    topic.push({"n": 4})
    elsewhere("t.empty(); s.alter_topic('t', partitions=2).push({'n': 5}, partition=1)")
    assert received() == [({"n": 5, "name": None}, 1)]
    elsewhere("import pyarrow; t.push_table(pyarrow.table({'n': [6], 'new': [True]}), merge_schema=True)")
    assert received() == [({"n": 6, "name": None, "new": True}, 1)]
    elsewhere("s.delete_channel('t', 'c0')")
    with pytest.raises(jjq.ChannelNotFound):
        channel.receive(timeout=None)
