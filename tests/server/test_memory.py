"""All ports share one memory budget, and reads and writes have threads of their own."""

import contextlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import urlsplit

import httpx
import pyarrow as pa
import pytest
from kafka.record.default_records import DefaultRecordBatchBuilder

import jjq
from jjq.server import memory
from jjq.server.memory import SMALL_BYTES, RequestMemory
from jjq.server.run import Broker
from jjq.server.settings import load
from jjq.storage.bucket.object_store import ObjectStore
from tests.support import nsq
from tests.support.kafka import Wire, batch, fetch_fields, frame, produce_fields, until
from tests.support.shared import LARGE

LIMIT = 4 * SMALL_BYTES
VALUE = bytes(3 * LIMIT)


class Ports:
    """A broker with every protocol, and a way to push one value to the topic `t` through each."""

    def __init__(self, opened, location, **settings):
        ports = {f"{name}_port": 0 for name in ("flight", "http", "nsq", "kafka")}
        broker = Broker(load({"store": location, **ports, **settings}, {}))
        self.urls, self.opened = broker.start(), opened
        opened.callback(broker.stop)
        self.store, self.memory = broker._store, broker._servers["kafka"]._guard.memory
        self.topic = self.store.create_topic("t")

    def port(self, name):
        return urlsplit(self.urls[name]).port

    def wire(self):
        return self.opened.enter_context(contextlib.closing(Wire(self.port("kafka"))))

    def kafka(self, value):
        assert self.wire().produce("t", batch([value])).error_code == 0

    def gzip(self, value):
        builder = DefaultRecordBatchBuilder(2, 1, False, -1, -1, -1, 1 << 30)
        builder.append(0, 1, None, value, [])
        assert self.wire().produce("t", bytes(builder.build())).error_code == 0

    def http(self, value):
        self._post(value, "application/octet-stream")

    def arrow(self, value):
        table, sink = pa.table({"value": [value]}), pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
            writer.write(table)
        self._post(sink.getvalue().to_pybytes(), "application/vnd.apache.arrow.stream")

    def _post(self, body, kind):
        url = f"{self.urls.http}/api/topics/t/records"
        httpx.post(url, content=body, headers={"content-type": kind}, timeout=60, verify=False).raise_for_status()

    def nsq(self, value):
        with contextlib.closing(nsq.Client(self.port("nsq"))) as client:
            assert client.call(nsq.mpub("t", [value])) == b"OK"

    def flight(self, value):
        with jjq.connect(self.urls.flight) as store:
            store.topic("t").push(value)

    def send(self, name, data):
        sock = self.opened.enter_context(socket.create_connection(("127.0.0.1", self.port(name)), timeout=60))
        sock.sendall(data)
        return sock


@pytest.fixture
def opened():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def ports(opened, tmp_path, monkeypatch):
    for module in ("kafka.connection", "nsq.connection", "http.requests"):
        monkeypatch.setattr(f"jjq.server.{module}.CHECK_S", 0.02)
    return Ports(opened, tmp_path, request_memory_bytes=LIMIT)


PUSHES = [Ports.kafka, Ports.gzip, Ports.http, Ports.arrow, Ports.nsq, Ports.flight]


def test_one_request_at_a_time_overdraws_in_order_of_arrival():
    budget, admitted = RequestMemory(LIMIT), []
    holds = [budget.new_reservation() for _ in range(4)]
    for hold in holds:
        hold.grow(LIMIT // 2)
    assert [budget.admit(each, lambda n=n: admitted.append(n)) for n, each in enumerate(holds)] == [True] + [False] * 3
    holds[0].close()
    assert admitted == [1]
    holds[1].close()
    assert (admitted, budget.used_bytes, budget.waiting_count) == ([1, 2, 3], LIMIT, 0)


@pytest.mark.parametrize("push", PUSHES)
@pytest.mark.slow
def test_large_requests_wait_for_memory_and_small_ones_pass(ports, push):
    with ThreadPoolExecutor() as pool:
        with ports.memory.new_reservation() as other:
            other.grow(2 * LIMIT)
            other.admit()
            large = pool.submit(push, ports, VALUE)
            until(lambda: ports.memory.waiting_count == 1)
            push(ports, b"small")
        large.result()
    assert ports.topic.read().read_all()["value"].to_pylist() == [b"small", VALUE]
    until(lambda: ports.memory.used_bytes == 0)


@pytest.mark.slow
def test_requests_that_each_exceed_the_budget_all_finish(ports):
    with ThreadPoolExecutor(24) as pool:
        list(pool.map(lambda push: push(ports, VALUE), PUSHES * 4))
    assert ports.topic.read().read_all()["value"].to_pylist() == [VALUE] * 24
    until(lambda: ports.memory.used_bytes == 0)


def test_a_request_that_is_decoded_again_is_written_once(ports):
    ports.store.alter_topic("t", partitions=2)
    builder = DefaultRecordBatchBuilder(2, 1, False, -1, -1, -1, 1 << 30)
    builder.append(0, 1, None, VALUE, [])
    parts = [{"index": 0, "records": batch([b"first"])}, {"index": 1, "records": bytes(builder.build())}]
    wire = ports.wire()
    with ports.memory.new_reservation() as other:
        other.grow(2 * LIMIT)
        other.admit()
        wire.send("Produce", acks=-1, topic_data=[{"name": "t", "partition_data": parts}])
        until(lambda: ports.memory.waiting_count == 1)
    wire.receive()
    assert ports.store.topic("t").read().read_all()["value"].to_pylist() == [b"first", VALUE]


def http_push(value, topic=b"t"):
    head = b"POST /api/topics/%b/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    return head % (topic, len(value)) + value


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "request_of"),
    [
        ("kafka", lambda value: frame("Produce", **produce_fields("t", batch([value])))),
        ("nsq", lambda value: b"  V2" + nsq.mpub("t", [value[:1000]] * (len(value) // 1000))),
        ("http", http_push),
    ],
    ids=["kafka", "nsq", "http"],
)
def test_a_silent_client_loses_its_memory_once_others_wait(ports, monkeypatch, name, request_of):
    monkeypatch.setattr(memory, "_SLACK_S", 0.5)
    silent = ports.send(name, request_of(VALUE)[:-10])
    until(lambda: ports.memory.used_bytes > 2 * LIMIT)
    ports.kafka(VALUE + b"other")
    with contextlib.suppress(ConnectionResetError):
        answer = silent.recv(100)
        assert answer.startswith(b"HTTP/1.1 408") if name == "http" else not answer
    assert ports.topic.read().read_all()["value"].to_pylist() == [VALUE + b"other"]


def test_a_trickling_client_is_overdue_only_by_the_time_that_others_waited(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(memory, "time", clock)
    now, budget = 0, RequestMemory(LIMIT)
    slow, other = budget.new_reservation(), budget.new_reservation()
    slow.grow(60 << 20)
    slow.admit()
    now = 1000
    other.grow(LIMIT)
    assert not budget.admit(other, int)
    overdue = []
    for now in range(1001, 1008):  # noqa: B007 - read by the clock
        slow.grow(1000)
        overdue.append(slow.is_overdue)
    assert overdue == [False] * 5 + [True] * 2


def test_a_throttled_client_loses_its_memory_once_others_wait(opened, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "_SLACK_S", 0.1)
    monkeypatch.setattr("jjq.server.kafka.connection.CHECK_S", 0.02)
    ports = Ports(opened, tmp_path, request_memory_bytes=LIMIT, token_bytes_per_s=1)
    ports.kafka(bytes(1000))
    wire = ports.wire()
    wire.send("Produce", **produce_fields("t", batch([VALUE]), acks=0))
    until(lambda: ports.memory.used_bytes >= len(VALUE))
    with ports.memory.new_reservation() as other:
        other.grow(LIMIT)
        other.admit()
    assert wire.is_closed()


@pytest.mark.slow
def test_requests_that_wait_for_the_bucket_leave_threads_for_small_writes(opened, shared, monkeypatch):
    monkeypatch.setattr("jjq.server.tcp._WORKERS", 2)
    monkeypatch.setattr("jjq.server.http.server._WORKER_THREADS", 2)
    monkeypatch.setattr("jjq.base.shared_calls.MAX_SENDERS", 2)
    writer = shared.open()
    for number in range(3):
        writer.create_topic(f"old{number}").push(LARGE)
    ports, request = Ports(opened, shared.url), ObjectStore.request
    waiting, answering = threading.Event(), threading.Event()

    def silent(*arguments):
        waiting.set()
        answering.wait()
        return request(*arguments)

    monkeypatch.setattr(ObjectStore, "request", silent)
    try:
        ports.wire().send("Produce", **produce_fields("t", batch([LARGE])))
        waiting.wait()
        for name in ("old0", "old1", "old2"):
            ports.wire().send("Fetch", **fetch_fields(name, 0))
            ports.wire().send("Produce", **produce_fields(name, batch([LARGE])))
            ports.send("nsq", b"  V2" + nsq.pub(name, LARGE))
            ports.send("http", f"GET /api/topics/{name}/records?start=0 HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            ports.send("http", http_push(LARGE, name.encode()))
        for push in PUSHES:
            push(ports, b"small")
        assert httpx.get(f"{ports.urls.http}/livez").status_code == 200
        assert ports.topic.read().read_all()["value"].to_pylist() == [b"small"] * len(PUSHES)
    finally:
        answering.set()
