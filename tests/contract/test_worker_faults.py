"""Workers that lose their leases, hang, fork, or run inside another library's context and cancellation."""

# ruff: noqa: F811 - fixtures are imported by their names

import asyncio
import contextvars
import decimal
import itertools
import multiprocessing
import signal
import threading
import time

import anyio
import pytest

from jjq.api.consume import runners
from tests.support.consumer_loops import When, jobs, reasons, run  # noqa: F401
from tests.support.shared import wait_until

pytestmark = pytest.mark.slow


def finish_elsewhere(store, count):
    with store.channel("jobs", "work") as other:
        while other.counts().acked < count:
            other.ack_many(other.receive(count, 1))


def test_job_that_timed_out_on_its_way_is_not_started(store, run, monkeypatch):
    channel, seen = jobs(store, 1, ack_timeout=0.2), []

    def late_reply(*arguments):
        monkeypatch.delattr(channel, "_receive")
        deliveries = channel._receive(*arguments)
        finish_elsewhere(store, 1)
        channel.topic.push(b"next")
        return deliveries

    monkeypatch.setattr(channel, "_receive", late_reply)
    run(channel, lambda each: seen.append(each.record.value), stop=When(lambda: seen))
    assert seen == [b"next"]


def test_late_job_starts_once_a_touch_confirms_its_lease(store, run, monkeypatch):
    monkeypatch.setattr("jjq.api.consume.worker._REPLY_S", 0.0)
    channel, seen = jobs(store, 1), []
    run(channel, lambda each: seen.append(each.attempts), stop=When(lambda: seen))
    assert (seen, channel.counts().acked) == ([1], 1)


@pytest.mark.sampled(1)
@pytest.mark.embedded
def test_worker_that_is_cut_off_starts_no_job_that_it_received_ahead(store, run, monkeypatch):
    monkeypatch.setattr("jjq.api.consume.worker._AHEAD_S", 3600.0)
    channel, seen, reconnected = jobs(store, 5), [], threading.Event()
    settle, receive, calls = channel._settle, channel._receive, itertools.count()
    monkeypatch.setattr(channel, "_receive", lambda *args: (next(calls) < 2 or reconnected.wait(30)) and receive(*args))
    monkeypatch.setattr(channel, "_settle", lambda *args: reconnected.wait(30) and settle(*args))

    def handle(delivery):
        seen.append(delivery.record.offset)
        if delivery.record.offset == 1:
            channel._state.release(channel._consumer_id, 0, "its consumer died")
            finish_elsewhere(store, 5)
            time.sleep(0.5)
            channel.topic.push(b"next")
            threading.Timer(0.05, reconnected.set).start()

    run(channel, handle, stop=When(lambda: len(seen) == 3))
    assert seen == [0, 1, 5]


@pytest.mark.embedded
def test_job_waits_while_its_key_is_running_without_a_lease(store, run):
    store.create_topic("jobs", sync="none").push(b"placed", key="a")
    channel, done = store.channel("jobs", "work", create=True, ordered=True), []

    def handle(delivery):
        if delivery.record.value == b"placed":
            channel.empty()
            channel.topic.push_many([b"shipped", b"other"], keys=["a", "b"])
            wait_until(lambda: done)
        done.append(delivery.record.value)

    run(channel, handle, concurrency=2, stop=When(lambda: len(done) == 3))
    assert done == [b"other", b"placed", b"shipped"]


def test_touches_follow_the_ack_timeout_that_the_lease_has(store):
    channel, stop, stolen = jobs(store, 1), threading.Event(), []
    other = store.channel("jobs", "work", ack_timeout=0.6)  # a broker opens `channel` later, as after a restart
    channel.run(lambda _: (stop.set(), stolen.extend(other.receive(timeout=0.8))), stop=stop)
    assert (stolen, channel.counts().acked) == ([], 1)


@pytest.mark.embedded
@pytest.mark.parametrize(("ordered", "threads"), [(False, 2), (True, 1)])
def test_hanging_job_is_logged_and_becomes_a_dead_letter_while_others_run(store, caplog, ordered, threads):
    store.create_topic("jobs", sync="none").push_many([b"hangs", b"healthy"], keys=["a", "b"])
    channel = store.channel("jobs", "work", create=True, ack_timeout=0.2, ordered=ordered)
    hanging, unblock = [], threading.Event()

    def handle(delivery):
        if delivery.record.value == b"hangs":
            hanging.append(delivery)
            unblock.wait(60)

    stop = When(lambda: (counts := channel.counts()).dead and counts.acked)
    channel.run(handle, time_limit=0.02, retry_delay=0, grace=0, stop=stop)
    unblock.set()
    assert (len(hanging), channel.counts().acked) == (threads, 1)
    assert b"time_limit" in reasons(store, channel)[b"hangs"]
    assert set(hanging) <= {each.args[-1] for each in caplog.records if each.levelname == "ERROR"}


@pytest.mark.embedded
def test_replacement_threads_are_limited_and_concurrency_returns(store, monkeypatch):
    monkeypatch.setattr("jjq.api.consume.worker._SPARE_THREADS", 2)
    channel, unblock, capacities = jobs(store, 5), threading.Event(), []

    def is_done():
        if len(worker._overdue_jobs) == 3 and not unblock.is_set():
            capacities.append(worker.capacity)
            unblock.set()
        return channel.counts().acked == 5

    runner = runners.ThreadRunner(
        channel, lambda _: unblock.wait(30), channel._worker_settings(print, 1, 0, 0.01, 30, When(is_done))
    )
    worker = runner._worker
    runner.run()
    assert (capacities, worker.capacity) == ([3], 1)


@pytest.mark.embedded
def test_each_job_starts_from_a_copy_of_the_context_of_the_caller(store, run):
    channel, tenant, seen = jobs(store, 3), contextvars.ContextVar("tenant"), []

    def handle(_):
        seen.append((tenant.get(None), decimal.getcontext().prec))
        tenant.set("job")
        decimal.getcontext().prec = 3

    tenant.set("caller")
    with decimal.localcontext(prec=7):
        run(channel, handle, stop=When(lambda: len(seen) == 3))
        assert [*seen, (tenant.get(), decimal.getcontext().prec)] == [("caller", 7)] * 4


@pytest.mark.embedded
@pytest.mark.parametrize("first", ["signal", "cancel"])
def test_cancellation_during_the_grace_period_does_not_end_it(store, first):
    channel = jobs(store, 2)

    async def main():
        async def handle(_):
            signal.raise_signal(signal.SIGTERM) if first == "signal" else task.cancel()
            await asyncio.sleep(0.03)
            task.cancel()
            await asyncio.sleep(0.03)

        task = asyncio.create_task(channel.arun(handle))
        with pytest.raises(asyncio.CancelledError):
            await task
        assert (channel.counts().acked, channel.counts().in_flight) == (1, 0)

    asyncio.run(main())


@pytest.mark.embedded
def test_anyio_scope_allows_the_grace_period_without_spinning(store):
    channel, cancellations = jobs(store, 1), []

    async def main():
        async def handle(_):
            scope.cancel()
            await asyncio.sleep(0.1)
            cancellations.append(task.cancelling())

        task = asyncio.current_task()
        with anyio.CancelScope() as scope:
            await channel.arun(handle)
        assert (scope.cancelled_caught, channel.counts().acked) == (True, 1)

    asyncio.run(main())
    assert cancellations[0] <= 2


@pytest.mark.embedded
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_of_a_job_can_be_terminated_at_once(store):
    channel, seen = jobs(store, 3), []

    def handle(_):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(5,))
        child.start()
        child.terminate()
        child.join()
        seen.append((child.exitcode, signal.pthread_sigmask(signal.SIG_BLOCK, [])))

    channel.run(handle, stop=When(lambda: len(seen) == 3))
    assert seen == [(-signal.SIGTERM, set())] * 3


@pytest.mark.embedded
def test_task_does_not_start_a_job_that_lost_its_lease_while_the_loop_was_blocked(store):
    channel, seen = jobs(store, 3), []

    async def handle(delivery):
        seen.append(delivery.record.offset)
        if len(seen) == 1:
            channel.empty()
            threading.Event().wait(0.5)
            channel.topic.push(b"next")

    asyncio.run(channel.arun(handle, concurrency=3, stop=When(lambda: 3 in seen)))
    assert seen == [0, 3]


@pytest.mark.core
@pytest.mark.embedded
def test_task_does_not_start_a_job_after_the_worker_was_stopped(store):
    channel, stop = jobs(store, 3), threading.Event()

    async def handle(_):
        stop.set()

    asyncio.run(channel.arun(handle, concurrency=3, stop=stop))
    assert [(each.record.offset, each.attempts) for each in channel.receive(3)] == [(1, 1), (2, 1)]
