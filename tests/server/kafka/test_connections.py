"""Framing, limits, tokens and TLS. A bad request affects only its own connection."""

import contextlib
import logging
import random
import struct

import pytest
from confluent_kafka import TopicPartition

from jjq.server.auth.tokens import TokenFile
from jjq.server.kafka import connection
from jjq.server.kafka.codes import Code
from jjq.server.settings import tokens_in
from tests.support.brokers import create_token_secret
from tests.support.certificates import create_certificates
from tests.support.kafka import WAIT_S, batch, consume, deliver, fetch_fields, frame, produce_fields
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_frames import example_frames, mutated


def test_newer_client_is_told_the_versions(broker):
    wire = broker.wire()
    wire.socket.sendall(struct.pack(">ihhih", 10, 18, 99, 7, -1))
    assert struct.unpack_from(">ih", wire.read_frame()) == (7, Code.UNSUPPORTED_VERSION)
    assert wire.call("ApiVersions").error_code == 0


@pytest.mark.parametrize(
    "data",
    [
        b"\x7f\xff\xff\xff\0\0",
        b"\xff\xff\xff\xff\0\0",
        (9 << 20).to_bytes(4) + b"\0\3",
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack(">ihhih", 10, 999, 0, 1, -1),
        struct.pack(">ihhih", 10, 0, 99, 1, -1),
        struct.pack(">ihhihi", 14, 3, 1, 1, -1, 2**31 - 1),
        bytes(8),
    ],
    ids=["huge", "negative", "large metadata", "http", "unknown API", "unknown version", "long array", "empty"],
)
def test_bad_frame_closes_only_its_connection_after_earlier_requests(broker, data):
    broker.store.create_topic("t")
    bad, good = broker.wire(), broker.wire()
    bad.socket.sendall(frame("Produce", **produce_fields("t", batch([b"a"]))) + data)
    assert bad.read_frame()
    assert bad.is_closed()
    assert good.produce("t", batch([b"b"])).base_offset == 1


def test_requests_may_arrive_in_pieces_or_be_larger_than_the_input_buffer(broker):
    broker.store.create_topic("t", sync="none")
    wire = broker.wire()
    for byte in frame("Produce", **produce_fields("t", batch([b"a"]))):
        wire.socket.sendall(bytes([byte]))
    assert wire.read_frame()
    assert wire.produce("t", batch([bytes(9 << 20)])).base_offset == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_fuzzed_requests_get_a_response_or_a_closed_connection(serve, seed):
    broker, chance = serve(auto_create=False), random.Random(seed)
    broker.store.create_topic("t", partitions=2, sync="none").push(b"a", partition=1)
    for original in example_frames():
        for data in (original, *(original[:14] + mutated(chance, original[14:]) for _ in range(3))):
            if data[:2] == b"\0\x14":  # keeps the topic
                data = data.replace(b"\1t", b"\1u")
            with contextlib.closing(broker.wire()) as wire, contextlib.suppress(ConnectionResetError):
                wire.socket.sendall(len(data).to_bytes(4) + data + frame("ApiVersions"))
                assert wire.read_frame()
    assert broker.wire().fetch("t", 0, 1).high_watermark >= 1


def test_idle_sockets_cannot_lock_clients_out(serve, monkeypatch):
    broker = serve(max_connections=2)
    established, idle = broker.wire(), broker.wire()
    assert established.call("ApiVersions").error_code == broker.wire().call("ApiVersions").error_code == 0
    assert idle.is_closed()
    assert broker.wire().is_closed()
    monkeypatch.setattr(connection, "HANDSHAKE_S", 0.05)
    assert serve().wire().is_closed()


def test_stopping_does_not_wait_for_fetches(serve):
    broker = serve(stop_grace_s=600)
    broker.store.create_topic("t")
    wire = broker.wire()
    assert wire.fetch("t", 0).error_code == 0
    wire.send("Fetch", **fetch_fields("t", 0, max_wait_ms=60_000, min_bytes=1))
    wire.socket.settimeout(30)
    broker.broker.stop()
    assert wire.is_closed()


def test_tokens_decide_what_a_client_sees_and_does(tmp_path, serve, caplog):
    caplog.set_level(logging.INFO, "jjq.audit")
    path = tmp_path / "store"
    rights = {"reader": {"read": "t"}, "writer": {"write": "t"}, "admin": {"admin": "*"}}
    secrets = {name: create_token_secret(path, name, **each) for name, each in rights.items()}
    broker = serve()
    anonymous, wrong, large = broker.wire(), broker.wire(), broker.wire()
    anonymous.send("Metadata", topics=None)
    large.socket.sendall((1 << 20).to_bytes(4) + b"\0\0")
    assert wrong.log_in("guess") == Code.SASL_AUTHENTICATION_FAILED
    assert all(each.is_closed() for each in (anonymous, wrong, large))
    assert broker.wire().call("SaslHandshake", mechanism="GSSAPI").error_code == Code.UNSUPPORTED_SASL_MECHANISM
    reader, writer, admin = wires = [broker.wire() for _ in secrets]
    assert [wire.log_in(secret) for wire, secret in zip(wires, secrets.values(), strict=True)] == [0, 0, 0]

    def create(wire, name, copies=1):
        asked = {"name": name, "num_partitions": 1, "replication_factor": copies}
        return wire.call("CreateTopics", topics=[asked]).topics[0].error_code

    denied = Code.TOPIC_AUTHORIZATION_FAILED
    assert reader.call("Metadata", topics=[{"name": "t"}]).topics[0].error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert [create(writer, "t"), create(admin, "t"), create(admin, "secret")] == [denied, 0, 0]
    assert create(admin, "copies", 3) == Code.INVALID_REPLICATION_FACTOR
    audit = [(each.message, each.fields["topic"]) for each in caplog.records if each.name == "jjq.audit"]
    assert audit[-2:] == [("topic.create", "copies"), ("failed", "copies")]
    assert [each.name for each in reader.call("Metadata", topics=None).topics] == ["t"]
    assert reader.call("Metadata", topics=[{"name": "secret"}]).topics[0].error_code == denied
    assert [each.produce("t", batch([b"a"])).error_code for each in (reader, writer)] == [denied, 0]
    assert [reader.fetch("t", 0).error_code, reader.fetch("secret", 0).error_code] == [0, denied]
    assert writer.fetch("t", 0).error_code == reader.commit("own", "secret", 1) == denied
    assert reader.call("DeleteTopics", topic_names=["t"]).responses[0].error_code == denied

    member, intruder = Member(broker, "secret"), Member(broker)
    member.wire, intruder.wire = admin, reader
    member.settle()
    assert intruder.join().error_code == Code.GROUP_AUTHORIZATION_FAILED
    assert reader.call("ListGroups").groups == []

    TokenFile(tokens_in(path)).revoke("reader")
    reader.send("Fetch", **fetch_fields("t", 0))
    assert reader.is_closed()


@pytest.mark.slow
def test_rate_limit_delays_a_producer_without_failing_it(serve):
    broker = serve(token_records_per_s=100)
    broker.store.create_topic("t")
    wire = broker.wire()
    assert [wire.produce("t", batch([b"a"] * count)).base_offset for count in (120, 1)] == [0, 120]


@pytest.mark.slow
def test_clients_use_sasl_over_tls(tmp_path, serve):
    files = create_certificates(tmp_path / "tls")
    secret = create_token_secret(tmp_path / "store", "all", admin="*")
    broker = serve(tls_cert=files.server, tls_key=files.server_key, advertise_host="localhost")
    config = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(files.authority), "sasl.mechanism": "PLAIN"}
    config |= {"sasl.username": "any", "sasl.password": secret, "broker.address.family": "v4"}
    assert deliver(broker.producer(config), "t", [{"value": b"a"}])[0][0] is None
    python = {"security_protocol": "SASL_SSL", "ssl_cafile": str(files.authority), "sasl_mechanism": "PLAIN"}
    producer = broker.python_producer(**python, sasl_plain_username="any", sasl_plain_password=secret)
    assert producer.send("t", b"b").get(WAIT_S).offset == 1
    consumer = broker.consumer("g", config)
    consumer.assign([TopicPartition("t", 0, 0)])
    assert [each.value() for each in consume(consumer, 2)] == [b"a", b"b"]
    plain = broker.wire()
    plain.send("ApiVersions")
    with pytest.raises(ConnectionResetError):
        plain.read_frame()
