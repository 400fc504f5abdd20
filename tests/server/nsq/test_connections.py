"""Negotiation, limits, TLS and tokens on the NSQ port."""

import json
import ssl
import struct
from pathlib import Path

import pytest

from jjq.errors import InvalidArgument
from jjq.server.auth.tokens import TokenFile
from jjq.server.nsq import connection
from jjq.server.run import check_exposure
from jjq.server.settings import ServerSettings, tokens_in
from tests.support.brokers import create_token_secret
from tests.support.certificates import create_certificates
from tests.support.nsq import RESPONSE, Serve, auth, identify, mpub, pub, sized


def test_the_port_is_off_by_default_and_follows_the_binding_rules(tmp_path: Path) -> None:
    assert ServerSettings(store=tmp_path).nsq_port is None
    for port in (4750, 4751, 65536):
        with pytest.raises(InvalidArgument):
            ServerSettings(store=tmp_path, nsq_port=port)
    exposed = ServerSettings(store=tmp_path, host="0.0.0.0", flight=False, http=False, nsq_port=4150)
    with pytest.raises(InvalidArgument):
        check_exposure(exposed, has_tokens=True)


def test_negotiation_declines_compression(serve: Serve) -> None:
    client = serve().connect()
    features = json.loads(client.call(identify(feature_negotiation=True, snappy=True, deflate=True, tls_v1=True)))
    assert [features[each] for each in ("snappy", "deflate", "tls_v1", "auth_required")] == [False] * 4
    assert (features["max_rdy_count"], features["msg_timeout"]) == (2500, 60_000)
    assert client.call(pub("t", b"x")) == b"OK"


@pytest.mark.slow
def test_fatal_errors(serve: Serve) -> None:
    broker = serve(max_record_bytes=1024, max_request_bytes=4096, auto_create=False)
    broker.store.create_topic("t")
    assert broker.connect(b"GET / HTTP/1.1\r\n\r\n").fatal() == "E_BAD_PROTOCOL"
    for data, code in [
        (b"RDY 1\n", "E_INVALID"),
        (b"CLS\n", "E_INVALID"),
        (b"FIN 0000000000000000\n", "E_INVALID"),
        (b"IDENTIFY\n" + sized(b"{"), "E_BAD_BODY"),
        (identify(heartbeat_interval=5), "E_BAD_BODY"),
        (identify(msg_timeout="5"), "E_BAD_BODY"),
        (auth("x"), "E_AUTH_DISABLED"),
        (pub("t", b"x" * 2000), "E_BAD_MESSAGE"),
        (mpub("t", [b"x" * 1000] * 5), "E_BAD_BODY"),
        (pub("missing", b"x"), "E_PUB_FAILED"),
        (mpub("missing", [b"x"]), "E_MPUB_FAILED"),
        (b"SUB missing c\n", "E_SUB_FAILED"),
    ]:
        assert broker.connect().fatal(data) == code, data[:30]
    for first in (identify(heartbeat_interval=-1), b"SUB t c\n"):
        client = broker.connect()
        assert (client.call(first), client.fatal(b"SUB t c\n")) == (b"OK", "E_INVALID")
    assert broker.values("t") == []


@pytest.mark.slow
def test_a_client_still_sending_an_oversized_body_gets_the_error(serve: Serve) -> None:
    assert serve().connect().fatal(pub("t", bytes(20 << 20))) == "E_BAD_MESSAGE"


@pytest.mark.slow
def test_a_silent_client_gets_a_heartbeat_and_is_disconnected(serve: Serve) -> None:
    client = serve().connect()
    client.call(identify(heartbeat_interval=1000))
    for _ in range(3):
        assert client.frame(RESPONSE) == b"_heartbeat_"
        client.send(b"NOP\n")
    assert client.input.read().count(b"_heartbeat_") <= 2


def test_an_unfinished_handshake_times_out(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_S", 0.05)
    assert serve().connect(b"").input.read() == b""


@pytest.mark.slow
def test_connection_subscription_and_rate_limits(serve: Serve) -> None:
    broker = serve(max_connections=2, max_subscriptions=1, token_records_per_s=1)
    idle, first = broker.connect(b""), broker.connect().subscribe("t", "c", 0)
    second = broker.connect()
    assert second.call(mpub("t", [b"x"] * 1000)) == b"OK"
    assert idle.input.read() == b""
    assert broker.connect(b"").fatal() == "E_INVALID"
    assert second.fatal(b"SUB t c\n") == "E_SUB_FAILED"
    assert first.fatal(pub("t", b"x")) == "E_PUB_FAILED"


@pytest.mark.slow
def test_a_consumer_that_does_not_read_leaves_the_backlog_to_others(serve: Serve) -> None:
    broker = serve(buffer_bytes=1 << 16)
    broker.store.create_topic("t").push_many([bytes(1 << 19)] * 60)
    slow, channel = broker.connect().subscribe("t", "c", 60), broker.store.channel("t", "c")
    ids = {slow.message().id}
    other = broker.connect().subscribe("t", "c", 20)
    ids |= {other.message().id for _ in range(20)}
    assert channel.counts().depth > 0
    assert len(ids | {slow.message().id for _ in range(39)}) == 60


@pytest.mark.slow
def test_tokens(serve: Serve, tmp_path: Path) -> None:
    secret = create_token_secret(tmp_path / "store", "app", read="in*", write="out")
    broker = serve()
    broker.store.create_topic("in")
    broker.store.create_topic("hidden")
    assert broker.connect().fatal(b"PUB out\n") == broker.connect().fatal(b"SUB in c\n") == "E_AUTH_FIRST"
    assert broker.connect().fatal(auth("wrong")) == "E_AUTH_FAILED"
    clients = [broker.connect() for _ in range(4)]
    for each in clients:
        assert json.loads(each.call(identify(feature_negotiation=True)))["auth_required"]
        assert json.loads(each.call(auth(secret)))["identity"] == "app"
    assert clients[0].fatal(pub("in", b"x")) == clients[1].fatal(b"SUB out c\n") == "E_UNAUTHORIZED"
    assert clients[2].fatal(b"SUB in-missing c\n") == "E_SUB_FAILED"
    assert clients[3].subscribe("in", "c").call(pub("out", b"x")) == b"OK"
    assert broker.http.get("/lookup?topic=in").status_code == 401
    broker.http.headers["authorization"] = f"Bearer {secret}"
    assert broker.http.get("/topics").json() == {"topics": ["in", "out"]}
    assert broker.http.get("/lookup?topic=hidden").status_code == 403
    assert broker.http.get("/stats?format=json").json()["producers"] == []
    TokenFile(tokens_in(tmp_path / "store")).revoke("app")
    assert clients[3].fatal() == "E_AUTH_FAILED"


@pytest.mark.slow
def test_tls_is_required_once_configured(serve: Serve, tmp_path: Path) -> None:
    files = create_certificates(tmp_path / "tls")
    broker = serve(tls_cert=files.server, tls_key=files.server_key, tls_client_ca=files.authority)
    for plain in (pub("t", b"x"), auth("x"), identify(feature_negotiation=True)):
        assert broker.connect().fatal(plain) == "E_INVALID"
    assert (
        broker.connect().fatal(identify(feature_negotiation=True, tls_v1=True) + pub("t", b"x")) == "E_IDENTIFY_FAILED"
    )
    context = ssl.create_default_context(cafile=files.authority)
    with pytest.raises((OSError, struct.error)):
        broker.connect().start_tls(context)
    context.load_cert_chain(files.client, files.client_key)
    client, body = broker.connect(), bytes(3 << 20)
    client.start_tls(context)
    assert client.call(pub("t", body)) == b"OK"
    assert client.subscribe("t", "c").message().body == body
    assert client.fatal(b"BYE\n") == "E_INVALID"
