"""Releasing, rejecting and late settling of deliveries on every backend."""

import asyncio

import pytest

import jjq


def seen(deliveries):
    return [(each.record.value, each.attempts) for each in deliveries]


def test_release_uses_no_attempt(store, topic):
    channel = store.channel("letters", "work", create=True, max_attempts=1)
    for _ in range(3):
        batch = channel.receive(4)
        assert seen(batch) == [(b"a", 1), (b"b", 1), (b"c", 1), (b"d", 1)]
        channel.release_many(batch)
    a, b, c, d = channel.receive(4)
    channel.ack_many([a, c])
    b.release()
    b.release()
    with pytest.raises(jjq.InvalidArgument):
        b.ack()
    d.ack()
    assert seen(channel.receive(4)) == [(b"b", 1)]
    counts = channel.counts()
    assert (counts.delivered, counts.returned, counts.acked, counts.in_flight, counts.dead) == (17, 13, 3, 1, 0)


def test_released_record_stays_ahead_of_later_records_with_its_key(store):
    store.create_topic("jobs", sync="none").push_many([b"1", b"2"], keys=[b"k", b"k"])
    channel = store.channel("jobs", "work", create=True, ordered=True)
    for _ in range(2):
        channel.release_many(channel.receive(10))
    for value in (b"1", b"2"):
        batch = channel.receive(10)
        assert seen(batch) == [(value, 1)]
        channel.ack_many(batch)


def test_release_does_not_revive_an_expired_delivery(store, topic, reopen):
    (stale,) = store.channel("letters", "work", create=True, ack_timeout=0.01, start=3).receive()
    other = reopen().channel("letters", "work", ack_timeout=60)
    other.receive(timeout=60)[0].release()
    with pytest.raises(jjq.DeliveryExpired):
        stale.release()
    assert seen(other.receive()) == [(b"d", 2)]


@pytest.mark.parametrize("max_attempts", [5, None])
def test_reject_makes_a_dead_letter_at_once(store, topic, max_attempts):
    channel = store.channel("letters", "work", create=True, max_attempts=max_attempts)
    a, b, *rest = channel.receive(4)
    b.reject("no such customer")
    (letter,) = store.create_subscriber(channel.dead_letter).poll(10)
    headers = {name.rpartition("-")[2]: value for name, value in letter.headers}
    assert (letter.value, headers["reason"], headers["attempts"]) == (b"b", b"no such customer", b"1")
    channel.ack_many([a, *rest])
    assert (channel.counts().dead, channel.counts().depth, channel.revive()) == (1, 0, 1)
    assert seen(channel.receive(4)) == [(b"b", 1)]


def test_late_touch_leaves_the_other_deliveries_to_be_acknowledged(store, topic):
    channel = store.channel("letters", "work", create=True)
    (late,) = channel.receive()
    channel.empty()
    topic.push(b"e")
    (healthy,) = channel.receive()
    for settle in (late.touch, late.ack, late.requeue, lambda: channel.ack_many([late, healthy])):
        with pytest.raises(jjq.DeliveryExpired) as raised:
            settle()
        assert [tuple(each) for each in raised.value.details["expired"]] == [(0, 0)]
    assert (channel.counts().acked, channel.counts().in_flight) == (1, 0)


def test_coroutines_receive_and_settle(store, topic):
    async def work():
        async with store.channel("letters", "work", create=True) as channel:
            a, b, c, d = await channel.areceive(10)
            assert await channel.areceive(timeout=0.01) == []
            await a.atouch()
            await a.aack()
            await b.arequeue(reason="later")
            await c.arelease()
            await d.areject()
            again = await channel.areceive(10, timeout=60)
            await channel.aack_many(again)
            return sorted(seen(again)), channel.counts()

    again, counts = asyncio.run(work())
    assert (again, counts.acked, counts.dead) == ([(b"b", 2), (b"c", 1)], 3, 1)


@pytest.mark.parametrize("closes", [False, True])
def test_cancelled_receives_use_no_attempts(store, closes):
    topic = store.create_topic("jobs", sync="none")

    async def deploy():
        old = store.channel("jobs", "work", create=True, max_attempts=1)
        tasks = [asyncio.create_task(anext(aiter(old))) for _ in range(4)]
        while not await asyncio.to_thread(old.consumers):
            pass
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        topic.push_many([b"job"] * 4)
        if closes:
            await old.aclose()
        new, taken = store.channel("jobs", "work"), []
        while len(taken) < 4 and (found := await new.areceive(4, timeout=5)):
            taken += found
        return seen(taken), new.counts().dead

    assert asyncio.run(deploy()) == ([(b"job", 1)] * 4, 0)


@pytest.mark.parametrize("method", ["reject", "requeue"])
@pytest.mark.always_on("broker")
def test_long_reason_is_shortened_and_escaped_in_the_log(store, topic, method, backend, caplog):
    caplog.set_level("INFO", "jjq")
    channel, reason = store.channel("letters", "work", create=True, max_attempts=1), "\n\x1b" + "e" * 5000
    if backend == "broker":  # another Flight client may send all of it
        channel._settle(channel.receive(), {"reject": "rejected", "requeue": "requeued"}[method], reason=reason)
    else:
        getattr(channel.receive()[0], method)(reason=reason)
    [letter] = store.create_subscriber(channel.dead_letter).poll(1)
    assert dict(letter.headers)["jjq-dead-reason"].decode() == reason[:997] + "..."
    assert [message.isprintable() for message in caplog.messages if "eee" in message] == [True]
