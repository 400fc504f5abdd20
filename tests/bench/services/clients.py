"""The process with the producers and consumers of `services`. Each topic has two consumers, and both get every record."""

from __future__ import annotations

import itertools
import json
import os
import random
import selectors
import shlex
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable

from confluent_kafka import Consumer, Producer

import jjq
from tests.bench.run import cpu_s, percentile
from tests.bench.services.sides import Endpoint
from tests.support import nsq

GROUPS, PRODUCERS = ("a", "b"), 10
DELIVERY_TIMEOUT_S = 120
Send = Callable[[int, bytes, bytes], object]  # takes the topic's number, a key and a value

# The time of each first delivery, by topic, group and value.
arrivals: dict[tuple[str, str, bytes], float] = {}
record_numbers = itertools.count()


def receive(topic: str, group: str, value: bytes) -> None:
    arrivals.setdefault((topic, group, value), time.monotonic())


def repeat(step: Callable[..., None], *arguments: object) -> None:
    def loop() -> None:
        while True:
            step(*arguments)

    threading.Thread(target=loop, daemon=True).start()


def kafka_clients(endpoint: Endpoint) -> Send:
    config = {"bootstrap.servers": f"127.0.0.1:{endpoint.port}", "log_level": 0, "enable.metrics.push": False}
    config |= endpoint.config
    assigned = threading.Semaphore(0)

    def poll(consumer: Consumer, topic: str, group: str) -> None:
        if (message := consumer.poll(1)) is not None and not message.error():
            receive(topic, group, message.value())

    for topic, group in itertools.product(endpoint.topics, GROUPS):
        consumer = Consumer(config | {"group.id": topic + group, "auto.offset.reset": "earliest"})
        consumer.subscribe([topic], on_assign=lambda *_: assigned.release())
        repeat(poll, consumer, topic, group)
    for _ in range(len(endpoint.topics) * len(GROUPS)):
        assert assigned.acquire(timeout=DELIVERY_TIMEOUT_S), "a consumer got no partitions"
    producers = [Producer(config | {"enable.idempotence": True}) for _ in range(PRODUCERS)]

    def send(topic: int, key: bytes, value: bytes) -> None:
        producers[topic % PRODUCERS].produce(endpoint.topics[topic], value, key)
        producers[topic % PRODUCERS].poll(0)

    return send


def nsq_clients(endpoint: Endpoint) -> Send:
    selector = selectors.DefaultSelector()

    def connect(*subscription: str) -> nsq.Client:
        client = nsq.Client(endpoint.port)
        client.call(nsq.identify(output_buffer_size=-1))
        if subscription:
            client.subscribe(*subscription, 100)
        client.socket.settimeout(None)
        selector.register(client.socket, selectors.EVENT_READ, (client, subscription, bytearray()))
        return client

    def poll() -> None:
        for key, _ in selector.select():
            client, subscription, pending = key.data
            data = client.socket.recv(1 << 16)
            assert data, "the broker closed a connection"
            pending += data
            while len(pending) >= (end := 4 + int.from_bytes(pending[:4])):
                kind, body = pending[7], bytes(pending[8:end])
                del pending[:end]
                assert kind != nsq.ERROR, body
                if kind == nsq.MESSAGE:
                    receive(*subscription, body[26:])
                    client.send(b"FIN %b\n" % body[10:26])
                elif body == b"_heartbeat_":
                    client.send(b"NOP\n")

    for topic, group in itertools.product(endpoint.topics, GROUPS):
        connect(topic, group)
    producers = [connect() for _ in range(PRODUCERS)]
    repeat(poll)
    return lambda topic, _, value: producers[topic % PRODUCERS].send(nsq.pub(endpoint.topics[topic], value))


def flight_clients(endpoint: Endpoint) -> Send:
    def poll(subscriber: jjq.Subscriber, topic: str, group: str) -> None:
        for record in subscriber.poll(timeout=5):
            receive(topic, group, record.value)

    def work(channel: jjq.Channel, topic: str, group: str) -> None:
        deliveries = channel.receive(max_records=100, timeout=5)
        for delivery in deliveries:
            receive(topic, group, delivery.record.value)
        channel.ack_many(deliveries)

    url = f"jjq://127.0.0.1:{endpoint.port}"
    for topic, group in itertools.product(endpoint.topics, GROUPS):
        if endpoint.clients == "channels":
            repeat(work, jjq.connect(url).channel(topic, group, create=True), topic, group)
        else:
            repeat(poll, jjq.connect(url).create_subscriber(topic, topic + group), topic, group)
    producers = [jjq.connect(url).producer() for _ in range(PRODUCERS)]
    return lambda topic, key, value: producers[topic % PRODUCERS].push(endpoint.topics[topic], value, key=key)


def load(endpoint: Endpoint, send: Send, rate: int, seconds: float) -> dict[str, float]:
    """Send records and check their delivery. Latency counts from when a record was due, so stalled sends count too."""
    arrivals.clear()
    choice, expected = random.Random(rate), {}
    began, cpu_before = time.monotonic(), cpu_s(endpoint.pid)
    for number in range(round(rate * seconds)):
        topic, due = choice.randrange(len(endpoint.topics)), began + number / rate
        value = b'{"id": %8d, "text": "%172s"}' % (next(record_numbers), b"x")
        expected |= {(endpoint.topics[topic], group, value): due for group in GROUPS}
        time.sleep(max(0, due - time.monotonic()))
        send(topic, choice.randbytes(8), value)
    time.sleep(max(0, began + seconds - time.monotonic()))
    figures = {"rate": rate, "cores": (cpu_s(endpoint.pid) - cpu_before) / (time.monotonic() - began)}

    deadline = time.monotonic() + DELIVERY_TIMEOUT_S
    while len(arrivals) < len(expected):
        assert time.monotonic() < deadline, f"only {len(arrivals)} of {len(expected)} deliveries arrived"
        time.sleep(0.05)
    assert arrivals.keys() == expected.keys(), "a consumer got a record that was not sent to its topic"
    if delays := [arrivals[delivery] - due for delivery, due in expected.items()]:
        figures |= {"median_s": percentile(delays, 50), "p99_s": percentile(delays, 99)}
        figures["cpu_ms_per_record"] = 1000 * (cpu_s(endpoint.pid) - cpu_before) / (rate * seconds)
    return figures


def fail(error: BaseException) -> None:
    traceback.print_exception(error)
    os._exit(1)


def main(plan: dict) -> None:
    endpoint = Endpoint(*plan["endpoint"])
    send = {"kafka": kafka_clients, "nsq": nsq_clients}.get(endpoint.clients, flight_clients)(endpoint)
    load(endpoint, send, *plan["warm_up"])
    for rate in plan["rates"]:
        command = shlex.split(plan["profiler"].format(pid=endpoint.pid))
        profiler = subprocess.Popen(command, stdout=sys.stderr) if command else None
        print(json.dumps(load(endpoint, send, rate, plan["seconds"])), flush=True)
        if profiler:
            profiler.wait()


if __name__ == "__main__":
    sys.excepthook = lambda _, error, __: fail(error)
    threading.excepthook = lambda raised: fail(raised.exc_value)
    main(json.loads(sys.argv[1]))
    os._exit(0)  # the consumers' threads are still polling
