"""The second listener advertises its own addresses, and shares everything else with the first."""

import socket
import ssl

import httpx
import pytest
from confluent_kafka import KafkaException

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.kafka.codes import Code
from jjq.server.settings import load
from tests.support.certificates import create_certificates
from tests.support.kafka import WAIT_S, Clients, batch, deliver, kafka_serving, until
from tests.support.ports import free_port


def second_listener(broker):
    return Clients(f"127.0.0.1:{broker.broker.settings.second_kafka_port}", broker.opened)


def addresses(wire):
    return {node.node_id: f"{node.host}:{node.port}" for node in wire.call("Metadata", topics=[]).brokers}


def test_each_listener_advertises_its_own_address_for_the_same_node(serve):
    broker = serve(
        second_kafka_port=free_port(), advertise_second_kafka_host="localhost", advertise_second_kafka_port=7
    )
    [(node_id, first_address)] = addresses(broker.wire()).items()
    assert first_address == broker.address
    wire = second_listener(broker).wire()
    assert addresses(wire) == {node_id: "localhost:7"}
    for key_type in (0, 1):
        coordinator = wire.call("FindCoordinator", key="name", key_type=key_type)
        assert (coordinator.node_id, coordinator.host, coordinator.port) == (node_id, "localhost", 7)


def test_statistics_of_a_directory_list_both_addresses(serve):
    port = free_port()
    broker = serve(http=True, http_port=0, second_kafka_port=port, advertise_second_kafka_host="localhost")
    urls = httpx.get(f"{broker.http}/api/stats", trust_env=False).json()["broker"]["urls"]
    assert urls == {"kafka": f"kafka://{broker.address}", "second_kafka": f"kafka://localhost:{port}"}


def test_second_listener_needs_the_same_tokens(serve, tmp_path):
    secret, _ = TokenFile(tmp_path / "tokens.json").create("app", write=("t",))
    broker = serve(second_kafka_port=free_port(), tokens=tmp_path / "tokens.json")
    broker.store.create_topic("t")
    clients = second_listener(broker)
    with pytest.raises(ConnectionResetError):
        clients.wire().produce("t", batch([b"anonymous"]))
    assert clients.wire().log_in("wrong") == Code.SASL_AUTHENTICATION_FAILED
    wire = clients.wire()
    assert wire.log_in(secret) == Code.NONE
    wire.produce("t", batch([b"known"]))
    assert broker.values("t") == [b"known"]


@pytest.mark.slow
def test_second_listener_needs_tls_if_the_first_does(serve, tmp_path):
    files = create_certificates(tmp_path / "tls")
    clients = second_listener(serve(second_kafka_port=free_port(), tls_cert=files.server, tls_key=files.server_key))
    with pytest.raises(ConnectionResetError):
        addresses(clients.wire())
    wire = clients.wire()
    context = ssl.create_default_context(cafile=files.authority)
    wire.socket = context.wrap_socket(wire.socket, server_hostname="localhost")
    assert list(addresses(wire).values()) == [clients.address]


@pytest.mark.slow
def test_producer_fences_its_predecessor_on_the_other_listener(serve):
    broker = serve(second_kafka_port=free_port())
    broker.store.create_topic("t")
    old = broker.producer({"transactional.id": "loader"})
    new = second_listener(broker).producer({"transactional.id": "loader"})
    for producer, value in ((old, b"old"), (new, b"new")):
        producer.init_transactions(WAIT_S)
        producer.begin_transaction()
        deliver(producer, "t", [{"value": value}])
    with pytest.raises(KafkaException):
        old.commit_transaction(WAIT_S)
    new.commit_transaction(WAIT_S)
    assert broker.values("t") == [b"new"]


@pytest.mark.slow
def test_broker_is_unavailable_on_the_second_listener_until_it_has_one(shared, serve, monkeypatch):
    def errors():
        partitions = wire.call("Metadata", topics=[{"name": "t"}]).topics[0].partitions
        coordinators = [wire.call("FindCoordinator", key=f"g{number}") for number in range(32)]
        return {reply.error_code for reply in (*partitions, *coordinators)}

    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    broker = serve(shared.url, second_kafka_port=free_port())
    broker.store.create_topic("t", partitions=32)
    first_wire = broker.wire()
    wire = second_listener(broker).wire()
    with kafka_serving(shared.url):
        until(lambda: len(addresses(first_wire)) == 2)
        assert list(addresses(wire).values()) == [second_listener(broker).address]
        assert errors() == {Code.NONE, Code.LEADER_NOT_AVAILABLE, Code.COORDINATOR_NOT_AVAILABLE}
    other = serve(shared.url, second_kafka_port=free_port())
    until(lambda: set(addresses(wire).values()) == {second_listener(broker).address, second_listener(other).address})
    assert addresses(wire).keys() == addresses(first_wire).keys()
    assert errors() == {Code.NONE}


def test_failed_and_stopped_brokers_free_both_ports(tmp_path):
    ports = {"kafka_port": free_port(), "second_kafka_port": free_port()}
    with (
        socket.create_server(("127.0.0.1", ports["second_kafka_port"])),
        pytest.raises(jjq.InvalidArgument, match="--second-kafka-port"),
        kafka_serving(tmp_path / "store", **ports),
    ):
        pass
    for _ in range(2):
        with kafka_serving(tmp_path / "store", **ports) as broker:
            assert len(addresses(second_listener(broker).wire())) == 1


@pytest.mark.parametrize(
    "wrong",
    [
        {"kafka_port": None},
        {"second_kafka_port": 9092},
        {"advertise_second_kafka_port": 0},
        {"advertise_second_kafka_host": "broker:29092"},
    ],
)
def test_invalid_listener_is_refused(tmp_path, wrong):
    with pytest.raises(jjq.InvalidArgument):
        load({"store": tmp_path, "kafka_port": 9092, "second_kafka_port": 29092} | wrong, {})
