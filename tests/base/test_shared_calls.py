"""The queues of waiting calls: their bounds, their deadlines in an outage, forks and the interpreter's exit."""

import asyncio
import math
import os
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest

import jjq
from jjq.base import shared_calls
from jjq.base.backoff import retry_limit
from jjq.base.shared_calls import CallKind, SharedCalls
from tests.support.callers import WAIT_S, eventually, queued_count, together


class Server:
    """Answers each call with its argument, or with `error`, once the test lets its request through."""

    def __init__(self, *, is_read=False):
        self.requests = []
        self.deadlines = []
        self.error = None
        self.permits = threading.Semaphore(0)
        self.kind = CallKind(lambda argument: self._answer([argument])[0], self._send_together, 100, is_read)

    def _answer(self, arguments):
        self.deadlines.append(retry_limit.unsent_deadline())
        self.requests.append(arguments)
        assert self.permits.acquire(timeout=WAIT_S)
        if self.error:
            raise self.error
        return arguments

    def _send_together(self, calls):
        self._answer([call.argument for call in calls])
        for call in calls:
            call.outcome = call.argument

    async def begin(self, calls, argument, key="key"):
        task = asyncio.create_task(calls.acall(self.kind, key, argument))
        await asyncio.sleep(0)
        await eventually(lambda: self.requests)
        return task


def test_many_queues_share_a_bounded_number_of_threads_and_leave_nothing():
    calls = SharedCalls()
    server = Server()

    async def main():
        results = asyncio.gather(*(calls.acall(server.kind, number, number) for number in range(300)))
        await eventually(lambda: len(server.requests) >= shared_calls.MAX_SENDERS)
        assert queued_count(calls) == 300 - shared_calls.MAX_SENDERS
        server.permits.release(300)
        assert await results == list(range(300))
        await eventually(lambda: not calls._senders)

    asyncio.run(main())
    assert calls._queues == {}


@pytest.mark.parametrize(("is_read", "sent_count"), [(True, 0), (False, 5)])
def test_cancelled_calls_do_not_accumulate(monkeypatch, is_read, sent_count):
    monkeypatch.setattr(shared_calls, "MAX_BACKLOG", 5)
    calls = SharedCalls()
    server = Server(is_read=is_read)

    async def main():
        await server.begin(calls, "first")
        for number in range(20):
            task = await server.begin(calls, number)
            task.cancel()
            await asyncio.wait([task])
        last_call = await server.begin(calls, "last")
        server.permits.release(2)
        await last_call

    asyncio.run(main())
    assert server.requests == [["first"], [*range(sent_count), "last"]]


def test_each_call_waits_for_its_own_retry_time_in_an_outage(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, sleep=lambda _: None)
    monkeypatch.setattr(shared_calls, "time", clock)
    calls = SharedCalls(SimpleNamespace(retry_s=10, is_outage=lambda _: False))
    server = Server()
    server.error = jjq.BrokerUnavailable("down")

    async def main():
        tasks = []
        for clock.now in (0, 0.5, 4, 8):
            tasks.append(await server.begin(calls, clock.now))
        for clock.now, request_count in ((10, 2), (14, 3)):
            server.permits.release()
            await eventually(lambda count=request_count: len(server.requests) == count)
        server.error = None
        server.permits.release()
        return await asyncio.gather(*tasks, return_exceptions=True)

    assert list(map(type, asyncio.run(main()))) == [jjq.BrokerUnavailable] * 3 + [int]
    assert server.requests == [[0], [4, 8], [8]]
    assert server.deadlines == [math.inf, 14, 18]


def test_calls_that_wait_for_a_sender_have_the_same_deadline_as_the_others(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now, sleep=lambda _: None)
    monkeypatch.setattr(shared_calls, "time", clock)
    monkeypatch.setattr(shared_calls, "MAX_SENDERS", 1)
    calls = SharedCalls(SimpleNamespace(retry_s=10, is_outage=lambda _: False))
    server = Server()
    server.error = jjq.BrokerUnavailable("down")

    async def main():
        tasks = []
        for clock.now in (0, 0.25, 0.5, 4):
            tasks.append(await server.begin(calls, clock.now, key=clock.now))
        clock.now = 10
        server.permits.release(4)
        return await asyncio.gather(*tasks, return_exceptions=True)

    assert list(map(type, asyncio.run(main()))) == [jjq.BrokerUnavailable] * 4
    assert server.requests == [[0], [4]]
    assert server.deadlines == [math.inf, 14]


def test_remote_callers_that_a_busy_event_loop_answers_share_their_next_request(monkeypatch):
    monkeypatch.setattr(shared_calls, "_STALLED_LOOP_S", WAIT_S)
    calls = SharedCalls()
    server = Server()
    server.permits.release(100)
    kind = server.kind._replace(has_remote_callers=True)

    async def call_twice(number):
        await calls.acall(kind, "key", number)
        time.sleep(0.005)
        await calls.acall(kind, "key", number)

    together(*map(call_twice, range(8)))
    assert server.requests == [list(range(8))] * 2


def test_forked_child_leaves_the_waiting_calls_to_its_parent():
    calls = SharedCalls()
    server = Server()

    async def begin_calls():
        await server.begin(calls, "in flight")
        await server.begin(calls, "waiting")

    asyncio.run(begin_calls())
    pid = os.fork()
    if not pid:
        try:
            server.permits = threading.Semaphore(5)
            asyncio.run(asyncio.wait_for(calls.acall(server.kind, "key", "child"), WAIT_S))
        finally:
            os._exit(server.requests != [["in flight"], ["child"]])
    server.permits.release(2)
    asyncio.run(eventually(lambda: not calls._senders))
    assert os.waitpid(pid, 0)[1] == 0
    assert server.requests == [["in flight"], ["waiting"]]


EXITING = """
import asyncio, threading, time
from jjq.base.shared_calls import CallKind, SharedCalls

def send_together(batch):
    time.sleep(0.01)
    for call in batch:
        call.outcome = None

calls = SharedCalls()
kind = CallKind(time.sleep, send_together, 2)

def call_forever():
    while True:
        calls.call(kind, "key", 0.01)

def call_after_exit():
    threading.main_thread().join()
    print(calls.call(kind, "key", 0))

async def main():
    first_call = asyncio.create_task(calls.acall(kind, "key", 0.1))
    await asyncio.sleep(0)
    for _ in range(10):
        threading.Thread(target=call_forever, daemon=True).start()
    await first_call

threading.Thread(target=call_after_exit).start()
asyncio.run(main())
"""


@pytest.mark.slow
def test_busy_daemon_threads_do_not_prevent_the_exit():
    result = subprocess.run([sys.executable, "-c", EXITING], capture_output=True, text=True, timeout=WAIT_S)
    assert (result.returncode, result.stdout, result.stderr) == (0, "None\n", "")


CANCELLED_AT_EXIT = """
import asyncio, threading, time
from jjq.base import shared_calls

def send(argument):
    is_sending.set()
    while not shared_calls._is_exiting():
        time.sleep(0.001)
    time.sleep(0.1)  # enough for an exit that does not wait
    print(argument, flush=True)

is_sending = threading.Event()
shared_calls.MAX_DIRECT_CALLS = 0
calls = shared_calls.SharedCalls()
kind = shared_calls.CallKind(send, lambda batch: None)
threading.Thread(target=calls.call, args=(kind, "key", "daemon"), daemon=True).start()
is_sending.wait()

async def main():
    asyncio.create_task(calls.acall(kind, "key", "cancelled"))
    await asyncio.sleep(0)

asyncio.run(main())
"""


@pytest.mark.slow
def test_cancelled_write_is_sent_at_exit_although_its_sender_is_a_daemon():
    result = subprocess.run([sys.executable, "-c", CANCELLED_AT_EXIT], capture_output=True, text=True, timeout=WAIT_S)
    assert (result.returncode, result.stdout, result.stderr) == (0, "daemon\ncancelled\n", "")
