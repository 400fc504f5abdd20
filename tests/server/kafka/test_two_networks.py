"""Clients on a machine and in its containers use the two listeners of conf/compose.yaml together."""

import sys

import pytest
import yaml

from tests.server.kafka.network_clients import PARTITIONS, copied_values
from tests.support import programs
from tests.support.host_servers import DATA, STORE, give_credentials, start_servers
from tests.support.hosts import ROOT, network, require_namespaces
from tests.support.kafka import until
from tests.support.service_fixtures import required

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(600)]

CLIENT = (f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.server.kafka.network_clients")
ADDRESSES = {"laptop": "127.0.0.1:9092", "container": "broker:29092"}


@pytest.fixture(params=[1, 2])
def broker_count(request):
    return request.param


@pytest.fixture
def hosts(broker_count, tmp_path):
    """Each client can use only one listener: the laptop knows no container's name, and only it has published ports."""
    required(require_namespaces)
    postgres = required(programs.find, "postgres")
    minio = required(programs.find, "minio")
    compose = yaml.safe_load((ROOT / "conf" / "compose.yaml").read_text(encoding="utf-8"))
    variables = compose["services"]["broker"]["environment"]
    kafka_variables = {name: value for name, value in variables.items() if "KAFKA" in name}
    with network(["servers", "broker", "broker2", *ADDRESSES], tmp_path, postgres.parents[1], minio.parent) as hosts:
        start_servers(hosts["servers"], postgres, minio)
        hosts["laptop"].write("/tmp/hosts", "127.0.0.1 localhost\n")
        hosts["broker"].environment |= kafka_variables
        start_broker(hosts["broker"], hosts["laptop"], 9092)
        if broker_count == 2:
            hosts["broker2"].environment["JJQ_SECOND_KAFKA_PORT"] = "29092"  # it advertises its own name by default
            start_broker(hosts["broker2"], hosts["laptop"], 9093)
        yield hosts


def start_broker(host, laptop, published_port):
    give_credentials(host)
    host.environment |= {"JJQ_STORE": STORE, "JJQ_DATA": DATA}
    listening = ("--host=0.0.0.0", "--allow-insecure", "--no-http", "--no-flight", "--kafka-port=9092")
    advertised = ("--advertise-host=127.0.0.1", f"--advertise-kafka-port={published_port}")
    broker = host.start("jjq", "jjq", "serve", *listening, *advertised)
    forwarder = laptop.start(host.name, *CLIENT, "publish", published_port, host.address)
    until(lambda: "serving" in broker.output() and "ready" in forwarder.output())


def test_group_and_transactions_span_both_listeners(hosts, broker_count):
    for topic in ("in", "out"):
        hosts["broker"].run("jjq", "topic", "create", topic, f"--partitions={PARTITIONS}")
    hosts["container"].run(*CLIENT, "commit_start", ADDRESSES["container"])
    copiers = [hosts[name].start("copier", *CLIENT, "copy", address) for name, address in ADDRESSES.items()]
    share = PARTITIONS // 2
    until(lambda: all(f"assigned {share}" in copier.output() for copier in copiers))

    hosts["laptop"].run(*CLIENT, "produce", ADDRESSES["laptop"], "abandoned")
    hosts["container"].run(*CLIENT, "produce", ADDRESSES["container"], "committed")  # takes over the transactional ID
    until(lambda: all(copier.output().count("copied") >= share for copier in copiers))

    for copier in copiers:
        assert f"brokers {broker_count}" in copier.finish(60)
    assert hosts["broker"].call(copied_values) == [f"committed {number}".encode() for number in range(PARTITIONS)]
