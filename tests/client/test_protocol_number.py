"""Clients and brokers work together only if their protocols have the same number."""

import contextlib
import functools
import json

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.server.flight.actions import ACTIONS
from tests.support.cluster import Node, running_cluster
from tests.support.flight import RunningServer, code_of, failure

LATER = wire.PROTOCOL + 1
LATER_RELEASE = f"import jjq.wire\njjq.wire.PROTOCOL = {LATER}"
VALUES = pa.schema({"value": pa.binary()})


class LaterBroker(flight.FlightServerBase):
    """Answers `hello` as a later release would."""

    def __init__(self):
        super().__init__("grpc://127.0.0.1:0")
        self.actions = []

    def do_action(self, context, action):
        self.actions.append(action.type)
        return [json.dumps({"protocol": LATER, "version": "9.0.0"}).encode()]


@pytest.fixture
def server(tmp_path):
    with contextlib.closing(RunningServer(tmp_path / "store")) as running:
        yield running


def test_client_refuses_a_later_broker_after_one_request():
    with LaterBroker() as later:
        with pytest.raises(jjq.ProtocolMismatch) as caught:
            jjq.connect(f"jjq://127.0.0.1:{later.port}")
        assert later.actions == ["hello"]
    assert caught.value.details == {"client_protocol": wire.PROTOCOL, "broker_protocol": LATER}
    assert not caught.value.retryable
    for fact in (jjq.__version__, "upgrade the client to jjq 9.0.0", str(later.port)):
        assert fact in str(caught.value)


def test_client_with_several_urls_chooses_a_broker_of_its_protocol(server):
    with LaterBroker() as later:
        for _ in range(8):  # the order is random
            with jjq.connect(f"jjq://127.0.0.1:{later.port},127.0.0.1:{server.port}") as client:
                assert client.id == server.store.id


def test_other_release_with_the_same_number_is_accepted(server, monkeypatch):
    other_release = {"version": "9.0.0"}
    hello = ACTIONS["hello"]
    pack_error = wire.pack_error
    monkeypatch.setitem(ACTIONS, "hello", lambda call: hello(call) | other_release)
    monkeypatch.setattr(wire, "pack_error", lambda *arguments: pack_error(*arguments) | other_release)
    with jjq.connect(f"jjq://127.0.0.1:{server.port}") as client:
        assert client.create_topic("t").push(b"a").offset == 0
        with pytest.raises(jjq.TopicExists):
            client.create_topic("t")


@pytest.mark.parametrize("number", [{}, {"protocol": 1}, {"protocol": LATER}], ids=["missing", "earlier", "later"])
def test_broker_refuses_a_session_of_another_protocol_before_it_writes(server, number):
    topic = server.store.create_topic("t")
    session = {"session": "a session", "producer": b"abcdef"}
    upload = {"topic_id": topic.id, "session": "a session"}

    def put(command):
        descriptor = flight.FlightDescriptor.for_command(wire.encode(command | number))
        writer, _ = server.client.do_put(descriptor, VALUES)
        writer.close()

    errors = [failure(lambda: server.act("create_topic", {"args": {"name": "u"} | number, "session": "a session"}))]
    commands = [{"append": topic.id} | session, {"rows": True} | session, {"stage": upload}, {"object": upload}]
    errors += [failure(functools.partial(put, command)) for command in commands]
    assert [code_of(error) for error in errors] == ["protocol_mismatch"] * 5
    assert [each.name for each in server.store.topics()] == ["t"]
    assert server.front.session_count == 0


def test_broker_refuses_reads_of_another_protocol(server):
    server.store.create_topic("t").push(b"a")
    info = server.client.get_flight_info(flight.FlightDescriptor.for_path("t"))
    ticket = wire.encode(wire.decode(info.endpoints[0].ticket.ticket) | {"protocol": LATER})
    command = flight.FlightDescriptor.for_command(wire.encode({"topic": "t", "protocol": LATER}))
    errors = [
        failure(lambda: server.client.do_get(flight.Ticket(ticket)).read_all()),
        failure(lambda: server.client.get_flight_info(command)),
        failure(lambda: server.act("topics", {"protocol": LATER})),
    ]
    assert [code_of(error) for error in errors] == ["protocol_mismatch"] * 3


@pytest.mark.exhaustive
def test_client_of_a_cluster_leaves_a_replaced_broker_and_fails_when_none_remains(database, bucket, tmp_path):
    with (
        running_cluster(database, bucket, tmp_path, size=2) as cluster,
        Node(database, tmp_path / "later.log", (), LATER_RELEASE, proxied=False) as later,
        jjq.connect(cluster.url) as client,
    ):

        def replace_current_broker():
            front = cluster.node_of(client).front
            front.target = later.port
            front.cut()

        topic = client.create_topic("t")
        first_node = cluster.node_of(client)
        replace_current_broker()
        topic.push(b"a")
        assert cluster.node_of(client) is not first_node

        replace_current_broker()
        with pytest.raises(jjq.ProtocolMismatch):
            client.topics()
        with pytest.raises(jjq.ProtocolMismatch) as caught:
            topic.push(b"b")
        assert caught.value.outcome is None
        assert cluster.store.topic("t").read().read_all()["value"].to_pylist() == [b"a"]
