"""The brokers that `services` compares, and how each is started."""

import contextlib
import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import jjq
from tests.bench.kafka.artifacts import SERVER
from tests.bench.kafka.broker import formatted, listens
from tests.bench.run import Run
from tests.bench.shared import shared_store
from tests.support.brokers import create_token_secret, serving
from tests.support.certificates import create_certificates
from tests.support.kafka_tools import create_topic, downloaded, output_of, running
from tests.support.nsq import port_of, until
from tests.support.ports import free_port
from tests.support.programs import MissingProgram

NSQ_VERSION = "v1.3.0"
SCHEMA = {"id": int, "amount": float, "text": str}
IDLE_TOPIC, IDLE_CONSUMERS = "idle", 500
MODES = {
    "linger": "",
    "eager": " without linger",
    "reply": " (time to a push's reply)",
    "crowd": f" with {IDLE_CONSUMERS} idle consumers",  # they stay connected, so these loads come last
}


class Load(NamedTuple):
    rate: int
    mode: str = "linger"

    @property
    def label(self) -> str:
        return (f"{self.rate:,} records/s" if self.rate else "idle") + MODES[self.mode]


def loads(*rates: int) -> tuple[Load, ...]:
    return tuple(map(Load, rates))


OTHER_MODES = (Load(500, "eager"), Load(100, "reply"), Load(500, "crowd"))


@dataclass(frozen=True)
class Side:
    label: str
    clients: str = "kafka"
    broker: str = "jjq"
    loads: tuple[Load, ...] = loads(0, 100, 500, 2000)
    peers: tuple[str, ...] = ("kafka",)
    warm_up: tuple[int, int] = (200, 2)  # records a second, and seconds
    topics: int = 20
    partitions: int = 6
    sync: str = "interval"  # neither peer syncs
    pipes: int = 0
    shared: bool = False
    secure: bool = False


SIDES = {
    # Java's compiler must have finished before the low rates, where it would be most of the CPU time.
    "kafka": Side(
        "Kafka", broker="kafka", loads=loads(5000, 2000, 500, 100, 0) + OTHER_MODES, peers=(), warm_up=(1500, 180)
    ),
    "jjq-kafka": Side("Kafka's clients"),
    "jjq-synced": Side("Kafka's clients, synced", loads=loads(500), sync="always"),
    "jjq-shared": Side("Kafka's clients, shared store", loads=loads(100, 500), sync="always", shared=True),
    "jjq-tls": Side("Kafka's clients, tokens and TLS", loads=loads(500), secure=True),
    "jjq-pipes": Side("Kafka's clients, five pipes", loads=loads(100, 500), pipes=5),
    "nsqd": Side("nsqd", "nsq", broker="nsqd", loads=loads(100, 500), peers=()),
    "jjq-nsq": Side("NSQ's clients", "nsq", loads=loads(100, 500), peers=("kafka", "nsqd"), partitions=1),
    "jjq-subscribers": Side("subscribers", "subscribers", loads=loads(0, 100, 500, 2000, 5000) + OTHER_MODES),
    "jjq-subscribers-synced": Side("subscribers, synced", "subscribers", loads=loads(500, 2000), sync="always"),
    "jjq-subscribers-shared": Side(
        "subscribers, shared store", "subscribers", loads=loads(100, 500), sync="always", shared=True
    ),
    "jjq-channels": Side("channels", "channels"),
    "jjq-channels-synced": Side("channels, synced", "channels", loads=loads(500), sync="always"),
    "jjq-channels-shared": Side(
        "channels, shared store", "channels", loads=loads(100, 500), sync="always", shared=True
    ),
}


class Endpoint(NamedTuple):
    """A running broker. `config` has further settings for Kafka's clients."""

    clients: str
    topics: list[str]
    pid: int
    port: int
    config: dict[str, Any]


def started(run: Run, side: Side, directory: Path) -> contextlib.AbstractContextManager[Endpoint]:
    topics = [f"t{number}" for number in range(side.topics)]
    return _jjq(side, topics, directory) if side.broker == "jjq" else _peer(run, side, topics, directory)


@contextlib.contextmanager
def _jjq(side: Side, topics: list[str], directory: Path) -> Iterator[Endpoint]:
    path, config = directory / "store", {}
    protocol = side.clients if side.clients in ("kafka", "nsq") else "flight"
    flags = [f"--{protocol}-port", "0"]
    with contextlib.ExitStack() as stack:
        if side.shared:
            store, _ = stack.enter_context(shared_store(maintenance=False))
            flags += ["--store", store.location]
        else:
            store = stack.enter_context(jjq.open(path, maintenance=False))
        for name in topics:
            schema = None if name in topics[: side.pipes] else SCHEMA  # a pipe reads plain values
            store.create_topic(name, partitions=side.partitions, sync=side.sync, schema=schema)
        store.create_topic(IDLE_TOPIC, partitions=1, schema=SCHEMA)
        for name in topics[: side.pipes]:
            store.create_pipe(name, f"{name}_table")
        if side.secure:
            files = create_certificates(directory / "tls")
            flags += ["--tls-cert", files.server, "--tls-key", files.server_key]
            config = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(files.authority)}
            secret = create_token_secret(path, "services", read="*", write="*")
            config |= {"sasl.mechanism": "PLAIN", "sasl.username": "services", "sasl.password": secret}
        served = stack.enter_context(serving(path, *flags))
        yield Endpoint(side.clients, topics, served.process.pid, port_of(served.ready[protocol]), config)

        def count(name: str) -> int:
            return store.topic(name).read().read_all().num_rows

        until(lambda: all(count(name) == count(f"{name}_table") for name in topics[: side.pipes]))


@contextlib.contextmanager
def _peer(run: Run, side: Side, topics: list[str], directory: Path) -> Iterator[Endpoint]:
    port, other = free_port(), free_port()
    if side.broker == "kafka":
        command = formatted(directory, downloaded(SERVER, run.cache), port, other, port)
    else:
        command = [_nsqd(run.cache), f"-tcp-address=127.0.0.1:{port}", f"-http-address=127.0.0.1:{other}"]
        command += ["-mem-queue-size=0", f"-data-path={directory}"]
    with running(command, directory / "broker.log") as process:
        until(lambda: listens(port))
        if side.broker == "kafka":
            for name in topics:
                create_topic(f"127.0.0.1:{port}", name, side.partitions)
            create_topic(f"127.0.0.1:{port}", IDLE_TOPIC, 1)
        yield Endpoint(side.clients, topics, process.pid, port, {})


def _nsqd(cache: Path) -> Path:
    """Build nsqd inside its own module, because `go install` refuses modules that replace a dependency."""
    program = cache.resolve() / f"nsqd-{NSQ_VERSION}"
    if not program.exists():
        if shutil.which("go") is None:
            raise MissingProgram("Go, which builds nsqd, is missing; run: apt-get install golang-go")
        module = json.loads(output_of(["go", "mod", "download", "-json", f"github.com/nsqio/nsq@{NSQ_VERSION}"]))
        output_of(["go", "build", "-buildvcs=false", "-o", program, "./apps/nsqd"], cwd=module["Dir"])
    return program
