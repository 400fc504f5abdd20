"""The requests that pipes send to a schema registry, and what they do when it lags or is busy."""

import contextlib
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
from tests.support.pipes import column, progress, push, source_of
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


@pytest.mark.slow
def test_lagging_node_rejects_nothing(store, registry, monkeypatch):
    monkeypatch.setattr("jjq.decoding.registry._LAG_S", 60)
    source_of(store, *serialized(registry.url, "long", [1]))
    answer_first(registry, NOT_FOUND, NOT_FOUND)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)


@pytest.mark.slow
def test_schema_of_a_subject_that_is_not_named_after_the_topic(store, registry):
    source_of(store, *serialized(registry.url, "long", [1], "other"))
    answer = registry.answer
    registry.answer = lambda *request: NOT_FOUND if "subject=" in registry.requests[-1] else answer(*request)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)


def hide(registry, monkeypatch, *subjects):
    """Answer as Karapace does if the user may not read these subjects. Returns a function that grants the rights."""
    monkeypatch.setenv("JJQ_REGISTRY_USER_INFO", "me:pw")
    answer, ids = registry.answer, [f"/schemas/ids/{each}" for name in subjects for each in registry.subjects[name]]

    def restricted(path, body):
        if path.startswith(tuple(f"/subjects/{name}/" for name in subjects)):
            return 404, {"error_code": 40401}
        if path == "/subjects":
            return 200, [name for name in registry.subjects if name not in subjects]
        return NOT_FOUND if path in ids else answer(path, body)

    registry.answer = restricted
    return lambda: setattr(registry, "answer", answer)


@pytest.mark.slow
@pytest.mark.parametrize("hidden", ["orders-value", "money"])
def test_schema_hidden_by_missing_rights_delays_the_pipe(store, registry, monkeypatch, hidden):
    registry.register("money", {"schema": json.dumps(record("Money", cents="long"))})
    order, references = record("Order", price="Money"), [SchemaReference("Money", "money", 1)]
    source_of(store, *serialized(registry.url, order, [{"price": {"cents": 2}}], references=references))
    grant = hide(registry, monkeypatch, hidden)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("delayed", 1, 0, 0)
    assert hidden in store.pipe("table").problem
    grant()
    assert progress(store) == ("running", 0, 1, 0)


def test_forbidden_subject_delays_the_pipe_without_asking_for_credentials(store, registry, monkeypatch):
    source_of(store, *serialized(registry.url, "long", [1]))
    grant = hide(registry, monkeypatch, "orders-value")
    registry.answer = lambda path, _: (403, {"error_code": 403}) if path.startswith("/subjects/") else NOT_FOUND
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("delayed", 1, 0, 0)
    assert "JJQ_REGISTRY_USER_INFO" not in store.pipe("table").problem
    grant()
    assert progress(store) == ("running", 0, 1, 0)


@pytest.mark.slow
def test_rights_granted_between_two_requests_reject_nothing(store, registry, monkeypatch):
    source_of(store, *serialized(registry.url, "long", [1]))
    grant = hide(registry, monkeypatch, "orders-value")
    restricted = registry.answer

    def answer(path, body):
        if not path.startswith("/subjects/"):
            return restricted(path, body)
        grant()
        return registry.answer(path, body)

    registry.answer = answer
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("running", 0, 1, 0)


@pytest.mark.slow
def test_unknown_schema_is_rejected_once_the_topics_subject_is_visible(store, registry, monkeypatch):
    source_of(store, *serialized(registry.url, "long", [1], "other"), b"\0\0\0\0\x63\2")
    hide(registry, monkeypatch)
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("delayed", 2, 0, 0)
    registry.register("orders-value", {"schema": '"long"'})  # as the error advises
    assert progress(store) == ("running", 0, 1, 1)


@pytest.mark.slow
def test_hidden_schema_fails_a_decoder_without_a_subject(registry, monkeypatch):
    values = serialized(registry.url, "long", [1])
    hide(registry, monkeypatch, "orders-value")
    with pytest.raises(jjq.RegistryUnavailable):
        decode(values, format="avro", registry=registry.url)


@pytest.mark.slow
def test_busy_registry_is_asked_again(registry):
    values = serialized(registry.url, "long", [1])
    answer_first(registry, (429, {"error_code": 429}))
    decoder = Decoder(Decoding(format="avro", registry=registry.url), retry_s=30)
    assert decode(values, decoder=decoder).rows == [{"value": 1}]


@contextlib.contextmanager
def serving_tls(tls):
    """Yield the settings for a registry whose schema 1 is a long."""
    with Registry() as registry:
        registry.socket = tls.wrap_socket(registry.socket, server_side=True)
        registry.register("numbers", {"schema": '"long"'})
        threading.Thread(target=registry.serve_forever, args=(0.01,)).start()
        try:
            yield {"format": "avro", "registry": registry.url.replace("http", "https")}
        finally:
            registry.shutdown()


def test_private_authority_that_fails_strict_checks_has_a_remedy(tmp_path, monkeypatch):
    (tmp_path / "names").write_text("subjectAltName=IP:127.0.0.1")
    for command in (
        "req -x509 -newkey ed25519 -nodes -subj /CN=authority -keyout ca.key -out ca.pem",
        "req -newkey ed25519 -nodes -subj /CN=registry -keyout key.pem -out request",
        "x509 -req -in request -CA ca.pem -CAkey ca.key -set_serial 1 -extfile names -out cert.pem",
    ):
        subprocess.run(["openssl", *command.split()], check=True, capture_output=True, cwd=tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")

    def refusal():
        with pytest.raises(jjq.RegistryUnavailable) as raised:
            decode([b"\0\0\0\0\1\2"], **settings)
        return str(raised.value)

    with serving_tls(tls) as settings:
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert "JJQ_REGISTRY_STRICT_X509=false" in refusal()
        monkeypatch.setenv("JJQ_REGISTRY_STRICT_X509", "false")
        assert decode([b"\0\0\0\0\1\2"], **settings).rows == [{"value": 1}]
        monkeypatch.delenv("SSL_CERT_FILE")  # the chain is still verified
        assert "SSL_CERT_FILE" in refusal()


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
    with serving_tls(tls) as settings:
        for name, value in {"CERT": certificate, "KEY": key, "KEY_PASSWORD": "secret"}.items():
            with pytest.raises(jjq.RegistryUnavailable):
                decode([b"\0\0\0\0\1\2"], **settings)
            monkeypatch.setenv(f"JJQ_REGISTRY_{name}", value)
        assert decode([b"\0\0\0\0\1\2"], **settings).rows == [{"value": 1}]
