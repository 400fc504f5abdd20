"""Runs concurrent callers in a known order of events."""

import asyncio
import threading
from unittest import mock

from jjq.base import shared_calls

WAIT_S = 60


def together(*coroutines):
    """Lets all calls queue before the first is sent. Returns their results or errors."""
    all_queued = threading.Event()
    run_sender = shared_calls.SharedCalls._run_sender

    def run_when_queued(*arguments):
        all_queued.wait(WAIT_S)
        run_sender(*arguments)

    async def main():
        outcomes = asyncio.gather(*coroutines, return_exceptions=True)
        await asyncio.sleep(0)
        all_queued.set()
        return await outcomes

    with mock.patch.object(shared_calls.SharedCalls, "_run_sender", run_when_queued):
        return asyncio.run(main())


def count_calls(target, name):
    """Returns a context manager whose mock counts the calls of a method."""
    return mock.patch.object(target, name, wraps=getattr(target, name))


def queued_count(calls):
    with calls._mutex:
        return sum(len(queue.calls) for queue in calls._queues.values())


def pending_count(calls):
    """Counts the writes that are waiting or in flight."""
    with calls._mutex:
        return len(calls._list_writes_locked(None))


async def eventually(condition):
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.002)


class HeldReplies:
    """Replaces a method with one that does its work, and then waits for `release` before it returns."""

    def __init__(self, monkeypatch, target, name):
        self.count = 0
        released = threading.Event()
        self.release = released.set
        method = getattr(target, name)

        def hold(*arguments, **options):
            result = method(*arguments, **options)
            self.count += 1
            assert released.wait(WAIT_S)
            return result

        monkeypatch.setattr(target, name, hold)
