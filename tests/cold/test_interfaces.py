"""Evicted history through the command line, a broker and the Spark connector."""

import itertools
import time

import httpx
import pyarrow as pa
import pytest
from pyspark.sql.datasource import EqualTo

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from pyspark_jjq import DefaultSource
from tests.support import readers
from tests.support.brokers import serving
from tests.support.cold import maintain, numbered, values

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def close_connector_stores():
    yield
    readers.close_stores()


@pytest.fixture
def flight(store):
    settings = ServerSettings(store=store.path, flight_port=0)
    server = FlightServer(store, settings, Guard(settings))
    yield f"jjq://127.0.0.1:{server.start()}"
    readers.close_stores()
    server.stop(30)


def spark_values(**options):
    source = DefaultSource({"topic": "t", **options})
    reader = source.reader(source.schema())
    return readers.values(reader, reader.partitions())


@pytest.mark.embedded
def test_command_line(cli, url, tmp_path):
    cli.run(
        "topic", "create", "t", "--local-retention-bytes", "0", "--local-retention", "1 day", "--segment-age", "1 ms"
    )
    assert "jjq cold set" in cli.text("cold", "status")
    assert cli.json("cold", "set", url)["url"] == url
    assert cli.json("cold", "grace", "8d")["grace_us"] == 8 * 86_400_000_000
    assert "8 days" in cli.text("cold", "status")
    cli.run("push", "t", stdin="a\nb\n")
    assert "1 file evicted" in cli.text("maintain")
    assert cli.json("cold", "status")["cold_bytes"] == cli.json("segment", "list", "t")[0]["bytes"]
    assert "cold" in cli.text("segment", "list", "t").split()
    assert url.partition("?")[0] in cli.text("stats")
    restored = ("--store", tmp_path / "restored")
    assert "offsets 0 to 1" in cli.text("cold", "restore", url, *restored)
    assert "jjq cold adopt" in cli.text("cold", "status", *restored, code=1)
    assert cli.json("cold", "adopt", *restored)["warning"] is None


def test_broker_warms_serves_and_warns(store, topic, bucket):
    store.create_subscriber("t", "late", start={0: 25})
    with (
        serving(store.path) as broker,
        jjq.connect(broker.flight) as remote,
        httpx.Client(base_url=broker.http, timeout=60) as http,
    ):
        while not remote.stats()["hot"]["segments"]:
            time.sleep(0.02)
        assert [each["start"] for each in remote.stats()["hot"]["segments"]] == [20]
        assert [each.local for each in remote.topic("t").segments()] == [False, False, False, True]
        hidden = {key: bucket.get(key) for key in bucket.sizes()}
        for key in hidden:
            bucket.delete(key)
        with pytest.raises(jjq.ObjectStoreUnavailable):
            values(remote.topic("t"))
        refused = http.get("/api/topics/t/records", params={"start": "earliest"})
        assert (refused.status_code, refused.json()["code"]) == (503, "object_store_unavailable")
        while remote.maintain().busy:
            time.sleep(0.02)
        health = http.get("/healthz")
        assert (health.status_code, set(health.json())) == (200, {"status", "warning"})
        assert "jjq_cold_healthy 0.0" in http.get("/metrics").text
        for key, data in hidden.items():
            bucket.put(key, data)
        with http.stream("GET", "/api/topics/t/stream", params={"start": "earliest"}) as events:
            lines = list(itertools.islice((line for line in events.iter_lines() if "...." in line), 35))
        assert all(value.decode() in line for value, line in zip(numbered(0, 35), lines, strict=True))
        assert values(remote.topic("t")) == numbered(0, 35)


def test_executors_bypass_the_broker_and_fall_back_to_it(store, topic, flight, bucket_proxy):
    assert spark_values(broker=flight) == numbered(0, 35)
    assert store.stats()["hot"]["segments"] == []
    assert spark_values(broker=flight, directColdReads="false") == numbered(0, 35)
    assert len(store.stats()["hot"]["segments"]) == 3
    with bucket_proxy.outage():  # the broker has cached the segments
        assert spark_values(broker=flight) == numbered(0, 35)


def test_outage_fails_a_query_that_tolerates_data_loss(store, topic, flight, bucket_proxy):
    for source in ({"path": str(store.path)}, {"broker": flight}):
        with bucket_proxy.outage(), pytest.raises(jjq.ObjectStoreUnavailable):
            spark_values(**source, failOnDataLoss="false")


def test_statistics_skip_cold_data(store, bucket_proxy):
    table = pa.table({"n": range(400_000)})
    topic = store.create_topic(
        "t", schema=table.schema, segment_bytes=1 << 20, local_retention_bytes=0, compression=None
    )
    for number in range(8):
        topic.push_table(table.slice(number * 50_000, 50_000), writer_id="loader", batch_id=number)
    total = maintain(store).evicted_bytes
    bucket_proxy.downloaded = 0
    reader = readers.batch(store, pushDownPredicate="true")
    list(reader.pushFilters([EqualTo(("n",), 123_456)]))
    assert 123_456 in [row["n"] for row in readers.rows(reader, reader.partitions())]
    assert bucket_proxy.downloaded < total / 5
