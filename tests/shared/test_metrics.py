"""The metrics of the bucket and of snapshots, and scrapes during an outage."""

import threading

import pytest
from prometheus_client.parser import text_string_to_metric_families

import jjq
from tests.support import clouds
from tests.support.http import http_serving
from tests.support.maintenance import needs_snapshot, paused
from tests.support.proxy import proxy
from tests.support.shared import LARGE, Shared, values, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def relay(minio):
    with clouds.Relay(minio.port) as started:
        yield started


@pytest.fixture
def database(shared_database):
    with proxy(shared_database.port) as started:
        yield started


@pytest.fixture
def server(shared_database, bucket, relay, database):
    with (
        Shared(shared_database, bucket.through(relay.port)) as shared,
        http_serving(shared.url_with(database.port, retry_s=1800)) as started,
    ):
        yield started


def scrape(server, timeout_s=60):
    reply = server.client.get("/metrics", headers={"X-Prometheus-Scrape-Timeout-Seconds": str(timeout_s)})
    families = text_string_to_metric_families(reply.raise_for_status().text)
    return {" ".join([s.name, *s.labels.values()]): s.value for family in families for s in family.samples}


def health(server):
    found = scrape(server, 2)
    return found["jjq_healthy"], found["jjq_cold_healthy"]


def growth(before, after, *names):
    return [after[f"jjq_{name}"] - before[f"jjq_{name}"] for name in names]


def test_scrape_answers_while_the_database_hangs_and_all_workers_wait(server, database):
    release = threading.Event()
    database.hang()
    try:
        for _ in range(100):
            server.http._state.executor.submit(release.wait)
        wait_until(lambda: health(server) == (0, 1))
    finally:
        release.set()
        database.flow()
    wait_until(lambda: health(server) == (1, 1))


def test_scrape_reports_a_hanging_bucket_without_maintenance(server, relay):
    server.store.create_topic("t").push(LARGE)
    server.store.create_subscriber("t", "s", start="earliest")
    release = threading.Event()
    relay.intercept = lambda _: release.wait() and None
    try:
        wait_until(lambda: health(server) == (1, 0))
    finally:
        release.set()
    wait_until(lambda: health(server) == (1, 1))


def test_bucket_metrics_count_requests_bytes_and_errors(server, relay):
    topic, before = server.store.create_topic("t", compression=None), scrape(server)
    topic.push(LARGE)
    assert values(topic) == [LARGE]
    relay.intercept = lambda request: (403, {}, b"") if request.method in ("PUT", "POST") else None
    with pytest.raises(jjq.ObjectStoreUnavailable):
        topic.push(LARGE)
    after, size = scrape(server), topic.describe()["bytes"]
    writes = (f"bucket_{name}_total write" for name in ("requests", "errors", "bytes"))
    assert growth(before, after, *writes, "bucket_errors_total read") == [2, 1, size, 0]
    assert len(LARGE) <= growth(before, after, "bucket_bytes_total read")[0] <= 2 * size


def test_snapshot_metrics_count_failed_running_and_finished_builds(server, relay):
    needs_snapshot(server.store, "t")
    before = scrape(server)
    relay.intercept = lambda request: (403, {}, b"") if request.method in ("PUT", "POST") else None
    server.store.maintain()
    relay.intercept = lambda _: None
    with paused(server.store) as running:
        assert scrape(server)["jjq_snapshot_builds_running"] == 1
    names = ("builds_total", "errors_total", "builds_running", "bytes_total", "seconds_total")
    *counts, seconds = growth(before, scrape(server), *(f"snapshot_{name}" for name in names))
    assert (counts, seconds > 0) == ([1, 1, 0, running.result().snapshot_bytes], True)
