"""A broker with TLS and tokens: certificates, error messages and the audit log."""

import json
import ssl
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import jjq
from jjq.errors import Unauthorized
from tests.support.brokers import Served, create_token_secret, post_event, serving
from tests.support.certificates import Certificates, create_certificates

pytestmark = pytest.mark.slow


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return tmp_path / "store"


def status(broker: Served, token: str | None = None) -> int:
    """The response status of a posted event."""
    try:
        post_event(broker, b"x", token)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    return 200


def test_tls_mismatch_tells_the_client_what_to_change(store: Path, certificates: Certificates, tmp_path: Path) -> None:
    """A client that has never connected fails immediately, because retrying would not help."""
    (tmp_path / "none.pem").write_text("nothing")
    with pytest.raises(jjq.InvalidArgument, match="PEM"):
        jjq.connect("jjq+tls://localhost:1", tls_ca=tmp_path / "none.pem")
    other = create_certificates(tmp_path / "other")
    with serving(store, "--tls-cert", certificates.server, "--tls-key", certificates.server_key) as broker:
        address = broker.flight.partition("://")[2]
        with pytest.raises(jjq.BrokerUnavailable, match="tls_ca"):
            jjq.connect(broker.flight, tls_ca=other.authority)
        with pytest.raises(jjq.BrokerUnavailable, match=rf"jjq\+tls://{address}"):
            jjq.connect(f"jjq://{address}", retry_s=1e6)
        with pytest.raises(jjq.BrokerUnavailable, match="Flight port"):
            jjq.connect(broker.http.replace("https://", "jjq://"), retry_s=1e6)
        broker.log()  # checks that every line is JSON
    with serving(store) as broker:
        address = broker.flight.partition("://")[2]
        with pytest.raises(jjq.BrokerUnavailable, match=f"jjq://{address}"):
            jjq.connect(f"jjq+tls://{address}", tls_ca=certificates.authority)
        with pytest.raises(jjq.BrokerUnavailable, match=r"\(Failed parsing HTTP/2\).*Flight port"):
            jjq.connect(broker.http.replace("http://", "jjq://"))
        # Use a fresh process, because gRPC reads its verbosity setting only once.
        code = "import sys, jjq\ntry:\n jjq.connect(sys.argv[1])\nexcept jjq.BrokerUnavailable:\n print('refused')"
        said = subprocess.run(
            [sys.executable, "-c", code, f"jjq+tls://{address}"], capture_output=True, text=True, check=True
        )
        assert (said.stdout, said.stderr) == ("refused\n", "")
        broker.log()


def test_tls_is_on_both_ports_and_plain_connections_get_nothing(store: Path, certificates: Certificates) -> None:
    token = create_token_secret(store, "a", admin="*")
    trusting = ssl.create_default_context(cafile=certificates.authority)
    with serving(store, "--tls-cert", certificates.server, "--tls-key", certificates.server_key) as broker:
        assert broker.flight.startswith("jjq+tls://")
        assert broker.http.startswith("https://")
        with jjq.connect(broker.flight, token=token, tls_ca=certificates.authority) as remote:
            remote.create_topic("t").push(b"x")
        assert post_event(broker, b"x", token, trusting)
        with pytest.raises(urllib.error.URLError, match="certificate verify failed"):
            post_event(broker, b"x", token, ssl.create_default_context())
        plain = Served(broker.process, broker.log_path, store, "", broker.http.replace("https", "http"), {})
        with pytest.raises((urllib.error.URLError, ConnectionError, OSError)):
            post_event(plain, b"x", token)


def test_clients_present_certificates_when_required(store: Path, certificates: Certificates) -> None:
    trusting = ssl.create_default_context(cafile=certificates.authority)
    known = ssl.create_default_context(cafile=certificates.authority)
    known.load_cert_chain(certificates.client, certificates.client_key)
    options = (
        "--tls-cert", certificates.server, "--tls-key", certificates.server_key, "--tls-client-ca", certificates.authority,
    )  # fmt: skip
    with serving(store, *options) as broker:
        with pytest.raises(OSError):
            post_event(broker, b"x", context=trusting)
        assert post_event(broker, b"x", context=known)


def test_every_port_accepts_a_client_certificate_with_openssl_defaults(store, certificates, tmp_path):
    """Such an authority states no key usage, so it fails the strict checks that Python applies by default."""
    (tmp_path / "uses").write_text("extendedKeyUsage=clientAuth")
    for command in (
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=plain -keyout ca.key -out ca.pem",
        "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=client -keyout key.pem -out request",
        "x509 -req -in request -CA ca.pem -CAkey ca.key -set_serial 1 -extfile uses -out cert.pem",
    ):
        subprocess.run(["openssl", *command.split()], check=True, capture_output=True, cwd=tmp_path)
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    known = ssl.create_default_context(cafile=certificates.authority)
    known.load_cert_chain(cert, key)
    stranger = ssl.create_default_context(cafile=certificates.authority)
    stranger.load_cert_chain(certificates.client, certificates.client_key)
    options = ("--tls-cert", certificates.server, "--tls-key", certificates.server_key)
    with serving(store, *options, "--tls-client-ca", tmp_path / "ca.pem") as broker:
        with jjq.connect(broker.flight, tls_ca=certificates.authority, tls_cert=cert, tls_key=key) as remote:
            assert remote.create_topic("t").name == "t"
        assert post_event(broker, b"x", context=known)
        with pytest.raises(OSError):
            post_event(broker, b"x", context=stranger)


def test_a_token_is_rotated_and_revoked_while_the_broker_runs(store: Path) -> None:
    from jjq.server.auth.tokens import TokenFile
    from jjq.server.settings import tokens_in

    old, file = create_token_secret(store, "a", admin="*"), TokenFile(tokens_in(store))
    with serving(store) as broker:

        def lets_in(token: str | None) -> bool:
            """Whether the token is accepted. Both ports must agree."""
            by_http = status(broker, token)
            try:
                with jjq.connect(broker.flight, token=token) as remote:
                    remote.topics()
                by_flight = 200
            except Unauthorized:
                by_flight = 401
            assert by_http == by_flight
            return by_http == 200

        assert [lets_in(each) for each in (old, None, "jjq_wrong")] == [True, False, False]
        new, _ = file.rotate("a", keep_us=3_600_000_000)
        assert [lets_in(each) for each in (old, new)] == [True, True]
        newest, _ = file.rotate("a")
        assert [lets_in(each) for each in (old, new, newest)] == [False, False, True]
        file.revoke("a")
        assert not lets_in(newest)
        assert all(each not in broker.log_path.read_text() for each in (old, new, newest))


def test_a_stream_ends_when_its_token_does(store: Path) -> None:
    from jjq.server.auth.tokens import TokenFile
    from jjq.server.settings import tokens_in

    token = create_token_secret(store, "a", admin="*")
    with serving(store, "--heartbeat-s", "0.05") as broker:
        post_event(broker, b"x", token)
        request = urllib.request.Request(f"{broker.http}/api/events", headers={"Authorization": f"Bearer {token}"})
        stream = urllib.request.urlopen(request)
        assert stream.readline()
        TokenFile(tokens_in(store)).revoke("a")
        while stream.readline():
            pass
        stream.close()


def test_token_rate_limit_is_shared_by_both_ports(store: Path) -> None:
    from jjq.server.auth.tokens import TokenFile
    from jjq.server.settings import tokens_in

    jjq.open(store, maintenance=False).close()
    token, _ = TokenFile(tokens_in(store)).create("a", admin=("*",), records_per_s=1)
    with serving(store) as broker, jjq.connect(broker.flight, token=token) as remote:
        remote.create_topic("t").push_many(
            [b"x"] * 1000
        )  # more than one second's allowance, which succeeds and delays the next push
        with pytest.raises(urllib.error.HTTPError) as refusal:
            post_event(broker, b"x", token)
        assert refusal.value.code == 429
        assert int(refusal.value.headers["Retry-After"]) > 900
        refusal.value.close()


def test_admin_actions_appear_only_in_the_audit_log(store: Path, tmp_path: Path) -> None:
    token, audit = create_token_secret(store, "boss", admin="*"), tmp_path / "audit.jsonl"
    with serving(store, "--audit-log", audit, "--log-level", "error") as broker:
        with jjq.connect(broker.flight, token=token) as remote:
            remote.create_topic("t", partitions=2)  # any writer may create a topic with default settings
            remote.delete_topic("t")
            with pytest.raises(jjq.TopicNotFound):
                remote.delete_topic("t")
        asked = urllib.request.Request(
            f"{broker.http}/topic/create?topic=u", method="POST", headers={"Authorization": f"Bearer {token}"}
        )
        urllib.request.urlopen(asked).close()
        gone = urllib.request.Request(
            f"{broker.http}/api/topics/t", method="DELETE", headers={"Authorization": f"Bearer {token}"}
        )
        with pytest.raises(urllib.error.HTTPError) as refusal:
            urllib.request.urlopen(gone)
        refusal.value.close()
        written = [json.loads(line) for line in audit.read_text().splitlines()]
        assert [(each["message"], each["caller"], each["topic"]) for each in written] == [
            ("topic.create", "boss", "t"), ("topic.delete", "boss", "t"),
            ("topic.delete", "boss", "t"), ("failed", "boss", "t"), ("topic.create", "boss", "u"),
            ("topic.delete", "boss", "t"), ("failed", "boss", "t"),
        ]  # fmt: skip
        assert {(each["action"], each["code"]) for each in written if each["message"] == "failed"} == {
            ("topic.delete", "topic_not_found")
        }
        assert broker.log() == []


def test_new_certificate_is_loaded_without_a_restart_and_an_invalid_one_is_ignored(
    store: Path, certificates: Certificates, tmp_path: Path
) -> None:
    cert, key = tmp_path / "tls.crt", tmp_path / "tls.key"

    def put(new_cert: Path, new_key: Path) -> None:
        for source, target in ((new_key, key), (new_cert, cert)):
            source.with_suffix(".next").write_bytes(source.read_bytes())
            source.with_suffix(".next").replace(target)

    def shown() -> str:
        return ssl.get_server_certificate(("127.0.0.1", int(broker.http.rpartition(":")[2]))).strip()

    def said(message: str) -> None:
        while not any(message in each["message"] for each in broker.log()):
            threading.Event().wait(0.05)

    put(certificates.server, certificates.server_key)
    with serving(store, "--no-flight", "--tls-cert", cert, "--tls-key", key) as broker:
        assert shown() == certificates.server.read_text().strip()
        put(certificates.client, certificates.server_key)
        said("previous")
        assert shown() == certificates.server.read_text().strip()
        put(certificates.client, certificates.client_key)
        said("reloaded")
        assert shown() == certificates.client.read_text().strip()
        assert str(tmp_path) in next(each for each in broker.log() if "previous" in each["message"])["message"]
