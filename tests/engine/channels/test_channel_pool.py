"""Many workers on one channel: their turns, what a record costs, and receives that end early."""

# ruff: noqa: F811 - fixtures are imported by their names

import asyncio
import fcntl
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.catalog import channel_requests
from jjq.directory import coordinator
from jjq.engine.channels import owner as channel_owner
from jjq.engine.channels.leaser import ChannelLeaser
from tests.compat.harness import run_python
from tests.support.channels import store, values  # noqa: F401
from tests.support.shared import wait_until


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", sync="none")
    topic.push(b"")
    store.channel("t", "c", create=True, start="latest", max_attempts=1)
    return topic


@pytest.fixture
def no_timers(monkeypatch):
    for name in ("channels.leaser.CHECK_S", "channels.owner.STANDBY_S"):
        monkeypatch.setattr(f"jjq.engine.{name}", 3600.0)
    monkeypatch.setattr("jjq.system.notification._SAFETY_POLL_S", 3600.0)


def until_idle(channel):
    def is_idle():
        owner = channel._owner
        if (
            owner is None
            or owner._dispatch_state.runners
            or not any(each.consumer is channel for each in owner._dispatch_state.queue)
        ):
            return False
        return not owner._dispatch_state.needs_dispatch(is_watching=owner._watch_lock.is_held)

    wait_until(is_idle)


def start(pool, channel, most=1):
    future = pool.submit(channel.receive, most, 30)
    until_idle(channel)
    return future


def calls_of(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or function(*given))
    return calls


@pytest.mark.slow
def test_threads_and_coroutines_take_turns_and_a_record_costs_one_lease(store, topic, no_timers, monkeypatch):
    channels, waits = [store.channel("t", "c") for _ in range(8)], []
    with ThreadPoolExecutor(8) as pool:
        for number, channel in enumerate(channels):
            waits.append(
                pool.submit(asyncio.run, channel.areceive(1, 30)) if number % 2 else pool.submit(channel.receive, 1, 30)
            )
            until_idle(channel)
        transactions = calls_of(monkeypatch, channel_requests, "_apply")
        for number, wait in enumerate(waits):
            topic.push(b"%d" % number)
            assert values(wait.result()) == [b"%d" % number]
    assert [len(requests) for _, requests in transactions] == [1] * 8


@pytest.mark.slow
def test_a_batch_is_divided_in_one_transaction(store, topic, no_timers, monkeypatch):
    with ThreadPoolExecutor(3) as pool:
        waits = [start(pool, store.channel("t", "c"), 10) for _ in range(3)]
        transactions = calls_of(monkeypatch, channel_requests, "_apply")
        topic.push_many([b"a", b"b", b"c", b"d", b"e", b"f"])
        assert [values(wait.result()) for wait in waits] == [[b"a", b"b"], [b"c", b"d"], [b"e", b"f"]]
    assert len(transactions) == 1


def test_a_full_consumer_is_skipped_until_it_settles(store, topic, no_timers):
    full, other = store.channel("t", "c", max_in_flight=1), store.channel("t", "c")
    topic.push(b"a")
    [held] = full.receive()
    with ThreadPoolExecutor(2) as pool:
        first, second = start(pool, full), start(pool, other)
        topic.push_many([b"b", b"c"])
        assert (values(second.result()), first.done()) == ([b"b"], False)
        held.ack()
        assert values(first.result()) == [b"c"]


@pytest.mark.slow
def test_a_record_is_read_by_one_of_the_stores_on_a_directory(store, topic, no_timers, monkeypatch):
    with ThreadPoolExecutor(4) as pool:
        stores = [jjq.open(store.path, maintenance=False) for _ in range(4)]
        try:
            channels = [each.channel("t", "c") for each in stores]
            waits = [start(pool, channel) for channel in channels]
            plans, transactions = (
                calls_of(monkeypatch, ChannelLeaser, "plan"),
                calls_of(monkeypatch, channel_requests, "_apply"),
            )
            topic.push(b"a")
            assert values(waits[0].result()) == [b"a"]
            wait_until(lambda: len({leaser for leaser, _ in plans}) > 1)  # the next one has begun to watch
            assert (len({leaser for leaser, _ in plans}), len(transactions)) == (2, 1)
            topic.push_many([b"b", b"c", b"d"])
            assert sorted(values(wait.result()[0] for wait in waits[1:])) == [b"b", b"c", b"d"]
        finally:
            for each in stores:
                each.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_local", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_frozen_watcher_delays_the_others_until_their_next_check(store, topic, no_timers, monkeypatch, is_local):
    monkeypatch.setattr(channel_owner, "STANDBY_S", 0.05)
    channel = store.channel("t", "c")
    channel.join()
    with (store.path / f"channels/{channel.id}/ring").open() as frozen, ThreadPoolExecutor(1) as pool:
        fcntl.flock(frozen, fcntl.LOCK_EX)
        wait = pool.submit(channel.receive, 1, 3600)
        try:
            until_idle(channel)
            if is_local:
                topic.push(b"a")
            else:  # only a file event announces it
                run_python("-c", "import jjq, sys; jjq.open(sys.argv[1]).topic('t').push(b'a')", store.path)
            assert values(wait.result(30)) == [b"a"]
        finally:
            channel.close()


@pytest.mark.slow
def test_joining_takes_a_constant_number_of_liveness_checks(store, topic, monkeypatch):
    checks, channels = calls_of(monkeypatch, coordinator, "is_locked"), [store.channel("t", "c") for _ in range(60)]
    topic.push_many([b"a"] * 60)
    assert all(channel.receive() for channel in channels)
    assert len(checks) <= 4 * 60


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cancel", "close", "interrupt"])
def test_a_receive_that_ends_during_its_lease_uses_no_attempt(store, topic, how, monkeypatch):
    channel, collect, leased = store.channel("t", "c"), ChannelLeaser.collect, threading.Event()
    receive = channel.begin_receive(1, 1000, lambda: None)
    until_idle(channel)

    def collect_late(*arguments):
        leased.set()
        wait_until(lambda: receive.is_done)
        collect(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(ChannelLeaser, "collect", collect_late)
        topic.push(b"a")
        assert leased.wait(30)
    {"cancel": lambda: channel.cancel_receive(receive), "close": channel.close, "interrupt": channel._interrupt}[how]()
    assert [(each.record.value, each.attempts) for each in store.channel("t", "c").receive(1, 30)] == [(b"a", 1)]


def test_a_signal_handler_can_close_a_channel_during_its_transaction(store, topic, monkeypatch):
    channel, apply = store.channel("t", "c"), channel_requests._apply
    topic.push(b"a")
    before = signal.signal(signal.SIGUSR1, lambda *_: channel.close())
    try:
        with monkeypatch.context() as patch:
            patch.setattr(
                channel_requests, "_apply", lambda *given: (apply(*given), signal.raise_signal(signal.SIGUSR1))
            )
            with pytest.raises(jjq.StoreClosed):
                channel.receive(1, 30)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert [(each.record.value, each.attempts) for each in store.channel("t", "c").receive()] == [(b"a", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("step", [(ChannelLeaser, "plan"), (channel_requests, "_apply")])
def test_exception_of_a_signal_handler_stays_in_the_main_thread(store, topic, no_timers, monkeypatch, step):
    own, other, function = store.channel("t", "c"), store.channel("t", "c"), getattr(*step)

    def interrupted(*given):
        if threading.current_thread() is threading.main_thread():
            raise ZeroDivisionError
        return function(*given)

    with ThreadPoolExecutor(1) as pool:
        wait = start(pool, other)
        monkeypatch.setattr(*step, interrupted)
        with other._owner.dispatch_lock:  # so the main thread runs the next dispatch
            topic.push(b"a")
            with pytest.raises(ZeroDivisionError):
                own.receive()
        assert values(wait.result()) == [b"a"]


@pytest.mark.slow
def test_records_that_a_blocked_loop_cannot_start_go_to_another_consumer(store, topic):
    channel, other = store.channel("t", "c", ack_timeout=2), store.channel("t", "c")

    async def main():
        task = asyncio.ensure_future(anext(aiter(channel)))
        await asyncio.sleep(0)
        until_idle(channel)
        topic.push(b"a")
        wait_until(lambda: channel.counts().delivered)
        assert [(each.record.value, each.attempts) for each in other.receive(1, 10)] == [(b"a", 1)]
        topic.push(b"b")
        assert values([await task]) == [b"b"]

    asyncio.run(main())


@pytest.mark.slow
def test_loop_that_is_blocked_in_every_iteration_still_gets_records(store, topic):
    channel = store.channel("t", "c", ack_timeout=0.5)
    topic.push(b"a")

    async def main():
        task = asyncio.create_task(channel.areceive(1, 10))
        while not task.done():
            await asyncio.sleep(0)
            threading.Event().wait(0.07)
        return task.result()

    assert [(each.record.value, each.attempts) for each in asyncio.run(main())] == [(b"a", 1)]


def test_dispatcher_survives_a_clock_that_is_frozen_in_other_threads(store, topic, monkeypatch):
    channel, real = store.channel("t", "c"), time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: real() if threading.current_thread().name == "jjq-dealer" else 2e9)
    with ThreadPoolExecutor(1) as pool:
        wait = start(pool, channel)
        topic.push(b"a")
        assert values(wait.result(20)) == [b"a"]
