"""Health checks, metrics and statistics."""

import json
import re
import shutil
import threading
from pathlib import Path

import pytest

from jjq.base.clock import now_us
from jjq.engine.maintenance.scheduler import LAST_RUN
from jjq.server.http.health import HealthChecker
from jjq.system import files
from tests.support.http import RunningServer

_LINE = re.compile(r'([a-z_:]+)(?:\{((?:[a-z_]+="(?:[^"\\\n]|\\.)*",?)*)\})? (-?[0-9.e+-]+)')


def test_health_fails_and_recovers_with_the_disk(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    for path in ("/healthz", "/readyz"):
        assert front.json("GET", path) == {"status": "ok"}
    assert front.client.get("/ping").text == "OK"

    def full(fd: int, data: bytes, position: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(files, "pwrite", full)
    for path in ("/healthz", "/readyz"):
        assert "No space" in front.json("GET", path, status=503)["reason"]
    assert front.client.get("/ping").status_code == 500
    assert "jjq_healthy 0" in front.client.get("/metrics").text
    assert front.json("GET", "/stats?format=json")["health"].startswith("NOK")
    monkeypatch.undo()
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    for path in ("/healthz", "/readyz"):
        assert front.json("GET", path) == {"status": "ok"}


@pytest.mark.parametrize("copied", [False, True], ids=["moved away", "replaced by a copy"])
def test_health_fails_when_the_store_is_replaced(
    front: RunningServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copied: bool
) -> None:
    """This happens when a backup is restored under a running broker, which cannot serve until it restarts."""
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    place = front.store.path
    place.rename(tmp_path / "aside")
    if copied:
        shutil.copytree(tmp_path / "aside", place)
    said = "the store was replaced" if copied else "the store was removed or moved away"
    for path in ("/healthz", "/readyz"):
        assert front.json("GET", path, status=503)["reason"].startswith(said)
    assert front.json("GET", "/api/stats", status=503)["message"].startswith(said)
    lines = front.client.get("/metrics").raise_for_status().text.splitlines()
    assert "jjq_healthy 0.0" in lines
    assert "jjq_http_refused_connections_total 0.0" in lines
    assert not any(each.startswith("jjq_disk_free_bytes") for each in lines)
    if copied:
        shutil.rmtree(place)
    (tmp_path / "aside").rename(place)
    assert front.json("GET", "/readyz") == {"status": "ok"}


def test_health_says_that_the_catalog_was_removed(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    catalog = front.store.path / "catalog.db"
    catalog.rename(catalog.with_suffix(".aside"))
    said = front.json("GET", "/healthz", status=503)["reason"]
    assert "`jjq repair`" in said
    catalog.with_suffix(".aside").rename(catalog)


@pytest.mark.slow
def test_hung_disk_fails_the_health_check(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.server.http.health._FRESH_S", 0.0)
    monkeypatch.setattr("jjq.server.http.health._PATIENCE_S", 0.05)
    hanging = threading.Event()
    datasync = files.datasync

    def hang(fd: int) -> None:
        hanging.wait(60)
        datasync(fd)

    monkeypatch.setattr(files, "datasync", hang)
    assert "disk" in front.json("GET", "/healthz", status=503)["reason"]
    hanging.set()
    monkeypatch.setattr("jjq.server.http.health._PATIENCE_S", 60.0)
    assert front.json("GET", "/healthz") == {"status": "ok"}


def test_health_leaves_nothing_in_the_store(front: RunningServer) -> None:
    before = sorted(front.store.path.rglob("*"))
    for _ in range(3):
        front.json("GET", "/healthz")
    assert sorted(front.store.path.rglob("*")) == before
    assert isinstance(front.http._state.health, HealthChecker)


# --- numbers ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_metrics_are_in_prometheus_format(front: RunningServer) -> None:
    front.client.post("/pub?topic=orders", content=b"hello")
    front.json("PUT", "/api/topics/orders/channels/workers", json={})
    front.json("POST", "/api/subscribers", status=201, json={"topic": "orders", "name": "billing"})
    front.json("POST", "/api/topics/orders/channels/workers/receive")
    front.json("POST", "/api/topics/orders/pause", status=204)
    run = {"at": now_us() - 5_000_000, "took_us": 1_500_000, "did": {"errors": ["a: failed", "b: failed"]}}
    front.store.context.catalog.set_meta(LAST_RUN, json.dumps(run))
    answer = front.client.get("/metrics")
    assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
    kinds, samples = {}, {}
    for line in answer.text.splitlines():
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split(" ")
            assert name not in kinds
            kinds[name] = kind
        elif not line.startswith("# HELP "):
            match = _LINE.fullmatch(line)
            assert match, line
            assert match[1] in kinds or kinds[match[1].rpartition("_")[0]] == "histogram"
            samples[match[1], match[2] or ""] = float(match[3])
    assert samples["jjq_topic_records", 'topic="orders"'] == 1
    assert samples["jjq_subscriber_lag_records", 'subscriber="billing",topic="orders"'] == 1
    workers = 'channel="workers",topic="orders"'
    found = [
        samples[f"jjq_channel_{each}", workers]
        for each in ("depth", "in_flight", "consumers", "paused", "returned_total")
    ]
    assert found == [0, 1, 1, 1, 0]
    assert samples["jjq_maintenance_age_seconds", ""] >= 5
    assert (samples["jjq_maintenance_duration_seconds", ""], samples["jjq_maintenance_errors", ""]) == (1.5, 2)
    assert samples["jjq_http_requests_total", 'operation="pub",status="200"'] == 1
    assert samples["jjq_http_request_duration_seconds_count", 'operation="pub"'] == 1
    assert samples["jjq_http_request_duration_seconds_bucket", 'le="+Inf",operation="pub"'] == 1
    assert samples["jjq_healthy", ""] == 1
    assert all(kind == "counter" for name, kind in kinds.items() if name.endswith("_total"))


@pytest.mark.slow
def test_stats_are_streamed_repeatedly(front: RunningServer) -> None:
    front.client.post("/pub?topic=orders", content=b"hello")
    found = front.json("GET", "/api/stats")
    assert found["topics"][0]["name"] == "orders"
    assert "path" not in found["store"]
    with front.stream("/api/stats/stream") as events:
        for _ in range(2):
            event = events.next()
            assert event.type == "stats"
            assert json.loads(event.data)["topics"][0]["name"] == "orders"
