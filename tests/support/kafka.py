"""Brokers with a Kafka port, unmodified clients for them, and a client that sends single requests."""

import contextlib
import itertools
import socket
import struct
import time
from dataclasses import dataclass, replace

import confluent_kafka
import kafka
from confluent_kafka.admin import AdminClient
from kafka.protocol import admin, consumer, metadata, producer, sasl
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords

import jjq
from jjq.server.kafka.fields import FrameReader, reader, writer
from jjq.server.kafka.messages import APIS
from jjq.server.kafka.records import decode_batch, open_batch
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.ports import free_port

WAIT_S = 90
_CLASSES = {name: kind for each in (admin, consumer, metadata, producer, sasl) for name, kind in vars(each).items()}
# The broker's APIs, with kafka-python's classes for their messages.
BY_NAME = {
    api.name: replace(api, request=_CLASSES[f"{api.name}Request"], response=_CLASSES[f"{api.name}Response"])
    for api in APIS.values()
    if not api.name.startswith("ConsumerGroup")  # kafka-python lacks these; see `Wire.exchange`
}
QUICK = {"log_level": 0, "reconnect.backoff.ms": 20, "reconnect.backoff.max.ms": 200, "enable.metrics.push": False}


def batch(values, *, keys=None, producer=(-1, -1, -1), timestamp=1_700_000_000_000):
    """An uncompressed record batch. `producer` is its ID, epoch and first sequence number."""
    builder = DefaultRecordBatchBuilder(2, 0, False, *producer, 1 << 30)
    for i, value in enumerate(values):
        builder.append(i, timestamp, keys and keys[i], value, [])
    return bytes(builder.build())


def read_batch(data, budget):
    """Decode a batch as the broker does."""
    return decode_batch(open_batch(data, budget), budget)


def records_in(data):
    batches, found = MemoryRecords(bytes(data)), []
    while each := batches.next_batch():
        assert each.validate_crc()
        found += () if each.is_control_batch else each
    return found


def build(kind, fields):
    def value(name, given):
        nested = isinstance(given, list) and given and isinstance(given[0], dict)
        return [build(kind.fields[name].data_class, each) for each in given] if nested else given

    return kind(**{name: value(name, given) for name, given in fields.items()})


def frame(api, version=None, correlation_id=0, client_id="test", /, **fields):
    """A request with its length prefix, by default in the latest version that the broker supports."""
    request = build(BY_NAME[api].request, fields)
    request.API_VERSION = BY_NAME[api].max_version if version is None else version
    request.with_header(correlation_id, client_id)
    return bytes(request.encode(header=True, framed=True))


def produce_fields(topic, data, partition=0, acks=-1):
    return {"acks": acks, "topic_data": [{"name": topic, "partition_data": [{"index": partition, "records": data}]}]}


def fetch_fields(topic, offset, partition=0, *, epoch=-1, max_bytes=1 << 20, **more):
    asked = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": max_bytes}
    return {"topics": [{"topic": topic, "partitions": [asked | {"current_leader_epoch": epoch}]}], **more}


class Wire:
    """One connection. `send` does not wait, and `receive` returns the responses in order."""

    client_id = "test"

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), WAIT_S)
        self._numbers, self._sent = itertools.count(1), []

    def close(self):
        self.socket.close()

    def send(self, api, version=None, /, **fields):
        self.send_together([(api, version, fields)])

    def send_together(self, requests):
        self.socket.sendall(self.frames(requests))

    def frames(self, requests):
        """The bytes of requests that the caller sends itself."""
        frames = []
        for api, version, fields in requests:
            number = next(self._numbers)
            frames.append(frame(api, version, number, self.client_id, **fields))
            if fields.get("acks") != 0:
                self._sent.append((BY_NAME[api], version, number))
        return b"".join(frames)

    def read_frame(self):
        return self._read(int.from_bytes(self._read(4)))

    def _read(self, size):
        data = bytearray()
        while len(data) < size:
            if not (chunk := self.socket.recv(size - len(data))):
                raise ConnectionResetError
            data += chunk
        return bytes(data)

    def receive(self):
        api, version, number = self._sent.pop(0)
        data = self.read_frame()
        assert int.from_bytes(data[:4]) == number
        version = api.max_version if version is None else version
        start = 5 if api.response.flexible_version_q(version) and api.name != "ApiVersions" else 4
        return api.response.decode(data[start:], version=version)

    def call(self, api, version=None, /, **fields):
        self.send(api, version, **fields)
        return self.receive()

    def exchange(self, name, version=1, /, **fields):
        """Like `call`, for a flexible version, with the broker's own definitions of the messages."""
        (api,) = (api for api in APIS.values() if api.name == name)
        parts = [struct.pack(">hhih4sx", api.key, version, 0, 4, b"test")]
        writer(api.request, version, True)(fields, parts)
        self.socket.sendall(sum(map(len, parts)).to_bytes(4) + b"".join(parts))
        return reader(api.response, version, True)(FrameReader(self.read_frame(), 5))

    def is_closed(self):
        try:
            return self.socket.recv(1) == b""
        except ConnectionResetError:
            return True

    def produce(self, topic, data, partition=0):
        return self.call("Produce", **produce_fields(topic, data, partition)).responses[0].partition_responses[0]

    def fetch(self, topic, offset, partition=0, **options):
        return self.call("Fetch", **fetch_fields(topic, offset, partition, **options)).responses[0].partitions[0]

    def epoch(self, topic):
        return self.call("Metadata", topics=[{"name": topic}]).topics[0].partitions[0].leader_epoch

    def log_in(self, secret):
        assert self.call("SaslHandshake", mechanism="PLAIN").error_code == 0
        return self.call("SaslAuthenticate", auth_bytes=b"\0user\0" + secret.encode()).error_code

    def commit(self, group, topic, offset, member="", generation=-1, epoch=-1):
        partition = {"partition_index": 0, "committed_offset": offset, "committed_leader_epoch": epoch}
        fields = {"group_id": group, "member_id": member, "generation_id_or_member_epoch": generation}
        reply = self.call("OffsetCommit", 8, **fields, topics=[{"name": topic, "partitions": [partition]}])
        return reply.topics[0].partitions[0].error_code

    def committed(self, group, topic):
        reply = self.call("OffsetFetch", 7, group_id=group, topics=[{"name": topic, "partition_indexes": [0]}])
        assert reply.error_code == 0
        return reply.topics[0].partitions[0].committed_offset


@dataclass
class Clients:
    """Creates clients that are closed with `opened`. Settings of confluent-kafka are given as a dict."""

    address: str
    opened: contextlib.ExitStack

    def _config(self, config):
        return QUICK | {"bootstrap.servers": self.address} | (config or {})

    def wire(self):
        return self.opened.enter_context(contextlib.closing(Wire(int(self.address.rpartition(":")[2]))))

    def producer(self, config=None):
        producer = confluent_kafka.Producer(self._config({"enable.idempotence": True} | (config or {})))

        @self.opened.callback
        def close():
            producer.purge()
            with contextlib.suppress(confluent_kafka.KafkaException):  # repeats a fatal error
                producer.close()

        return producer

    def consumer(self, group, config=None):
        defaults = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "fetch.wait.max.ms": 100}
        timeouts = {"heartbeat.interval.ms": 100, "session.timeout.ms": 30_000}
        if (config or {}).get("group.protocol") == "consumer":  # the broker sets them
            timeouts = {}
        consumer = confluent_kafka.Consumer(self._config({"group.id": group} | defaults | timeouts | (config or {})))
        self.opened.callback(consumer.close)
        return consumer

    def admin(self, config=None):
        return self.opened.enter_context(AdminClient(self._config(config)))

    def python_producer(self, **config):
        producer = kafka.KafkaProducer(bootstrap_servers=self.address, enable_idempotence=True, **config)
        self.opened.callback(producer.close, 1)
        return producer

    def python_consumer(self, *topics, **config):
        defaults = {"auto_offset_reset": "earliest", "enable_auto_commit": False, "fetch_max_wait_ms": 100}
        consumer = kafka.KafkaConsumer(*topics, bootstrap_servers=self.address, **defaults | config)
        self.opened.callback(consumer.close)
        if topics:  # kafka-python drops the request for their metadata if an earlier one is still unanswered
            consumer.topics()
        return consumer


@dataclass
class KafkaBroker(Clients):
    broker: Broker
    store: jjq.Store
    http: str | None

    def values(self, topic):
        return self.store.topic(topic).read().read_all()["value"].to_pylist()


@contextlib.contextmanager
def kafka_serving(location, **settings):
    broker = Broker(load({"store": location, "flight": False, "http": False, "kafka_port": free_port()} | settings, {}))
    addresses = broker.start()
    with contextlib.ExitStack() as opened:
        opened.callback(broker.stop)
        store = opened.enter_context(jjq.open(location, maintenance=False))
        yield KafkaBroker(addresses.kafka.partition("://")[2], opened, broker, store, addresses.http)


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.01)
    return result


def consume(consumer, count):
    """Exactly `count` messages from a confluent-kafka consumer."""
    found = []
    until(lambda: found.extend(consumer.consume(count - len(found), 0.05)) or len(found) >= count)
    assert [each.error() for each in found if each.error()] == []
    return found


def poll(consumer, count):
    """Exactly `count` records from a kafka-python consumer, which can stall if a poll ends while it rejoins."""
    found = []

    def more():
        found.extend(itertools.chain(*consumer.poll(WAIT_S * 1000, count - len(found)).values()))
        return len(found) >= count

    until(more)
    return found


def deliver(producer, topic, messages):
    """Produce keyword arguments with confluent-kafka, and return the (error, message) of each."""
    results = []
    for each in messages:
        producer.produce(topic, on_delivery=lambda *result: results.append(result), **each)
    assert producer.flush(WAIT_S) == 0
    return results
