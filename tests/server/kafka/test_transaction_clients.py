"""Clients differ in the errors that they retry. Each must get through aborts, reconnections and stalled neighbours."""

import shutil
import sys
from pathlib import Path

import pytest
from kafka import KafkaProducer, OffsetAndMetadata, TopicPartition

from jjq.server.kafka.transactions import retries
from tests.support.kafka_tools import output_of
from tests.support.kafka_transactions import Transactor
from tests.support.programs import MissingProgram, cached
from tests.support.service_fixtures import required

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
STEPS = ["commit", "abort", "commit", "reconnect", "commit", "abort"]
WAIT_S = retries.WAIT_S


def build_sarama(program):
    if shutil.which("go") is None:
        raise MissingProgram("go is not on PATH; run: micromamba install -c conda-forge go")
    output_of(["go", "build", "-buildvcs=false", "-o", program, "."], cwd=HERE / "sarama")
    return program


def run_kafka_python(address, name):
    producer = KafkaProducer(bootstrap_servers=address, transactional_id=name)
    producer.init_transactions()
    for number, step in enumerate(STEPS):
        producer.begin_transaction()
        producer.send("out", b"%d" % number).get()
        producer.send_offsets_to_transaction({TopicPartition("in", 0): OffsetAndMetadata(number, "", -1)}, "g")
        (producer.abort_transaction if step == "abort" else producer.commit_transaction)()
    producer.close()


@pytest.mark.parametrize("client", ["kafkajs", "sarama", "aiokafka", "kafka-python"])
def test_client_commits_after_an_abort_and_a_reconnection(two_brokers, client, tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "WAIT_S", WAIT_S)
    source, address, wire = two_brokers.store.create_topic("in"), two_brokers.address, two_brokers.wire()
    source.push_many([b"x"] * len(STEPS))
    two_brokers.store.create_topic("out")
    ports = {key: wire.call("FindCoordinator", key=key).port for key in ("g", *map(str, range(30)))}
    name = next(key for key, port in ports.items() if port != ports["g"])  # its offsets use another connection
    if client == "kafka-python":
        run_kafka_python(address, name)
    else:
        command = {
            "kafkajs": lambda: [cached("node"), HERE / "kafkajs_client.cjs", cached("kafkajs")],
            "sarama": lambda: [build_sarama(tmp_path / "sarama")],
            "aiokafka": lambda: [sys.executable, HERE / "aiokafka_client.py", cached("aiokafka").parent],
        }[client]
        output_of([*required(command), address, name, *STEPS])
    assert (two_brokers.values("out"), wire.committed("g", "in")) == ([b"0", b"2", b"3", b"4"], 4)


def test_sarama_consumer_starts_beside_a_stalled_transaction(broker, tmp_path):
    broker.store.create_topic("out").push(b"committed")
    job = Transactor.started(broker.wire())
    job.write("out", [b"held"])
    assert job.hold_offset("g", "out", 1) == 0
    assert output_of([required(build_sarama, tmp_path / "sarama"), broker.address]) == "committed"
