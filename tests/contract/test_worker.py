"""`Channel.run` and `Channel.arun` on every backend."""

import asyncio
import signal
import threading
import time

import pytest

import jjq
from tests.support.consumer_loops import When, jobs, reasons, run
from tests.support.shared import wait_until

pytestmark = pytest.mark.slow

__all__ = ["run"]


@pytest.mark.sampled(1)
def test_backlog_is_handled_once_with_few_requests(store, run, monkeypatch):
    channel, seen, requests = jobs(store, 1000), [], []
    for name in ("_receive", "_settle"):
        call = getattr(channel, name)
        monkeypatch.setattr(channel, name, lambda *args, call=call: requests.append(args) or call(*args))
    run(channel, lambda each: seen.append(each.record.offset), concurrency=4, stop=When(lambda: len(seen) >= 1000))
    assert sorted(seen) == list(range(1000))
    assert (channel.counts().acked, channel.counts().in_flight) == (1000, 0)
    assert len(requests) < 1000  # a loop of single jobs makes 2,000


def test_outcome_of_the_handler_settles_the_delivery(store, run, caplog):
    channel, seen = jobs(store, 4, max_attempts=3), []

    def handle(delivery):
        seen.append((delivery.record.offset, delivery.attempts, time.monotonic()))
        if delivery.record.offset == 0:
            raise ValueError("no card \udc80")
        if delivery.record.offset == 1:
            delivery.reject("no customer")
        if delivery.record.offset == 2:
            delivery.ack()
            raise KeyError

    run(channel, handle, retry_delay=0.05, stop=When(lambda: len(seen) == 6))
    assert sorted(each[:2] for each in seen) == [(0, 1), (0, 2), (0, 3), (1, 1), (2, 1), (3, 1)]
    first, second, third = (at for offset, _, at in seen if offset == 0)
    assert (second - first >= 0.05, third - second >= 0.1) == (True, True)
    assert reasons(store, channel) == {b"0": rb"ValueError: no card \udc80", b"1": b"no customer"}
    assert channel.counts().acked == 2
    assert len([each for each in caplog.records if each.name == "jjq.worker" and each.exc_info]) == 4


@pytest.mark.sampled(1)
def test_clean_restarts_use_no_attempts(store, run):
    channel, seen = jobs(store, 100, max_attempts=2), []
    for restart in range(1, 6):
        with store.channel("jobs", "work") as worker:
            run(worker, seen.append, stop=When(lambda n=restart: len(seen) >= 2 * n))
    assert len(seen) == 10
    assert sorted((each.record.offset, each.attempts) for each in seen + channel.receive(100)) == [
        (n, 1) for n in range(100)
    ]


def test_concurrency_is_reached_and_not_exceeded(store, run):
    channel, together, running, counts = jobs(store, 12), threading.Barrier(3, timeout=30), set(), []

    def handle(delivery):
        running.add(delivery)
        together.wait()
        counts.append(len(running))
        running.remove(delivery)

    run(channel, handle, concurrency=3, stop=When(lambda: len(counts) == 12))
    assert (max(counts), channel.counts().acked) == (3, 12)


@pytest.mark.sampled(1)
def test_long_job_is_touched_until_it_finishes_in_the_grace_period(store, run):
    channel, stop, stolen = jobs(store, 1, ack_timeout=1), threading.Event(), []

    def handle(_):
        stop.set()
        stolen.extend(store.channel("jobs", "work").receive(timeout=1.5))

    run(channel, handle, stop=stop)
    assert (stolen, channel.counts().acked) == ([], 1)


def test_thread_is_not_touched_beyond_its_time_limit(store):
    channel, stop, stolen = jobs(store, 1, ack_timeout=0.2), threading.Event(), []

    def handle(_):
        stop.set()
        stolen.extend(store.channel("jobs", "work").receive(timeout=30))

    channel.run(handle, time_limit=0.1, stop=stop)
    assert [each.attempts for each in stolen] == [2]


@pytest.mark.sampled(1)
def test_jobs_behind_a_slow_one_go_to_another_worker(store, run, monkeypatch):
    monkeypatch.setattr("jjq.api.consume.worker._AHEAD_S", 3600.0)  # all of them, however slow the machine is
    channel, stolen = jobs(store, 20), []

    def handle(delivery):
        if delivery.record.offset == 10:
            stolen.extend(store.channel("jobs", "work").receive(20, timeout=30))

    run(channel, handle, stop=When(lambda: stolen))
    assert [(each.record.offset, each.attempts) for each in stolen][:1] == [(11, 1)]


def test_no_job_waits_behind_one_that_may_crash_the_process(store):
    channel, held = jobs(store, 20), []
    with store.channel("jobs", "work") as crashed:
        crashed.receive(20)
    channel.run(lambda _: held.append(channel.counts().delivered), stop=When(lambda: len(held) == 20))
    assert held == list(range(21, 41))


def test_cancellation_lets_jobs_finish_and_then_cancels_the_rest(store):
    channel = jobs(store, 5)

    async def main():
        started, cancelled = asyncio.Barrier(3), asyncio.Event()

        async def handle(delivery):
            await started.wait()
            await (cancelled if delivery.record.offset == 0 else asyncio.Event()).wait()

        task = asyncio.create_task(channel.arun(handle, concurrency=2, grace=0.1))
        await started.wait()
        task.cancel()
        await asyncio.sleep(0)
        cancelled.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert [(each.record.offset, each.attempts) for each in channel.receive(5)] == [(1, 2), (2, 1), (3, 1), (4, 1)]


def test_coroutine_is_cancelled_at_its_time_limit(store):
    channel = jobs(store, 1, max_attempts=1)
    stop = When(lambda: channel.dead_letter in [each.name for each in store.topics()])
    asyncio.run(channel.arun(lambda _: asyncio.Event().wait(), time_limit=0.01, stop=stop))
    assert b"time_limit" in reasons(store, channel)[b"0"]


def test_thread_that_outlasts_the_grace_period_is_left_in_flight(store):
    channel, stop, done = jobs(store, 1), threading.Event(), threading.Event()
    channel.run(lambda _: (stop.set(), done.wait(30)), grace=0.01, stop=stop)
    assert channel.counts().in_flight == 1
    done.set()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_worker_and_reaches_the_handler_of_the_program(store, run, number):
    channel, heard = jobs(store, 3), []

    def own(*_):
        heard.append(number)

    def handle(_):
        signal.pthread_kill(threading.main_thread().ident, number)
        wait_until(lambda: heard)

    before = signal.signal(number, own)
    try:
        run(channel, handle)
        assert signal.getsignal(number) is own
    finally:
        signal.signal(number, before)
    assert (heard, channel.counts().acked, channel.counts().in_flight) == ([number], 1, 0)


def test_outages_are_outlasted_and_other_errors_are_raised(store, run, monkeypatch):
    channel = jobs(store, 2)

    def fail_once(name):
        def fail(*_):
            monkeypatch.delattr(channel, name)
            raise jjq.StoreError("the database is down")

        monkeypatch.setattr(channel, name, fail)

    def handle(delivery):
        if delivery.record.offset == 1:
            wait_until(lambda: channel.counts().acked)
            store.delete_channel("jobs", "work")

    fail_once("_receive")
    fail_once("_settle")
    with pytest.raises(jjq.ChannelNotFound):
        run(channel, handle, stop=When(lambda: False))


@pytest.mark.core
def test_exit_in_a_handler_ends_the_worker(store):
    channel = jobs(store, 2)

    def handle(_):
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        channel.run(handle)
    assert (channel.counts().requeued, channel.counts().acked) == (1, 0)


@pytest.mark.core
def test_unusable_handlers_and_settings_lose_no_job(store):
    channel = jobs(store, 1, max_in_flight=4)

    async def coroutine(_):
        pass

    def generator(_):
        yield

    for handler in (None, coroutine, generator, lambda each: coroutine(each)):
        with pytest.raises(jjq.InvalidArgument):
            channel.run(handler)
    for name, value in {"concurrency": 5, "retry_delay": -1, "time_limit": "1", "grace": True, "stop": True}.items():
        with pytest.raises(jjq.InvalidArgument, match=name):
            channel.run(print, **{name: value})
    assert [each.attempts for each in channel.receive()] == [1]


def test_last_attempts_after_a_lost_consumer_run_one_at_a_time(store, run):
    channel, held, seen = jobs(store, 6, max_attempts=2), [], []
    with store.channel("jobs", "work") as lost:
        assert len(lost.receive(6)) == 6

    def handle(delivery):
        held.append(channel.counts().delivered - 6 - len(seen))  # what a crash would turn into dead letters
        seen.append((delivery.record.offset, delivery.attempts))

    run(channel, handle, concurrency=4, stop=When(lambda: len(seen) == 6))
    assert (held, sorted(seen)) == ([1] * 6, [(n, 2) for n in range(6)])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("is_released", [False, True])
def test_last_attempt_after_a_lost_consumer_waits_for_running_jobs(store, run, ordered, is_released, monkeypatch):
    store.create_topic("jobs", sync="none").push_many([b"suspect", b"other"], keys=[b"a", b"b"])
    channel, beside = store.channel("jobs", "work", create=True, max_attempts=2, ordered=ordered), []
    channel._worker_wait_s = 0.02
    lost = store.channel("jobs", "work")
    assert len(lost.receive()) == 1
    receives, receive = [], channel._receive
    monkeypatch.setattr(channel, "_receive", lambda *args: receives.append(args) or receive(*args))

    def handle(delivery):
        if delivery.record.value == b"suspect":
            beside.append(channel.counts().in_flight - 1)
            return
        lost.close()
        if is_released:
            with store.channel("jobs", "work") as stopping:
                stopping.receive(1, 10)[0].release()
        before = len(receives)
        wait_until(lambda: len(receives) > before + 1 or beside)  # a whole receive has found the suspect

    run(channel, handle, concurrency=4, stop=When(lambda: channel.counts().acked == 2))
    assert (beside, channel.counts().acked, channel.counts().dead) == ([0], 2, 0)


@pytest.mark.sampled(1)
def test_last_attempt_after_a_lost_consumer_does_not_wait_for_a_long_job(store, run):
    channel, suspect_ran = jobs(store, 2, max_attempts=2, ack_timeout=1), threading.Event()
    lost, was_beside = store.channel("jobs", "work"), []
    assert len(lost.receive()) == 1

    def handle(delivery):
        if delivery.record.offset == 0:
            suspect_ran.set()
        else:
            lost.close()
            was_beside.append(suspect_ran.wait(20))

    run(channel, handle, concurrency=2, stop=When(lambda: bool(was_beside)))
    assert was_beside == [True]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("is_lost", [False, True])
def test_last_attempt_that_its_handler_keeps_releasing_does_not_block_other_jobs(store, run, is_lost):
    channel, attempts = jobs(store, 4, max_attempts=2), []
    with store.channel("jobs", "work") as earlier:
        (first,) = earlier.receive()
        if not is_lost:
            first.requeue()

    def handle(delivery):
        if delivery.record.offset == 0 and channel.counts().acked < 3:
            attempts.append(delivery.attempts)
            delivery.release()

    run(channel, handle, concurrency=2, stop=When(lambda: channel.counts().acked == 4))
    assert (channel.counts().acked, set(attempts) - {2}) == (4, set())


@pytest.mark.sampled(1)
def test_last_attempts_after_failures_run_together(store, run):
    channel, together = jobs(store, 3, max_attempts=2), threading.Barrier(3)
    channel.requeue_many(channel.receive(3))
    run(channel, lambda _: together.wait(10), concurrency=3, stop=When(lambda: channel.counts().acked == 3))
    assert (channel.counts().acked, channel.counts().dead) == (3, 0)


def test_last_attempt_after_a_lost_consumer_is_acknowledged_before_the_next_starts(store, run, monkeypatch):
    channel, acked = jobs(store, 3, max_attempts=2), []
    with store.channel("jobs", "work") as lost:
        assert len(lost.receive(3)) == 3
    settle = channel._settle
    monkeypatch.setattr(channel, "_settle", lambda *args: time.sleep(0.05) or settle(*args))  # a slow commit
    run(channel, lambda _: acked.append(channel.counts().acked), concurrency=2, stop=When(lambda: len(acked) == 3))
    assert acked == [0, 1, 2]  # otherwise, a crash of the next job would make a finished one a dead letter


@pytest.mark.core
@pytest.mark.embedded
def test_job_that_other_code_cancels_is_retried(store):
    channel, attempts = jobs(store, 1), []

    async def handle(delivery):
        attempts.append(delivery.attempts)
        if delivery.attempts == 1:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

    asyncio.run(channel.arun(handle, retry_delay=0, stop=When(lambda: channel.counts().acked)))
    assert attempts == [1, 2]


@pytest.mark.embedded
def test_job_that_is_cancelled_before_its_first_step_uses_no_attempt(store):
    channel, attempts = jobs(store, 1), []

    def cancel_once(loop, coroutine, **options):
        loop.set_task_factory(None)
        (task := asyncio.Task(coroutine, **options)).cancel()
        return task

    async def main():
        asyncio.get_running_loop().set_task_factory(cancel_once)
        await channel.arun(lambda each: attempts.append(each.attempts), stop=When(lambda: channel.counts().acked))

    asyncio.run(main())
    assert (attempts, channel.counts().returned) == ([1], 0)


@pytest.mark.core
@pytest.mark.embedded
def test_second_interrupt_ends_the_grace_period(store):
    channel, heard, done = jobs(store, 1), threading.Semaphore(0), threading.Event()

    def handle(_):
        for _ in range(2):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            heard.acquire()
        done.wait(10)

    before = signal.signal(signal.SIGINT, lambda *_: heard.release())
    try:
        channel.run(handle, grace=None)
    finally:
        signal.signal(signal.SIGINT, before)
    assert channel.counts().in_flight == 1
    done.set()


@pytest.mark.embedded
def test_no_job_waits_on_its_only_attempt(store):
    channel, held = jobs(store, 20, max_attempts=1), []
    channel.run(lambda _: held.append(channel.counts().delivered), stop=When(lambda: len(held) == 20))
    assert held == list(range(1, 21))


@pytest.mark.embedded
def test_job_that_was_received_ahead_is_released_while_a_slow_one_runs(store, monkeypatch):
    monkeypatch.setattr("jjq.api.consume.worker._AHEAD_S", 3600.0)
    monkeypatch.setattr("jjq.api.consume.worker._STALE_S", 0.1)
    channel, stolen = jobs(store, 3), []

    def handle(delivery):
        if delivery.record.offset == 1:
            stolen.append(store.channel("jobs", "work").receive(timeout=10))

    channel.run(handle, stop=When(lambda: stolen))
    assert [(each.record.offset, each.attempts) for each in stolen[0]] == [(2, 1)]


@pytest.mark.embedded
@pytest.mark.parametrize(("first", "expected"), [(200, [200, 400, 600]), (900, [900] * 3)])
def test_retry_delay_doubles_up_to_ten_minutes(store, monkeypatch, first, expected):
    channel, delays = jobs(store, 1, max_attempts=3), []
    requeue = channel.requeue_many
    monkeypatch.setattr(channel, "requeue_many", lambda held, delay, _: delays.append(delay) or requeue(held))
    channel.run(lambda _: 1 / 0, retry_delay=first, stop=When(lambda: len(delays) == 3))
    assert delays == expected
