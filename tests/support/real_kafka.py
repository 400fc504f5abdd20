"""Runs a scenario on both jjq and Apache Kafka, and waits for Kafka's applications."""

import contextlib
import shutil
import time
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition

from tests.bench.kafka.artifacts import SERVER
from tests.bench.kafka.broker import broker as kafka_broker
from tests.support.kafka import WAIT_S, Clients, until
from tests.support.kafka_tools import create_topic, downloaded, output_of
from tests.support.programs import MissingProgram
from tests.support.service_fixtures import required

PROGRAMS = Path(__file__).parents[1] / "server" / "kafka"
FOREVER = {"retention.ms": "-1"}  # Kafka would delete records with old timestamps


@pytest.fixture(scope="module")
def kafka_address(tmp_path_factory):
    with kafka_broker(tmp_path_factory.mktemp("kafka"), required(downloaded, SERVER)) as address:
        yield address


@pytest.fixture
def on_both(broker, kafka_address, request):
    """Run `scenario(clients, topic)` with a new topic of three partitions, and return the common result."""

    def run(scenario):
        results, topic = [], request.node.name
        for address in (broker.address, kafka_address):
            with contextlib.ExitStack() as opened:
                clients = Clients(address, opened)
                create_topic(address, topic, 3, **FOREVER)
                wire = clients.wire()
                until(lambda wire=wire: not any(wire.fetch(topic, 0, each).error_code for each in range(3)))
                results.append(scenario(clients, topic))
        assert results[0] == results[1]
        return results[0]

    return run


def committed(clients, group, topic):
    asked = [TopicPartition(topic, each) for each in range(3)]
    return [each.offset for each in clients.consumer(group).committed(asked, WAIT_S)]


def build_franz(program, package="."):
    if shutil.which("go") is None:
        raise MissingProgram("go is not on PATH; run: micromamba install -c conda-forge go")
    output_of(["go", "build", "-buildvcs=false", "-o", program, package], cwd=PROGRAMS / "franz")
    return program


def wait_for(condition, process, log):
    """Like `until`, for a slow program, whose output explains a failure."""
    deadline = time.monotonic() + 3 * WAIT_S
    while not condition():
        assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-6000:]  # noqa: PT018
        time.sleep(0.2)
