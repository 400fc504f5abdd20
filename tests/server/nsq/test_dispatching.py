"""Ready consumers take turns, and none can hold up the others."""

import fcntl
import threading

import pytest

from jjq.engine.channels.open_channels import open_channels
from jjq.engine.channels.reader import ChannelReader
from jjq.server.nsq.session import NsqSession
from tests.support.nsq import RESPONSE, mpub, pub, until


def subscribed(broker, count):
    """A producer, and consumers of different channels that have each received and finished one message."""
    producer, consumers = broker.connect(), [broker.connect().subscribe("t", f"c{n}", 10) for n in range(count)]
    assert producer.call(pub("t", b"first")) == b"OK"
    for consumer in consumers:
        consumer.send(b"FIN %s\n" % consumer.message().id)
        consumer.assert_idle()
    return producer, consumers


def test_ready_consumers_fail_alone(broker):
    producer, consumers = subscribed(broker, 6)
    broker.store.delete_channel("t", "c0")
    assert producer.call(pub("t", b"second")) == b"OK"
    assert consumers[0].fatal() == "E_SUB_FAILED"
    assert [consumer.message().body for consumer in consumers[1:]] == [b"second"] * 5


@pytest.mark.slow
def test_a_consumer_that_waits_for_storage_holds_up_no_other(broker, monkeypatch):
    producer, (slow, fast) = subscribed(broker, 2)
    assert producer.call(pub("t", b"second")) == b"OK"
    message, measure, reading, released = slow.message(), ChannelReader.measure, threading.Event(), threading.Event()

    def measure_slowly(*arguments):
        reading.set()
        released.wait()
        return measure(*arguments)

    monkeypatch.setattr(ChannelReader, "measure", measure_slowly)
    try:
        slow.send(b"REQ %s 50\n" % message.id)
        until(reading.is_set)
        assert producer.call(pub("t", b"third")) == b"OK"
        assert [fast.message().body for _ in range(2)] == [b"second", b"third"]
    finally:
        released.set()
    assert [slow.message().body for _ in range(2)] == [b"second", b"third"]


@pytest.mark.slow
def test_a_deferred_fin_delays_no_message_and_survives_a_disconnection(broker, monkeypatch):
    producer, [consumer] = subscribed(broker, 1)
    monkeypatch.setattr("jjq.engine.channels.owner.ACK_DELAY_S", 3600)
    for number in range(20):
        assert producer.call(pub("t", b"%d" % number)) == b"OK"
        message = consumer.message()
        assert message.body == b"%d" % number
        consumer.send(b"FIN %s\n" % message.id)
    consumer.close()
    channel = broker.store.channel("t", "c0")
    until(lambda: not channel.consumers())
    assert (channel.counts().acked, channel.counts().returned) == (21, 0)


@pytest.mark.slow
def test_small_unsynced_pushes_need_no_thread_and_never_block_the_loop(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    locked, _ = (broker.store.create_topic(name, sync="none", max_record_bytes=1024) for name in ("locked", "t"))
    waiting, client, step, threaded = broker.connect(), broker.connect(), NsqSession.step, []
    assert waiting.call(pub("locked", b"a")) == client.call(pub("t", b"a")) == b"OK"
    monkeypatch.setattr(NsqSession, "step", lambda *given: threaded.append(given[1]) or step(*given))
    with (broker.store.path / f"topics/{locked.id}/0/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        waiting.send(pub("locked", b"b"))
        until(lambda: threaded)
        assert client.call(pub("t", b"PUB t\n")) == b"OK"
    assert (waiting.frame(RESPONSE), threaded) == (b"OK", [pub("locked", b"b")])
    assert client.call(pub("t", b"b") + pub("t", b"cd")[:-1]) == client.call(b"d") == b"OK"
    assert client.fatal(pub("t", bytes(2000)) + pub("t", b"after")) == "E_BAD_MESSAGE"
    assert (broker.values("locked"), broker.values("t")) == ([b"a", b"b"], [b"a", b"PUB t\n", b"b", b"cd"])
    broker.store.delete_topic("t")
    assert (waiting.call(pub("t", b"new")), broker.values("t")) == (b"OK", [b"new"])


def until_queued(broker, count):
    owners = open_channels(broker.broker._store.context.catalog.driver).owners
    until(lambda: sum(len(owner._dispatch_state.queue) for owner in owners.values()) == count)


@pytest.mark.slow
def test_ready_consumers_of_a_channel_take_turns(broker):
    producer, consumers = broker.connect(), []
    for count in range(1, 5):
        consumers.append(broker.connect().subscribe("t", "c", 100))
        until_queued(broker, count)
    for number, consumer in enumerate(consumers * 3):
        until_queued(broker, 4)
        assert producer.call(pub("t", b"%d" % number)) == b"OK"
        assert consumer.message().body == b"%d" % number
    until_queued(broker, 4)
    assert producer.call(mpub("t", [b"%d" % number for number in range(8)])) == b"OK"
    assert [int(consumer.message().body) for consumer in consumers for _ in range(2)] == list(range(8))
