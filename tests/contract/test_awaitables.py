"""Awaitable polling, committing and publishing on every backend."""

import asyncio
import threading

import pytest

import jjq


def values(records):
    return [each.value for each in records]


def test_coroutine_polls_and_commits(reopen, topic):
    async def main():
        async with reopen() as store, store.create_subscriber("letters", "reader") as subscriber:
            polls = [await subscriber.apoll(max_bytes=1), await subscriber.apoll(2, timeout=60)]
            await subscriber.acommit()
            polls += [await subscriber.apoll(), await subscriber.apoll(), await subscriber.apoll(timeout=0.01)]
        with pytest.raises(jjq.StoreClosed):
            store.topics()
        return polls

    assert list(map(values, asyncio.run(main()))) == [[b"a"], [b"b", b"c"], [b"d"], [], []]
    assert reopen().subscriber("reader").positions() == {0: 3}


def test_awaited_poll_covers_every_partition(store):
    topic = store.create_topic("wide", partitions=4, sync="none")
    for partition in range(4):
        topic.push_many([b"x"] * 5, partition=partition)
    records = asyncio.run(store.create_subscriber("wide").apoll(timeout=60))
    assert sorted((each.partition, each.offset) for each in records) == [(p, n) for p in range(4) for n in range(5)]


@pytest.mark.parametrize("steps", range(1, 4))
def test_cancelled_poll_neither_loses_nor_commits_records(store, topic, steps):
    subscriber = store.create_subscriber("letters")

    async def main():
        taken = await subscriber.apoll(1)
        task = asyncio.create_task(subscriber.apoll(1, timeout=None))
        for _ in range(steps):
            await asyncio.sleep(0)
        taken += [] if task.cancel() else task.result()
        await asyncio.wait([task])
        await subscriber.acommit()
        assert subscriber.positions() == {0: len(taken)}
        while len(taken) < 4:
            taken += await subscriber.apoll(timeout=None)
        return taken

    assert values(asyncio.run(main())) == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["subscriber", "channel"])
def test_handle_that_is_busy_in_a_thread_does_not_block_the_loop(store, topic, kind):
    handle = store.create_subscriber("letters") if kind == "subscriber" else store.channel("letters", "w", create=True)
    held, ticked, in_time = threading.Event(), threading.Event(), []

    def slow_call():
        with handle._mutex:
            held.set()
            in_time.append(ticked.wait(5))

    async def main():
        items = aiter(handle)
        await anext(items)
        threading.Thread(target=slow_call).start()
        held.wait()
        asyncio.get_running_loop().call_later(0.05, ticked.set)
        await anext(items)
        await asyncio.to_thread(ticked.wait)

    asyncio.run(main())
    assert in_time != [False]


def test_coroutine_pushes(store, topic):
    async def main():
        return await topic.apush(b"e", key=b"k"), await topic.apush_many([b"f", b"g"], keys=[b"l", b"m"])

    assert asyncio.run(main())[0].offset == 4
    assert [each.key for each in store.create_subscriber("letters", start=4).poll()] == [b"k", b"l", b"m"]


def test_coroutine_publishes(store):
    async def main():
        async with store.pubsub(ignore_subscribe_messages=True) as subscription:
            subscription.subscribe("news")
            return await store.apublish("news", "hello"), (await anext(aiter(subscription)))["data"]

    assert asyncio.run(main()) == (1, b"hello")


def test_producer_defers_a_record(store):
    async def main():
        async with store.producer() as producer:
            producer.push("jobs", b"later", delay=3600, headers={"trace": b"1"})
            producer.push("jobs", b"now")
            with pytest.raises(jjq.InvalidArgument, match="delay"):
                producer.push("jobs", b"never", delay=-1)
            await producer.aflush()

    asyncio.run(main())
    channel = store.channel("jobs", "work", create=True)
    assert values(each.record for each in channel.receive(10)) == [b"now"]
    assert channel.counts().deferred == 1
    assert [name for name, _ in store.create_subscriber("jobs").peek().headers] == ["trace", "jjq-not-before"]


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.parametrize("is_first", [True, False])
def test_empty_poll_after_a_cancelled_wait_has_seen_every_push(store, is_awaited, is_first):
    topic = store.create_topic("t", sync="none")
    subscriber = store.create_subscriber("t")

    async def poll():
        return values(await subscriber.apoll() if is_awaited else subscriber.poll())

    async def main():
        for number in range(1 if is_first else 8):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(subscriber.apoll(timeout=None), 0.01)
            if number % 2:
                assert await poll() == []
            topic.push(b"%d" % number)
            assert await poll() == [b"%d" % number]

    asyncio.run(main())
