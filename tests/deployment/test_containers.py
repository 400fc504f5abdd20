"""The image, the Kubernetes manifests and the compose file. No container runs: their commands run on loopback."""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement

import jjq
from jjq.server.run import check_exposure
from jjq.server.settings import load
from tests.support import programs, services
from tests.support.brokers import COMMAND
from tests.support.kafka import Clients, consume, deliver, until
from tests.support.ports import free_port
from tests.support.service_fixtures import required

ROOT = Path(__file__).resolve().parents[2]
IMAGE = (ROOT / "conf" / "Containerfile").read_text(encoding="utf-8")


def instruction(name):
    return re.findall(rf"(?m)^{name} (.+)$", IMAGE)[-1]


IMAGE_SETTINGS = dict(each.split("=") for each in instruction("ENV").split() if each.startswith("JJQ_"))


def test_the_image_has_every_extra_of_a_broker():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    assert set(re.search(r"'\.\[(.+)\]'", IMAGE)[1].split(",")) == extras.keys() - {
        "spark",
        "sql",
        "delta",
        "demo",
        "dev",
    }


def test_the_constraints_of_the_image_pin_one_version_of_each_package():
    command = shlex.split(re.search(r"RUN (sed .+) >constraints.txt", IMAGE)[1])
    lines = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.splitlines()
    names = [each.name for each in map(Requirement, lines) if each.marker is None or each.marker.evaluate()]
    assert {"numpy", "fastavro"} <= set(names)
    assert len(names) == len(set(names))


@pytest.mark.parametrize(
    ("manifest", "host"),
    [("kubernetes.yaml", "jjq.shop.svc"), ("kubernetes-cluster.yaml", "jjq-1.jjq-brokers.shop.svc")],
)
def test_a_pod_advertises_a_kafka_address_that_leads_to_it(manifest, host):
    *others, brokers = yaml.safe_load_all((ROOT / "conf" / manifest).read_text(encoding="utf-8"))
    (container,) = brokers["spec"]["template"]["spec"]["containers"]
    fields, variables = {"metadata.name": "jjq-1", "metadata.namespace": "shop"}, {}
    for each in container["env"]:  # Kubernetes expands only the variables that it has already seen
        value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
    settings = load({}, IMAGE_SETTINGS | variables)
    assert settings.advertised_host == host
    assert {"name": "kafka", "containerPort": settings.kafka_port} in container["ports"]
    for service in (each for each in others if each["kind"] == "Service"):
        assert {"name": "kafka", "port": settings.kafka_port, "targetPort": "kafka"} in service["spec"]["ports"]


@pytest.fixture
def compose():
    """The services as Compose resolves them, which needs no container engine."""
    command = [required(programs.find, "docker-compose"), "-f", ROOT / "conf" / "compose.yaml", "config"]
    passwords = {"POSTGRES_PASSWORD": "database/p@ss word", "S3_PASSWORD": "bucket-password"}
    done = subprocess.run([*command, "--format", "json"], env=passwords, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)["services"]


@pytest.mark.exhaustive
def test_compose_publishes_only_the_brokers_ports_and_only_on_loopback(compose):
    broker = compose["broker"]
    settings = load({}, IMAGE_SETTINGS | broker["environment"])
    check_exposure(settings, has_tokens=False)
    published = [
        (name, each["host_ip"], int(each["published"]), each["target"])
        for name, service in compose.items()
        for each in service.get("ports", [])
    ]
    ports = settings.flight_port, settings.http_port, settings.kafka_port
    assert published == [("broker", settings.advertised_host, port, port) for port in ports]
    assert settings.advertised_host == "127.0.0.1"
    assert Path(broker["build"]["context"], broker["build"]["dockerfile"]) == ROOT / "conf" / "Containerfile"


class Container(services.Server):
    """A compose service as a local process. It is ready when its health check passes."""

    def __init__(self, service):
        super().__init__()
        self.service = service

    def environment(self):
        return self.service["environment"]

    def run(self, program, *arguments, **options):
        beside = self.executable.with_name(program)
        command = [beside if beside.exists() else program, *arguments]
        return subprocess.run(command, capture_output=True, text=True, **self._process_options() | options)

    def is_ready(self):
        form, *command = self.service["healthcheck"]["test"]
        assert form == "CMD"
        return self.run(*command).returncode == 0


class PostgresContainer(Container):
    program, refuses_root, stop_signal = "postgres", True, signal.SIGQUIT

    def prepare(self):
        """Create the user and the database as the image's entry point does, with a password for TCP."""
        user, password, database = (self.environment()[f"POSTGRES_{each}"] for each in ("USER", "PASSWORD", "DB"))
        (self.directory / "password").write_text(password)
        options = ["-U", user, "--pwfile", "password", "-A", "scram-sha-256", "-E", "UTF8", "--no-sync"]
        self.run("initdb", "-D", "data", *options, check=True)
        statement = f"CREATE DATABASE {database}\n"
        self.run("postgres", "--single", "-D", "data", "postgres", stdin=None, input=statement, check=True)

    def arguments(self):
        return ["-D", "data", "-h", services.HOST, "-p", str(self.port), "-k", ""]


class S3Container(Container):
    program, stop_signal = "weed", signal.SIGTERM

    def prepare(self):
        (self.directory / "data").mkdir()
        ports = [f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
        self.inner_ports = [f"-{name}={free_port()}" for name in (*ports, "s3.port.grpc")]

    def arguments(self):
        (volume,) = self.service["volumes"]
        return [each.replace(volume["target"], "data") for each in self.service["command"]] + self.inner_ports


class BrokerContainer(Container):
    program, stop_signal = COMMAND.name, signal.SIGTERM

    def arguments(self):
        assert json.loads(instruction("ENTRYPOINT")) == [COMMAND.name]
        return json.loads(instruction("CMD"))


@pytest.mark.exhaustive
def test_the_compose_services_store_and_decode_kafka_records(compose, monkeypatch):
    monkeypatch.setenv("PATH", str(COMMAND.parent), prepend=os.pathsep)
    ports = {port: str(free_port()) for port in ("4750", "4751", "9092", "29092", "5432", "9000")}
    compose["broker"]["environment"] = (
        {"JJQ_FLIGHT_PORT": "4750", "JJQ_HTTP_PORT": "4751"} | IMAGE_SETTINGS | compose["broker"]["environment"]
    )
    # Only the addresses change: every host becomes loopback, and every port a free one.
    text = re.sub(r"\b(postgres(?=:5432)|s3(?=:9000)|0\.0\.0\.0)", services.HOST, json.dumps(compose))
    local = json.loads(re.sub(rf'(?<=[:"=])({"|".join(ports)})\b', lambda found: ports[found[1]], text))
    with contextlib.ExitStack() as running:
        postgres = required(PostgresContainer, local["postgres"])
        postgres.port = int(ports["5432"])
        running.enter_context(postgres)
        s3 = running.enter_context(required(S3Container, local["s3"]))
        broker = running.enter_context(BrokerContainer(local["broker"]))
        anonymous = s3.run("curl", "--silent", f"http://{services.HOST}:{ports['9000']}/jjq")
        assert "<Code>AccessDenied</Code>" in anonymous.stdout
        values = [json.dumps({"id": i, "text": "x" * 400_000}).encode() for i in range(2)]  # too large for the database
        with contextlib.ExitStack() as opened:
            producer = Clients(f"{services.HOST}:{ports['9092']}", opened).producer()
            assert [error for error, _ in deliver(producer, "orders", [{"value": each} for each in values])] == [
                None
            ] * 2
        for each in (broker, postgres, s3):
            each.stop()
        assert sum(each.stat().st_size for each in s3.directory.glob("data/jjq_*.dat")) > 1000
        for each in (s3, postgres, broker):
            each.start()
        consumer = Clients(f"{services.HOST}:{ports['9092']}", running).consumer("billing")
        consumer.subscribe(["orders"])
        assert [each.value() for each in consume(consumer, 2)] == values
        store = running.enter_context(jjq.connect(f"jjq://{services.HOST}:{ports['4750']}"))
        store.create_pipe("orders", "table")
        until(lambda: store.pipe("table").rows == 2)
        assert store.topic("table").read().read_all()["id"].to_pylist() == [0, 1]
        metrics = f"http://{services.HOST}:{ports['4751']}/metrics"
        assert "jjq_healthy 1" in broker.run("curl", "--silent", "--header", "Host: broker:4751", metrics).stdout
