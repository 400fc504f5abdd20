"""Health checks and TLS connections when the broker is short of files, threads or connection slots."""

import contextlib
import re
import socket
import ssl
import threading
from pathlib import Path

import httpx
import pytest

from jjq.server.http.server import _WORKER_THREADS
from jjq.system import files
from tests.support.brokers import serving
from tests.support.certificates import Certificates
from tests.support.http import WAIT_TIMEOUT_S, HttpServerFactory, RunningServer

MANIFEST = Path(__file__).resolve().parents[3] / "conf" / "kubernetes.yaml"
FEW_FILES = ("sh", "-c", 'ulimit -n 128 && exec "$@"', "sh")


@pytest.fixture
def liveness_path() -> str:
    (path,) = re.findall(r"livenessProbe:\s+httpGet: \{path: (/\w+)", MANIFEST.read_text(encoding="utf-8"))
    return path


@pytest.mark.slow
def test_hung_workers_fail_every_probe(
    front: RunningServer, monkeypatch: pytest.MonkeyPatch, liveness_path: str
) -> None:
    paths = (liveness_path, "/healthz", "/readyz")
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    assert [front.client.get(path).status_code for path in paths] == [200] * 3
    release = threading.Event()
    for _ in range(_WORKER_THREADS):
        front.http._state.executor.submit(release.wait, WAIT_TIMEOUT_S)
    with monkeypatch.context() as patch:
        patch.setattr("jjq.server.http.health._PATIENCE_S", 0.05)
        while_hung = [front.client.get(path).status_code for path in paths]
    release.set()
    assert while_hung == [503] * 3
    assert [front.client.get(path).status_code for path in paths] == [200] * 3


def test_health_recovers_from_a_lack_of_threads(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        assert front.client.get("/healthz").status_code == 503
    assert front.client.get("/healthz").status_code == 200


def test_liveness_passes_on_a_full_disk(
    front: RunningServer, monkeypatch: pytest.MonkeyPatch, liveness_path: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(files, "pwrite", fail)
        assert front.client.get("/healthz").status_code == 503
        assert front.json("GET", liveness_path) == {"status": "ok"}


def test_liveness_passes_at_max_connections(serve: HttpServerFactory, liveness_path: str) -> None:
    front = serve(max_connections=1)
    assert front.client.get("/readyz").status_code == 200
    assert httpx.get(front.url + "/readyz").json()["code"] == "too_many_connections"
    assert httpx.get(front.url + liveness_path).json() == {"status": "ok"}


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts the broker's open files in /proc")
def test_broker_is_unhealthy_before_its_last_file_is_taken(tmp_path: Path) -> None:
    with (
        serving(tmp_path / "store", "--no-flight", through=FEW_FILES) as broker,
        httpx.Client(base_url=broker.http, timeout=WAIT_TIMEOUT_S) as client,
    ):
        assert client.get("/healthz").status_code == 200
        open_files = len(list(Path(f"/proc/{broker.process.pid}/fd").iterdir()))
        with contextlib.ExitStack() as idle:
            for _ in range(128 - open_files - 6):
                idle.enter_context(socket.create_connection(("127.0.0.1", client.base_url.port)))
            while client.get("/healthz").status_code == 200:
                pass
            assert [client.get(path).status_code for path in ("/healthz", "/readyz", "/ping")] == [503, 503, 500]
        while client.get("/healthz").status_code == 503:
            pass
        assert client.post("/pub?topic=t", content=b"x").status_code == 200


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01"], ids=["silent", "partial hello"])
def test_unfinished_handshakes_leave_room_for_clients_and_the_store(
    tmp_path: Path, certificates: Certificates, sent: bytes
) -> None:
    tls = ("--tls-cert", certificates.server, "--tls-key", certificates.server_key)
    context = ssl.create_default_context(cafile=certificates.authority)
    with (
        serving(tmp_path / "store", "--no-flight", *tls, through=FEW_FILES) as broker,
        httpx.Client(base_url=broker.http, verify=context, timeout=WAIT_TIMEOUT_S) as client,
        contextlib.ExitStack() as idle,
    ):
        for _ in range(200):
            idle.enter_context(socket.create_connection(("127.0.0.1", client.base_url.port))).sendall(sent)
        assert client.post("/pub?topic=t", content=b"x").status_code == 200
        assert client.get("/healthz").status_code == 200
        assert [line for line in broker.log() if line["logger"] != "jjq.server" and line["level"] != "info"] == []
