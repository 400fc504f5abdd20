"""The HTTP server reports a full disk and recovers once space is freed."""

import os
from pathlib import Path

import pytest
import yaml

from tests.support.http import http_serving
from tests.support.small_disks import small_disk as small_disk
from tests.support.stores import assert_intact


def kubernetes_probe_paths():
    _, stateful = yaml.safe_load_all((Path(__file__).parents[2] / "conf" / "kubernetes.yaml").read_text())
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    return [container[probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe")]


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_health_fails_on_a_full_disk_and_recovers_when_space_is_freed(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    path, ballast = small_disk / "store", small_disk / "ballast"
    acknowledged = []
    with http_serving(path) as front:
        for path_of in ("/healthz", "/readyz"):
            assert front.json("GET", path_of) == {"status": "ok"}
        ballast.write_bytes(bytes(500_000))
        size = 100_000
        while size > 100:  # until even a small record fails
            value = os.urandom(size)
            answer = front.client.post("/pub?topic=t", content=value)
            if answer.status_code == 200:
                acknowledged.append(value)
                continue
            assert (answer.status_code, answer.json()["code"]) == (503, "store_error")
            assert str(small_disk) not in answer.text
            size //= 2
        for path_of in ("/healthz", "/readyz"):
            assert "No space" in front.json("GET", path_of, status=503)["reason"]
        for path_of in kubernetes_probe_paths():
            assert front.json("GET", path_of) == {"status": "ok"}
        assert front.client.get("/ping").status_code == 500
        for size in (100_000, 1_000_000):  # one body is buffered before writing, the other is streamed
            assert front.code("POST", "/api/topics/t/objects", content=bytes(size)) == (503, "store_error")
        assert front.client.get("/api/topics/t/records").status_code == 200  # reads still work
        ballast.unlink()
        for path_of in ("/healthz", "/readyz"):
            assert front.json("GET", path_of) == {"status": "ok"}
        acknowledged.append(b"after")
        assert front.client.post("/pub?topic=t", content=b"after").text == "OK"
        assert front.store.topic("t").read(columns=["value"]).read_all().column(0).to_pylist() == acknowledged
    assert_intact(path)
