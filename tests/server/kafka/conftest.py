"""Brokers with a Kafka port. Each test ends by checking the store, and that the broker logged no error."""

import contextlib
import functools
import logging
import socket

import pytest

from tests.support.kafka import Wire, kafka_serving, until
from tests.support.stores import assert_intact


class SelfClosingSocket(socket.socket):
    def __del__(self):
        self.close()


class RoutedWire(Wire):
    """Sends each request to its group's coordinator, or else to the leader of partition 0 of the topic `t`."""

    def __init__(self, connectors):
        self._wires = {wire.socket.getpeername()[1]: wire for wire in (connect() for connect in connectors)}
        self._current = next(iter(self._wires.values()))

    def send(self, api, version=None, /, **fields):
        if "group_id" in fields:
            self._current = self._wires[self._current.call("FindCoordinator", key=fields["group_id"]).port]
        else:
            # The other broker is asked, because the request refreshes the topic's cached handle.
            other = next(wire for wire in self._wires.values() if wire is not self._current)
            found = other.call("Metadata", topics=[{"name": "t"}])
            if partitions := found.topics[0].partitions:
                ports = {broker.node_id: broker.port for broker in found.brokers}
                self._current = self._wires[ports[partitions[0].leader_id]]
        self._current.send(api, version, **fields)

    def receive(self):
        return self._current.receive()


@pytest.fixture(autouse=True)
def _close_kafka_python_sockets(monkeypatch):
    """kafka-python can leak a socket when a connection is refused or a client closes. The warning fails a later test."""
    monkeypatch.setattr("kafka.net.inet.KafkaNetSocket.socket", SelfClosingSocket)


@pytest.fixture
def serve(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.groups.group.INITIAL_DELAY_S", 0)
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 0)
    monkeypatch.setattr("jjq.server.kafka.transactions.retries.WAIT_S", 0)
    with contextlib.ExitStack() as opened:

        def start(location=tmp_path / "store", **settings):
            opened.callback(assert_intact, location)
            return opened.enter_context(kafka_serving(location, **settings))

        yield start
    records = caplog.get_records("call") + caplog.records
    assert [
        each for each in records if each.levelno >= logging.ERROR and each.name.startswith(("jjq", "asyncio"))
    ] == []


@pytest.fixture
def broker(serve):
    return serve()


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, tmp_path):
    return tmp_path / "store" if request.param == "directory" else request.getfixturevalue("shared").url


@pytest.fixture
def each_broker(location, serve):
    """A broker on each kind of store."""
    return serve(location)


@pytest.fixture
def two_brokers(shared, serve, monkeypatch):
    """One of two brokers on a shared store. Its `wire` is connected to both."""
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    first, second = (serve(shared.url, auto_create=False) for _ in range(2))
    for wire in (first.wire(), second.wire()):
        until(lambda wire=wire: len(wire.call("Metadata", topics=[]).brokers) == 2)
    first.wire = functools.partial(RoutedWire, [first.wire, second.wire])
    return first


@pytest.fixture(params=["directory", pytest.param("two brokers", marks=pytest.mark.slow)])
def cluster(request):
    if request.param == "directory":
        return request.getfixturevalue("serve")(auto_create=False)
    return request.getfixturevalue("two_brokers")
