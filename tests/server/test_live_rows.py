"""Small writes and live reads avoid Arrow in every protocol, and give the rows that Arrow's conversions give."""

import contextlib
import json
import random
from datetime import datetime

import httpx
import pyarrow as pa
import pytest

import jjq
from jjq.columns.rows import rows_to_table
from jjq.directory.sqlite import SqliteDriver
from jjq.server.operations.json_rows import encode_json
from jjq.storage.tailing.recent import RecentBatch
from tests.support import nsq
from tests.support.generated_rows import MOMENT, random_headers, random_key, random_row, random_schema
from tests.support.http import Events
from tests.support.kafka import Broker, KafkaBroker, batch, load
from tests.support.kafka_requests import LONG_MS, Consumer
from tests.support.stores import assert_intact


class Clients:
    """A broker, and a client of each protocol for its topic `t`."""

    def __init__(self, location, opened):
        ports = {f"{protocol}_port": 0 for protocol in ("flight", "http", "kafka", "nsq")}
        broker = Broker(load({"store": location, **ports}, {}))
        self.addresses, self.opened = broker.start(), opened
        opened.callback(broker.stop)
        self.store = opened.enter_context(jjq.connect(self.addresses.flight))
        self.kafka = KafkaBroker(self.addresses.kafka, opened, broker, self.store, None)
        self.http = opened.enter_context(httpx.Client(base_url=self.addresses.http, timeout=60, verify=nsq.SSL_CONTEXT))
        self.wire, self.nsq, self.producer = self.kafka.wire(), self.connect_nsq(), self.store.producer()

    def connect_nsq(self):
        return self.opened.enter_context(contextlib.closing(nsq.Client(nsq.port_of(self.addresses.nsq))))

    def write(self, way, topic, rows, key, headers):
        texts = list(map(encode_json, rows))
        match way:
            case "push":
                for row in rows:
                    topic.push(row, key=key, headers=headers)
            case "push_many":
                topic.push_many(rows, keys=[key] * len(rows), headers=[headers] * len(rows))
            case "producer":
                [self.producer.push("t", row, key=key, headers=headers) for row in rows].pop().result()
            case "kafka":
                assert self.wire.produce("t", batch(texts)).error_code == 0
            case "nsq":
                assert self.nsq.call(nsq.mpub("t", texts) if texts[1:] else nsq.pub("t", texts[0])) == b"OK"
            case "http":
                body = {"records": [{"value": json.loads(text)} for text in texts]}
                self.http.post("/api/topics/t/records", json=body).raise_for_status()


WAYS = ("push", "push_many", "producer", "kafka", "nsq", "http")


@pytest.fixture
def clients(request, tmp_path, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 0)
    location = request.getfixturevalue("shared").url if getattr(request, "param", "") == "shared" else tmp_path / "s"
    with contextlib.ExitStack() as opened:
        yield Clients(location, opened)
    assert_intact(location)


def take(subscriber, count):
    records = []
    while len(records) < count:
        records += subscriber.poll(timeout=60) or pytest.fail("a record is missing")
    return records


SLOW_CASES = [("directory", 1), ("directory", 2), ("directory", 3), ("shared", 4)]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("clients", "seed"),
    [("directory", 0), *(pytest.param(*case, marks=pytest.mark.slow) for case in SLOW_CASES)],
    indirect=["clients"],
)
def test_a_live_row_equals_the_stored_one(clients, seed):
    chance, store = random.Random(seed), clients.store
    schema = random_schema(chance, 20)
    topic = store.create_topic("t", partitions=1, schema=schema, sync=["none", "always"][seed % 2])
    topic.push({})
    subscriber, consumer = store.create_subscriber("t", start="latest"), Consumer(clients.kafka)
    assert subscriber.poll(timeout=0.005) == []
    store.channel("t", "c", create=True, start="latest").close()
    worker = clients.connect_nsq().subscribe("t", "c", 100)
    events = Events(clients.opened.enter_context(clients.http.stream("GET", "/api/topics/t/stream?start=1")))

    for count in (1, 3, 2):
        if count == 2:  # the writers keep the earlier schema
            store.alter_topic("t", add_columns={"added": int})
        for way in WAYS:
            rows, start = [random_row(chance, schema) for _ in range(count)], consumer.offsets[0]
            key, headers = (random_key(chance), random_headers(chance)) if way in WAYS[:3] else (None, None)
            consumer.send(LONG_MS)
            clients.write(way, topic, rows, key, headers)
            taken, fetched = take(subscriber, count), consumer.records()
            while len(fetched) < count:
                consumer.send(LONG_MS)
                fetched += consumer.records()

            current = store.topic("t")
            stored = list(current.records(current.plan(0, start, start + count)))
            values = [record.value for record in stored]
            assert repr(values) == repr(rows_to_table(rows, current.schema).to_pylist()), way
            assert [(record.key, record.headers) for record in stored] == [(key, headers)] * count
            assert as_text(taken) == as_text(stored), way
            texts = list(map(encode_json, values))
            assert [worker.message().body for _ in rows] == texts
            assert [encode_json(json.loads(event.data)["value"]) for event in events.take(count)] == texts
            replay = Consumer.__new__(Consumer)
            replay.wire, replay.offsets = clients.kafka.wire(), {0: start}
            replay.send(0)
            assert fetched == replay.records(), way


def as_text(records):
    """Text shows types, NaN and the sign of zero. UTC has several classes."""
    return repr(records).replace(repr(pa.scalar(MOMENT).as_py().tzinfo), repr(MOMENT.tzinfo))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sync", ["none", "always"])
def test_small_typed_writes_need_no_arrow_and_no_catalog(clients, monkeypatch, sync):
    row, calls = {"n": 1, "x": 0.5, "text": "é", "at": MOMENT}, []
    schema = {"n": int, "x": float, "text": str, "at": datetime}
    topic = clients.store.create_topic("t", partitions=1, schema=schema, sync=sync)
    topic.push(row)
    consumer = Consumer(clients.kafka)

    def watch(owner, name):
        call = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: calls.append(name) or call(*given, **named))

    def cost(way, count):
        calls.clear()
        consumer.send(LONG_MS)
        clients.write(way, topic, [row] * count, b"key", {"trace": b"1"})
        assert consumer.values() == [encode_json(row)] * count
        return set(calls) - ({"rows", "snapshot"} if way == "http" else set())  # HTTP reads the topic's settings

    for owner, names in (
        (pa, ["array", "scalar", "nulls"]),
        (pa.ipc, ["new_stream", "read_record_batch"]),
        (RecentBatch, ["columns"]),
        (SqliteDriver, ["rows", "snapshot"]),
    ):
        for name in names:
            watch(owner, name)
    for way, count in [*((way, 1) for way in WAYS), ("push_many", 3), ("kafka", 3), ("nsq", 3)]:
        # First uses fill caches, and the broker checks the store now and then.
        assert any(not cost(way, count) for _ in range(20)), (way, calls)
    assert "new_stream" in cost("push_many", 100)
