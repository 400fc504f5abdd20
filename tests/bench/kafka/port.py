"""jjq's Kafka port against Kafka, with the same unmodified clients, 12 partitions, acks=all and default settings."""

import contextlib
import functools
import itertools
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

import jjq
from tests.bench.kafka.artifacts import SERVER
from tests.bench.kafka.broker import broker, formatted, listens
from tests.bench.run import Run
from tests.bench.table import Row, at_least, at_most
from tests.support.brokers import COMMAND, environment, serving
from tests.support.kafka_tools import TOOLS, create_topic, downloaded, java_command, output_of, running
from tests.support.ports import free_port
from tests.support.programs import MissingProgram

PARTITIONS = 12
CLIENT = {"log_level": 0, "enable.metrics.push": False}


@contextlib.contextmanager
def _jjq(directory: Path) -> Iterator[tuple[str, jjq.Store]]:
    with (
        serving(directory / "store", "--kafka-port", "0") as served,
        jjq.open(directory / "store", maintenance=False) as store,
    ):
        yield served.ready["kafka"].partition("://")[2], store


def _delete_topic(address: str, name: str) -> None:
    with AdminClient(CLIENT | {"bootstrap.servers": address}) as admin:
        admin.delete_topics([name])[name].result()


def _java_rates(
    run: Run, address: str, topic: str, count: int, size: int, between: Callable[[], object] = int
) -> tuple[float, float]:
    """Records per second as the tools report them, without the JVM's start and the consumer's rebalance."""

    def tool(name: str, *arguments: object) -> str:
        command = [*java_command(TOOLS, cache=run.cache), f"org.apache.kafka.tools.{name}", "--topic", topic]
        return output_of([*command, "--bootstrap-server", address, "--num-records", count, *arguments])

    written = tool("ProducerPerformance", "--record-size", size, "--throughput", -1, "--command-property", "acks=all")
    between()
    sent, rate = re.findall(r"(\d+) records sent, ([\d.]+) records/sec", written)[-1]
    names, values = (line.split(", ") for line in tool("ConsumerPerformance", "--timeout", 60_000).splitlines()[-2:])
    read = dict(zip(names, values, strict=True))
    assert int(sent) == int(read["data.consumed.in.nMsg"]) == count, (written, read)
    return float(rate), float(read["fetch.nMsg.sec"])


def java_tools(run: Run) -> list[Row]:
    rows, names = [], (f"t{i}" for i in itertools.count())
    with (
        run.place() as directory,
        broker(directory, downloaded(SERVER, run.cache)) as kafka,
        _jjq(directory) as (ours, store),
    ):

        def measure(sync: str | None, count: int, size: int) -> tuple[float, float]:
            address, topic = ours if sync else kafka, next(names)
            if sync:
                store.create_topic(topic, partitions=PARTITIONS, timestamps="producer", sync=sync)
            else:
                create_topic(address, topic, PARTITIONS)
            rates = _java_rates(run, address, topic, count, size)
            _delete_topic(address, topic)
            return rates

        loads = [("100 B", 100, run.amount(1_000_000, 2000)), ("1 KB", 1000, 200_000)]
        for label, size, count in loads[: run.amount(2, 1)]:
            sides = {"synced": "always", "interval": "interval", "Kafka": None}
            found = run.interleave({k: functools.partial(measure, v, count, size) for k, v in sides.items()}, rounds=3)
            for (index, tool), side in itertools.product(enumerate(("producer", "consumer")), ("synced", "interval")):
                rates = [[each[index] for each in found[name]] for name in (side, "Kafka")]
                rows.append(
                    Row(
                        f"Java {tool} tool, {label}, {side}",
                        "Kafka, unsynced",
                        "/s",
                        *rates,
                        at_least((0.5, 0.7)[index]),
                    )
                )
    return rows


def _send(address: str, topic: str, values: list[bytes], *, keyed: bool = False, **more: object) -> None:
    """With `keyed`, each record has a key and a header."""
    failures: list[object] = []
    settings = {"acks": "all", "delivery.report.only.error": True, "on_delivery": lambda e, _: failures.append(e)}
    producer = Producer(CLIENT | settings | more | {"bootstrap.servers": address})
    headers = [("trace", b"0123456789abcdef")] if keyed else None
    for number, value in enumerate(values):
        key = b"user-%d" % (number % 100_000) if keyed else None
        while True:
            try:
                producer.produce(topic, value, key, headers=headers)
                break
            except BufferError:
                producer.poll(0.01)
    assert (producer.flush(300), failures) == (0, [])
    producer.close()


def keyed_producer(run: Run) -> list[Row]:
    values, names = [bytes(100)] * run.amount(1_000_000, 2000), (f"t{i}" for i in itertools.count())
    with (
        run.place() as directory,
        broker(directory, downloaded(SERVER, run.cache)) as kafka,
        _jjq(directory) as (ours, _),
    ):

        def rate(address: str) -> float:
            create_topic(address, topic := next(names), PARTITIONS)
            started = time.perf_counter()
            _send(address, topic, values, keyed=True)
            seconds = time.perf_counter() - started
            _delete_topic(address, topic)
            return len(values) / seconds

        found = run.interleave(
            {"jjq": functools.partial(rate, ours), "Kafka": functools.partial(rate, kafka)}, rounds=3
        )
    what = "confluent-kafka producer, 100 B with a key and a header"
    return [Row(what, "Kafka, unsynced", "/s", found["jjq"], found["Kafka"], at_least(0.7))]


def _memory(pid: int, field: str) -> float:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(re.findall(rf"{field}:\s+(\d+)", status)[0]) * 1024


def footprint(run: Run) -> list[Row]:
    """Each round starts a broker on an empty directory. Formatting Kafka's directory is not timed."""
    server = downloaded(SERVER, run.cache)

    def measure(command: list[object], port: int, directory: Path, **options: object) -> tuple[float, float, float]:
        address, started = f"127.0.0.1:{port}", time.perf_counter()
        with running(command, directory / "output", **options) as process:
            while not listens(port):
                assert process.poll() is None, (directory / "output").read_text(encoding="utf-8")
                time.sleep(0.01)
            create_topic(address, "t", PARTITIONS)
            _send(address, "t", [b"first"])
            first_s, idle = time.perf_counter() - started, _memory(process.pid, "VmRSS")
            create_topic(address, "load", PARTITIONS)
            _java_rates(run, address, "load", run.amount(200_000, 500), 1000)
            return first_s, idle, _memory(process.pid, "VmHWM")

    def ours() -> tuple[float, float, float]:
        with run.place() as directory:
            port = free_port()
            command = [COMMAND, "serve", "--store", directory / "store", "--flight-port", 0, "--http-port", 0]
            return measure([*command, "--kafka-port", port], port, directory, env=environment())

    def theirs() -> tuple[float, float, float]:
        with run.place() as directory:
            port, controller = free_port(), free_port()
            return measure(formatted(directory, server, port, controller, port), port, directory)

    found = run.interleave({"jjq": ours, "Kafka": theirs}, rounds=3)
    labels = {
        "time from the broker's start until a record is accepted": "s",
        "broker memory after the first record": "B",
        "peak broker memory, producing and consuming 1 KB records": "B",
    }
    return [
        Row(what, "Kafka", unit, *([each[i] for each in side] for side in found.values()), at_most(0.25))
        for i, (what, unit) in enumerate(labels.items())
    ]


def _or_skipped(benchmark: Callable[[Run], list[Row]], what: str) -> Callable[[Run], list[Row]]:
    def measure(run: Run) -> list[Row]:
        try:
            return benchmark(run)
        except MissingProgram as error:
            return [Row(what, "Kafka", "/s", skipped=str(error))]

    return measure


BENCHMARKS = {
    "kafka-port-rates": _or_skipped(java_tools, "Java producer and consumer tools"),
    "kafka-port-keys": _or_skipped(keyed_producer, "confluent-kafka producer"),
    "kafka-port-footprint": _or_skipped(footprint, "broker memory and start time"),
}
