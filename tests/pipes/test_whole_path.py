"""Producers with default settings, pipes in brokers that are killed, and SQL whose result equals a model."""

import contextlib
import json
import random
import signal
import subprocess
import sys

import confluent_kafka
import duckdb
import pytest

from tests.support.brokers import NO_CHILDREN, environment
from tests.support.cluster import QUICK_EXPIRY, wait_until
from tests.support.kafka_tools import QUICK_START, TOOLS, java_command, running
from tests.support.ports import free_port
from tests.support.registry import record, serialized
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.slow, pytest.mark.crash, pytest.mark.timeout(600)]

# The broker kills itself just before or after the second commit of its pipes, or a later one if a rival overtakes that.
PROGRAM = """
import itertools, os, runpy, signal, sys
from jjq.engine.write import staging

moment, commit, count = sys.argv.pop(1), staging.commit, itertools.count(1)

def commit_and_die(*arguments):
    lethal = next(count) >= 2
    if not (lethal and moment == "before"):
        result = commit(*arguments)
    if lethal and moment != "never":
        os.kill(os.getpid(), signal.SIGKILL)
    return result

staging.commit = commit_and_die
runpy.run_module("jjq", run_name="__main__")
"""
KEYS = 40
TOTALS = "SELECT id % 4, count(*), sum(version) FROM users GROUP BY ALL ORDER BY ALL"


class Node:
    """A broker that keeps its port. Each of its runs ends at the next of `moments`."""

    def __init__(self, location, log, moments):
        self.location, self.log, self.moments, self.port = location, log, list(moments), free_port()
        self.start()

    def start(self):
        flags = ["--store", self.location, "--no-flight", "--no-http", "--kafka-port", self.port, "--json"]
        arguments = [QUICK_EXPIRY + PROGRAM, [*self.moments, "never"][0], "serve", NO_CHILDREN, *flags]
        with self.log.open("ab") as log:
            command = [sys.executable, "-c", *map(str, arguments)]
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment())
        with self.process.stdout:
            assert self.process.stdout.readline(), self.log.read_text()

    def revive(self):
        if self.process.poll() is not None:
            assert self.process.returncode == -signal.SIGKILL, self.log.read_text()
            del self.moments[0]
            self.start()

    def close(self):
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def java_producer(address, log):
    """Yield the input of Kafka's console producer, and wait at the end until it has sent everything."""
    tool = [*java_command(TOOLS), *QUICK_START, "org.apache.kafka.tools.ConsoleProducer", "--topic", "users"]
    # The tool gives up sooner than the producer does by default.
    options = ["--bootstrap-server", address, "--message-send-max-retries", 2**31 - 1, "--request-timeout-ms", 30_000]
    command = [*tool, *options, "--reader-property", "parse.key=true"]
    with running(command, log, stdin=subprocess.PIPE) as process, process.stdin:
        yield process


@pytest.mark.sampled(1)
@pytest.mark.parametrize("java", [False, pytest.param(True, marks=pytest.mark.exhaustive)], ids=["confluent", "java"])
def test_tables_equal_a_model_despite_kills(store, backend, location, registry, tmp_path, java):
    for name in ("users", "clicks"):
        store.create_topic(name, partitions=8, timestamps="producer")
    store.create_pipe("users", "users-table", key="id", sequence_by="version", partitions=3)
    store.create_pipe("clicks", "clicks-table", format="avro", registry=registry.url)
    schemas = [record("Click", n="int"), record("Click", n="long", page=["null", "string"])]
    model, clicks, errors, chance = {}, [], [], random.Random(1)
    with contextlib.ExitStack() as opened:
        nodes = [
            opened.enter_context(contextlib.closing(Node(location, tmp_path / f"{n}.log", ["after", "before"])))
            for n in range(2 if backend == "shared" else 1)
        ]
        address = ",".join(f"127.0.0.1:{node.port}" for node in nodes)
        producer = confluent_kafka.Producer({"bootstrap.servers": address, "log_level": 0})
        console = opened.enter_context(java_producer(address, tmp_path / "java.log")) if java else None

        def send(topic, value, key=None):
            producer.produce(topic, value, key, on_delivery=lambda error, _: errors.extend([error] * bool(error)))

        def settle(condition):
            try:
                wait_until(lambda: [node.revive() for node in nodes] and not producer.flush(0.05) and condition(), 300)
            except AssertionError as error:
                error.add_note(f"{len(producer)} undelivered, {len(clicks)} clicks, {errors}, {store.pipes()}")
                raise

        def round_of_records():
            for key in chance.sample(range(KEYS), 10):
                model[key] = version = model.get(key, 0) + 1
                value = json.dumps({"id": key, "version": version, f"field{version % 3}": "x"})
                if console is not None and key % 2:
                    console.stdin.write(f"{key}\t{value}\n".encode())
                    console.stdin.flush()
                else:
                    send("users", value, str(key))
            numbers = range(len(clicks), len(clicks) + 5)
            clicks.extend(numbers)
            for value in serialized(registry.url, schemas[len(clicks) > 10], [{"n": n} for n in numbers], "clicks"):
                send("clicks", value)
            send("clicks", b"junk %d" % len(clicks))
            return len(clicks) > 30 and not all(node.moments for node in nodes)

        settle(round_of_records)
        if console is not None:
            console.stdin.close()
            settle(lambda: console.poll() is not None)
        settle(lambda: True)
        for key in sorted(model)[::6]:
            if not (java and key % 2):  # another partitioner would put the delete in another partition
                send("users", None, str(key))
                del model[key]
        settle(lambda: not any(each.lag for each in store.pipes()))
    assert errors == []
    assert [(each.state, each.problem) for each in store.pipes()] == [("running", None)] * 2

    database = duckdb.connect()
    for name, topic in {"changes": "users-table", "clicks": "clicks-table", "sent": "clicks"}.items():
        database.register(name, store.topic(topic).read().read_all())
    database.register("users", store.topic("users-table").table())
    groups = [[version for key, version in model.items() if key % 4 == group] for group in range(4)]
    assert database.sql(TOTALS).fetchall() == [(n, len(each), sum(each)) for n, each in enumerate(groups)]
    assert database.sql("SELECT DISTINCT n FROM clicks ORDER BY n").fetchall() == [(n,) for n in clicks]
    # A producer that is not idempotent may repeat a record, but a pipe must not.
    origins = "SELECT _source_partition, _source_offset FROM {} ORDER BY ALL"
    valid = "SELECT _partition, _offset FROM sent WHERE value::VARCHAR NOT LIKE 'junk%' ORDER BY ALL"
    assert database.sql(origins.format("clicks")).fetchall() == database.sql(valid).fetchall()
    changes = database.sql(origins.format("changes")).fetchall()
    assert len(changes) == len(set(changes))
    junk = database.sql("SELECT value FROM sent WHERE value::VARCHAR LIKE 'junk%' ORDER BY ALL").fetchall()
    assert sorted(store.topic("clicks-table.dead").read().read_all()["value"].to_pylist()) == [v for (v,) in junk]
    assert_intact(store)
