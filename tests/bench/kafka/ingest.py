"""How long eight idempotent librdkafka producers wait for acknowledgements. `ingest_path` follows events to a table."""

import contextlib
import functools
import itertools
import json
import os
import pickle
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from confluent_kafka import Producer

from tests.bench import slow_disk
from tests.bench.delta import ROOT, delta_environment
from tests.bench.kafka.artifacts import SERVER, Missing
from tests.bench.kafka.broker import broker
from tests.bench.kafka.port import CLIENT, PARTITIONS, _or_skipped
from tests.bench.run import Run, percentile
from tests.bench.table import Row, at_least, at_most
from tests.compat.harness import V0_11
from tests.support import services
from tests.support.brokers import serving
from tests.support.kafka_tools import TOOLS, create_topic, downloaded, java_command, output_of

RATES = 1000, 5000, 20_000
KAFKA, RELEASE = "Kafka, unsynced", "release 0.11.0"
_TEXTS = [os.urandom(75).hex().encode() for _ in range(10_007)]
_names = (f"events{number}" for number in itertools.count())
Figures = dict[str, float]


class Load:
    """Producers of keyed JSON events of about 180 B, for a new topic."""

    def __init__(self, address: str, partitions: int = PARTITIONS, linger_ms: int = 5, producers: int = 8) -> None:
        self.topic, self.sent = next(_names), 0
        create_topic(address, self.topic, partitions)
        self._phases: dict[str, list[float]] = {"queued in the client": [], "request's round trip": []}
        config = CLIENT | {"bootstrap.servers": address, "enable.idempotence": True, "linger.ms": linger_ms}
        config |= {"queue.buffering.max.messages": 0}
        observed = config | {"statistics.interval.ms": 1000, "stats_cb": self._note_phases}
        self._producers = [Producer(config if number else observed) for number in range(producers)]
        for producer in self._producers:
            producer.list_topics(self.topic, 60)

    def _note_phases(self, text: str) -> None:
        for node in json.loads(text)["brokers"].values():
            if node["int_latency"]["cnt"]:
                self._phases["queued in the client"].append(node["int_latency"]["p99"] / 1e6)
                self._phases["request's round trip"].append(node["rtt"]["p99"] / 1e6)

    def _produce(self, callback: Callable[..., object] | None = None) -> None:
        number, self.sent = self.sent, self.sent + 1
        value = b'{"n": %d, "text": "%b"}' % (number, _TEXTS[number % len(_TEXTS)])
        self._producers[number % len(self._producers)].produce(self.topic, value, b"%d" % number, on_delivery=callback)

    def send(self, rate: int, seconds: int, max_backlog_s: float = 120) -> list[float]:
        """Each event's time from when it was due until its acknowledgement. It ends early if the backlog is too long."""
        waits, first, began = list[float](), self.sent, time.monotonic()

        def acknowledged(error, message) -> None:
            assert error is None, error
            waits.append(time.monotonic() - began - (int(message.key()) - first) / rate)

        count = rate * seconds
        while len(waits) < count:
            due = min(count, int((time.monotonic() - began) * rate) + 1)
            if due - len(waits) > max_backlog_s * rate:
                count = due = self.sent - first
            for _ in range(min(due - (self.sent - first), 1000)):
                self._produce(acknowledged)
            for producer in self._producers:
                producer.poll(0)
            time.sleep(0.001)
        return waits

    def waits(self, rate: int, seconds: int) -> Figures:
        waits = self.send(rate, seconds)
        phases = {f"{name}, p99": statistics.fmean(found[-seconds:]) for name, found in self._phases.items() if found}
        return {"median": percentile(waits, 50), "p99": percentile(waits, 99)} | phases

    def flood(self, count: int) -> Figures:
        began, failures = time.monotonic(), []
        for _ in range(count):
            self._produce(lambda error, _: error and failures.append(error))
        assert not any(producer.flush(300) for producer in self._producers)
        assert not failures, failures[0]
        return {"rate": count / (time.monotonic() - began)}


@contextlib.contextmanager
def _serving(store: Path, *options: str, is_released: bool = False) -> Iterator[str]:
    variables = {"PYTHONPATH": V0_11.environment()["PYTHONPATH"]} if is_released else {}
    with serving(store, "--kafka-port", "0", *options, **variables) as served:
        yield served.ready["kafka"].partition("://")[2]


@contextlib.contextmanager
def _brokers(run: Run) -> Iterator[dict[str, str]]:
    with (
        run.place() as place,
        broker(place, downloaded(SERVER, run.cache)) as kafka,
        _serving(place / "new") as ours,
        _serving(place / "old", is_released=True) as released,
    ):
        Load(kafka).send(5000, run.amount(20, 1))  # Java needs a long warm-up
        yield {"jjq": ours, RELEASE: released, KAFKA: kafka}


def _compare(run: Run, what: str, sides: Mapping[str, Callable[[], Figures]], share: float = 1.1) -> list[Row]:
    """Compare the first side with each other one. `share` is the most that it may take of the release's time."""
    rounds = [{side: measure() for side, measure in sides.items()} for _ in range(run.amount(3, 1))]
    own, *peers = sides
    targets = {"median": at_most(share), "p99": at_most(share), "rate": at_least(1 / share)}
    return [
        Row(
            f"{what}: {name}",
            peer,
            "/s" if name == "rate" else "s",
            *([found[side][name] for found in rounds] for side in (own, peer)),
            targets.get(name) if peer == RELEASE else None,
        )
        for peer in peers
        for name in rounds[0][own]
        if all(name in found[peer] for found in rounds)
    ]


def _waits(run: Run, what: str, loads: Mapping[str, Load], rates: tuple[int, ...], share: float = 1.1) -> list[Row]:
    def measure(load: Load, rate: int) -> Figures:
        load.send(rate, run.amount(2, 1))  # a broker takes up to two seconds to place its threads
        return load.waits(rate, run.amount(3, 1))

    rows = []
    for rate in rates[: run.amount(len(rates), 1)]:
        sides = {side: functools.partial(measure, load, rate) for side, load in loads.items()}
        rows += _compare(run, f"{what}, {rate:,} events/s", sides, share)
    return rows


def _floods(run: Run, what: str, addresses: Mapping[str, str]) -> list[Row]:
    loads = {side: Load(address, linger_ms=100, producers=1) for side, address in addresses.items()}
    for load in loads.values():
        load.flood(1000)
    return _compare(
        run, what, {side: functools.partial(load.flood, run.amount(300_000, 1000)) for side, load in loads.items()}
    )


def acknowledgements(run: Run) -> list[Row]:
    with _brokers(run) as addresses:
        return _waits(run, "acknowledgement", {side: Load(at) for side, at in addresses.items()}, RATES, 0.5)


def large_batches(run: Run) -> list[Row]:
    with _brokers(run) as addresses:
        return _floods(run, "one Python producer, linger.ms=100", addresses)


def postgres(run: Run) -> list[Row]:
    with run.place() as place, services.Postgres(fsync="on") as database, services.Minio() as minio:
        new, old = (("--store", database.new_database().url, "--data", minio.new_bucket().url) for _ in range(2))
        with _serving(place / "new", *new) as ours, _serving(place / "old", *old, is_released=True) as released:
            rows = _waits(run, "shared store", {"jjq": Load(ours), RELEASE: Load(released)}, (5000,))
            return rows + _floods(run, "shared store, one Python producer", {"jjq": ours, RELEASE: released})


def linger(run: Run) -> list[Row]:
    """The guide's rule, a millisecond for each pair of a producer and a partition, against the default."""
    rows = []
    for partitions in (PARTITIONS, 48):
        with run.place() as place, _serving(place / "store") as ours:
            loads = {"jjq": Load(ours, partitions, 8 * partitions), "linger.ms=5": Load(ours, partitions)}
            rows += _waits(run, f"{partitions} partitions, linger.ms={8 * partitions}", loads, RATES[-1:])
    return rows


def on_slow_disk(run: Run) -> list[Row]:
    if reason := slow_disk.unavailable():
        return [Row("slow disk", RELEASE, "s", skipped=reason)]
    with slow_disk.slow_disk() as disk, _serving(disk / "new") as ours, _serving(disk / "old", is_released=True) as old:
        rows = _waits(
            run, "slow disk, linger.ms=96", {"jjq": Load(ours, linger_ms=96), "linger.ms=5": Load(ours)}, RATES[-1:]
        )
        alone = {"jjq": Load(ours, producers=1), RELEASE: Load(old, producers=1)}
        return rows + _waits(run, "slow disk, one producer", alone, RATES[:1])


def java_producer(run: Run) -> list[Row]:
    """Its records have no key, so its batches are larger. It measures from `send`, and includes its own warm-up."""

    def measure(address: str) -> list[float]:
        create_topic(address, topic := next(_names), PARTITIONS)
        command = [
            *java_command(TOOLS, cache=run.cache),
            "org.apache.kafka.tools.ProducerPerformance",
            "--topic",
            topic,
        ]
        command += ["--bootstrap-server", address, "--record-size", 180, "--throughput", RATES[-1]]
        output = output_of([*command, "--num-records", run.amount(300_000, 1000)])
        rate, median, p99 = re.findall(r"([\d.]+) records/sec.* (\d+) ms 50th.* (\d+) ms 99th", output)[-1]
        return [float(rate), max(int(median), 1) / 1000, int(p99) / 1000]

    with _brokers(run) as addresses:
        found = zip(
            ("rate", "median", "p99"),
            ("/s", "s", "s"),
            measure(addresses["jjq"]),
            measure(addresses[KAFKA]),
            strict=True,
        )
    return [Row(f"ProducerPerformance at 20,000/s: {name}", KAFKA, unit, [a], [b]) for name, unit, a, b in found]


def _with_spark(name: str, run: Run) -> list[Row]:
    try:
        environment = delta_environment(run.cache, with_kafka=True)
    except Missing as why:
        return [Row("from producers to a table", "Kafka and Delta Lake", "s", skipped=str(why))]
    with run.place() as place:
        (job := place / "job").write_bytes(pickle.dumps((name, Run(place, quick=run.quick, cache=run.cache))))
        subprocess.run(
            [sys.executable, "-m", "tests.bench.kafka.ingest_path", job], check=True, cwd=ROOT, env=environment
        )
        return pickle.loads(job.read_bytes())


BENCHMARKS = {
    "ingest-acks": _or_skipped(acknowledgements, "acknowledgements"),
    "ingest-large": _or_skipped(large_batches, "large batches"),
    "ingest-postgres": _or_skipped(postgres, "acknowledgements of a shared store"),
    "ingest-linger": linger,
    "ingest-slow-disk": on_slow_disk,
    "ingest-java": _or_skipped(java_producer, "ProducerPerformance"),
    "ingest-path": functools.partial(_with_spark, "path"),
    "ingest-sustained": functools.partial(_with_spark, "sustained"),
}
