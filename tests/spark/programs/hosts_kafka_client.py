"""The Kafka application of test_hosts.py: a producer and a group of two consumers, which run until the input ends.

The argument is the bootstrap list. Each line of the output is a JSON event.
"""

import itertools
import json
import os
import select
import sys
import threading
import time

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient

TOPIC, GROUP, KEYS = "orders", "billing", 101
CONFIG = {
    "bootstrap.servers": sys.argv[1],
    "security.protocol": "SASL_SSL",
    "ssl.ca.location": os.environ["JJQ_TLS_CA"],
    "sasl.mechanism": "PLAIN",
    "sasl.username": "any",
    "sasl.password": os.environ["JJQ_TOKEN"],
    "enable.metrics.push": False,
    # By default, the client waits a minute for a silent broker, and five to learn of one that has returned.
    "topic.metadata.refresh.interval.ms": 10_000,
    "socket.timeout.ms": 10_000,
    "socket.connection.setup.timeout.ms": 5_000,
}
received, stopping = set(), threading.Event()


def report(event, **fields):
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


def report_record(event, message, **more):
    place = {"partition": message.partition(), "offset": message.offset()}
    report(event, key=message.key().decode(), value=int(message.value()), **place, **more)


def on_delivery(error, message):
    if error:
        report("error", reason=str(error))
    else:
        report_record("acknowledged", message, seconds=message.latency())


def consume(consumer):
    while not stopping.is_set():
        for message in consumer.consume(1000, 0.2):
            if message.error():
                report("error", reason=str(message.error()))
            else:
                report_record("received", message)
                received.add(message.value())
    consumer.close()


def main():
    members = [Consumer(CONFIG | {"group.id": GROUP, "auto.offset.reset": "earliest"}) for _ in range(2)]
    threads = [threading.Thread(target=consume, args=(each,), daemon=True) for each in members]
    for member, thread in zip(members, threads, strict=True):
        member.subscribe([TOPIC])
        thread.start()
    with AdminClient(CONFIG) as admin:
        while True:
            group = admin.describe_consumer_groups([GROUP])[GROUP].result()
            if sum(bool(each.assignment and each.assignment.topic_partitions) for each in group.members) == 2:
                break
            time.sleep(0.2)
        brokers = sorted(each.host for each in admin.list_topics().brokers.values())
    report("started", coordinator=group.coordinator.host, brokers=brokers)

    producer = Producer(CONFIG | {"enable.idempotence": True, "linger.ms": 200})
    numbers = itertools.count()
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        number = next(numbers)
        producer.produce(TOPIC, str(number), str(number % KEYS), on_delivery=on_delivery)
        producer.poll(0)
    producer.flush()
    sent = next(numbers)
    while len(received) < sent:
        time.sleep(0.1)
    stopping.set()
    for thread in threads:
        thread.join()
    report("finished", sent=sent)


main()
