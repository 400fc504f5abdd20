"""The process with the producers and consumers of `services`. Each topic has two consumers, and both get every record."""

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

from confluent_kafka import Consumer, Producer, TopicPartition

import jjq
from tests.bench.run import cpu_s, percentile
from tests.bench.services.sides import IDLE_CONSUMERS, IDLE_TOPIC, Endpoint
from tests.support import nsq

GROUPS, PRODUCERS = ("a", "b"), 10
DELIVERY_TIMEOUT_S = 120
COMMIT_S = 1
Send = Callable[[int, bytes, dict, dict], object]  # takes the topic's number, a key, headers and a row
Clients = Callable[[str], Send]  # prepares one of the MODES

# The time of each first delivery, by topic, group and the row's ID.
arrivals: dict[tuple[str, str, int], float] = {}
record_numbers = itertools.count()
crowds: list[subprocess.Popen] = []


def receive(topic: str, group: str, row: dict) -> None:
    arrivals.setdefault((topic, group, row["id"]), time.monotonic())


def repeat(step: Callable[..., None], *arguments: object) -> None:
    def loop() -> None:
        while True:
            step(*arguments)

    threading.Thread(target=loop, daemon=True).start()


def linger_ms(mode: str) -> int:
    return 0 if mode in ("eager", "reply") else 5


def kafka_clients(endpoint: Endpoint) -> Clients:
    config = {"bootstrap.servers": f"127.0.0.1:{endpoint.port}", "log_level": 0, "enable.metrics.push": False}
    config |= endpoint.config
    assigned = threading.Semaphore(0)

    def poll(consumer: Consumer, topic: str, group: str) -> None:
        if (message := consumer.poll(1)) is not None and not message.error():
            receive(topic, group, json.loads(message.value()))

    for topic, group in itertools.product(endpoint.topics, GROUPS):
        own = {"group.id": topic + group, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 1000 * COMMIT_S}
        consumer = Consumer(config | own)
        consumer.subscribe([topic], on_assign=lambda *_: assigned.release())
        repeat(poll, consumer, topic, group)
    for _ in range(len(endpoint.topics) * len(GROUPS)):
        assert assigned.acquire(timeout=DELIVERY_TIMEOUT_S), "a consumer got no partitions"
    idle = []

    def prepare(mode: str) -> Send:
        for _ in range(IDLE_CONSUMERS if mode == "crowd" else 0):
            idle.append(Consumer(config | {"group.id": IDLE_TOPIC}))
            idle[-1].assign([TopicPartition(IDLE_TOPIC, 0, 0)])  # it fetches in the background
        own = {"enable.idempotence": True, "linger.ms": linger_ms(mode)}
        producers = [Producer(config | own) for _ in range(PRODUCERS)]

        def send(topic: int, key: bytes, headers: dict, row: dict) -> None:
            producer = producers[topic % PRODUCERS]
            producer.produce(endpoint.topics[topic], json.dumps(row), key, headers=headers)
            producer.poll(DELIVERY_TIMEOUT_S if mode == "reply" else 0)

        return send

    return prepare


def nsq_clients(endpoint: Endpoint) -> Clients:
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
                    receive(*subscription, json.loads(body[26:]))
                    client.send(b"FIN %b\n" % body[10:26])
                elif body == b"_heartbeat_":
                    client.send(b"NOP\n")

    for topic, group in itertools.product(endpoint.topics, GROUPS):
        connect(topic, group)
    producers = [connect() for _ in range(PRODUCERS)]
    repeat(poll)

    def send(topic: int, _key: bytes, _headers: dict, row: dict) -> None:
        producers[topic % PRODUCERS].send(nsq.pub(endpoint.topics[topic], json.dumps(row).encode()))

    return lambda _: send


def flight_clients(endpoint: Endpoint) -> Clients:
    def poll(subscriber: jjq.Subscriber, topic: str, group: str) -> None:
        commit_at, has_records = time.monotonic() + COMMIT_S, False
        while time.monotonic() < commit_at or not has_records:
            for record in subscriber.poll(timeout=5):
                receive(topic, group, record.value)
                has_records = True
        subscriber.commit()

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
    stores = [jjq.connect(url) for _ in range(PRODUCERS)]

    def prepare(mode: str) -> Send:
        if mode == "crowd":
            command = [sys.executable, "-m", "tests.bench.services.crowd", url, IDLE_TOPIC, str(IDLE_CONSUMERS)]
            crowds.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert crowds[-1].stdout.readline(), "the idle consumers failed"
        if mode == "reply":
            handles = [stores[number % PRODUCERS].topic(name) for number, name in enumerate(endpoint.topics)]
            return lambda topic, key, headers, row: handles[topic].push(row, key=key, headers=headers)
        producers = [store.producer(linger_ms=linger_ms(mode)) for store in stores]
        return lambda topic, key, headers, row: producers[topic % PRODUCERS].push(
            endpoint.topics[topic], row, key=key, headers=headers
        )

    return prepare


def load(endpoint: Endpoint, send: Send, rate: int, seconds: float, *, until_reply: bool = False) -> dict[str, float]:
    """Send records and check their delivery. Latency counts from when a record was due, so stalled sends count too."""
    arrivals.clear()
    choice, expected, replies = random.Random(rate), {}, []
    began, cpu_before = time.monotonic(), cpu_s(endpoint.pid)
    for number in range(round(rate * seconds)):
        topic, due = choice.randrange(len(endpoint.topics)), began + number / rate
        row = {"id": next(record_numbers), "amount": choice.random(), "text": "x" * 150}
        headers = {"traceparent": b"00-%032x-%016x-01" % (choice.getrandbits(128), choice.getrandbits(64))}
        expected |= {(endpoint.topics[topic], group, row["id"]): due for group in GROUPS}
        time.sleep(max(0, due - time.monotonic()))
        send(topic, choice.randbytes(8), headers, row)
        replies.append(time.monotonic() - due)
    time.sleep(max(0, began + seconds - time.monotonic()))
    figures = {"cores": (cpu_s(endpoint.pid) - cpu_before) / (time.monotonic() - began)}

    deadline = time.monotonic() + DELIVERY_TIMEOUT_S
    while len(arrivals) < len(expected):
        assert time.monotonic() < deadline, f"only {len(arrivals)} of {len(expected)} deliveries arrived"
        time.sleep(0.05)
    assert arrivals.keys() == expected.keys(), "a consumer got a record that was not sent to its topic"
    assert all(crowd.poll() is None for crowd in crowds), "the idle consumers failed"
    if delays := replies if until_reply else [arrivals[delivery] - due for delivery, due in expected.items()]:
        figures |= {"median_s": percentile(delays, 50), "p99_s": percentile(delays, 99)}
        figures["cpu_ms_per_record"] = 1000 * (cpu_s(endpoint.pid) - cpu_before) / (rate * seconds)
    return figures


def fail(error: BaseException) -> None:
    traceback.print_exception(error)
    os._exit(1)


def main(plan: dict) -> None:
    endpoint = Endpoint(*plan["endpoint"])
    prepare = {"kafka": kafka_clients, "nsq": nsq_clients}.get(endpoint.clients, flight_clients)(endpoint)
    senders = {"linger": prepare("linger")}
    load(endpoint, senders["linger"], *plan["warm_up"])
    for rate, mode in plan["loads"]:
        if mode not in senders:
            senders[mode] = prepare(mode)
            load(endpoint, senders[mode], 100, min(2, plan["seconds"]))  # connects the new producers
        command = shlex.split(plan["profiler"].format(pid=endpoint.pid))
        profiler = subprocess.Popen(command, stdout=sys.stderr) if command else None
        print(json.dumps(load(endpoint, senders[mode], rate, plan["seconds"], until_reply=mode == "reply")), flush=True)
        if profiler:
            profiler.wait()


if __name__ == "__main__":
    sys.excepthook = lambda _, error, __: fail(error)
    threading.excepthook = lambda raised: fail(raised.exc_value)
    main(json.loads(sys.argv[1]))
    os._exit(0)  # the consumers' threads are still polling
