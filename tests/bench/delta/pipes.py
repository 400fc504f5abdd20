"""From a JSON producer to a table: a broker with a pipe, against Kafka and a Spark stream into Delta Lake.

`python -m tests.bench.delta.pipes FILE` runs it with the pickled settings in FILE, and replaces them with the rows.
"""

import bisect
import contextlib
import functools
import itertools
import json
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from confluent_kafka import Producer
from pyspark.sql import functions as f

import jjq
from tests.bench.decoding import json_events
from tests.bench.kafka.artifacts import SERVER, jars
from tests.bench.kafka.broker import broker
from tests.bench.run import Run, percentile
from tests.bench.spark_session import cpu_by_process, session
from tests.bench.table import Row, at_most
from tests.support.brokers import serving
from tests.support.cluster import wait_until
from tests.support.host_processes import descendants
from tests.support.kafka_tools import create_topic

PEER = "Kafka, from_json and Delta Lake"
PARTITIONS = 2
DDL = "id long, at timestamp, country string, item string, quantity long, price double"
CLIENT = {"log_level": 0, "enable.metrics.push": False, "enable.idempotence": True}
PER_SECOND = 100
_names = (f"events{number}" for number in itertools.count())

Table = Iterator[tuple[Producer, str, Callable[[], int]]]  # a producer, its topic, and the count of visible rows


@contextlib.contextmanager
def _piped(address: str, store: jjq.Store) -> Table:
    create_topic(address, topic := next(_names), PARTITIONS)
    store.create_pipe(topic, table := f"{topic}-table")

    def visible() -> int:
        return sum(each.end for found in store.offsets([table]).values() for each in found.partitions)

    yield Producer(CLIENT | {"bootstrap.servers": address}), topic, visible
    store.delete_pipe(table)
    for each in (topic, table):
        store.delete_topic(each)


@contextlib.contextmanager
def _streamed(address: str, directory: Path) -> Table:
    create_topic(address, topic := next(_names), PARTITIONS)
    options = {"kafka.bootstrap.servers": address, "subscribe": topic, "startingOffsets": "earliest"}
    records = session().readStream.format("kafka").options(**options).load()
    rows = records.select(f.from_json(f.col("value").cast("string"), DDL).alias("e"), "*")
    writer = rows.select("e.*", "topic", "partition", "offset", "timestamp").writeStream.format("delta")
    query = writer.option("checkpointLocation", str(directory / f"{topic}-checkpoint")).start(str(directory / topic))
    counts: list[int] = []

    def visible() -> int:
        """Rows are visible once their commit is in the table's log, which is much sooner than a query would end."""
        while (commit := directory / topic / "_delta_log" / f"{len(counts):020}.json").exists():
            actions = map(json.loads, commit.read_text(encoding="utf-8").splitlines())
            counts.append(sum(json.loads(each["add"]["stats"])["numRecords"] for each in actions if "add" in each))
        return sum(counts)

    try:
        yield Producer(CLIENT | {"bootstrap.servers": address}), topic, visible
    finally:
        query.stop()


def _start(producer: Producer, topic: str, visible: Callable[[], int]) -> None:
    producer.produce(topic, json_events(1)[0])
    producer.flush()
    wait_until(visible)


def _cpu_s(table: Callable[[], Table], values: list[bytes], counted: Callable[[int], bool]) -> float:
    with table() as (producer, topic, visible):
        _start(producer, topic, visible)
        before = cpu_by_process()
        for value in values:
            while True:
                with contextlib.suppress(BufferError):
                    producer.produce(topic, value)
                    break
                producer.poll(0.05)
        producer.flush()
        wait_until(lambda: visible() > len(values), 600)
        assert visible() == len(values) + 1
        return sum(used - before.get(pid, 0) for pid, used in cpu_by_process().items() if counted(pid))


def _delay_s(table: Callable[[], Table], count: int) -> float:
    """Sends to one partition, so that rows become visible in order."""
    acknowledged, seen = list[float](), [(1, 0.0)]
    with table() as (producer, topic, visible):
        _start(producer, topic, visible)

        def watch() -> None:
            deadline = time.monotonic() + 600
            while seen[-1][0] <= count and time.monotonic() < deadline:
                seen.append((visible(), time.monotonic()))
                time.sleep(0.005)

        watcher, began = threading.Thread(target=watch), time.monotonic()
        watcher.start()
        for number, value in enumerate(json_events(count), 1):
            producer.produce(topic, value, partition=0, on_delivery=lambda *_: acknowledged.append(time.monotonic()))
            while (left := began + number / PER_SECOND - time.monotonic()) > 0:
                producer.poll(left)
        producer.flush()
        watcher.join()
    return percentile([seen[bisect.bisect(seen, (n + 2, 0.0))][1] - at for n, at in enumerate(acknowledged)], 99)


def measure(run: Run) -> list[Row]:
    values, samples = json_events(run.scaled(1_000_000, 1000)), run.scaled(2000, 200)
    with (
        run.place() as directory,
        broker(directory, jars(run.cache, *SERVER)) as kafka,
        serving(directory / "store", "--kafka-port", "0") as served,
        jjq.open(served.store, maintenance=False) as store,
    ):
        ours = functools.partial(_piped, served.ready["kafka"].partition("://")[2], store)
        theirs, own = functools.partial(_streamed, kafka, directory), served.process.pid
        sides = {
            "jjq": lambda: _cpu_s(ours, values, lambda pid: pid in (own, os.getpid(), *descendants(own, ""))),
            PEER: lambda: _cpu_s(theirs, values, lambda pid: pid not in (own, *descendants(own, ""))),
        }
        cpu = run.interleave(sides, 3).values()
        delays = run.interleave({"jjq": lambda: _delay_s(ours, samples), PEER: lambda: _delay_s(theirs, samples)}, 3)
    return [
        Row(f"CPU for {len(values):,} JSON records from a producer to a table", PEER, "s", *cpu, at_most(0.5)),
        Row(f"acknowledgement to visible row, p99 at {PER_SECOND}/s", PEER, "s", *delays.values(), at_most(0.2)),
    ]


if __name__ == "__main__":
    job = Path(sys.argv[1])
    job.write_bytes(pickle.dumps(measure(pickle.loads(job.read_bytes())[1])))
