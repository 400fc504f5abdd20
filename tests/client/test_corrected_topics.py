"""Clients that lose their broker across a correction."""

import contextlib

import pytest
from pyarrow import flight

import jjq
from jjq.client.log import _PutStream
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.cold import values
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def broker(location, port):
    server = Broker(load({"store": location, "http": False, "flight_port": port, "maintenance": False}, {}))
    try:
        yield server.start().flight
    finally:
        server.stop()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["directory", "shared"])
def test_resent_pushes_are_stored_once_and_consumers_reconnect(tmp_path, request, monkeypatch, kind):
    location = request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store"
    port, send, faults = free_port(), _PutStream.send, []
    with jjq.open(location, maintenance=False) as store, contextlib.ExitStack() as running:
        store.create_topic("t", partitions=2).push_many([b"old", b"older"], partition=0)

        def send_or_fail(*arguments):
            if not faults:
                return send(*arguments)
            if faults.pop() == "reply":
                send(*arguments)
            running.close()
            store.delete_rows("t", f"_partition = 0 AND _offset = {store.topic('t').offsets()[0].start}")
            running.enter_context(broker(location, port))
            raise flight.FlightUnavailableError("the connection was lost")

        monkeypatch.setattr(_PutStream, "send", send_or_fail)
        with jjq.connect(running.enter_context(broker(location, port))) as client:
            topic, subscriber = client.topic("t"), client.create_subscriber("t", "s", start="latest")
            channel = client.channel("t", "c", create=True, start="latest")
            assert subscriber.poll(9) == channel.receive(9) == []
            sent = [b"%d" % n for n in range(8)]
            for lost, some in [("reply", sent[:4]), ("request", sent[4:])]:
                faults.append(lost)
                assert len(topic.push_many(some, keys=some).ranges) == 2
            store.erase_replaced("t")
            assert sorted(values(store.topic("t"))) == sent
            assert sorted(record.value for record in subscriber.poll(9)) == sent
            assert sorted(delivery.record.value for delivery in channel.receive(9)) == sent
