"""HTTP message framing: declined upgrades, incomplete and oversized bodies, and HTTP/1.0."""

import contextlib
import http.client
import os
import random
import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from jjq.server.http.app import all_operations
from jjq.server.http.routing import ARROW
from tests.support.certificates import Certificates
from tests.support.http import WAIT_TIMEOUT_S, HttpServerFactory, RunningServer

pytestmark = pytest.mark.sampled(fast=2)

RECORDS = "/api/topics/t/records"
H2C = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk"
CLOSE = "Connection: close"
LARGE = random.Random(0).randbytes(2 << 20)
OVERSIZED_BYTES = 24 << 20  # more than the socket buffers hold


def head(*headers: str, method: str = "POST", path: str = RECORDS, version: str = "1.1") -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/{version}", "Host: localhost", *headers, "", ""]).encode()


def connect(front: RunningServer) -> socket.socket:
    return socket.create_connection(("127.0.0.1", front.port), WAIT_TIMEOUT_S)


def read_all(sock: socket.socket) -> bytes:
    return b"".join(iter(lambda: sock.recv(65536), b""))


def exchange(front: RunningServer, request: bytes) -> bytes:
    with connect(front) as sock:
        sock.sendall(request)
        return read_all(sock)


def statuses(responses: bytes) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3}) ", responses)]


def stored(front: RunningServer) -> list[bytes]:
    return [value for topic in front.store.topics() for value in topic.read().read_all()["value"].to_pylist()]


def require(program: str, package: str) -> None:
    if shutil.which(program) is None:
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop(f"{program} is missing; install it with `apt-get install {package}`")


@pytest.mark.parametrize("offer", [H2C, "Connection: upgrade\r\nUPGRADE: websocket"], ids=["h2c", "websocket"])
def test_pipelined_upgrade_offers_keep_their_bodies(front: RunningServer, offer: str) -> None:
    nested = head("Content-Length: 1") + b"x"
    requests = [
        head(offer, f"Content-Length: {len(nested)}") + nested,
        head(offer, method="GET"),
        head(offer, "Transfer-Encoding: chunked") + b"2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
        head(offer, CLOSE, f"Content-Length: {len(LARGE)}") + LARGE,
    ]
    assert statuses(exchange(front, b"".join(requests))) == [200] * 4
    assert stored(front) == [nested, b"hello", LARGE]


def test_upgrade_offer_waits_for_a_late_body(front: RunningServer) -> None:
    with connect(front) as sock:
        sock.sendall(head(H2C, CLOSE, "Content-Length: 5", "Expect: 100-continue"))
        assert statuses(sock.recv(100)) == [100]
        sock.sendall(b"hello")
        assert statuses(read_all(sock)) == [200]
    assert stored(front) == [b"hello"]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options", [["--http2"], ["--http2", "-H", "Transfer-Encoding: chunked"], ["--http1.0"]], ids=" ".join
)
def test_curl(serve: HttpServerFactory, options: list[str]) -> None:
    require("curl", "curl")
    front = serve(max_request_bytes=len(LARGE))
    command = ["curl", "-sS", "--noproxy", "*", "-o", os.devnull, "-w", "%{http_code}", "--data-binary", "@-", *options]
    for body, status in ((b"hello", b"200"), (LARGE, b"200"), (bytes(OVERSIZED_BYTES), b"413")):
        assert subprocess.check_output([*command, front.url + RECORDS], input=body) == status
    assert stored(front) == [b"hello", LARGE]


@pytest.mark.exhaustive
def test_java_http_client(serve: HttpServerFactory, tmp_path: Path) -> None:
    require("javac", "default-jdk-headless")
    front = serve(max_request_bytes=len(LARGE))
    bodies = {tmp_path / "small": b"hello", tmp_path / "oversized": bytes(OVERSIZED_BYTES), tmp_path / "large": LARGE}
    for path, body in bodies.items():
        path.write_bytes(body)
    output = subprocess.check_output(["java", Path(__file__).with_name("Post.java"), front.url + RECORDS, *bodies])
    assert output.split() == [b"200", b"413", b"200"]
    assert stored(front) == [b"hello", LARGE]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("headers", [[], [H2C]], ids=["plain", "upgrade"])
@pytest.mark.parametrize("chunked", [False, True], ids=["length", "chunked"])
def test_no_route_acknowledges_an_incomplete_body(
    front: RunningServer, monkeypatch: pytest.MonkeyPatch, headers: list[str], chunked: bool
) -> None:
    monkeypatch.setattr("jjq.server.http.requests._BODY_PAUSE_S", 0.005)
    front.store.channel("t", "t", create=True).close()
    front.store.create_subscriber("t", "t").close()
    framing, body = ("Transfer-Encoding: chunked", b"2\r\n{}\r\n") if chunked else ("Content-Length: 3", b"{}")
    for operation in all_operations():
        query = "&".join(f"{each.name}=t" for each in operation.parameters if each.required and each.where == "query")
        path = re.sub(r"\{\w+\}", "t", operation.path) + f"?{query}"
        for media_type in operation.body or ():
            request = head(*headers, CLOSE, framing, f"Content-Type: {media_type}", method=operation.method, path=path)
            assert statuses(exchange(front, request + body)) == [408], (path, media_type)
    assert stored(front) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "message",
    [
        pytest.param(head(version="1.0") + b"hello", id="HTTP/1.0 without a length"),
        pytest.param(head() + b"hello", id="HTTP/1.1 without a length"),
        pytest.param(head("Content-Length: 2") + b"hello", id="length too small"),
        pytest.param(head(CLOSE, "Transfer-Encoding: gzip, chunked") + b"1\r\nx\r\n0\r\n\r\n", id="gzip"),
        pytest.param(head(H2C, "Transfer-Encoding: chunked") + b"1\r\nx\r\nzz\r\n", id="bad chunk"),
        pytest.param(head(H2C, method="CONNECT"), id="CONNECT"),
    ],
)
def test_badly_framed_request_stores_nothing(front: RunningServer, message: bytes) -> None:
    assert statuses(exchange(front, message)) == [400]
    front.json("POST", RECORDS, content=b"next")
    assert stored(front) == [b"next"]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize(
    ("path", "chunked", "status"), [(RECORDS, False, 413), (RECORDS, True, 413), ("/missing", False, 404)]
)
def test_early_error_reaches_a_client_that_sends_before_it_reads(
    serve: HttpServerFactory, certificates: Certificates, tls: bool, path: str, chunked: bool, status: int
) -> None:
    if tls:
        front = serve(max_request_bytes=1 << 20, tls_cert=certificates.server, tls_key=certificates.server_key)
        context = ssl.create_default_context(cafile=certificates.authority)
        client = http.client.HTTPSConnection("127.0.0.1", front.port, timeout=WAIT_TIMEOUT_S, context=context)
    else:
        front = serve(max_request_bytes=1 << 20)
        client = http.client.HTTPConnection("127.0.0.1", front.port, timeout=WAIT_TIMEOUT_S)
    body = bytes(OVERSIZED_BYTES)
    with contextlib.closing(client):
        client.request("POST", path, iter([body]) if chunked else body, {"Connection": "close"})
        with client.getresponse() as response:
            assert response.status == status
    assert stored(front) == []


def test_endless_body_is_not_drained_forever(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.server.http.protocol._DRAIN_S", 0.05)
    with connect(front) as sock:
        sock.sendall(head(f"Content-Length: {1 << 60}"))
        assert statuses(read_all(sock)) == [413]
        with pytest.raises(ConnectionError), sock.makefile("wb", buffering=0) as file:
            file.writelines(iter(lambda: LARGE, None))


def test_http10_gets_no_interim_response(front: RunningServer) -> None:
    request = head("Content-Length: 5", "Expect: 100-continue", version="1.0") + b"hello"
    assert statuses(exchange(front, request)) == [200]


def test_http10_may_omit_an_optional_document(front: RunningServer) -> None:
    assert statuses(exchange(front, head(method="PUT", path="/api/topics/t/channels/c", version="1.0"))) == [200]


def test_http10_event_stream_is_not_chunked(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    with connect(front) as sock, sock.makefile("rb") as lines:
        sock.sendall(head(method="GET", path="/api/topics/t/stream", version="1.0"))
        assert b"transfer-encoding" not in b"".join(iter(lines.readline, b"\r\n"))
        for value in (b"first", b"second"):
            topic.push(value)
            while value not in (line := lines.readline()):
                assert re.match(rb"(data)?\n|(retry|id|event|):", line)
            assert line.startswith(b"data: ")


def test_http10_arrow_stream_is_not_chunked(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"hello", LARGE])
    headers, _, body = exchange(front, head(f"Accept: {ARROW}", method="GET", version="1.0")).partition(b"\r\n\r\n")
    assert b"transfer-encoding" not in headers
    assert pa.ipc.open_stream(body).read_all()["value"].to_pylist() == [b"hello", LARGE]


def test_failed_http10_stream_does_not_look_complete(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_midway(*_: object) -> Iterator[bytes]:
        yield b"first batch"
        raise OSError("read failed")

    monkeypatch.setattr("jjq.server.http.routes.read._encode_arrow_stream", fail_midway)
    front.store.create_topic("t")
    with pytest.raises(ConnectionResetError):
        exchange(front, head(f"Accept: {ARROW}", method="GET", version="1.0"))
