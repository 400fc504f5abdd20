"""Ready consumers share a thread, and none can hold up the others."""

import threading

from jjq.engine.consume.channel_reader import ChannelReader
from jjq.engine.consume.open_channels import OpenChannels
from jjq.server.nsq import dispatcher
from tests.support.nsq import pub, until


def subscribed(broker, count):
    """A producer, and consumers of different channels that have each received and finished one message."""
    producer, consumers = broker.connect(), [broker.connect().subscribe("t", f"c{n}", 10) for n in range(count)]
    assert producer.call(pub("t", b"first")) == b"OK"
    for consumer in consumers:
        consumer.send(b"FIN %s\n" % consumer.message().id)
        consumer.assert_idle()
    return producer, consumers


def test_ready_consumers_are_served_together_and_fail_alone(broker, monkeypatch):
    producer, consumers = subscribed(broker, 6)
    run, submit, sizes, submitted = OpenChannels.run_together, dispatcher.Dispatcher.submit, [], []

    def run_once_all_are_ready(channels, calls):
        until(lambda: len(submitted) >= len(consumers))
        sizes.append(len(calls))
        return run(channels, calls)

    monkeypatch.setattr(dispatcher, "_PATIENCE_S", 60)
    monkeypatch.setattr(dispatcher.Dispatcher, "submit", lambda self, call: submitted.append(1) or submit(self, call))
    monkeypatch.setattr(OpenChannels, "run_together", run_once_all_are_ready)
    broker.store.delete_channel("t", "c0")
    assert producer.call(pub("t", b"second")) == b"OK"
    assert consumers[0].fatal() == "E_SUB_FAILED"
    assert [consumer.message().body for consumer in consumers[1:]] == [b"second"] * 5
    assert max(sizes) >= 3


def test_a_consumer_that_waits_for_storage_holds_up_no_other(broker, monkeypatch):
    producer, (slow, fast) = subscribed(broker, 2)
    assert producer.call(pub("t", b"second")) == b"OK"
    message, measure, reading, released = slow.message(), ChannelReader.measure, threading.Event(), threading.Event()

    def measure_slowly(*arguments):
        reading.set()
        released.wait()
        return measure(*arguments)

    monkeypatch.setattr(dispatcher, "_PATIENCE_S", 3600)
    monkeypatch.setattr(ChannelReader, "measure", measure_slowly)
    try:
        slow.send(b"REQ %s 50\n" % message.id)
        until(reading.is_set)
        assert producer.call(pub("t", b"third")) == b"OK"
        assert [fast.message().body for _ in range(2)] == [b"second", b"third"]
    finally:
        released.set()
    assert [slow.message().body for _ in range(2)] == [b"second", b"third"]
