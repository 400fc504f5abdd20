"""The requests that pipes send to a schema registry, and what they do when it lags or is busy."""

import json
import ssl
import subprocess
import threading

import pytest
from confluent_kafka.schema_registry import SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

import jjq
from jjq.decoding.decoder import Decoder
from jjq.pipe_settings import Decoding
from tests.pipes.decoding import decode
from tests.pipes.test_pipes import column, progress, push, source_of
from tests.support.registry import Registry, record, serialized

pytestmark = pytest.mark.embedded
NOT_FOUND = 404, {"error_code": 40403}


def answer_first(registry, *replies):
    answer, waiting = registry.answer, list(replies)
    registry.answer = lambda *request: waiting.pop(0) if waiting else answer(*request)


@pytest.mark.slow
def test_requests_equal_those_of_confluents_deserializer(store, registry):
    registry.register("money", {"schema": json.dumps(record("Money", cents="long"))})
    order, references = record("Order", id="long", price="Money"), [SchemaReference("Money", "money", 1)]
    [value] = serialized(registry.url, order, [{"id": 1, "price": {"cents": 2}}], references=references)
    [key] = serialized(registry.url, "long", [1], field=MessageField.KEY)
    registry.requests.clear()
    with SchemaRegistryClient({"url": registry.url}) as client:
        read = AvroDeserializer(client, conf={"subject.name.strategy.type": "TOPIC"})
        read(value, SerializationContext("orders", MessageField.VALUE))
        read(key, SerializationContext("orders", MessageField.KEY))
    expected, registry.requests = registry.requests, []
    push(source_of(store, value), None, key=key)
    store.create_pipe("orders", "table", format="avro", registry=registry.url, key="id")
    assert (progress(store), registry.requests) == (("running", 0, 2, 0), expected)


def test_retried_letter_has_the_subject_of_its_original_topic(store, registry):
    source_of(store, *serialized(registry.url, "long", [1]))
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.create_pipe("table.dead", "table", format="avro", registry=registry.url)
    store.run_pipes()
    assert (column(store, "value"), registry.requests[-1]) == ([1], "/schemas/ids/1?subject=orders-value")


def test_lagging_node_rejects_nothing(store, registry, monkeypatch):
    monkeypatch.setattr("jjq.decoding.registry._LAG_S", 60)
    source_of(store, *serialized(registry.url, "long", [1]))
    answer_first(registry, NOT_FOUND, NOT_FOUND)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)


def test_schema_of_a_subject_that_is_not_named_after_the_topic(store, registry):
    source_of(store, *serialized(registry.url, "long", [1], "other"))
    answer = registry.answer
    registry.answer = lambda *request: NOT_FOUND if "subject=" in registry.requests[-1] else answer(*request)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)


def test_busy_registry_is_asked_again(registry):
    values = serialized(registry.url, "long", [1])
    answer_first(registry, (429, {"error_code": 429}))
    decoder = Decoder(Decoding(format="avro", registry=registry.url), retry_s=30)
    assert decode(values, decoder=decoder).rows == [{"value": 1}]


@pytest.mark.slow
def test_client_certificate_is_sent_to_the_registry(tmp_path, monkeypatch):
    certificate, key = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    command = (
        "openssl req -x509 -newkey ed25519 -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -passout pass:secret"
    )
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    tls.load_cert_chain(certificate, key, "secret")
    tls.verify_mode = ssl.CERT_REQUIRED
    monkeypatch.setenv("SSL_CERT_FILE", certificate)
    with Registry() as registry:
        registry.socket = tls.wrap_socket(registry.socket, server_side=True)
        registry.register("numbers", {"schema": '"long"'})
        threading.Thread(target=registry.serve_forever, args=(0.01,)).start()
        settings = {"format": "avro", "registry": registry.url.replace("http", "https")}
        try:
            for name, value in {"CERT": certificate, "KEY": key, "KEY_PASSWORD": "secret"}.items():
                with pytest.raises(jjq.RegistryUnavailable):
                    decode([b"\0\0\0\0\1\2"], **settings)
                monkeypatch.setenv(f"JJQ_REGISTRY_{name}", value)
            assert decode([b"\0\0\0\0\1\2"], **settings).rows == [{"value": 1}]
        finally:
            registry.shutdown()
