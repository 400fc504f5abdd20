"""Consumers whose broker ends, or whose event loop is blocked, while they hold records that they have not started."""

import asyncio
import threading
import time

import pytest

import jjq
from jjq.api.consume import worker
from jjq.base.clock import now_us
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support.shared import wait_until


@pytest.fixture
def served(tmp_path):
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t", sync="none").push_many([b"placed", b"shipped"], keys=["a", "a"])
        yield store


@pytest.fixture
def remote(served):
    settings = ServerSettings(store=served.path, flight_port=0)
    server = FlightServer(served, settings, Guard(settings))
    with jjq.connect(f"jjq://127.0.0.1:{server.start()}", retry_s=0) as store:
        yield store
    server.stop(30)


def attempts(deliveries):
    return [(each.record.value, each.attempts) for each in deliveries]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["closed", "died"])
@pytest.mark.parametrize("ordered", [True, False])
def test_ordered_records_are_withheld_while_a_worker_without_its_broker_may_start_them(served, remote, ordered, end):
    channel, stop, seen = remote.channel("t", "c", create=True, ordered=ordered), threading.Event(), []

    def handle(_):
        stop.set()
        ended_at = now = now_us()
        [counterpart] = [each for each in served.context.handles if getattr(each, "_consumer_id", None)]
        counterpart.close() if end == "closed" else counterpart._leave(remove=False)
        with jjq.open(served.path) as store, store.channel("t", "c", clock=lambda: now) as other:
            other.join()
            now = ended_at + int(worker._STALE_S * 1e6)
            seen.append(attempts(other.receive()))
            now = now_us() + 1_000_000
            seen.append(attempts(other.receive()))

    channel.run(handle, stop=stop)
    assert seen == ([[], [(b"placed", 2)]] if ordered else [[(b"placed", 2)], [(b"shipped", 1)]])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("timeout", [0, None])
def test_records_that_a_blocked_loop_cannot_start_go_to_another_consumer(served, remote, timeout):
    channel = remote.channel("t", "c", create=True, ack_timeout=3, ordered=True)
    other = served.channel("t", "c")

    async def main():
        task = asyncio.create_task(channel.areceive(1, timeout))
        await asyncio.sleep(0)
        wait_until(lambda: other.counts().delivered)
        other.ack_many(first := other.receive(1, 10))
        return first + await task

    assert attempts(asyncio.run(main())) == [(b"placed", 1), (b"shipped", 1)]


@pytest.mark.slow
def test_loop_that_is_blocked_in_every_iteration_still_gets_records(remote):
    channel, deadline = remote.channel("t", "c", create=True, ack_timeout=0.5), time.monotonic() + 30

    async def main():
        task = asyncio.create_task(channel.areceive())
        while not task.done() and time.monotonic() < deadline:
            await asyncio.sleep(0)
            threading.Event().wait(0.06)
        return task.result()

    assert attempts(asyncio.run(main())) == [(b"placed", 1)]
