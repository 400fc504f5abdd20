"""Brokers are killed while idempotent producers and a consumer group run, and the history is checked afterwards."""

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections import defaultdict

import pytest

import jjq
from tests.support.brokers import environment
from tests.support.kafka import WAIT_S, Clients, until
from tests.support.ports import free_port
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.slow, pytest.mark.crash]


PARTITIONS = 3
# The broker kills itself after a few appends, before it replies. It has then stored batches that the clients resend.
PROGRAM = """
import itertools, os, runpy, signal, sys
from jjq.server.kafka import produce
from jjq.server.kafka.session import KafkaSession

checked, lethal, count = sys.argv.pop(1) == "True", int(sys.argv.pop(1)), itertools.count(1)
encode_replies = KafkaSession.encode_replies
if not checked:
    produce.sequence_of = lambda _: None

def encode_or_die(session, name, *arguments):
    if name == "Produce" and next(count) == lethal:
        os.kill(os.getpid(), signal.SIGKILL)
    return encode_replies(session, name, *arguments)

KafkaSession.encode_replies = encode_or_die
runpy.run_module("jjq", run_name="__main__")
"""


class Node:
    """A broker that always has the same port. Each of its first `kills` runs ends by a kill."""

    def __init__(self, location, log, kills, checked):
        self.port = free_port()
        self.location, self.log, self.kills, self.checked = location, log, kills, checked
        self.start()

    def start(self):
        flags = ["--store", self.location, "--no-flight", "--no-http", "--kafka-port", self.port, "--json"]
        arguments = [self.checked, self.kills and 5 + self.kills, "serve", *flags]
        with self.log.open("ab") as log:
            command = [sys.executable, "-c", PROGRAM, *map(str, arguments)]
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment())
        with self.process.stdout:
            assert json.loads(self.process.stdout.readline() or "null"), self.log.read_text()

    def revive(self):
        if self.process.poll() is not None:
            assert self.process.returncode == -signal.SIGKILL, self.log.read_text()
            self.kills -= 1
            self.start()

    def close(self):
        self.process.kill()
        self.process.wait()


def run_history(location, directory, brokers, kills, checked=True):
    """Return the acknowledged values and the consumed values by partition and offset, and each partition's log."""
    acknowledged, consumed, futures, errors = {}, {}, {}, []
    with contextlib.ExitStack() as opened:
        store = opened.enter_context(jjq.open(location, maintenance=False))
        topic = store.create_topic("t", partitions=PARTITIONS, segment_rows=50)
        nodes = [
            opened.enter_context(contextlib.closing(Node(location, directory / f"{i}.log", kills, checked)))
            for i in range(brokers)
        ]
        clients = Clients(f"127.0.0.1:{nodes[0].port}", opened)
        confluent, python = clients.producer({"linger.ms": 1}), clients.python_producer(reconnect_backoff_max_ms=200)
        consumer = clients.consumer("g", {"enable.auto.commit": True, "auto.commit.interval.ms": 100})
        consumer.subscribe(["t"])

        def delivered(error, message):
            errors.extend([error] if error else [])
            acknowledged[message.value()] = message.partition(), message.offset()

        def step():
            for node in nodes:
                node.revive()
            confluent.poll(0)
            for message in consumer.consume(1000, 0.01):
                if not message.error():
                    assert (
                        consumed.setdefault((message.partition(), message.offset()), message.value()) == message.value()
                    )

        sent, deadline = 0, time.monotonic() + 2 * WAIT_S
        while sum(node.kills for node in nodes) > kills * (brokers - 1):  # some brokers may lead no partition
            for _ in range(PARTITIONS * 2):
                sent += 1
                confluent.produce("t", b"confluent %d" % sent, partition=sent % PARTITIONS, on_delivery=delivered)
                futures[b"python %d" % sent] = python.send("t", b"python %d" % sent, partition=sent % PARTITIONS)
            step()
            assert time.monotonic() < deadline
        until(lambda: step() or (len(acknowledged) == sent and all(each.is_done for each in futures.values())))
        assert errors == []
        acknowledged |= {value: (each.get().partition, each.get().offset) for value, each in futures.items()}
        until(lambda: step() or len(consumed) >= sum(each.end for each in topic.offsets()))
        rows = topic.read().read_all().to_pylist()
        assert_intact(store)
    return acknowledged, consumed, {(row["_partition"], row["_offset"]): row["value"] for row in rows}


def violations(acknowledged, consumed, stored):
    numbers = defaultdict(list)
    for (partition, _), value in sorted(stored.items()):
        name, number = value.split()
        numbers[name, partition].append(int(number))
    checks = {
        "lost": any(stored.get(position) != value for value, position in acknowledged.items()),
        "duplicated": len(set(stored.values())) < len(stored),
        "reordered": any(each != sorted(each) for each in numbers.values()),
        "misread": consumed != stored,
    }
    return {name for name, failed in checks.items() if failed}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kills", [1, pytest.param(8, marks=pytest.mark.exhaustive)])
def test_records_are_stored_once_and_in_order(location, tmp_path, kills):
    brokers = 2 if isinstance(location, str) else 1
    assert violations(*run_history(location, tmp_path, brokers, kills)) == set()


@pytest.mark.exhaustive
def test_the_check_finds_duplicates_without_sequence_numbers(tmp_path):
    assert "duplicated" in violations(*run_history(tmp_path / "store", tmp_path, 1, 1, checked=False))
