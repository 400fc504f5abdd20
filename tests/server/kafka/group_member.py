"""Reads a topic by a pattern, in the group of the same name, until it gets input. It prints each event."""

import contextlib
import os
import select
import sys

from confluent_kafka import Consumer


def report(event, values):
    os.write(1, "".join(f"librdkafka {event} {value}\n" for value in values).encode())


def listener(event):
    return lambda _, partitions: report(event, (each.partition for each in partitions))


if __name__ == "__main__":
    address, name = sys.argv[1:]
    settings = {"group.protocol": "consumer", "auto.offset.reset": "earliest", "enable.metrics.push": False}
    with contextlib.closing(Consumer({"bootstrap.servers": address, "group.id": name} | settings)) as consumer:
        consumer.subscribe([f"^{name}$"], listener("assigned"), listener("revoked"), listener("lost"))
        while not select.select([sys.stdin], [], [], 0)[0]:
            if (message := consumer.poll(0.1)) and not message.error():
                report("read", [message.value().decode()])
