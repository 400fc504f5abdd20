"""The producer and consumer around the latency benchmark's stream. All processes share the monotonic clock.

`python -m tests.bench.kafka.latency_clients KIND ADDRESS TOPIC RATE` produces until its input is closed.
"""

import contextlib
import json
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from confluent_kafka import Consumer, Producer, TopicPartition

import jjq

SENDS_PER_S = 200
CLIENT = {"log_level": 0, "enable.metrics.push": False, "socket.nagle.disable": True}
POLL_S = 0.2


@contextlib.contextmanager
def consuming(kind: str, address: str, topic: str) -> Iterator[Callable[[], list[float]]]:
    """Yield a function that waits for rows, and returns the times at which they were sent."""
    if kind == "jjq":
        with jjq.open(address, maintenance=False) as store:
            subscriber = store.create_subscriber(topic)
            yield lambda: [record.value["sent"] for record in subscriber.poll(timeout=POLL_S)]
        return
    settings = {"bootstrap.servers": address, "group.id": topic, "enable.auto.commit": False}
    with contextlib.closing(Consumer(CLIENT | settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])

        def receive() -> list[float]:
            found = consumer.consume(1, POLL_S) + consumer.consume(1000, 0)
            return [json.loads(record.value())["sent"] for record in found if not record.error()]

        yield receive


def producing(kind: str, address: str, topic: str, rate: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-m", __name__, kind, address, topic, str(rate)], stdin=subprocess.PIPE)


def _sends(rate: int) -> Iterator[list[dict[str, float]]]:
    """Overdue rows go together and keep their scheduled times, so a store cannot hide a delay by slowing the producer."""
    due = time.monotonic()
    while not select.select([sys.stdin], [], [], wait := max(0.0, due - time.monotonic()))[0]:
        now = time.monotonic()
        times = [now] if wait else [due + late / SENDS_PER_S for late in range(1 + int((now - due) * SENDS_PER_S))]
        yield [{"id": number, "sent": sent} for sent in times for number in range(rate // SENDS_PER_S)]
        due += len(times) / SENDS_PER_S


def _produce(kind: str, address: str, name: str, rate: str) -> None:
    if kind == "jjq":
        with jjq.open(address, maintenance=False) as store:
            topic = store.topic(name)
            for rows in _sends(int(rate)):
                topic.push_many(rows)
        return
    producer = Producer(CLIENT | {"bootstrap.servers": address, "linger.ms": 0})
    for rows in _sends(int(rate)):
        producer.produce_batch(name, [{"value": json.dumps(row).encode()} for row in rows], partition=0)
        producer.poll(0)
    producer.flush(5)


if __name__ == "__main__":
    _produce(*sys.argv[1:])
