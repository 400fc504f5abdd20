"""Brokers with a Kafka port. Each test ends by checking the store, and that the broker logged no error."""

import contextlib
import logging
import socket

import pytest

from tests.support.kafka import kafka_serving
from tests.support.stores import assert_intact


class SelfClosingSocket(socket.socket):
    def __del__(self):
        self.close()


@pytest.fixture(autouse=True)
def _close_kafka_python_sockets(monkeypatch):
    """kafka-python can leak a socket when a connection is refused or a client closes. The warning fails a later test."""
    monkeypatch.setattr("kafka.net.inet.KafkaNetSocket.socket", SelfClosingSocket)


@pytest.fixture
def serve(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.group.INITIAL_DELAY_S", 0)
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_HOLD_S", 0)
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
