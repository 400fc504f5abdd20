"""How the Kafka server's event loop shares its time with the threads of the writer and of consumer groups."""

import asyncio
import threading

from jjq.server.kafka import writer
from jjq.server.kafka.groups import turns
from jjq.server.kafka.wakeups import Wakeups
from jjq.system import files
from tests.support.callers import eventually
from tests.support.kafka import WAIT_S, batch, produce_fields, until


def test_group_requests_take_turns_unless_they_stall(monkeypatch):
    async def count_running(patience_s, expected_count):
        monkeypatch.setattr(turns, "_PATIENCE_S", patience_s)
        catalog_turns = turns.CatalogTurns()
        running_requests = []
        released = asyncio.Event()

        async def request():
            async with catalog_turns.take():
                running_requests.append(1)
                await released.wait()

        requests = asyncio.gather(*(request() for _ in range(6)))
        await eventually(lambda: len(running_requests) >= expected_count)
        running_count = len(running_requests)
        released.set()
        await requests
        return running_count, catalog_turns._free_turns._value

    assert asyncio.run(count_running(WAIT_S, 2)) == (2, 2)
    assert asyncio.run(count_running(0.001, 6)) == (6, 2)


def test_held_wake_ups_run_with_their_threads_next_one():
    async def main():
        wakeups = Wakeups()
        calls = []
        wake_consumer = wakeups.waker(lambda: calls.append("consumer"))
        wake_producer = wakeups.waker(lambda: calls.append("producer"))

        def hold():
            wakeups.thread.is_holding = True
            wake_consumer()
            wakeups.thread.is_holding = False

        await asyncio.to_thread(hold)
        assert calls == []
        await asyncio.to_thread(wake_producer)
        assert calls == ["consumer", "producer"]

    asyncio.run(main())


def test_rounds_beyond_the_writers_threads_wait_for_one(broker, monkeypatch):
    monkeypatch.setattr(writer, "_MAX_THREADS", 1)
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    wires = {name: broker.wire() for name in "tuv"}
    for name, wire in wires.items():
        broker.store.create_topic(name)
        wire.produce(name, batch([b"first"]))
    shared_writer = broker.broker._servers["kafka"]._shared[0].writer
    released = threading.Event()
    sync = files.datasync
    monkeypatch.setattr(files, "datasync", lambda fd: released.wait(WAIT_S) and sync(fd))
    for name, wire in wires.items():
        wire.send("Produce", **produce_fields(name, batch([b"second"])))
    until(lambda: len(shared_writer._rounds_without_thread) == 2)
    released.set()
    assert [wire.receive().responses[0].partition_responses[0].base_offset for wire in wires.values()] == [1] * 3
