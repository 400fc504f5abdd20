"""A client that leaves while it waits for a job uses none of the job's attempts."""

import socket
import subprocess
import sys

import pytest

from jjq.engine.channels.open_channels import open_channels
from tests.support.nsq import nsq_serving, port_of, until
from tests.support.ports import free_port

WORKER = """import jjq, sys, threading
threading.Thread(target=jjq.connect(sys.argv[1]).channel("t", "c").receive, args=(1, 60)).start()
threading.Event().wait()"""


@pytest.fixture
def broker(tmp_path):
    port = free_port()
    with nsq_serving(tmp_path / "store", flight=True, flight_port=port) as served:
        served.flight = f"jjq://127.0.0.1:{port}"
        served.store.create_topic("t", sync="none")
        served.store.channel("t", "c", create=True, max_attempts=1)
        yield served


def waiting(broker):
    owners = open_channels(broker.broker._store.context.catalog.driver).owners
    return sum(len(owner._dispatch_state.queue) for owner in owners.values())


def next_delivery(broker):
    [delivery] = broker.store.channel("t", "c").receive(1, 30)
    return delivery.record.value, delivery.attempts


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("protocol", ["http", "nsq"])
def test_a_closed_connection_leaves_the_queue(broker, protocol):
    port, request = broker.port, b"  V2SUB t c\nRDY 1\n"
    if protocol == "http":
        port = port_of(str(broker.http.base_url).rstrip("/"))
        request = b"POST /api/topics/t/channels/c/receive?timeout=30 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(request)
        until(lambda: waiting(broker))
    until(lambda: not waiting(broker))
    broker.store.topic("t").push(b"a")
    assert next_delivery(broker) == (b"a", 1)


@pytest.mark.slow
def test_a_job_dispatched_to_a_killed_flight_client_is_released(broker):
    with subprocess.Popen([sys.executable, "-c", WORKER, broker.flight]) as worker:
        try:
            until(lambda: waiting(broker))
        finally:
            worker.kill()
    broker.store.topic("t").push(b"a")
    channel = broker.store.channel("t", "c")
    until(lambda: channel.counts().returned or not waiting(broker))
    assert next_delivery(broker) == (b"a", 1)
