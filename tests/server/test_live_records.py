"""On every protocol, a consumer that waits for a record gets the same bytes as one that reads it later."""

import contextlib
import random

import httpx
import pyarrow as pa
import pytest

import jjq
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support import nsq
from tests.support.http import Events
from tests.support.kafka import Clients, records_in, until

VALUES = {
    pa.binary(): lambda rng, size: rng.randbytes(size),
    pa.large_binary(): lambda rng, size: rng.randbytes(size),
    pa.string(): lambda rng, size: "é" * size,
    pa.int64(): lambda rng, size: rng.randrange(1 << 62),
    pa.list_(pa.binary()): lambda rng, size: [rng.randbytes(size), None],
}
SIZES = (0, 1, 100, 5000, 140_000)


def generated_schema(seed):
    rng = random.Random(seed)
    return pa.schema({name: rng.choice(list(VALUES)) for name in ("value", "key", "other")[: rng.randint(1, 3)]})


SCHEMAS = [
    pytest.param(pa.schema({"value": pa.binary()}), id="binary value"),
    pytest.param(None, id="no schema", marks=pytest.mark.slow),
    *(pytest.param(generated_schema(seed), id=f"seed {seed}", marks=pytest.mark.slow) for seed in range(5)),
]


# Each of these connects a consumer at offset 0, and returns a function that waits for its next records.


def kafka_consumer(broker, addresses, opened, name):
    wire, found = Clients(addresses.kafka.partition("://")[2], opened).wire(), []

    def receive():
        records = records_in(wire.fetch("t", len(found), max_wait_ms=50, min_bytes=1).records or b"")
        found.extend(records)
        return [(record.offset, record.timestamp, record.key, record.value) for record in records]

    assert name == "replay" or receive() + receive() == []  # only later fetches are answered from memory
    return receive


def http_consumer(broker, addresses, opened, name):
    url = f"{addresses.http}/api/topics/t/stream?start=earliest"
    events = Events(opened.enter_context(httpx.stream("GET", url, trust_env=False, timeout=60)))
    return lambda: [events.next().data]


def nsq_consumer(broker, addresses, opened, name):
    broker._store.channel("t", name, start="earliest", create=True).close()
    client = opened.enter_context(contextlib.closing(nsq.Client(nsq.port_of(addresses.nsq)))).subscribe("t", name, 100)
    return lambda: [client.message().body]


def _subscriber(store, opened, name):
    subscriber = opened.enter_context(store.create_subscriber("t", start="earliest"))
    assert name == "replay" or subscriber.poll(timeout=0.01) == []
    return lambda: subscriber.poll(timeout=1)


def embedded_consumer(broker, addresses, opened, name):
    return _subscriber(broker._store, opened, name)


def flight_consumer(broker, addresses, opened, name):
    return _subscriber(opened.enter_context(jjq.connect(addresses.flight)), opened, name)


CONSUMERS = (kafka_consumer, http_consumer, nsq_consumer, embedded_consumer, flight_consumer)


def take(receivers, found, count):
    for protocol, receive in receivers.items():
        records = found.setdefault(protocol, [])
        while len(records) < count:
            records += until(receive)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("schema", SCHEMAS)
def test_live_and_replayed_records_are_equal_on_every_protocol(tmp_path, schema, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 0)
    rng, ports = random.Random(0), {f"{name}_port": 0 for name in ("flight", "http", "kafka", "nsq")}
    broker = Broker(load({"store": tmp_path / "store"} | ports, {}))
    addresses = broker.start()

    def row(size):
        if schema is None:
            return rng.randbytes(size or 1)
        return {field.name: VALUES[field.type](rng, size) for field in schema}

    def connect(opened, name):
        return {consumer.__name__: consumer(broker, addresses, opened, name) for consumer in CONSUMERS}

    live, replayed, count = {}, {}, 0
    with contextlib.ExitStack() as running:
        running.callback(broker.stop)
        topic = broker._store.create_topic("t", schema=schema, sync="none")
        with contextlib.ExitStack() as opened:
            receivers = connect(opened, "live")
            for size in SIZES:
                for rows in (1, 3):
                    topic.push(row(size), key=b"k") if rows == 1 else topic.push_many([row(size) for _ in range(rows)])
                    take(receivers, live, count := count + rows)
        until(lambda: not broker._store.context.tail_caches.all())
        take(connect(running, "replay"), replayed, count)
    assert [protocol for protocol in live if live[protocol] != replayed[protocol]] == []
    assert {len(records) for records in replayed.values()} == {count}
