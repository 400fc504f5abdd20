"""Awaiting a producer's futures."""

import asyncio
import threading

import pytest

import jjq
from jjq.api.produce import accumulator
from jjq.api.produce import producer as producer_module


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        opened.create_topic("t", sync="none")
        yield opened


@pytest.fixture
def disk(store, monkeypatch):
    """An event that every write waits for. The timeout ends a test whose event loop is blocked."""
    ready, write = threading.Event(), accumulator.PendingBatch.write

    def stalled(batch):
        if not ready.wait(20):
            ready.set()
            raise AssertionError("the event loop was blocked")
        write(batch)

    monkeypatch.setattr(accumulator.PendingBatch, "write", stalled)
    yield ready
    ready.set()


def values(store):
    return store.topic("t").read().read_all()["value"].to_pylist()


def test_await_returns_the_position(store):
    async def main():
        async with store.producer() as producer:
            future = producer.push("t", b"a")
            positions = [await future, await future, await producer.push("t", b"b")]
            producer.push("t", b"c")
        return [each.offset for each in positions]

    assert asyncio.run(main()) == [0, 0, 1]
    assert values(store) == [b"a", b"b", b"c"]


def test_await_raises_the_error_of_the_push(store, disk):
    async def main():
        future = store.producer().push("t", b"a")
        store.delete_topic("t")
        disk.set()
        await future

    with pytest.raises(jjq.TopicDeleted):
        asyncio.run(main())


def test_tasks_wait_for_a_full_window_without_blocking_the_loop(store, disk, monkeypatch):
    monkeypatch.setattr(producer_module, "_OVERFLOW_BYTES", 1)  # awaited records do not count
    producer = store.producer(window=3, linger_ms=60_000)

    async def send(i):
        return (await producer.push("t", b"%d" % i)).offset

    async def main():
        tasks = [asyncio.create_task(send(i)) for i in range(200)]
        await asyncio.sleep(0)
        assert not any(each.done() for each in tasks)
        disk.set()
        await asyncio.to_thread(producer.flush)
        return await asyncio.gather(*tasks)

    assert asyncio.run(main()) == list(range(200))
    assert values(store) == [b"%d" % i for i in range(200)]


def test_gathering_more_than_the_window_neither_blocks_nor_lingers(store, disk):
    producer = store.producer(window=1, linger_ms=60_000)

    async def main():
        futures = [producer.push("t", b"%d" % i) for i in range(500)]
        disk.set()
        await asyncio.wait_for(futures[0], 20)
        await asyncio.to_thread(producer.flush)
        return [each.offset for each in await asyncio.gather(*futures)]

    assert asyncio.run(main()) == list(range(500))


def test_pushes_that_are_never_awaited_stay_bounded(store, disk, monkeypatch):
    monkeypatch.setattr(producer_module, "_OVERFLOW_BYTES", 10_000)
    producer, futures = store.producer(window=2), []

    async def main():
        for _ in range(20):
            futures.append(producer.push("t", bytes(5_000)))  # noqa: PERF401 - another thread reads the list

    thread = threading.Thread(target=asyncio.run, args=(main(),))
    thread.start()
    while not producer._window_waiters and thread.is_alive():
        thread.join(0.01)
    assert len(futures) == 4
    disk.set()
    thread.join()
    producer.close()
    assert [each.result().offset for each in futures] == list(range(20))


def test_a_cancelled_wait_affects_neither_its_record_nor_other_waiters(store, disk, caplog):
    producer = store.producer(linger_ms=60_000)

    async def main():
        first, second = (asyncio.ensure_future(producer.push("t", each)) for each in (b"a", b"b"))
        await asyncio.sleep(0)
        first.cancel()
        disk.set()
        await asyncio.to_thread(producer.flush)
        assert (await second).offset == 1
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(producer.push("t", b"c"), 0.01)

    asyncio.run(main())
    producer.close()  # completes a future whose loop is closed
    assert values(store) == [b"a", b"b", b"c"]
    assert not caplog.records


def test_a_pubsub_handler_that_returns_a_future_does_not_wait_for_it(store, disk):
    producer = store.producer()

    async def main():
        with store.pubsub(ignore_subscribe_messages=True) as subscription:
            subscription.subscribe("last", first=lambda message: producer.push("t", message["data"]))
            store.publish("first", b"a")
            messages = aiter(subscription)
            waiting = asyncio.ensure_future(anext(messages))
            while not producer._pending_count:
                await asyncio.sleep(0.001)
            store.publish("last", b"b")
            assert (await waiting)["data"] == b"b"
            assert (producer.acknowledged, producer.failed) == (0, 0)

    asyncio.run(main())
